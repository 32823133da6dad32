//! Per-command state: the admin client, output format and timeout.

use std::time::Duration;

use tokio::time::Instant;
use trimtab_admin::AdminClient;
use trimtab_client::Error;

use crate::args::{GlobalArgs, WAIT_DEFAULT};
use crate::error::{CliError, no_quorum_message};
use crate::output::{Format, Output};

/// Retry timeout for requests that a command makes after a long wait. It's generous so that a brief
/// registry outage doesn't fail a nearly finished command.
const NEXT_CHANGE_TIMEOUT: Duration = Duration::from_secs(130);

/// Warning shown when data comes from a leaderless replica.
pub(crate) const STALE: &str = "this data may be stale: the responding replica has no leader";

/// Logs why a change is being retried, so that mistakes such as a wrong address surface early.
fn print_retry(format: Format, error: &Error) {
    let cause = no_quorum_message(error).unwrap_or_else(|| error.to_string());
    Output::new(format).log_progress(&format!("{cause}; retrying"));
}

#[derive(Debug, Clone)]
pub(crate) struct Context {
    pub(crate) admin: AdminClient,
    pub(crate) output: Output,
    /// Whether registry connections use TLS.
    pub(crate) uses_tls: bool,
    started_at: Instant,
    timeout: Option<Duration>,
}

impl Context {
    /// Creates a context without connecting to the registry.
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
            started_at: Instant::now(),
            timeout: global.timeout,
        })
    }

    /// Returns a context with a fresh timeout, for follow-up work after a long wait.
    ///
    /// If `--timeout` is shorter than [`WAIT_DEFAULT`], the new context reuses it. Otherwise, the
    /// new context waits `WAIT_DEFAULT` for acks and retries requests for [`NEXT_CHANGE_TIMEOUT`].
    pub(crate) fn for_next_change(&self) -> Self {
        let limit = self.timeout.filter(|limit| *limit < WAIT_DEFAULT);
        Self {
            admin: self
                .admin
                .clone()
                .with_total_timeout(limit.unwrap_or(NEXT_CHANGE_TIMEOUT)),
            started_at: Instant::now(),
            timeout: limit,
            ..*self
        }
    }

    pub(crate) fn warn_if_stale(&self, possibly_stale: bool) {
        if possibly_stale {
            self.output.warn(STALE);
        }
    }

    /// Returns `--timeout`, if it was given.
    pub(crate) fn timeout(&self) -> Option<Duration> {
        self.timeout
    }

    /// Returns how much longer the command may wait.
    pub(crate) fn remaining_wait(&self) -> Duration {
        self.remaining_wait_with_extra(Duration::ZERO)
    }

    /// Like [`Context::remaining_wait`], but extends the default timeout by `extra`. An explicit
    /// `--timeout` is never extended.
    pub(crate) fn remaining_wait_with_extra(&self, extra: Duration) -> Duration {
        let total = self.timeout.unwrap_or(WAIT_DEFAULT.saturating_add(extra));
        total.saturating_sub(self.started_at.elapsed())
    }
}
