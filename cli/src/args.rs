//! Flags shared by several commands.

use std::convert::Infallible;
use std::path::Path;
use std::str::FromStr;
use std::time::Duration;

use clap::Args;
pub(crate) use trimtab_admin::args::{duration, positive_duration};
use trimtab_admin::change::ChangeOptions;
use trimtab_client::registry::{DEFAULT_ENDPOINT, Replicas};
use trimtab_client::{Client, Error};
use trimtab_proto::v1::DeployDriver;
use trimtab_tls::Credentials;
use trimtab_tls::credentials::{GRACE_MAX, TLS_ENV_VAR};

use crate::actor::default_actor;
use crate::error::{CliError, ErrorReason};
use crate::output::{Color, Format};

/// How long a change waits for acks if `--timeout` is not set.
pub(crate) const WAIT_DEFAULT: Duration = Duration::from_secs(30);

/// Help for `--expect-revision` in commands that can change several services.
pub(crate) const EXPECT_REVISIONS_HELP: &str = "Reject the change unless the route is still at \
    this revision. For several services, repeat the flag as SERVICE=REVISION";

/// Placeholder value for a bare `--tls` with no directory. Only `trimtab demo` accepts a bare
/// `--tls`, which tells it to generate its own certificates.
const NO_DIRECTORY: &str = "DIR";

/// Flags accepted by every command.
#[derive(Debug, Clone, Args)]
pub(crate) struct GlobalArgs {
    /// Comma-separated addresses of the registry's replicas
    #[arg(
        long,
        short,
        global = true,
        env = "TRIMTAB_ENDPOINTS",
        hide_env_values = true,
        default_value = DEFAULT_ENDPOINT,
        value_parser = parse_endpoints,
        value_name = "HOST:PORT,...",
        help_heading = "Global options"
    )]
    pub(crate) endpoints: String,

    /// Enable TLS using the tls.crt, tls.key and ca.crt in this directory. Generate them with
    /// `trimtab cert`
    #[arg(
        long,
        global = true,
        env = TLS_ENV_VAR,
        hide_env_values = true,
        num_args = 0..=1,
        default_missing_value = NO_DIRECTORY,
        value_name = "DIR",
        help_heading = "Global options"
    )]
    pub(crate) tls: Option<String>,

    /// Output format
    #[arg(
        long,
        short,
        global = true,
        env = "TRIMTAB_OUTPUT",
        hide_env_values = true,
        value_enum,
        default_value_t = Format::Table,
        help_heading = "Global options"
    )]
    pub(crate) output: Format,

    /// When to use color; auto respects NO_COLOR
    #[arg(
        long,
        global = true,
        value_enum,
        default_value_t = Color::Auto,
        help_heading = "Global options"
    )]
    pub(crate) color: Color,

    /// Overall timeout [default: 5s for reads, 30s for changes, 130s for changes that wait for
    /// Eureka callers]
    #[arg(
        long,
        global = true,
        value_parser = positive_duration,
        value_name = "DURATION",
        overrides_with = "timeout",
        help_heading = "Global options"
    )]
    pub(crate) timeout: Option<Duration>,
}

impl GlobalArgs {
    /// Returns the certificate directory, or `None` if TLS is disabled.
    pub(crate) fn tls_dir(&self) -> Option<&Path> {
        self.tls
            .as_deref()
            .filter(|directory| !directory.is_empty())
            .map(Path::new)
    }

    /// Returns whether `--tls` was given without a directory.
    pub(crate) fn generates_certificates(&self) -> bool {
        self.tls.as_deref() == Some(NO_DIRECTORY)
    }

    /// Returns a handle to the registry's replicas without connecting to them.
    pub(crate) fn replicas(&self) -> Result<Replicas, CliError> {
        let replicas = Replicas::parse(&self.endpoints)?;
        Ok(match self.credentials()? {
            Some(credentials) => replicas.with_tls(&credentials),
            None => replicas,
        })
    }

    /// Loads the certificate files, or returns `None` if TLS is disabled.
    pub(crate) fn credentials(&self) -> Result<Option<Credentials>, CliError> {
        let Some(directory) = self.tls_dir() else {
            return Ok(None);
        };
        let credentials = Credentials::load(directory, GRACE_MAX)
            .map_err(|error| Error::Invalid(error.to_string().into()))?;
        Ok(Some(credentials))
    }

    /// Builds a registry client for a process that acts as a caller or an instance.
    pub(crate) fn client(&self, name: impl Into<String>) -> Result<Client, CliError> {
        self.build_client(Client::builder().name(name))
    }

    /// Builds `client` with the configured endpoints and certificate.
    pub(crate) fn build_client(
        &self,
        mut client: trimtab_client::ClientBuilder,
    ) -> Result<Client, CliError> {
        if let Some(directory) = self.tls_dir() {
            client = client.tls_dir(directory);
        }
        Ok(client.endpoints(&self.endpoints).build()?)
    }
}

/// Flags that record who made a change and why.
#[derive(Debug, Clone, Args)]
pub(crate) struct AuthorArgs {
    /// Reason to record in the history
    #[arg(
        long,
        default_value = "",
        hide_default_value = true,
        overrides_with = "reason"
    )]
    pub(crate) reason: String,

    // The help text isn't a doc comment because rustdoc would parse its brackets as a link.
    #[arg(
        long,
        env = "TRIMTAB_ACTOR",
        hide_env_values = true,
        help = "Author to record in the history [default: user@host]"
    )]
    actor: Option<String>,
}

impl AuthorArgs {
    /// Returns `--actor`, defaulting to `user@host`.
    pub(crate) fn actor(&self) -> String {
        self.actor.clone().unwrap_or_else(default_actor)
    }
}

/// The subset of [`ChangeArgs`] that `reroute` and `rollout` also accept.
#[derive(Debug, Clone, Args)]
#[command(next_help_heading = "Change options")]
pub(crate) struct RecordArgs {
    #[command(flatten)]
    author: AuthorArgs,

    /// Preview the change without applying it
    #[arg(long)]
    pub(crate) dry_run: bool,

    /// Record that the replace-fleet script is deploying
    #[arg(long, hide = true)]
    replace_fleet: bool,
}

/// Flags shared by commands that change a service.
#[derive(Debug, Clone, Args)]
#[command(next_help_heading = "Change options")]
pub(crate) struct ChangeArgs {
    #[command(flatten)]
    record: RecordArgs,

    /// Reject the change unless the route is still at this revision
    #[arg(long, value_name = "REVISION")]
    expect_revision: Vec<ExpectedRevision>,

    #[command(flatten)]
    waiting: WaitingArgs,

    /// Override the safety checks that reject this change. Not all checks can be overridden
    #[arg(long)]
    force: bool,

    #[command(flatten)]
    request_id: RequestIdArgs,
}

/// Flags that control whether a command waits for acks.
#[derive(Debug, Clone, Args)]
pub(crate) struct WaitingArgs {
    /// Wait until every caller is using the change. This is the default
    #[arg(long, overrides_with = "no_wait")]
    wait: bool,

    /// Return as soon as the change is committed
    #[arg(long)]
    no_wait: bool,
}

/// The idempotency key that makes a change safe to retry.
#[derive(Debug, Clone, Args)]
pub(crate) struct RequestIdArgs {
    /// Idempotency key. Retrying with the same ID applies the change at most once, so use a unique
    /// ID for each change [default: random]
    #[arg(long, value_name = "ID")]
    request_id: Option<String>,
}

/// A parsed `--expect-revision` value: `REVISION` or `SERVICE=REVISION`.
#[derive(Debug, Clone, PartialEq, Eq)]
struct ExpectedRevision {
    service: Option<String>,
    revision: u64,
}

impl RecordArgs {
    /// Builds the options for one change, with a fresh random request ID.
    pub(crate) fn options(&self) -> ChangeOptions {
        let mut options = ChangeOptions::default();
        options.actor = self.author.actor();
        options.reason = self.author.reason.clone();
        options.dry_run = self.dry_run;
        if self.replace_fleet {
            options.driver = DeployDriver::ReplaceFleet;
        }
        options.request_id = Some(format!("{:032x}", rand::random::<u128>()));
        options
    }
}

impl WaitingArgs {
    pub(crate) fn should_wait(&self) -> bool {
        self.wait || !self.no_wait
    }
}

impl RequestIdArgs {
    pub(crate) fn is_set(&self) -> bool {
        self.request_id.is_some()
    }

    /// Overrides the request ID in `options` if `--request-id` was given.
    pub(crate) fn apply(&self, mut options: ChangeOptions) -> ChangeOptions {
        options.request_id = self.request_id.clone().or(options.request_id);
        options
    }
}

impl ChangeArgs {
    /// Builds the options for one change, including its actor and request ID.
    pub(crate) fn options(&self) -> ChangeOptions {
        let mut options = self.request_id.apply(self.record.options());
        options.force = self.force;
        options
    }

    /// Returns whether to wait for acks.
    pub(crate) fn should_wait(&self) -> bool {
        !self.record.dry_run && self.waiting.should_wait()
    }

    /// Returns whether the response could describe a change that has since been overwritten.
    ///
    /// A retry with the same `--request-id` receives the first attempt's response, no matter how
    /// long ago that attempt was made.
    pub(crate) fn may_be_replaced(&self) -> bool {
        !self.record.dry_run && self.request_id.is_set()
    }

    /// Returns the expected route revision for each of `services`, in the same order.
    pub(crate) fn expected_revisions(
        &self,
        services: &[&str],
    ) -> Result<Vec<Option<u64>>, CliError> {
        let mut expected = vec![None; services.len()];
        for flag in &self.expect_revision {
            let position = flag.position_in(services)?;
            if let Some(slot) = expected.get_mut(position) {
                *slot = Some(flag.revision);
            }
        }
        Ok(expected)
    }

    /// Like [`ChangeArgs::expected_revisions`], but for a single service.
    pub(crate) fn expected_revision(&self, service: &str) -> Result<Option<u64>, CliError> {
        let expected = self.expected_revisions(&[service])?;
        Ok(expected.first().copied().flatten())
    }
}

impl ExpectedRevision {
    /// Returns the index of the service that this revision applies to.
    fn position_in(&self, services: &[&str]) -> Result<usize, CliError> {
        let usage = |message: String| CliError::new(ErrorReason::Usage, message);
        match (&self.service, services) {
            (None, [_]) => Ok(0),
            (None, _) => Err(usage(format!(
                "--expect-revision {} is ambiguous with several services; specify one, as in {}={}",
                self.revision,
                services.first().copied().unwrap_or_default(),
                self.revision
            ))),
            (Some(service), _) => services
                .iter()
                .position(|changed| changed == service)
                .ok_or_else(|| {
                    usage(format!(
                        "--expect-revision refers to {service}, which this command does not change"
                    ))
                }),
        }
    }
}

impl FromStr for ExpectedRevision {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let (service, revision) = match text.split_once('=') {
            Some((service, revision)) => (Some(service.to_owned()), revision),
            None => (None, text),
        };
        let revision = revision
            .parse()
            .map_err(|_| format!("invalid revision {revision:?}: expected a whole number"))?;
        Ok(Self { service, revision })
    }
}

/// Parses either `SERVICE GROUP` or a list of `SERVICE=GROUP` pairs.
pub(crate) fn service_groups(operands: &[String]) -> Result<Vec<(&str, &str)>, CliError> {
    if let [service, group] = operands
        && !service.contains('=')
        && !group.contains('=')
    {
        return Ok(vec![(service, group)]);
    }

    operands
        .iter()
        .map(|operand| {
            operand.split_once('=').ok_or_else(|| {
                CliError::new(
                    ErrorReason::Usage,
                    format!(
                        "invalid argument {operand:?}: expected SERVICE=GROUP, such as catalog=v42"
                    ),
                )
                .hint("for a single service, you can also use SERVICE GROUP")
            })
        })
        .collect()
}

/// Parses `--endpoints`. An empty value selects the default, because Docker Compose expands unset
/// variables to empty strings.
fn parse_endpoints(text: &str) -> Result<String, Infallible> {
    Ok(match text.trim() {
        "" => DEFAULT_ENDPOINT.to_owned(),
        endpoints => endpoints.to_owned(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    use clap::Parser;

    #[derive(Debug, Parser)]
    struct TestCli {
        #[command(flatten)]
        change: ChangeArgs,
    }

    fn change(flags: &[&str]) -> ChangeArgs {
        TestCli::parse_from(std::iter::once("probe").chain(flags.iter().copied())).change
    }

    #[test]
    fn empty_endpoints_mean_the_default() {
        assert_eq!(parse_endpoints(""), Ok(DEFAULT_ENDPOINT.to_owned()));
        assert_eq!(parse_endpoints(" a:1,b:2"), Ok("a:1,b:2".to_owned()));
    }

    #[test]
    fn changes_wait_by_default() {
        assert!(change(&[]).should_wait());
        assert!(change(&["--no-wait", "--wait"]).should_wait());
        assert!(!change(&["--no-wait"]).should_wait());
        assert!(!change(&["--wait", "--no-wait"]).should_wait());
        assert!(!change(&["--wait", "--dry-run"]).should_wait());
    }

    #[test]
    fn an_expected_revision_belongs_to_one_service() {
        let one = change(&["--expect-revision", "8812"]);
        assert_eq!(one.expected_revision("catalog").unwrap(), Some(8812));
        let failure = one.expected_revisions(&["catalog", "cart"]).unwrap_err();
        assert_eq!(failure.reason(), ErrorReason::Usage);

        let named = change(&["--expect-revision", "cart=7"]);
        let expected = named.expected_revisions(&["catalog", "cart"]).unwrap();
        assert_eq!(expected, [None, Some(7)]);
        assert!(named.expected_revision("catalog").is_err());
    }

    fn read(operands: &[&str]) -> Result<Vec<(String, String)>, CliError> {
        let operands: Vec<String> = operands
            .iter()
            .map(|operand| (*operand).to_owned())
            .collect();
        let pairs = service_groups(&operands)?;
        Ok(pairs
            .into_iter()
            .map(|(service, group)| (service.to_owned(), group.to_owned()))
            .collect())
    }

    #[test]
    fn parses_single_service_and_service_group_pairs() {
        let pair = |service: &str, group: &str| (service.to_owned(), group.to_owned());
        assert_eq!(read(&["catalog", "v42"]).unwrap(), [pair("catalog", "v42")]);
        assert_eq!(read(&["catalog=v42"]).unwrap(), [pair("catalog", "v42")]);
        assert_eq!(
            read(&["catalog=v42", "cart=v17"]).unwrap(),
            [pair("catalog", "v42"), pair("cart", "v17")]
        );
    }
}
