//! Command-line arguments.

use std::net::SocketAddr;
use std::path::PathBuf;

use clap::{Arg, ArgAction, Parser};
use trimtab_client::registry::DEFAULT_ENDPOINT;
use trimtab_tls::credentials::TLS_ENV_VAR;

use crate::logging::LogFormat;
use crate::pod::settings::{NAME_RULE, is_name};

/// The clap ID for `--man`.
pub(crate) const MAN: &str = "man";

const AFTER_HELP: &str = "\
Pod labels:
  trimtab/service      Service name. Pods without this label are ignored
  trimtab/group        Release name [default: main]

Pod annotations:
  trimtab/port         Port number or name. Optional if the Pod has one container and one TCP port
  trimtab/capacity     Relative weight within the group, 1 to 10000 [default: 100]
  trimtab/protocol     http1 or http2
  trimtab/metrics      Metrics endpoint: /PATH, :PORT/PATH or off [default: from prometheus.io/*]
  trimtab/serves-tls   Whether the Pod serves TLS with the role service/SERVICE [default: false]

Argo Rollout annotations:
  trimtab/rollout      Plan flags, as for `trimtab rollout start`. May be empty

To avoid dropping requests during rolling updates, give each Pod the trimtab/registered readiness
gate and a 5-second preStop sleep. If a Pod isn't registered, `kubectl describe pod` shows why.

Run two controllers per source, one active and one on standby. Instances stay registered if a
controller stops or can't reach the API server.

The controller connects using KUBECONFIG or ~/.kube/config, falling back to the Pod's service
account. It needs permission to list and watch pods, patch pods/status, list services, create and
patch events, and get nodes. With --argo-rollouts, it also needs to get, list and watch rollouts,
and patch rollouts/status.

Logs go to stderr. Set TRIMTAB_LOG to filter them, for example trimtab_kubernetes=debug.

Example:
  trimtab-kubernetes --source east --namespaces shop,search --endpoints a:7070,b:7070,c:7070";

/// Registers Kubernetes Pods as instances in a Trimtab registry
#[derive(Debug, Parser)]
#[command(
    version,
    after_help = AFTER_HELP,
    max_term_width = 100,
    arg = Arg::new(MAN).long(MAN).action(ArgAction::SetTrue).exclusive(true).hide(true)
)]
pub(crate) struct Args {
    /// Name of this Kubernetes cluster in the registry
    #[arg(
        long,
        env = "TRIMTAB_SOURCE",
        hide_env_values = true,
        value_name = "NAME",
        value_parser = parse_name
    )]
    pub(crate) source: String,

    /// Namespaces to watch. If the source has instances in other namespaces, they stay registered
    /// and raise an alarm
    #[arg(
        long,
        env = "TRIMTAB_NAMESPACES",
        hide_env_values = true,
        required = true,
        value_name = "NAME,...",
        value_delimiter = ',',
        value_parser = parse_name
    )]
    pub(crate) namespaces: Vec<String>,

    /// Registry endpoints. List every replica, because the controller must connect to the leader
    #[arg(
        long,
        env = "TRIMTAB_ENDPOINTS",
        hide_env_values = true,
        default_value = DEFAULT_ENDPOINT,
        value_name = "HOST:PORT,..."
    )]
    pub(crate) endpoints: String,

    /// Directory containing tls.crt, tls.key and ca.crt for the role source/NAME
    #[arg(long, env = TLS_ENV_VAR, hide_env_values = true, value_name = "DIR")]
    pub(crate) tls: Option<PathBuf>,

    /// Run canary analysis for Argo Rollouts, treating each Pod template as a group. Requires
    /// --deployer-sources on the registry
    #[arg(long, env = "TRIMTAB_ARGO_ROLLOUTS", hide_env_values = true)]
    pub(crate) argo_rollouts: bool,

    /// Address for a TCP readiness probe. The port opens once the registry accepts this controller
    #[arg(
        long,
        env = "TRIMTAB_HEALTH_PROBE_ADDRESS",
        hide_env_values = true,
        value_name = "IP:PORT"
    )]
    pub(crate) health_probe_address: Option<SocketAddr>,

    /// Log format
    #[arg(
        long,
        env = "TRIMTAB_LOG_FORMAT",
        hide_env_values = true,
        value_enum,
        default_value_t = LogFormat::Text
    )]
    pub(crate) log_format: LogFormat,
}

fn parse_name(value: &str) -> Result<String, String> {
    if is_name(value) {
        Ok(value.to_owned())
    } else {
        Err(format!("must be {NAME_RULE}"))
    }
}
