//! `trimtab cluster`: the replicas of the registry.

use clap::{Args, Subcommand, value_parser};
use trimtab_client::Error;
use trimtab_proto::v1::{AddReplicaResponse, ClusterChange, Members, TransferLeadershipResponse};

use crate::args::AuthorArgs;
use crate::context::Context;
use crate::error::{CliError, ErrorReason};
use crate::output::format::{author, format_age};
use crate::output::table::{PLAIN, wrapped};

mod screen;

pub(crate) const EXAMPLES: &str = "\
`cluster status` ends with exit code 3 if the replica that answers knows no leader.

The other commands return when the change is made. Only one change runs at a time. You can repeat a
command safely. Before `add`, start the new replica with `trimtab serve --join`. Without a vote, a
replica serves callers and instances, and no change waits for it.

`readmit` repairs a replica that lost its data or was removed. First start it with an empty data
directory and its usual settings.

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
    /// Show the last 100 changes of replicas and revoked identities, and ended services, with
    /// author and reason
    History,
    /// Add a replica that was started with --join, without a vote
    Add {
        /// The address of the replica
        #[arg(value_name = "HOST:PORT")]
        address: String,
        #[command(flatten)]
        author: AuthorArgs,
    },
    /// Give a replica a vote as soon as it has caught up
    Promote {
        /// The replica
        #[arg(value_name = "ID", value_parser = value_parser!(u64).range(1..))]
        id: u64,
        /// Remove this replica in the same step, for example a dead one
        #[arg(long, value_name = "ID", value_parser = value_parser!(u64).range(1..))]
        replacing: Option<u64>,
        #[command(flatten)]
        author: AuthorArgs,
    },
    /// Remove a replica permanently
    Remove {
        /// The replica
        #[arg(value_name = "ID", value_parser = value_parser!(u64).range(1..))]
        id: u64,
        /// Remove it even if too few other replicas with a vote can be reached
        #[arg(long)]
        force: bool,
        #[command(flatten)]
        author: AuthorArgs,
    },
    /// Take back a replica that waits with an empty data directory: remove, add and promote it
    Readmit {
        /// The replica
        #[arg(value_name = "ID", value_parser = value_parser!(u64).range(1..))]
        id: u64,
        /// The address of the replica [default: the one that it had]
        #[arg(long, value_name = "HOST:PORT")]
        address: Option<String>,
        #[command(flatten)]
        author: AuthorArgs,
    },
    /// Make another replica the leader
    Transfer {
        /// The replica [default: the one with the newest log]
        #[arg(value_name = "ID", value_parser = value_parser!(u64).range(1..))]
        id: Option<u64>,
    },
    /// Finalize an upgrade, which enables its new features and rules out a downgrade
    Finalize,
    /// Let the replica that answers send a test event to its webhook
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
            context
                .output
                .result(&changes, |changes| history(changes, context.uses_tls))
        }
        Command::Add { address, author } => {
            let added = admin_for(author).add_replica(address).await?;
            context.output.result(&added, added_text)
        }
        Command::Promote {
            id,
            replacing,
            author,
        } => {
            let change = admin_for(author).promote_replica(*id, *replacing).await?;
            context.output.result(&change, |change| {
                changed_text(*id, "has a vote", change.changed, change.members())
            })
        }
        Command::Remove { id, force, author } => {
            let change = admin_for(author).remove_replica(*id, *force).await?;
            context.output.result(&change, |change| {
                changed_text(*id, "is removed", change.changed, change.members())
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
                changed_text(*id, "is readmitted", change.changed, change.members())
            })
        }
        Command::Transfer { id } => {
            let leadership = admin.transfer_leadership(*id).await?;
            let text = |response: &TransferLeadershipResponse| {
                format!("replica {} leads\n", response.leader_id)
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
                    "the webhook has taken a test event of replica {}\n",
                    sent.replica_id
                )
            })
        }
    }
}

/// Prints the replicas, and fails if they have no quorum.
async fn show_status(context: &Context) -> Result<(), CliError> {
    let status = context.admin.cluster_status().await?;
    context.output.result(&status, screen::text)?;

    if !status.has_quorum {
        return Err(CliError::new(
            ErrorReason::Unavailable,
            "no quorum: nothing can be changed",
        )
        .hint("start the replicas that are down, with their own data directories"));
    }
    context.warn_if_stale(status.possibly_stale);
    Ok(())
}

fn history(changes: &[ClusterChange], uses_tls: bool) -> String {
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

/// Converts the error of a readmission. A readmission has several steps, so after a timeout some of
/// them may already be made.
fn readmission_error(error: Error) -> CliError {
    match &error {
        Error::DeadlineExceeded { .. } => {
            CliError::new(ErrorReason::OutcomeUnknown, error.to_string())
                .hint("repeat the command: it continues where it ended")
        }
        _ => error.into(),
    }
}

fn added_text(added: &AddReplicaResponse) -> String {
    let id = added.id;
    let description = format!("at {} is a member", added.address);
    let mut text = changed_text(id, &description, added.changed, added.members());
    if added.members().learners.contains(&id) {
        text.push_str(&format!(
            "it has no vote. To give it one: trimtab cluster promote {id}\n"
        ));
    }
    text
}

fn changed_text(id: u64, description: &str, changed: bool, members: &Members) -> String {
    let already = if changed { "" } else { " already" };
    let ids = |ids: &[u64]| {
        ids.iter()
            .map(u64::to_string)
            .collect::<Vec<_>>()
            .join(", ")
    };

    let mut text = format!(
        "replica {id} {description}{already}; {} vote",
        ids(&members.voters)
    );
    if !members.learners.is_empty() {
        text.push_str(&format!(", {} without a vote", ids(&members.learners)));
    }
    text.push('\n');
    text
}
