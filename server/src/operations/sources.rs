//! Manages which sources may register instances, and removes their instances.

use tonic::Status;
use trimtab_proto::v1::{AllowSourceRequest, RemoveSourceRequest, SourceChange};
use trimtab_registry::command::Command;
use trimtab_registry::outcome::Outcome;
use trimtab_registry::text::Identity;

use crate::convert;
use crate::errors::{from_invalid, unexpected_outcome};
use crate::operations::Operations;
use crate::operations::changes::is_dry_run;
use crate::wall_clock;

impl Operations {
    /// Grants or revokes a source namespace's permission to register instances of a service.
    pub(crate) async fn allow_source(
        &self,
        client: Identity,
        request: AllowSourceRequest,
    ) -> Result<SourceChange, Status> {
        let dry_run = is_dry_run(request.options.as_ref());
        let command = convert::parse_allow_source(request, client, wall_clock::now())
            .map_err(from_invalid)?;
        self.change_source(Command::AllowSource(command), dry_run)
            .await
    }

    /// Removes a source's instances.
    pub(crate) async fn remove_source(
        &self,
        client: Identity,
        request: RemoveSourceRequest,
    ) -> Result<SourceChange, Status> {
        let dry_run = is_dry_run(request.options.as_ref());
        let command = convert::parse_remove_source(request, client, wall_clock::now())
            .map_err(from_invalid)?;
        self.change_source(Command::RemoveSource(command), dry_run)
            .await
    }

    async fn change_source(&self, command: Command, dry_run: bool) -> Result<SourceChange, Status> {
        match self.execute(command, dry_run).await? {
            Outcome::SourceChanged { changed, removed } => Ok(SourceChange {
                changed,
                removed,
                dry_run,
            }),
            other => Err(unexpected_outcome(&other)),
        }
    }
}
