//! `trimtab register`: keeps an instance registered until Ctrl-C, for testing.

use std::pin::{Pin, pin};
use std::time::Duration;

use clap::Args;
use serde::Serialize;
use tokio::time::timeout;
use trimtab_client::{DRAIN_TIMEOUT, Registration};

use crate::actor::default_actor;
use crate::args::GlobalArgs;
use crate::error::CliError;
use crate::output::format::format_duration;
use crate::output::{Output, queue};
use crate::registration_args::RegistrationArgs;
use crate::signals::shutdown_requested;

pub(crate) const EXAMPLES: &str = "\
Registers an instance and sends keepalives for it, as the client crate does for applications. On
Ctrl-C or when its group is torn down, the instance drains until every caller has acknowledged, and
then deregisters.

A service's first group receives all traffic, and later groups start out dark. To register one
process under several services, use the same --id for each.

Examples:
  trimtab register catalog v41 127.0.0.1:9001
  trimtab register catalog v42 127.0.0.1:9002 --id web-12 --zone a --capacity 200
  trimtab register catalog v42 127.0.0.1:9003 --metadata build=1234 --ttl 5s";

/// How long to wait for the registry on startup before printing a warning.
const STARTUP_WARNING_DELAY: Duration = Duration::from_secs(2);

#[derive(Debug, Args)]
pub(crate) struct RegisterArgs {
    /// Service name
    service: String,

    /// Group (release) name
    group: String,

    /// Address that callers connect to
    #[arg(value_name = "HOST:PORT")]
    address: String,

    #[command(flatten)]
    instance: RegistrationArgs,
}

/// Printed once the instance is registered.
#[derive(Debug, Serialize)]
struct Registered<'a> {
    service: &'a str,
    group: &'a str,
    id: &'a str,
    address: &'a str,
}

pub(crate) async fn run(
    args: &RegisterArgs,
    global: &GlobalArgs,
    output: Output,
) -> Result<(), CliError> {
    queue::start(output.format())?;

    let client = global.client(format!("trimtab register by {}", default_actor()))?;
    let builder = client.register(&args.service, &args.group, &args.address);
    let mut instance = args.instance.apply(builder);
    if args.instance.id.is_some() {
        // Make the registry treat every run of this command with the same `--id` as the same
        // process. A process ID of 0 tells it to identify the process by instance ID.
        instance = instance.process_id(0);
    }
    if let Some(startup_timeout) = global.timeout {
        instance = instance.startup_timeout(startup_timeout);
    }

    let mut starting = pin!(instance.start());
    let registration = match timeout(STARTUP_WARNING_DELAY, &mut starting).await {
        Ok(started) => started?,
        Err(_) => {
            output.warn("registry unavailable, retrying");
            starting.await?
        }
    };

    let stopped = pin!(shutdown_requested()?);

    let registered = Registered {
        service: &args.service,
        group: &args.group,
        id: registration.id(),
        address: &args.address,
    };
    output.line(&registered, |registered| {
        format!(
            "{} of {} {} is registered at {}\n",
            registered.id, registered.service, registered.group, registered.address
        )
    })?;
    if output.is_interactive() {
        output.note("sending keepalives; press Ctrl-C to deregister");
    }

    report_until_shutdown(&registration, &args.service, stopped, output).await;

    let wait = global.timeout.unwrap_or(DRAIN_TIMEOUT);
    let drained = registration.drain(wait).await?;
    if !drained.complete {
        output.warn(&format!(
            "deregistered after {} without an ack from these callers: {}",
            format_duration(wait),
            drained.laggards.join(", ")
        ));
    }
    Ok(())
}

/// Reports drains and registry outages until `stopped` resolves or the group is torn down.
async fn report_until_shutdown(
    registration: &Registration,
    service: &str,
    mut stopped: Pin<&mut impl Future<Output = ()>>,
    output: Output,
) {
    let mut is_unavailable = false;
    let mut is_drained = false;
    loop {
        tokio::select! {
            () = &mut stopped => break,
            () = registration.shutdown_requested() => {
                output.note("the group is being torn down");
                break;
            }
            () = registration.drained_by_operator(), if !is_drained => {
                is_drained = true;
                output.warn(&format!(
                    "an operator has drained this instance, so it receives no new requests. To \
                     undo: trimtab instance undrain {} {}",
                    service,
                    registration.id()
                ));
            }
            () = registration.undrained(), if is_drained => {
                is_drained = false;
                output.note("this instance is no longer drained");
            }
            reason = registration.registry_unavailable(), if !is_unavailable => {
                is_unavailable = true;
                output.warn(&format!("registry unavailable, retrying: {reason}"));
            }
            () = registration.registry_available(), if is_unavailable => {
                is_unavailable = false;
                output.note("reconnected to the registry");
            }
        }
    }
}
