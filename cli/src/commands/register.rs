//! `trimtab register`: registers an instance until Ctrl-C, for experiments.

use std::time::Duration;

use clap::Args;
use serde::Serialize;
use tokio::time::timeout;
use trimtab_client::DRAIN_TIMEOUT;

use crate::actor::default_actor;
use crate::args::GlobalArgs;
use crate::error::CliError;
use crate::output::format::format_duration;
use crate::output::{Output, queue};
use crate::registration_args::RegistrationArgs;
use crate::signals::shutdown_requested;

pub(crate) const EXAMPLES: &str = "\
Registers the instance and sends its keepalives. On Ctrl-C, or when its group is torn down, the
instance drains until every caller has confirmed, and is deregistered. Programs do the same with the
client crate.

The first group of a service gets all calls. Each later group is dark. To register one process for
several services, give it the same --id in each.

Examples:
  trimtab register catalog v41 127.0.0.1:9001
  trimtab register catalog v42 127.0.0.1:9002 --id web-12 --zone a --capacity 200
  trimtab register catalog v42 127.0.0.1:9003 --metadata build=1234 --ttl 5s";

/// If the registry does not answer within this time, a warning is printed.
const STARTUP_WARNING_DELAY: Duration = Duration::from_secs(2);

#[derive(Debug, Args)]
pub(crate) struct RegisterArgs {
    /// The service
    service: String,

    /// The group: the release that the instance runs
    group: String,

    /// The address that callers connect to
    #[arg(value_name = "HOST:PORT")]
    address: String,

    #[command(flatten)]
    instance: RegistrationArgs,
}

/// The output after the registration.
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
    queue::start(output.is_json())?;

    let client = global.client(format!("trimtab register by {}", default_actor()))?;
    let builder = client.register(&args.service, &args.group, &args.address);
    let mut instance = args.instance.apply(builder);
    if args.instance.id.is_some() {
        // Several commands with the same `--id` stand for one process, so they all report the same
        // process id.
        instance = instance.process_id(0);
    }
    if let Some(startup_timeout) = global.timeout {
        instance = instance.startup_timeout(startup_timeout);
    }

    let starting = instance.start();
    tokio::pin!(starting);
    let registration = match timeout(STARTUP_WARNING_DELAY, &mut starting).await {
        Ok(started) => started?,
        Err(_) => {
            output.warn("the registry does not answer, trying again");
            starting.await?
        }
    };

    let stopped = shutdown_requested()?;
    tokio::pin!(stopped);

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
        output.note("sending keepalives; Ctrl-C deregisters it");
    }

    let mut is_unavailable = false;
    let mut is_drained = false;
    loop {
        tokio::select! {
            () = &mut stopped => break,
            () = registration.shutdown_requested() => break output.note("the group is being torn down"),
            () = registration.drained_by_operator(), if !is_drained => {
                is_drained = true;
                output.warn(&format!(
                    "an operator has drained this instance: it gets no new calls. To end that: trimtab instance undrain {} {}",
                    args.service,
                    registration.id()
                ));
            }
            () = registration.undrained(), if is_drained => {
                is_drained = false;
                output.note("this instance is no longer drained");
            }
            reason = registration.registry_unavailable(), if !is_unavailable => {
                is_unavailable = true;
                output.warn(&format!("the registry does not answer, trying again: {reason}"));
            }
            () = registration.registry_available(), if is_unavailable => {
                is_unavailable = false;
                output.note("the registry answers again");
            }
        }
    }

    let wait = global.timeout.unwrap_or(DRAIN_TIMEOUT);
    let drained = registration.drain(wait).await?;
    if !drained.complete {
        output.warn(&format!(
            "deregistered after {}; these callers had not confirmed it: {}",
            format_duration(wait),
            drained.laggards.join(", ")
        ));
    }
    Ok(())
}
