//! `trimtab auth`: the clients of the registry, and the identities that the replicas accept.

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
An identity is what a certificate proves. `trimtab cert show` prints it. For a certificate of
`trimtab cert`, its role is enough.

`auth clients` lists each connected process and its client version. A process without TLS stays in
the list for a day after it disconnected. When `--plaintext` shows no process, start the replicas
without --allow-plaintext.

Examples:
  trimtab auth clients --plaintext
  trimtab auth revoke service/cart --reason 'its key was stolen'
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
    /// List the connected clients: identity, role, and end of the certificate
    Clients(clients::ClientsArgs),
    /// Close all connections of an identity, refuse new ones, and remove its instances
    Revoke(RevokeArgs),
    /// Accept a revoked identity again
    Restore(IdentityArgs),
    /// List the revoked identities
    Revoked,
}

#[derive(Debug, Args)]
struct RevokeArgs {
    #[command(flatten)]
    args: IdentityArgs,

    /// Revoke it even if a service then has no ready instance
    #[arg(long)]
    force: bool,
}

#[derive(Debug, Args)]
struct IdentityArgs {
    /// For example service/cart, spiffe://corp/ns/shop/sa/cart or dns:cart.corp
    #[arg(value_parser = parse_identity)]
    identity: Identity,

    #[command(flatten)]
    author: AuthorArgs,
}

#[derive(Debug, Serialize)]
struct RestoreReport {
    identity: String,
    /// False if the identity was not revoked.
    changed: bool,
}

#[derive(Debug, Serialize)]
struct Revoked {
    identity: String,
    #[serde(flatten)]
    response: RevokeResponse,
    warnings: Vec<String>,
}

/// Maximum number of removed instances that are printed.
const INSTANCES_MAX: usize = 10;

pub(crate) async fn run(args: &AuthArgs, context: &Context) -> Result<(), CliError> {
    match &args.command {
        Command::Revoke(RevokeArgs { args, force }) => revoke(args, *force, context).await,
        Command::Restore(args) => restore(args, context).await,
        Command::Clients(args) => clients::run(args, context).await,
        Command::Revoked => {
            let revoked = context.admin.revoked().await?;
            context
                .output
                .result(&revoked, |revoked| list(revoked, context.uses_tls))
        }
    }
}

async fn revoke(args: &IdentityArgs, force: bool, context: &Context) -> Result<(), CliError> {
    let identity = args.identity.to_string();
    let response = admin_for(&args.author, context)
        .revoke(&identity, force)
        .await?;

    // The status is needed only for warnings. The revocation is already made, so an error here must
    // not fail the command.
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
    context.output.result(&revoked, describe)?;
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
        warnings.push(format!("no client with this identity was connected, and it had registered no instance. If it is misspelled: trimtab auth restore {identity}"));
    }
    if replicas.iter().any(|replica| replica.accepts_plaintext) {
        warnings.push("the owner can still connect without TLS, and then has all rights. To end that, restart all replicas without --allow-plaintext".to_owned());
    }
    if response.is_replica {
        warnings.push("clients that start from now on still take the owner for a replica, until its certificate ends. Remove its address from TRIMTAB_ENDPOINTS, DNS and xDS configurations, or replace the CA".to_owned());
    }
    for replica in replicas.iter().filter(|replica| !replica.reachable) {
        let id = replica.id;
        warnings.push(format!("replica {id} did not answer. If it runs, it may accept {identity} until it reaches the others. Stop it if it is cut off from them"));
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
                "{identity} is accepted again, with all its certificates. If one of its \
                 keys was stolen: trimtab auth revoke {identity}\n"
            )
        } else {
            format!("{identity} was not revoked\n")
        }
    })
}

/// Returns a client whose changes are recorded with this author.
fn admin_for(author: &AuthorArgs, context: &Context) -> AdminClient {
    context
        .admin
        .clone()
        .with_author(&author.actor(), &author.reason)
}

fn describe(revoked: &Revoked) -> String {
    let Revoked {
        identity, response, ..
    } = revoked;
    if !response.changed {
        return format!("{identity} is already revoked\n");
    }

    let mut instances = response.instances.clone();
    instances.truncate(INSTANCES_MAX);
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

fn list(revoked: &[Revocation], uses_tls: bool) -> String {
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
