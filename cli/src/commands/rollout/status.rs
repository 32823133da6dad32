//! `trimtab rollout status`: shows a service's latest rollout, or lists rollouts.

use clap::Args;
use serde::Serialize;
use trimtab_admin::AdminClient;
use trimtab_admin::rollout::RolloutKey;
use trimtab_client::Error;
use trimtab_proto::v1::{GetRolloutResponse, ListRolloutsResponse, Rollout};

use super::screen;
use super::screen::analysis::Detail;
use crate::context::Context;
use crate::error::CliError;
use crate::output::deploy::style;
use crate::output::format::format_age;
use crate::output::rollout::canaries;
use crate::output::table::{BAD, Cell, Table, wrapped};
use crate::refresh;

const STALE_WARNING: &str = "this data may be stale because the responding replica has no leader. Rollouts can't advance \
     or roll back without a quorum";

#[derive(Debug, Args)]
pub(super) struct StatusArgs {
    /// Service name [default: list all active rollouts and the last 10 finished ones]
    service: Option<String>,

    /// List the service's active rollout and its last 10 finished ones
    #[arg(long)]
    list: bool,

    /// Show values for all signals, including those that passed or were skipped
    #[arg(long)]
    all_signals: bool,

    /// Refresh every second until Ctrl-C
    #[arg(long)]
    watch: bool,
}

#[derive(Debug, Serialize)]
#[serde(untagged)]
enum StatusReport {
    One(Box<GetRolloutResponse>),
    List(ListRolloutsResponse),
}

pub(super) async fn run(args: &StatusArgs, context: &Context) -> Result<(), CliError> {
    let fetch = async |admin: &AdminClient| fetch(args, admin).await;
    let detail = if args.all_signals {
        Detail::All
    } else {
        Detail::Relevant
    };
    let text = |report: &StatusReport| report.text(context.uses_tls, detail);

    if args.watch {
        return refresh::every_second(context, fetch, text).await;
    }
    context.output.result(&fetch(&context.admin).await?, text)
}

async fn fetch(args: &StatusArgs, admin: &AdminClient) -> Result<StatusReport, Error> {
    Ok(match &args.service {
        Some(service) if !args.list => {
            let key = RolloutKey::Service(service.clone());
            StatusReport::One(Box::new(admin.rollout(&key).await?))
        }
        service => StatusReport::List(admin.list_rollouts(service.as_deref()).await?),
    })
}

impl StatusReport {
    fn text(&self, uses_tls: bool, detail: Detail) -> String {
        let (possibly_stale, text) = match self {
            Self::One(one) => (
                one.possibly_stale,
                screen::render(one.rollout(), uses_tls, detail),
            ),
            Self::List(list) => (list.possibly_stale, render_list(&list.rollouts)),
        };
        if possibly_stale {
            wrapped("alarm:", BAD, STALE_WARNING) + &text
        } else {
            text
        }
    }
}

/// Renders a table of rollouts, with the active ones first.
fn render_list(rollouts: &[Rollout]) -> String {
    if rollouts.is_empty() {
        return "no rollouts. To start one: trimtab rollout start SERVICE GROUP\n".to_owned();
    }

    let mut rollouts: Vec<&Rollout> = rollouts.iter().collect();
    rollouts.sort_by_key(|rollout| rollout.has_ended());

    let mut table = Table::new(&[">ID", "RELEASE", "STATE", ">STARTED"]);
    for rollout in rollouts {
        let status = rollout.status();
        let state = match status.problem.as_str() {
            "" => status.progress.clone(),
            problem => format!("{}. {problem}", status.progress),
        };
        table.row([
            rollout.id.to_string().into(),
            canaries(rollout).into(),
            Cell::styled(&state, style(status)),
            format_age(rollout.started_at()).into(),
        ]);
    }
    table.fit(1, 16);
    table.render()
}
