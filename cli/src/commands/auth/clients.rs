//! `trimtab auth clients`: lists the clients connected to each replica.

use clap::Args;
use humantime::format_rfc3339_seconds;
use trimtab_proto::timestamp::from_seconds;
use trimtab_proto::v1::{ConnectedClient, ListClientsResponse};

use crate::context::Context;
use crate::error::CliError;
use crate::output::format::{format_age, format_count};
use crate::output::table::{Cell, NOTICE, PLACEHOLDER, Table};

#[derive(Debug, Args)]
pub(super) struct ClientsArgs {
    /// List only clients that connect without TLS
    #[arg(long)]
    plaintext: bool,
}

pub(super) async fn run(args: &ClientsArgs, context: &Context) -> Result<(), CliError> {
    let list = context.admin.clients(args.plaintext).await?;
    context.output.result(&list, render_table)?;
    context.output.warnings(&omission_warnings(&list));
    Ok(())
}

/// Returns warnings if the list is incomplete.
fn omission_warnings(list: &ListClientsResponse) -> Vec<String> {
    let mut warnings: Vec<String> = list
        .unreachable_replicas
        .iter()
        .map(|id| format!("replica {id} is unreachable, so its clients are not listed"))
        .collect();
    if list.omitted > 0 {
        let omitted = format_count(list.omitted);
        warnings.push(format!("connected clients not shown: {omitted}"));
    }
    warnings
}

fn render_table(list: &ListClientsResponse) -> String {
    let mut table = Table::new(&[
        "CLIENT", "ROLE", "USED BY", "VERSION", "EXPIRES", ">OPEN", ">REPLICA",
    ]);
    for client in &list.clients {
        let name = if client.identity.is_empty() {
            &client.address
        } else {
            &client.identity
        };
        table.row([
            name.clone().into(),
            role_cell(client),
            client.uses.join(", ").into(),
            version(client).into(),
            format_certificate_expiry(client).into(),
            format_connections(client).into(),
            client.replica_id.to_string().into(),
        ]);
    }
    table.fit(2, 20);
    table.render()
}

fn version(client: &ConnectedClient) -> &str {
    match client.user_agent.as_str() {
        "" => PLACEHOLDER,
        user_agent => user_agent,
    }
}

/// Formats the expiration date of the client's certificate.
fn format_certificate_expiry(client: &ConnectedClient) -> String {
    let Some(expires_at) = from_seconds(client.certificate_expires_at) else {
        return PLACEHOLDER.to_owned();
    };
    let time = format_rfc3339_seconds(expires_at).to_string();
    time.chars().take("2026-12-24".len()).collect()
}

/// Formats the number of open connections, or how long ago the client disconnected.
fn format_connections(client: &ConnectedClient) -> String {
    match from_seconds(client.disconnected_at) {
        Some(at) => format!("closed {}", format_age(Some(at))),
        None => format_count(client.connections.into()),
    }
}

fn role_cell(client: &ConnectedClient) -> Cell {
    match client.role.as_str() {
        "" if client.is_plaintext => Cell::styled("all (plaintext)", NOTICE),
        "" => PLACEHOLDER.into(),
        role => role.into(),
    }
}
