//! Waits for every caller to ack a change, and reports progress along the way.

use std::time::Duration;

use serde::Serialize;
use tokio::time::{Instant, sleep, timeout_at};
use trimtab_proto::v1::{AcksResponse, Laggard};
use trimtab_registry::command::SERVICES_PER_CHANGE_MAX;

use crate::context::Context;
use crate::error::{CliError, ErrorReason};
use crate::last_known::LastKnown;
use crate::output::format::{format_count, format_duration};
use crate::output::heartbeat;
use crate::output::table::{PLACEHOLDER, Table};
use crate::signals::shutdown_requested;

/// Delay before retrying a failed ack request.
const RETRY_BACKOFF: Duration = Duration::from_millis(200);

/// How often to check that the change hasn't been overwritten.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The shortest extra wait that the summary mentions. This is time that the command keeps waiting
/// after all connected callers have acked, for example for other callers to reconnect.
const EXTRA_WAIT_SHOWN_MIN: Duration = Duration::from_secs(1);

const TIMEOUT_HINT: &str = "the change was applied. Increase --timeout to wait longer, or inspect the callers with \
     `trimtab status`";

const OUTAGE_HINT: &str =
    "the change was applied. To check the registry, run `trimtab cluster status`";

/// How far a change has propagated to callers.
#[derive(Debug, Clone, Serialize)]
pub(crate) struct AckReport {
    /// The revision that callers must ack.
    pub(crate) revision: u64,
    #[serde(flatten)]
    pub(crate) progress: AcksResponse,
    /// Time from submitting the change until this report.
    pub(crate) elapsed_ms: f64,
    /// Time from submitting the change until the last connected caller acked, or `None` if some
    /// callers haven't acked yet.
    pub(crate) propagation_ms: Option<f64>,
    /// The most recent error, if the registry was unavailable when the wait ended.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) last_error: Option<String>,
    /// Whether `progress` is only the last known state, because the registry stopped responding.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(crate) possibly_stale: bool,
}

/// Waits for all callers of `services` to ack `revision`, then prints the outcome.
///
/// `sent_at` is when the change was submitted. `check` runs periodically and must fail if the
/// change has been overwritten.
///
/// # Errors
/// Fails if `check` fails, the command times out or the wait is interrupted.
pub(crate) async fn for_acks(
    context: &Context,
    services: &[String],
    revision: u64,
    sent_at: Instant,
    check: impl AsyncFn() -> Result<(), CliError>,
) -> Result<(), CliError> {
    let output = context.output;
    heartbeat::set_status(&format!(
        "revision {revision} has not been acknowledged yet"
    ));
    let acks = collect(context, services, revision, sent_at);
    let watch_for_overwrite = async {
        loop {
            sleep(CHECK_INTERVAL).await;
            check().await?;
        }
    };
    let interrupted = shutdown_requested()?;

    let report = tokio::select! {
        report = acks => report,
        failure = watch_for_overwrite => failure,
        () = interrupted => {
            let message = format!("interrupted: not all callers confirmed revision {revision}");
            Err(CliError::new(ErrorReason::WaitTimeout, message).hint(TIMEOUT_HINT))
        }
    };
    output.clear_progress();

    // An overwritten change isn't in effect even if every caller acked it, so check once more
    // before reporting the outcome.
    check().await?;
    report?.finish(context)
}

/// Follows ack progress until all callers have acked `revision` or the deadline passes.
///
/// The default deadline is extended for polling and caching callers, which need extra time to see a
/// change.
///
/// # Errors
///
/// Fails if the registry never responds, or is unavailable when the deadline passes.
async fn collect(
    context: &Context,
    services: &[String],
    revision: u64,
    sent_at: Instant,
) -> Result<AckReport, CliError> {
    // A drain can affect more services than one request may wait for.
    let mut batches = services.chunks(SERVICES_PER_CHANGE_MAX);
    let first_batch = batches.next().unwrap_or_default();
    let mut acks = context.admin.acks(first_batch, revision);
    let mut earlier_batches = AcksResponse::default();

    let deadline_for = |extra| Instant::now() + context.remaining_wait_with_extra(extra);
    let mut last_known = LastKnown::new(context.output);
    let mut last_report: Option<AckReport> = None;
    let mut last_error = None;
    let mut deadline = deadline_for(Duration::ZERO);

    while let Ok(response) = timeout_at(deadline, last_known.during(acks.next())).await {
        match response {
            Ok(Some(mut progress)) => {
                add_batches(&mut progress, &earlier_batches);
                if progress.complete
                    && let Some(batch) = batches.next()
                {
                    acks = context.admin.acks(batch, revision);
                    progress.complete = false;
                    earlier_batches = progress.clone();
                }

                let report =
                    AckReport::new(revision, progress, sent_at.elapsed(), last_report.as_ref());
                last_known.update(report.format_count());
                context.output.progress(&report.summary());

                deadline = deadline.max(deadline_for(report.extra_wait()));
                let is_done = report.progress.complete || Instant::now() >= deadline;
                last_report = Some(report);
                last_error = None;
                if is_done {
                    break;
                }
            }
            Ok(None) => break,
            // The change is already committed, so keep retrying until the deadline instead of
            // failing.
            Err(error) => {
                last_error = Some(error.to_string());
                sleep(RETRY_BACKOFF).await;
            }
        }
    }

    let elapsed = sent_at.elapsed();
    let Some(last_report) = last_report else {
        return Err(no_response_error(revision, elapsed, last_error));
    };

    let outage = last_known
        .outage()
        .filter(|_| !last_report.progress.complete);
    let report = AckReport {
        elapsed_ms: milliseconds(elapsed),
        last_error,
        possibly_stale: outage.is_some(),
        ..last_report
    };
    let Some(outage) = outage else {
        return Ok(report);
    };
    let message = format!("cannot confirm that revision {revision} is in effect: {outage}");
    Err(CliError::new(ErrorReason::WaitTimeout, message)
        .hint(OUTAGE_HINT)
        .report("acks", &report))
}

/// Adds the callers and warnings of batches that have already completed to `progress`.
fn add_batches(progress: &mut AcksResponse, completed: &AcksResponse) {
    progress.callers = progress.callers.saturating_add(completed.callers);
    progress.confirmed = progress.confirmed.saturating_add(completed.confirmed);

    for warning in &completed.warnings {
        if !progress.warnings.contains(warning) {
            progress.warnings.push(warning.clone());
        }
    }
}

fn no_response_error(revision: u64, elapsed: Duration, cause: Option<String>) -> CliError {
    let cause = cause.map(|cause| format!(": {cause}")).unwrap_or_default();
    let after = format_duration(elapsed);
    let message = format!(
        "the change was applied (revision {revision}), but no replica reported caller acks \
         within {after}{cause}"
    );
    CliError::new(ErrorReason::WaitTimeout, message).hint(TIMEOUT_HINT)
}

// === impl AckReport ===

impl AckReport {
    fn new(
        revision: u64,
        progress: AcksResponse,
        elapsed: Duration,
        previous_report: Option<&AckReport>,
    ) -> Self {
        let elapsed_ms = milliseconds(elapsed);
        let propagation_ms = if progress.confirmed == progress.callers {
            // Keep the time of the first report in which every caller had acked.
            let previous_ms = previous_report.and_then(|report| report.propagation_ms);
            Some(previous_ms.unwrap_or(elapsed_ms))
        } else {
            None
        };

        Self {
            revision,
            progress,
            elapsed_ms,
            propagation_ms,
            last_error: None,
            possibly_stale: false,
        }
    }

    fn elapsed(&self) -> Duration {
        from_milliseconds(self.elapsed_ms)
    }

    /// Returns how long the connected callers took to ack, or the elapsed time if some haven't yet.
    fn propagation(&self) -> Duration {
        from_milliseconds(self.propagation_ms.unwrap_or(self.elapsed_ms))
    }

    /// Prints a summary if the wait succeeded, or lists the lagging callers and returns an error.
    fn finish(self, context: &Context) -> Result<(), CliError> {
        let output = context.output;
        output.warnings(&self.progress.warnings);
        if self.progress.complete {
            output.final_report("acks", &self, &self.summary());
            return Ok(());
        }

        if !self.progress.laggards.is_empty() {
            output.note(&laggard_table(&self.progress.laggards));
        }
        Err(
            CliError::new(ErrorReason::WaitTimeout, self.failure_message())
                .hint(TIMEOUT_HINT)
                .report("acks", &self),
        )
    }

    /// Summarizes progress, such as "revision 8812 in effect on 3 of 4 callers after 14 ms".
    pub(crate) fn summary(&self) -> String {
        if self.progress.callers == 0 && self.progress.complete {
            return format!("revision {} in effect; there are no callers", self.revision);
        }
        format!("revision {} {}", self.revision, self.format_progress())
    }

    /// Like [`AckReport::summary`], but worded so that a timeout can't be mistaken for success.
    fn failure_message(&self) -> String {
        let last_error = self
            .last_error
            .as_ref()
            .map(|cause| format!("; last error: {cause}"));
        format!(
            "not all callers confirmed revision {} within {}: it is {}{}",
            self.revision,
            format_duration(self.elapsed()),
            self.format_progress(),
            last_error.unwrap_or_default()
        )
    }

    /// Returns the number of callers, including those that have yet to reconnect.
    fn callers(&self) -> u64 {
        u64::from(self.progress.callers) + u64::from(self.progress.absent)
    }

    /// Formats how many callers have acked, such as "3 of 4 callers".
    fn format_count(&self) -> String {
        let confirmed = format_count(self.progress.confirmed.into());
        match self.callers() {
            0 => "0 callers".to_owned(),
            callers => format!("{confirmed} of {} callers", format_count(callers)),
        }
    }

    fn format_progress(&self) -> String {
        if self.callers() == 0 {
            return "not confirmed; waiting for a replica that may have callers".to_owned();
        }
        format!(
            "in effect on {} after {}{}",
            self.format_count(),
            format_duration(self.propagation()),
            self.wait_reason()
        )
    }

    /// Explains why the command keeps waiting after the connected callers have acked.
    ///
    /// Returns a suffix for the message, such as "; waiting for 2 to reconnect", or an empty string
    /// if there is nothing to explain.
    fn wait_reason(&self) -> String {
        let waited = self.elapsed().saturating_sub(self.propagation());
        if !self.extra_wait().is_zero() {
            let time = format_duration(self.extra_wait());
            format!("; callers that poll or cache may take up to {time}")
        } else if self.progress.absent > 0 {
            let absent = format_count(self.progress.absent.into());
            format!("; waiting for {absent} to reconnect")
        } else if waited < EXTRA_WAIT_SHOWN_MIN {
            String::new()
        } else if self.progress.complete {
            let waited = format_duration(waited);
            format!("; waited another {waited} for callers to reconnect")
        } else {
            "; waiting for a replica that may have more callers".to_owned()
        }
    }

    /// Returns how much longer polling or caching callers may take to see the change.
    fn extra_wait(&self) -> Duration {
        self.progress
            .extra_wait
            .as_ref()
            .and_then(trimtab_proto::duration::parse)
            .unwrap_or_default()
    }
}

fn milliseconds(duration: Duration) -> f64 {
    duration.as_micros() as f64 / 1_000.0
}

fn from_milliseconds(milliseconds: f64) -> Duration {
    Duration::from_micros((milliseconds * 1_000.0) as u64)
}

fn laggard_table(laggards: &[Laggard]) -> String {
    let mut table = Table::new(&[
        "NOT CONFIRMED BY",
        "KIND",
        "SERVICE",
        ">REPLICA",
        ">REVISION",
    ]);
    for laggard in laggards {
        table.row([
            laggard.name.clone().into(),
            match laggard.kind.as_str() {
                "" => PLACEHOLDER.into(),
                kind => kind.into(),
            },
            laggard.service.clone().into(),
            laggard.replica_id.to_string().into(),
            laggard.revision.to_string().into(),
        ]);
    }
    table.render().trim_end().to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn report(confirmed: u32, callers: u32, complete: bool) -> AckReport {
        AckReport {
            revision: 8_812,
            progress: AcksResponse {
                callers,
                confirmed,
                complete,
                ..AcksResponse::default()
            },
            elapsed_ms: 14.2,
            propagation_ms: (confirmed == callers).then_some(14.2),
            last_error: None,
            possibly_stale: false,
        }
    }

    #[test]
    fn summary_explains_wait_for_disconnected_callers() {
        let mut waiting = report(3, 3, false);
        waiting.elapsed_ms = 2_500.0;
        let propagation = "revision 8812 in effect on 3 of 3 callers after 14 ms";
        let rest = |waiting: &AckReport| waiting.summary().replace(propagation, "");
        assert_eq!(
            rest(&waiting),
            "; waiting for a replica that may have more callers"
        );
        waiting.progress.absent = 12;
        let reported = "; waiting for 12 to reconnect";
        assert_eq!(
            waiting.failure_message(),
            format!(
                "not all callers confirmed revision 8812 within 2.5 s: it is in effect on 3 of 15 callers after 14 ms{reported}"
            )
        );
        waiting.progress.absent = 0;
        waiting.progress.complete = true;
        let reported = "; waited another 2.5 s for callers to reconnect";
        assert_eq!(rest(&waiting), reported);
    }

    #[test]
    fn missing_callers_are_not_reported_as_0_of_0() {
        let mut waiting = report(0, 0, false);
        assert!(
            !waiting.failure_message().contains("0 of 0"),
            "{}",
            waiting.failure_message()
        );
        waiting.progress.absent = 1;
        assert!(
            waiting.failure_message().contains("0 of 1"),
            "{}",
            waiting.failure_message()
        );
    }

    #[test]
    fn unresponsive_registry_is_not_reported_as_having_no_callers() {
        let failure = no_response_error(8_812, Duration::from_secs(2), Some("timed out".into()));
        let text = failure.to_text();
        assert!(!text.contains("0 of 0"), "{text}");
        assert!(text.contains("applied (revision 8812)"), "{text}");
    }

    #[test]
    fn summarizes_completed_wait() {
        let all = report(1_204, 1_204, true);
        assert_eq!(
            all.summary(),
            "revision 8812 in effect on 1,204 of 1,204 callers after 14 ms"
        );
        let nobody = report(0, 0, true);
        assert_eq!(
            nobody.summary(),
            "revision 8812 in effect; there are no callers"
        );
    }
}
