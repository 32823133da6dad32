//! `trimtab run`: supervises an arbitrary application and registers it as an instance.
//!
//! [`supervisor`] is a state machine with no I/O or clock. [`executor`] feeds it signals, timers
//! and health check results, and carries out the effects that it returns. [`registration`] runs as
//! a separate task that reconciles the registry with the desired status, so a slow registry never
//! delays health checks or signal handling.
//!
//! The instance only becomes ready after a health check passes. Graceful shutdown drains it, stops
//! the child and then deregisters, in that order.

mod address;
mod connections;
mod event;
mod executor;
mod health_check;
mod log;
mod log_event;
#[cfg(target_os = "linux")]
pub(crate) mod parent_death_signal;
mod process;
mod readiness;
mod registration;
mod supervisor;
mod termination;
mod xds_relay;

use std::ffi::OsString;
use std::num::NonZeroU32;
use std::process::ExitCode as ProcessExitCode;
use std::time::Duration;

use clap::{Args, ValueEnum};
use rustix::process::Signal;
use trimtab_client::DRAIN_TIMEOUT;
use trimtab_proto::metrics_endpoint;
use trimtab_tls::credentials::TLS_ENV_VAR;

use crate::actor::default_actor;
use crate::args::{GlobalArgs, duration, positive_duration};
use crate::commands::run::address::Address;
use crate::commands::run::event::SupervisorConfig;
use crate::commands::run::executor::{Plan, supervise};
use crate::commands::run::health_check::Check;
use crate::commands::run::log::Log;
use crate::commands::run::process::Program;
use crate::commands::run::readiness::Thresholds;
use crate::commands::run::xds_relay::XdsRelay;
use crate::error::{CliError, ErrorReason};
use crate::logging::{self, LogFormat};
use crate::output::Output;
use crate::registration_args::RegistrationArgs;

pub(crate) const EXAMPLES: &str = "\
Starts your application and registers it. The instance is STARTING, and receives no new requests,
until its health check passes and whenever it is unhealthy.

On SIGTERM, Ctrl-C or a teardown, the instance is DRAINING until every caller has acknowledged and
all connections to its port have closed. The application's process group then receives the stop
signal, and the instance is deregistered once those processes exit. A second SIGTERM skips the wait,
and a third kills the application. Other signals are forwarded, except for SIGKILL, SIGSTOP, SIGTSTP
and fault signals such as SIGSEGV. The exit code is the application's, or 0 after a teardown.

The application's environment includes TRIMTAB_SERVICE, TRIMTAB_GROUP, TRIMTAB_INSTANCE_ID,
TRIMTAB_ADDRESS, TRIMTAB_ZONE, TRIMTAB_ENDPOINTS, TRIMTAB_TLS, TRIMTAB_SERVES_TLS and
TRIMTAB_REGISTER=false. Unless you provide an xDS bootstrap, GRPC_XDS_BOOTSTRAP_CONFIG is also set
so that gRPC clients can dial xds:///SERVICE.

Checks:
  tcp, tcp://HOST:PORT             accepts a connection
  /PATH, http://HOST:PORT/PATH     responds to a GET with a status from 200 to 399
  https://HOST:PORT/PATH           the same over TLS; only verified with --serves-tls
  grpc, grpc://HOST:PORT/SERVICE   returns SERVING from grpc.health.v1.Health/Check
  HOST:PORT defaults to the registered address. With --serves-tls, /PATH and grpc use TLS, and every
  check verifies the application's certificate.

Groups:
  For blue/green deploys with `trimtab switch`, use one group per release.
  For rolling updates, such as a Kubernetes Deployment's, use a fixed name such as --group main.
  With one group per release, the last old instance would end up receiving all traffic.

Examples:
  trimtab run --service catalog --group v42 --port 8080 -- ./server --port 8080
  trimtab run --service catalog --group v42 --port 8080 --check /health -- python3 app.py
  trimtab run --service catalog --group v42 --address 10.0.0.7:9000 --check grpc -- ./server
  trimtab run --service catalog --group main --host \"$POD_IP\" --port 8080 \\
      --check http://127.0.0.1:8081/ready --stop-timeout 30s -- java -jar app.jar";

/// Default log filter, which lets through client warnings such as a lost lease.
const LOG_DEFAULT: &str = "warn";

const DRAIN_DELAY_DEFAULT: Duration = Duration::from_secs(1);

#[derive(Debug, Args)]
pub(crate) struct RunArgs {
    /// Application to run, followed by its arguments
    #[arg(last = true, required = true, value_name = "PROGRAM")]
    program: Vec<OsString>,

    /// Service name
    #[arg(long)]
    service: String,

    /// Group name: the release, or a fixed name for rolling updates
    #[arg(long)]
    group: String,

    /// Port that callers connect to
    #[arg(long, required_unless_present = "address", conflicts_with = "address")]
    port: Option<u16>,

    /// Host that callers connect to, used with --port
    #[arg(
        long,
        env = "TRIMTAB_HOST",
        hide_env_values = true,
        default_value = "127.0.0.1"
    )]
    host: String,

    /// Address that callers connect to, as an alternative to --host and --port
    #[arg(long, value_name = "HOST:PORT")]
    address: Option<String>,

    #[command(flatten)]
    instance: RegistrationArgs,

    #[command(flatten)]
    checks: CheckFlags,

    #[command(flatten)]
    shutdown: ShutdownFlags,
}

/// Health check flags.
#[derive(Debug, Args)]
#[command(next_help_heading = "Checks")]
struct CheckFlags {
    /// Health check that determines readiness (see below)
    #[arg(long, default_value = "tcp")]
    check: String,

    /// Interval between health checks
    #[arg(long, value_parser = positive_duration, default_value = "2s", value_name = "DURATION")]
    check_interval: Duration,

    /// Timeout for each health check
    #[arg(long, value_parser = positive_duration, default_value = "1s", value_name = "DURATION")]
    check_timeout: Duration,

    /// Consecutive failures before the instance stops receiving new requests
    #[arg(long, default_value = "3", value_name = "CHECKS")]
    failure_threshold: NonZeroU32,

    /// Consecutive successes before the instance receives requests again
    #[arg(long, default_value = "1", value_name = "CHECKS")]
    success_threshold: NonZeroU32,

    /// Stop the application if no health check passes within this time
    #[arg(long, value_parser = positive_duration, default_value = "1m", value_name = "DURATION")]
    start_timeout: Duration,
}

/// Graceful shutdown flags.
#[derive(Debug, Args)]
#[command(next_help_heading = "Shutdown")]
struct ShutdownFlags {
    /// Maximum time to wait for in-flight requests before sending the stop signal [default:
    /// --timeout or 10s, plus any explicit --drain-delay]
    #[arg(long, value_parser = duration, value_name = "DURATION")]
    drain_timeout: Option<Duration>,

    /// Minimum delay between the drain being acknowledged and the stop signal, to cover callers
    /// that don't send acks [default: 1s]
    #[arg(long, value_parser = duration, value_name = "DURATION")]
    drain_delay: Option<Duration>,

    /// Signal to send to the application's process group on shutdown
    #[arg(long, value_enum, ignore_case = true, default_value_t = StopSignal::Term)]
    stop_signal: StopSignal,

    /// Kill the application if it is still running this long after the stop signal
    #[arg(long, value_parser = duration, default_value = "10s", value_name = "DURATION")]
    stop_timeout: Duration,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum StopSignal {
    Term,
    Int,
    Quit,
    Hup,
    Usr1,
    Usr2,
}

pub(crate) async fn run(
    args: &RunArgs,
    global: &GlobalArgs,
    output: Output,
) -> Result<ProcessExitCode, CliError> {
    let format = if output.is_json() {
        LogFormat::Json
    } else {
        LogFormat::Text
    };
    logging::start(LOG_DEFAULT, format)?;
    let mut plan = args.plan(global, output)?;

    let part_of = format!("{}/{}", args.service, args.group);
    let zone = args.instance.zone.as_deref().unwrap_or_default();
    // The xDS relay stops when dropped, so keep it in scope until the child exits. A failure to
    // start the relay isn't fatal, since most applications don't use xDS.
    let relay = XdsRelay::start(global, output, &plan.log.id, zone, &part_of).await;
    match &relay {
        Ok(relay) => plan
            .program
            .extend_env(relay.iter().map(XdsRelay::variable)),
        Err(error) => tracing::info!(
            ?error,
            "failed to start the xDS relay; the application won't get an xDS bootstrap"
        ),
    }

    supervise(plan).await?.into_exit_code()
}

impl RunArgs {
    /// Builds the plan, validating everything that can be checked locally before the child starts.
    fn plan(&self, global: &GlobalArgs, output: Output) -> Result<Plan, CliError> {
        let address = match (&self.address, self.port) {
            (Some(address), _) => Address::parse(address),
            (None, port) => Address::new(&self.host, port.unwrap_or_default()),
        };
        let parsed_address = address.map_err(CliError::invalid_argument)?;
        if let Some(warning) = parsed_address.warning(&global.endpoints) {
            output.warn(&warning);
        }
        let address = parsed_address.to_string();

        let flags = &self.instance;
        let credentials = global.credentials()?;
        let served_credentials = if flags.serves_tls { credentials } else { None };
        if flags.serves_tls && served_credentials.is_none() {
            let message =
                "--serves-tls requires the instance's certificate; pass it with --tls DIR";
            return Err(CliError::invalid_argument(message));
        }
        let check = Check::parse(&self.checks.check, &address, served_credentials.as_ref())
            .map_err(CliError::invalid_argument)?;

        flags
            .check(&self.service, &self.group)
            .map_err(CliError::invalid_argument)?;
        let id = flags.id.clone().unwrap_or_else(|| address.clone());
        let program = Program::find(&self.program, self.environment(&id, &address, global))?;

        let client = global.client(format!("trimtab run by {}", default_actor()))?;
        let mut instance = client.register(&self.service, &self.group, &address);
        if flags.metrics.is_some()
            && let Some(path) = check.path()
        {
            instance = instance.metadata(metrics_endpoint::PROBES_KEY, path);
        }

        Ok(Plan {
            program,
            address: parsed_address,
            log: Log {
                output,
                service: self.service.clone(),
                group: self.group.clone(),
                id,
                address: address.clone(),
                check: check.to_string(),
            },
            instance: flags.apply(instance),
            client,
            handshake: check.handshake(&address),
            check,
            check_timeout: self.checks.check_timeout,
            stop_signal: self.shutdown.stop_signal.into(),
            config: self.config(global)?,
        })
    }

    fn config(&self, global: &GlobalArgs) -> Result<SupervisorConfig, CliError> {
        let delay = self.shutdown.drain_delay;
        let drain_timeout = match self.shutdown.drain_timeout {
            Some(timeout) if delay > Some(timeout) => {
                let message = "--drain-delay is longer than --drain-timeout";
                return Err(CliError::new(ErrorReason::InvalidArgument, message)
                    .hint("increase --drain-timeout or omit it"));
            }
            Some(timeout) => timeout,
            None => global.timeout.unwrap_or(DRAIN_TIMEOUT) + delay.unwrap_or_default(),
        };

        Ok(SupervisorConfig {
            // `supervise` sets this field after it has probed the port.
            is_port_open: false,
            start_timeout: self.checks.start_timeout,
            check_interval: self.checks.check_interval,
            thresholds: Thresholds {
                failure_threshold: self.checks.failure_threshold,
                success_threshold: self.checks.success_threshold,
            },
            drain_timeout,
            drain_delay: delay.unwrap_or(DRAIN_DELAY_DEFAULT),
            stop_timeout: self.shutdown.stop_timeout,
        })
    }

    /// Returns the environment variables to set for the child.
    fn environment(
        &self,
        id: &str,
        address: &str,
        global: &GlobalArgs,
    ) -> Vec<(&'static str, String)> {
        let zone = self.instance.zone.clone().unwrap_or_default();
        vec![
            ("TRIMTAB_SERVICE", self.service.clone()),
            ("TRIMTAB_GROUP", self.group.clone()),
            ("TRIMTAB_INSTANCE_ID", id.to_owned()),
            ("TRIMTAB_ADDRESS", address.to_owned()),
            ("TRIMTAB_ZONE", zone),
            // The supervisor registers the instance. If the child uses the client crate, tell it
            // not to register again, and to serve TLS exactly when the registration says so.
            ("TRIMTAB_REGISTER", "false".to_owned()),
            ("TRIMTAB_SERVES_TLS", self.instance.serves_tls.to_string()),
            ("TRIMTAB_ENDPOINTS", global.endpoints.clone()),
            (TLS_ENV_VAR, global.tls.clone().unwrap_or_default()),
        ]
    }
}

impl From<StopSignal> for Signal {
    fn from(signal: StopSignal) -> Self {
        match signal {
            StopSignal::Term => Self::TERM,
            StopSignal::Int => Self::INT,
            StopSignal::Quit => Self::QUIT,
            StopSignal::Hup => Self::HUP,
            StopSignal::Usr1 => Self::USR1,
            StopSignal::Usr2 => Self::USR2,
        }
    }
}
