//! `trimtab auth`: lists the registry's clients, and revokes or restores identities.

use clap::{Args, Subcommand};
use serde::Serialize;
use trimtab_admin::AdminClient;
use trimtab_proto::v1::{ReplicaStatus, Revocation, RevokeResponse};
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

Examples:
  trimtab auth clients --plaintext
  trimtab auth revoke service/cart --reason 'compromised key'
  trimtab auth revoke spiffe://corp/ns/shop/sa/cart
  trimtab auth revoked
  trimtab auth restore service/cart";

#[derive(Debug, Args)]
pub(crate) struct AuthArgs {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// List connected clients with their identity, role and certificate expiration
    Clients(clients::ClientsArgs),
    /// Revoke an identity, closing its connections, rejecting new ones and removing its instances
    Revoke(RevokeArgs),
    /// Restore access for a revoked identity
    Restore(IdentityArgs),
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
    if response.changed && response.connections == 0 && response.instance_count == 0 {
        warnings.push(format!(
            "this identity had no connections or registered instances. If you misspelled it, \
             undo with: trimtab auth restore {identity}"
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

async fn restore(args: &IdentityArgs, context: &Context) -> Result<(), CliError> {
    let changed = admin_for(&args.author, context)
        .restore(args.identity.as_str())
        .await?;

    let restored = RestoreReport {
        identity: args.identity.to_string(),
        changed,
    };
    context.output.result(&restored, |restored| {
        let identity = &restored.identity;
        if restored.changed {
            format!(
                "restored access for {identity} and all of its certificates. If any of its keys \
                 is compromised, run: trimtab auth revoke {identity}\n"
            )
        } else {
            format!("{identity} was not revoked\n")
        }
    })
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
    format!(
        "{identity} is revoked\nclosed connections: {}\nremoved instances: {}{colon}{}\n",
        response.connections,
        response.instance_count,
        instances.join(", ")
    )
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
