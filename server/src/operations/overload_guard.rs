//! Rejects a rollback that would fail more requests than are failing now.

use tonic::{Code, Status};
use trimtab_proto::error_details::{ErrorDetails, Reason};
use trimtab_registry::command::Command;
use trimtab_rollout::status::Overload;

use crate::operations::Operations;
use crate::operations::principal::Principal;

impl Operations {
    /// Checks an unforced rollback or abort.
    ///
    /// The state machine can't check this, because load isn't replicated. A rollback must not wait
    /// for other replicas, so this uses the cached status.
    pub(super) async fn check_overload(
        &self,
        client: &Principal,
        command: &Command,
    ) -> Result<(), Status> {
        let error_rates = self.monitor.cached_error_rates();
        let objection = || {
            let registry = self.cluster.raft.registry();
            let overload = Overload::of(&registry, command, &error_rates)?;
            overload
                .needs_force()
                .then(|| (overload.warning(), overload.shift_that_fits(&registry)))
        };
        if objection().is_none() {
            return Ok(());
        }

        // Before getting in the way, check the client's permissions and catch up with the leader.
        self.dry_run_as(client, command.clone()).await?;
        let Some((warning, shift)) = objection() else {
            return Ok(());
        };

        let mut message =
            format!("the rollback target is too small, so nothing was changed. {warning}");
        let mut details = ErrorDetails::new(Reason::NotReady, &["force"]);
        if let Some(shift) = shift {
            message += &format!(". {shift}");
            details.actions.extend(shift.action);
        }
        Err(details.into_status(Code::FailedPrecondition, message))
    }
}
