//! `trimtab cluster`: inspects the registry's replicas and manages cluster membership.

use clap::{Args, Subcommand, value_parser};
use trimtab_client::Error;
use trimtab_proto::v1::{AddReplicaResponse, ClusterChange, Members, TransferLeadershipResponse};

use crate::args::AuthorArgs;
use crate::context::Context;
use crate::error::{CliError, ErrorReason};
use crate::output::format::{author, format_age};
use crate::output::table::{PLAIN, wrapped};

mod screen;

pub(crate) const TIMEOUT_HELP: &str =
    "Overall timeout [default: 5s for reads, 16s for changes, 60s for a replica to catch up]";

pub(crate) const EXAMPLES: &str = "\
`cluster status` exits with code 3 if the responding replica has no leader.

Membership changes run one at a time, return once they are committed, and are safe to retry. Before
running `add`, start the new replica with `trimtab serve --join`. It joins as a learner, which
serves callers and instances but doesn't count toward the quorum.

Use `readmit` to recover a replica that lost its data or was removed, after starting it with its
usual settings and an empty data directory.

Examples:
  trimtab cluster status
  trimtab cluster status --output json | jq .leader_id
  trimtab cluster add 10.0.0.4:7070
  trimtab cluster promote 4
  trimtab cluster promote 4 --replacing 2
  trimtab cluster remove 2
  trimtab cluster readmit 3
  trimtab cluster transfer 3";

#[derive(Debug, Args)]
pub(crate) struct ClusterArgs {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Show the status of each replica
    Status,
    /// Show the last 100 membership changes, revocations and service removals, with author and
    /// reason
    History,
    /// Add a replica as a learner. Start it with --join first
    Add {
        /// Replica address
        #[arg(value_name = "HOST:PORT")]
        address: String,
        #[command(flatten)]
        author: AuthorArgs,
    },
    /// Promote a learner to a voter once it has caught up
    Promote {
        /// Replica ID
        #[arg(value_name = "ID", value_parser = value_parser!(u64).range(1..))]
        id: u64,
        /// Replica to remove in the same step, such as one that has failed
        #[arg(long, value_name = "ID", value_parser = value_parser!(u64).range(1..))]
        replacing: Option<u64>,
        #[command(flatten)]
        author: AuthorArgs,
    },
    /// Remove a replica permanently
    Remove {
        /// Replica ID
        #[arg(value_name = "ID", value_parser = value_parser!(u64).range(1..))]
        id: u64,
        /// Remove the replica even if too few of the remaining voters are reachable
        #[arg(long)]
        force: bool,
        #[command(flatten)]
        author: AuthorArgs,
    },
    /// Bring back a replica that was restarted with an empty data directory, by removing, adding
    /// and promoting it
    Readmit {
        /// Replica ID
        #[arg(value_name = "ID", value_parser = value_parser!(u64).range(1..))]
        id: u64,
        /// Replica address [default: its previous address]
        #[arg(long, value_name = "HOST:PORT")]
        address: Option<String>,
        #[command(flatten)]
        author: AuthorArgs,
    },
    /// Transfer leadership to another replica
    Transfer {
        /// Replica ID [default: the replica with the most up-to-date log]
        #[arg(value_name = "ID", value_parser = value_parser!(u64).range(1..))]
        id: Option<u64>,
    },
    /// Finalize an upgrade, which enables its new features and rules out a downgrade
    Finalize,
    /// Send a test event to the responding replica's webhook
    TestWebhook,
}

pub(crate) async fn run(args: &ClusterArgs, context: &Context) -> Result<(), CliError> {
    let admin = &context.admin;
    let admin_for = |author: &AuthorArgs| {
        let admin = admin.clone();
        admin.with_author(&author.actor(), &author.reason)
    };

    match &args.command {
        Command::Status => show_status(context).await,
        Command::History => {
            let status = admin.cluster_status().await?;
            context.warn_if_stale(status.possibly_stale);
            let changes = status.changes;
            context.output.result(&changes, |changes| {
                render_history(changes, context.uses_tls)
            })
        }
        Command::Add { address, author } => {
            let added = admin_for(author).add_replica(address).await?;
            context.output.result(&added, render_added_replica)
        }
        Command::Promote {
            id,
            replacing,
            author,
        } => {
            let change = admin_for(author).promote_replica(*id, *replacing).await?;
            context.output.result(&change, |change| {
                render_membership_change(*id, "a voter", change.changed, change.members())
            })
        }
        Command::Remove { id, force, author } => {
            let change = admin_for(author).remove_replica(*id, *force).await?;
            context.output.result(&change, |change| {
                render_membership_change(*id, "removed", change.changed, change.members())
            })
        }
        Command::Readmit {
            id,
            address,
            author,
        } => {
            let admin = admin_for(author);
            let change = admin
                .readmit_replica(*id, address.as_deref())
                .await
                .map_err(readmission_error)?;
            context.output.result(&change, |change| {
                render_membership_change(*id, "readmitted", change.changed, change.members())
            })
        }
        Command::Transfer { id } => {
            let leadership = admin.transfer_leadership(*id).await?;
            let text = |response: &TransferLeadershipResponse| {
                format!("replica {} is the leader\n", response.leader_id)
            };
            context.output.result(&leadership, text)
        }
        Command::Finalize => {
            let finalized = admin.finalize_upgrade().await?;
            context.output.result(&finalized, |finalized| {
                let version = finalized.cluster_version;
                if finalized.changed {
                    format!("upgrade finalized; the cluster version is now {version}\n")
                } else {
                    format!("nothing to finalize; the cluster version is already {version}\n")
                }
            })
        }
        Command::TestWebhook => {
            let sent = admin.test_webhook().await?;
            context.output.result(&sent, |sent| {
                format!(
                    "the webhook accepted a test event from replica {}\n",
                    sent.replica_id
                )
            })
        }
    }
}

/// Prints the cluster status, and returns an error if there is no quorum.
async fn show_status(context: &Context) -> Result<(), CliError> {
    let status = context.admin.cluster_status().await?;
    context.output.result(&status, screen::render)?;

    if !status.has_quorum {
        return Err(CliError::new(
            ErrorReason::Unavailable,
            "no quorum: the registry cannot accept changes",
        )
        .hint("restart the replicas that are down, keeping their data directories"));
    }
    context.warn_if_stale(status.possibly_stale);
    Ok(())
}

fn render_history(changes: &[ClusterChange], uses_tls: bool) -> String {
    let entry = |change: &ClusterChange| {
        let when = format_age(change.at());
        let author = author(uses_tls, &change.identity, &change.actor, &change.reason);
        wrapped(
            "-",
            PLAIN,
            &format!("{}, {when}{author}", change.description),
        )
    };
    changes.iter().map(entry).collect()
}

/// Converts a readmission error. A timeout leaves the outcome unknown, because some of the
/// readmission's steps may have completed.
fn readmission_error(error: Error) -> CliError {
    match &error {
        Error::DeadlineExceeded { .. } => {
            CliError::new(ErrorReason::OutcomeUnknown, error.to_string())
                .hint("run the command again to resume where it left off")
        }
        _ => error.into(),
    }
}

fn render_added_replica(added: &AddReplicaResponse) -> String {
    let id = added.id;
    let description = format!("a member at {}", added.address);
    let mut text = render_membership_change(id, &description, added.changed, added.members());
    if added.members().learners.contains(&id) {
        text.push_str(&format!(
            "to promote it to a voter: trimtab cluster promote {id}\n"
        ));
    }
    text
}

fn render_membership_change(
    id: u64,
    description: &str,
    changed: bool,
    members: &Members,
) -> String {
    let already = if changed { "" } else { " already" };
    let ids = |ids: &[u64]| {
        ids.iter()
            .map(u64::to_string)
            .collect::<Vec<_>>()
            .join(", ")
    };

    let mut text = format!(
        "replica {id} is{already} {description}; voters: {}",
        ids(&members.voters)
    );
    if !members.learners.is_empty() {
        text.push_str(&format!("; learners: {}", ids(&members.learners)));
    }
    text.push('\n');
    text
}
