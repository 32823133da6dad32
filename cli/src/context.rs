//! The admin client, the output and the deadline of one command.

use std::time::Duration;

use tokio::time::Instant;
use trimtab_admin::AdminClient;
use trimtab_client::Error;

use crate::args::{GlobalArgs, WAIT_DEFAULT};
use crate::error::{CliError, no_quorum};
use crate::output::{Format, Output};

/// How long a request is retried after a long wait. A short outage of the registry must not end a
/// command that has waited so long.
const NEXT_CHANGE_TIMEOUT: Duration = Duration::from_secs(130);

/// The warning about data from a replica without a leader.
pub(crate) const STALE: &str = "the replica that answered has no leader: this may be old";

/// Prints why a change takes long. The cause may be a wrong address.
fn print_retry(format: Format, error: &Error) {
    let cause = no_quorum(error).unwrap_or_else(|| error.to_string());
    Output::new(format).log_progress(&format!("{cause}; trying again"));
}

#[derive(Debug, Clone)]
pub(crate) struct Context {
    pub(crate) admin: AdminClient,
    pub(crate) output: Output,
    /// Whether the connections to the registry have TLS.
    pub(crate) uses_tls: bool,
    started: Instant,
    timeout: Option<Duration>,
}

impl Context {
    /// Creates a context. It opens no connection yet.
    pub(crate) fn new(global: &GlobalArgs, output: Output) -> Result<Self, CliError> {
        let mut admin = AdminClient::new(global.replicas()?).with_change_timeout(WAIT_DEFAULT);
        admin = if output.is_json() {
            admin.on_retry(|error: &Error| print_retry(Format::Json, error))
        } else {
            admin.on_retry(|error: &Error| print_retry(Format::Table, error))
        };
        if let Some(timeout) = global.timeout {
            admin = admin.with_total_timeout(timeout);
        }

        Ok(Self {
            admin,
            output,
            uses_tls: global.tls_dir().is_some(),
            started: Instant::now(),
            timeout: global.timeout,
        })
    }

    /// Returns a context whose time limit begins now, for a change that the command has waited for.
    /// `--timeout` applies only if it is shorter than [`WAIT_DEFAULT`]. Otherwise the wait for
    /// callers has its default, and requests are retried for [`NEXT_CHANGE_TIMEOUT`].
    pub(crate) fn for_next_change(&self) -> Self {
        let limit = self.timeout.filter(|limit| *limit < WAIT_DEFAULT);
        Self {
            admin: self
                .admin
                .clone()
                .with_total_timeout(limit.unwrap_or(NEXT_CHANGE_TIMEOUT)),
            started: Instant::now(),
            timeout: limit,
            ..*self
        }
    }

    /// Warns that the output may be old.
    pub(crate) fn warn_if_stale(&self, possibly_stale: bool) {
        if possibly_stale {
            self.output.warn(STALE);
        }
    }

    /// The value of `--timeout`, if it was given.
    pub(crate) fn timeout(&self) -> Option<Duration> {
        self.timeout
    }

    /// The remaining time to wait until all callers use a change.
    pub(crate) fn remaining_wait(&self) -> Duration {
        self.remaining_wait_with_extra(Duration::ZERO)
    }

    /// Like [`Context::remaining_wait`], for a change that may take `extra` longer than others. If
    /// `--timeout` was given, `extra` has no effect.
    pub(crate) fn remaining_wait_with_extra(&self, extra: Duration) -> Duration {
        let total = self.timeout.unwrap_or(WAIT_DEFAULT.saturating_add(extra));
        total.saturating_sub(self.started.elapsed())
    }
}
