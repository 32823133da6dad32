//! `trimtab auth`: lists the registry's clients, and revokes or restores identities.

use clap::{Args, Subcommand};
use humantime::format_rfc3339_seconds;
use serde::Serialize;
use trimtab_admin::AdminClient;
use trimtab_proto::v1::{GroupRef, ReplicaStatus, Revocation, RevokeResponse};
use trimtab_tls::Identity;
use trimtab_tls::roles::parse_identity;

use crate::args::AuthorArgs;
use crate::context::Context;
use crate::error::CliError;
use crate::output::format::{author, format_age};
use crate::output::table::{PLAIN, wrapped};

mod clients;

pub(crate) const EXAMPLES: &str = "\
Clients authenticate with the identity in their certificate, which `trimtab cert show` prints. For
certificates issued by `trimtab cert`, you can use the role as shorthand for the identity.

`auth clients` lists each connected process and its client version. Plaintext clients stay listed
for a day after they disconnect. Once `--plaintext` lists no clients, you can restart the replicas
without --allow-plaintext.

To replace a leaked key, revoke its identity, restore it and issue a new certificate. The old
certificates stay revoked unless you restore with --undo.

Examples:
  trimtab auth clients --plaintext
  trimtab auth revoke service/cart --reason 'compromised key'
  trimtab auth revoke spiffe://corp/ns/shop/sa/cart
  trimtab auth revoked
  trimtab auth restore service/cart
  trimtab auth restore service/cart --undo";

#[derive(Debug, Args)]
pub(crate) struct AuthArgs {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// List connected clients with their identity, role and certificate expiration
    Clients(clients::ClientsArgs),
    /// Revoke an identity, closing its connections, removing its instances and pausing its rollouts
    Revoke(RevokeArgs),
    /// Restore a revoked identity, for certificates issued from now on
    Restore(RestoreArgs),
    /// List revoked identities
    Revoked,
}

#[derive(Debug, Args)]
struct RevokeArgs {
    #[command(flatten)]
    args: IdentityArgs,

    /// Revoke the identity even if that leaves a service with no ready instances
    #[arg(long)]
    force: bool,
}

#[derive(Debug, Args)]
struct RestoreArgs {
    #[command(flatten)]
    args: IdentityArgs,

    /// Undo a mistaken revocation, so that the existing certificates work again
    #[arg(long)]
    undo: bool,

    /// Also accept the certificates that an earlier restore left revoked
    #[arg(long, requires = "undo")]
    force: bool,
}

#[derive(Debug, Args)]
struct IdentityArgs {
    /// Identity, such as service/cart, spiffe://corp/ns/shop/sa/cart or dns:cart.corp
    #[arg(value_parser = parse_identity)]
    identity: Identity,

    #[command(flatten)]
    author: AuthorArgs,
}

#[derive(Debug, Serialize)]
struct RestoreReport {
    identity: String,
    /// False if the identity wasn't revoked to begin with.
    changed: bool,
    /// Certificates issued before this RFC 3339 time are still rejected.
    accepts_from: Option<String>,
}

#[derive(Debug, Serialize)]
struct Revoked {
    identity: String,
    #[serde(flatten)]
    response: RevokeResponse,
    warnings: Vec<String>,
}

/// Maximum number of removed instances to list.
const INSTANCES_SHOWN_MAX: usize = 10;

pub(crate) async fn run(args: &AuthArgs, context: &Context) -> Result<(), CliError> {
    match &args.command {
        Command::Revoke(RevokeArgs { args, force }) => revoke(args, *force, context).await,
        Command::Restore(args) => restore(args, context).await,
        Command::Clients(args) => clients::run(args, context).await,
        Command::Revoked => {
            let revoked = context.admin.revoked().await?;
            context.output.result(&revoked, |revoked| {
                render_revocations(revoked, context.uses_tls)
            })
        }
    }
}

async fn revoke(args: &IdentityArgs, force: bool, context: &Context) -> Result<(), CliError> {
    let identity = args.identity.to_string();
    let response = admin_for(&args.author, context)
        .revoke(&identity, force)
        .await?;

    // The revocation is already committed, and the cluster status is only needed for warnings.
    // Don't fail the command if the status can't be fetched.
    let replicas = match context.admin.cluster_status().await {
        Ok(status) => status.replicas,
        Err(_) => Vec::new(),
    };
    let warnings = revocation_warnings(&identity, &response, &replicas);

    let revoked = Revoked {
        identity,
        response,
        warnings,
    };
    context.output.result(&revoked, render_revocation)?;
    context.output.warnings(&revoked.warnings);
    Ok(())
}

/// Returns the reasons why a revocation may not have the intended effect.
fn revocation_warnings(
    identity: &str,
    response: &RevokeResponse,
    replicas: &[ReplicaStatus],
) -> Vec<String> {
    let mut warnings = Vec::new();
    let was_unused =
        response.connections == 0 && response.instance_count == 0 && response.paused.is_empty();
    if response.changed && was_unused {
        warnings.push(format!(
            "this identity had no connections or registered instances. If you misspelled it, \
             undo with: trimtab auth restore {identity} --undo"
        ));
    }
    if replicas.iter().any(|replica| replica.accepts_plaintext) {
        warnings.push(
            "the revoked client can still connect over plaintext, with full permissions. To \
             prevent that, restart all replicas without --allow-plaintext"
                .to_owned(),
        );
    }
    if response.is_replica {
        warnings.push(
            "newly started clients will trust the revoked replica until its certificate expires. \
             Remove its address from TRIMTAB_ENDPOINTS, DNS and xDS configurations, or replace \
             the CA"
                .to_owned(),
        );
    }
    for replica in replicas.iter().filter(|replica| !replica.reachable) {
        let id = replica.id;
        warnings.push(format!(
            "replica {id} is unreachable and may accept {identity} until it reconnects to its \
             peers. Stop it if it is running but partitioned"
        ));
    }
    warnings
}

async fn restore(restore: &RestoreArgs, context: &Context) -> Result<(), CliError> {
    let RestoreArgs { args, undo, force } = restore;
    let admin = admin_for(&args.author, context);
    let identity = args.identity.to_string();
    let response = if *undo {
        admin.undo_revocation(&identity, *force).await?
    } else {
        admin.restore(&identity).await?
    };

    let accepts_from = response.accepts_from().map(format_rfc3339_seconds);
    let restored = RestoreReport {
        identity,
        changed: response.changed,
        accepts_from: accepts_from.map(|time| time.to_string()),
    };
    context.output.result(&restored, render_restore)?;

    // After an undo, whatever is still revoked was revoked on purpose.
    if restored.changed && !undo {
        context.output.note(&format!(
            "if none of its keys has ever leaked, you can accept the earlier certificates too: \
             trimtab auth restore {} --undo --force",
            restored.identity
        ));
    }
    Ok(())
}

fn render_restore(restored: &RestoreReport) -> String {
    let identity = &restored.identity;
    match (&restored.accepts_from, restored.changed) {
        (Some(time), _) => format!(
            "{identity} is accepted with certificates issued from {time} on. Earlier ones stay \
             revoked\n"
        ),
        (None, true) => format!(
            "restored access for {identity} and all of its certificates. If any of its keys is \
             compromised, run: trimtab auth revoke {identity}\n"
        ),
        (None, false) => format!("{identity} was not revoked\n"),
    }
}

/// Returns an admin client that attributes its changes to `author`.
fn admin_for(author: &AuthorArgs, context: &Context) -> AdminClient {
    context
        .admin
        .clone()
        .with_author(&author.actor(), &author.reason)
}

fn render_revocation(revoked: &Revoked) -> String {
    let Revoked {
        identity, response, ..
    } = revoked;
    if !response.changed {
        return format!("{identity} is already revoked\n");
    }

    let mut instances = response.instances.clone();
    instances.truncate(INSTANCES_SHOWN_MAX);
    let more = (response.instance_count as usize).saturating_sub(instances.len());
    if more > 0 {
        instances.push(format!("and {more} more"));
    }

    let colon = if instances.is_empty() { "" } else { ": " };
    let mut text = format!(
        "{identity} is revoked\nclosed connections: {}\nremoved instances: {}{colon}{}\n",
        response.connections,
        response.instance_count,
        instances.join(", ")
    );

    for GroupRef { service, group } in &response.paused {
        text += &format!(
            "paused the rollout of {service} {group}. To roll it back: trimtab rollout abort \
             {service} {group}\n"
        );
    }
    for GroupRef { service, group } in &response.at_full_traffic {
        text += &format!(
            "{service} {group} already has all traffic, and is still being analyzed. To roll it \
             back: trimtab rollout abort {service} {group}\n"
        );
    }
    text
}

fn render_revocations(revoked: &[Revocation], uses_tls: bool) -> String {
    let entry = |revocation: &Revocation| {
        let change = revocation.change();
        let author = author(uses_tls, &change.identity, &change.actor, &change.reason);
        let when = format_age(change.at());
        wrapped(
            "-",
            PLAIN,
            &format!("{}, {when}{author}", revocation.identity),
        )
    };
    revoked.iter().map(entry).collect()
}
