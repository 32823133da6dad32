//! The command line.

use std::net::SocketAddr;
use std::path::PathBuf;

use clap::{Arg, ArgAction, Parser};
use trimtab_client::registry::DEFAULT_ENDPOINT;
use trimtab_tls::credentials::TLS_ENV_VAR;

use crate::logging::LogFormat;
use crate::pod::settings::{NAME_RULE, is_name};

/// The id of the flag `--man`.
pub(crate) const MAN: &str = "man";

const AFTER_HELP: &str = "\
Labels of a Pod:
  trimtab/service      The service. Pods without this label are ignored
  trimtab/group        The release [default: main]

Annotations of a Pod:
  trimtab/port         Number or name of the port [default: the only TCP port of the only container]
  trimtab/capacity     Relative weight in the group, 1 to 10000 [default: 100]
  trimtab/protocol     http1 or http2
  trimtab/serves-tls   true: the Pod serves TLS with the role service/SERVICE [default: false]

Annotation of a Rollout:
  trimtab/rollout      The plan flags of `trimtab rollout start`. May be empty

Give each Pod the readiness gate trimtab/registered and a preStop sleep of 5 seconds. Then a rolling
update loses no call. `kubectl describe pod` shows why a Pod is not registered.

Run two processes for each source. One is active, and the other takes over. A process that stops or
cannot reach the apiserver removes no instance.

The apiserver is that of KUBECONFIG or ~/.kube/config, or else that of the Pod's service account.
The sync must be allowed to list and watch pods, patch pods/status, list services, create and patch
events, and get nodes. --argo-rollouts needs to get, list and watch rollouts, and patch their status.
Log lines go to stderr. TRIMTAB_LOG selects them, for example trimtab_kubernetes=debug.

Example:
  trimtab-kubernetes --source east --namespaces shop,search --endpoints a:7070,b:7070,c:7070";

/// Registers the Pods of a Kubernetes cluster as instances of a Trimtab registry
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
        value_parser = name
    )]
    pub(crate) source: String,

    /// Namespaces to watch. The source's instances of other namespaces stay, and raise an alarm
    #[arg(
        long,
        env = "TRIMTAB_NAMESPACES",
        hide_env_values = true,
        required = true,
        value_name = "NAME,...",
        value_delimiter = ',',
        value_parser = name
    )]
    pub(crate) namespaces: Vec<String>,

    /// All replicas of the registry. Only the leader accepts the sync
    #[arg(
        long,
        env = "TRIMTAB_ENDPOINTS",
        hide_env_values = true,
        default_value = DEFAULT_ENDPOINT,
        value_name = "HOST:PORT,..."
    )]
    pub(crate) endpoints: String,

    /// Directory with tls.crt, tls.key and ca.crt, of the role source/NAME
    #[arg(long, env = TLS_ENV_VAR, hide_env_values = true, value_name = "DIR")]
    pub(crate) tls: Option<PathBuf>,

    /// Judge the releases of Argo Rollouts. Each template of a Rollout is then a group. The
    /// replicas need --deployer-sources
    #[arg(long, env = "TRIMTAB_ARGO_ROLLOUTS", hide_env_values = true)]
    pub(crate) argo_rollouts: bool,

    /// Accept TCP connections here once the registry has accepted this process, for a readiness
    /// probe
    #[arg(
        long,
        env = "TRIMTAB_HEALTH_PROBE_ADDRESS",
        hide_env_values = true,
        value_name = "IP:PORT"
    )]
    pub(crate) health_probe_address: Option<SocketAddr>,

    /// Format of log lines
    #[arg(
        long,
        env = "TRIMTAB_LOG_FORMAT",
        hide_env_values = true,
        value_enum,
        default_value_t = LogFormat::Text
    )]
    pub(crate) log_format: LogFormat,
}

fn name(value: &str) -> Result<String, String> {
    if is_name(value) {
        Ok(value.to_owned())
    } else {
        Err(format!("must be {NAME_RULE}"))
    }
}
