//! `trimtab run`: runs a program of any kind as an instance.
//!
//! [`supervisor`] makes the decisions, without I/O or a clock. [`executor`] handles processes,
//! signals and timers. [`registration`] is a task that brings the registration to the desired
//! status. So a slow registry delays neither checks nor signals.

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
Starts the program and registers it. Until its check passes, and while checks fail, the instance
is STARTING and gets no new calls. On SIGTERM or Ctrl-C, and when its group is torn down, the
instance is DRAINING until every caller has confirmed and no connection to its port is open. Then
the process group of the program gets the stop signal. The instance is deregistered when these
processes have ended.

A second SIGTERM skips the wait, a third kills the program. Other signals are passed on to it,
except for SIGKILL, SIGSTOP, SIGTSTP and those that report a fault, such as SIGSEGV.
The command exits with the exit code of the program, or with 0 after a teardown. The program gets
the variables TRIMTAB_SERVICE, TRIMTAB_GROUP, TRIMTAB_INSTANCE_ID, TRIMTAB_ADDRESS, TRIMTAB_ZONE,
TRIMTAB_ENDPOINTS, TRIMTAB_TLS, TRIMTAB_SERVES_TLS and TRIMTAB_REGISTER=false. Its gRPC clients can
call xds:///SERVICE without a bootstrap file: it gets GRPC_XDS_BOOTSTRAP_CONFIG, unless a bootstrap
is set.

Checks:
  tcp, tcp://HOST:PORT             accepts a connection
  /PATH, http://HOST:PORT/PATH     answers a GET with a status from 200 to 399
  https://HOST:PORT/PATH           the same over TLS. Accepts any certificate without --serves-tls
  grpc, grpc://HOST:PORT/SERVICE   answers SERVING to grpc.health.v1.Health/Check
  Without HOST:PORT, a check uses the address that callers connect to.
  With --serves-tls, /PATH and grpc use TLS, and each check verifies the certificate that the
  program serves.

Groups:
  Rolling update (a Kubernetes Deployment, one machine after another): one fixed group, for example
  --group main. With a group for each release, the last old instance would get all calls.
  New instances beside the old ones, then `trimtab switch`: one group for each release.

Examples:
  trimtab run --service catalog --group v42 --port 8080 -- ./server --port 8080
  trimtab run --service catalog --group v42 --port 8080 --check /health -- python3 app.py
  trimtab run --service catalog --group v42 --address 10.0.0.7:9000 --check grpc -- ./server
  trimtab run --service catalog --group main --host \"$POD_IP\" --port 8080 \\
      --check http://127.0.0.1:8081/ready --stop-timeout 30s -- java -jar app.jar";

/// The log level of the client crate. It logs a lost lease, for example.
const LOG_DEFAULT: &str = "warn";

const DRAIN_DELAY_DEFAULT: Duration = Duration::from_secs(1);

#[derive(Debug, Args)]
pub(crate) struct RunArgs {
    /// The program and its arguments
    #[arg(last = true, required = true, value_name = "PROGRAM")]
    program: Vec<OsString>,

    /// The service
    #[arg(long)]
    service: String,

    /// The group: one fixed name for rolling updates, else the release
    #[arg(long)]
    group: String,

    /// The port that callers connect to
    #[arg(long, required_unless_present = "address", conflicts_with = "address")]
    port: Option<u16>,

    /// The host that callers connect to, with --port
    #[arg(
        long,
        env = "TRIMTAB_HOST",
        hide_env_values = true,
        default_value = "127.0.0.1"
    )]
    host: String,

    /// The address that callers connect to, instead of --host and --port
    #[arg(long, value_name = "HOST:PORT")]
    address: Option<String>,

    #[command(flatten)]
    instance: RegistrationArgs,

    #[command(flatten)]
    checks: CheckFlags,

    #[command(flatten)]
    shutdown: ShutdownFlags,
}

/// When it counts as able to serve.
#[derive(Debug, Args)]
#[command(next_help_heading = "Checks")]
struct CheckFlags {
    /// How to check that the program is ready: see below
    #[arg(long, default_value = "tcp")]
    check: String,

    /// Time between two checks
    #[arg(long, value_parser = positive_duration, default_value = "2s", value_name = "DURATION")]
    check_interval: Duration,

    /// Time limit for one check
    #[arg(long, value_parser = positive_duration, default_value = "1s", value_name = "DURATION")]
    check_timeout: Duration,

    /// Failed checks in a row after which it gets no new calls
    #[arg(long, default_value = "3", value_name = "CHECKS")]
    failure_threshold: NonZeroU32,

    /// Passed checks in a row after which it gets calls again
    #[arg(long, default_value = "1", value_name = "CHECKS")]
    success_threshold: NonZeroU32,

    /// Stop the program if no check has passed after this time
    #[arg(long, value_parser = positive_duration, default_value = "1m", value_name = "DURATION")]
    start_timeout: Duration,
}

/// How it ends.
#[derive(Debug, Args)]
#[command(next_help_heading = "End")]
struct ShutdownFlags {
    /// Send the stop signal after this time if calls may still be in flight [default: --timeout or
    /// 10s, plus --drain-delay if that is given]
    #[arg(long, value_parser = duration, value_name = "DURATION")]
    drain_timeout: Option<Duration>,

    /// Minimum time between the confirmation of the drain and the stop signal, for callers that
    /// cannot confirm [default: 1s]
    #[arg(long, value_parser = duration, value_name = "DURATION")]
    drain_delay: Option<Duration>,

    /// The signal that stops the program and its process group
    #[arg(long, value_enum, ignore_case = true, default_value_t = StopSignal::Term)]
    stop_signal: StopSignal,

    /// Kill the program if it still runs this long after the stop signal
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
    // The relay serves until it is dropped, so `relay` must live to the end of this function. Most
    // programs do not use the relay, so a failure to start it is only logged.
    let relay = XdsRelay::start(global, output, &plan.log.id, zone, &part_of).await;
    match &relay {
        Ok(relay) => plan
            .program
            .extend_env(relay.iter().map(XdsRelay::variable)),
        Err(error) => tracing::info!(?error, "the program gets no bootstrap for xDS"),
    }

    supervise(plan).await?.into_exit_code()
}

impl RunArgs {
    /// Creates the plan. This reports all errors that can be found without the registry, before the
    /// program is started.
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
            let message = "--serves-tls needs the certificate of the instance: --tls DIR";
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
                let message =
                    "--drain-delay is longer than --drain-timeout, which would end it early";
                return Err(CliError::new(ErrorReason::InvalidArgument, message)
                    .hint("leave --drain-timeout out, or raise it"));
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

    /// Returns the environment variables of the program.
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
            // This command registers the instance. So a program with the client crate must not
            // register itself, and must use TLS exactly if the registration says so.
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
