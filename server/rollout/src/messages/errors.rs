//! Messages about failed and unsuccessful requests.

use trimtab_load::rate::Fault;
use trimtab_proto::requests::{Status, method};
use trimtab_registry::plural::{format_count, pluralize};

use super::{MessageFormatter, format_exclusion, percent};
use crate::finding::{Errors, MethodError, Rates, Reporter};
use crate::sides::{Side, Sides};
use crate::statistics::tally::Tally;

/// Upper bounds of at least this percentage are shown without decimals.
const WHOLE_PERCENT_MIN: f64 = 5.0;

impl MessageFormatter<'_> {
    pub(super) fn format_errors(&self, finding: &Errors) -> String {
        let Self {
            full_name, control, ..
        } = self;
        match finding {
            Errors::Overall {
                fault,
                rates,
                is_last_minute,
            } => {
                let FormattedRates {
                    count,
                    rate,
                    control_rate,
                } = format_rates(rates);
                let when = if *is_last_minute {
                    " in the latest window"
                } else {
                    ""
                };
                format!(
                    "{full_name} has {} of {rate} ({count} requests{when}), against \
                     {control_rate} for {control}",
                    fault.rate_phrase(),
                )
            }
            Errors::InMethod {
                method,
                status,
                rates,
            } => {
                let FormattedRates {
                    count,
                    rate,
                    control_rate,
                } = format_rates(rates);
                let verb = match status {
                    Some(status) if *status < Status::ERROR => format!("returned {status} for"),
                    Some(status) => format!("failed with \"{status}\" on"),
                    None => "returned a non-success status for".to_owned(),
                };
                format!(
                    "{full_name} {verb} {rate} of `{method}` requests ({count}), against \
                     {control_rate} for {control}"
                )
            }
            Errors::InInstance {
                fault,
                instance,
                zone,
                instance_rate,
                peer_rate,
            } => {
                let zone = match zone.as_str() {
                    "" => String::new(),
                    zone => format!(" in zone {zone}"),
                };
                format!(
                    "instance {instance} of {full_name}{zone} has {} of {}, against {} for \
                     the other instances",
                    fault.rate_phrase(),
                    percent(*instance_rate),
                    percent(*peer_rate),
                )
            }
            Errors::MostFrequent(errors) => {
                let descriptions = errors
                    .iter()
                    .map(|MethodError { status, method }| match method.as_str() {
                        method::OTHER => status.clone(),
                        method => format!("{status} from {method}"),
                    });
                format!("most common: {}", Vec::from_iter(descriptions).join(", "))
            }
            Errors::WithEarlierSteps(faults) => {
                format!(
                    "including earlier steps: {} requests",
                    format_tally(*faults)
                )
            }
            Errors::Unreachable(requests) => format!(
                "{} couldn't reach any canary instance",
                pluralize(requests, "request")
            ),
            Errors::ForCaller {
                caller,
                fault,
                rates,
                others,
            } => {
                let FormattedRates {
                    count,
                    rate,
                    control_rate,
                } = format_rates(rates);
                let also = match others {
                    0 => String::new(),
                    _ => format!(
                        ", and is also worse for {}",
                        pluralize(others, "other caller")
                    ),
                };
                format!(
                    "according to {caller}, {full_name} has {} of {rate} ({count} requests), \
                     against {control_rate} for {control}{also}",
                    fault.rate_phrase(),
                )
            }
            Errors::Elevated { fault, counts } => format!(
                "{full_name} has {} of {} ({} requests), against {} ({}) for {control}",
                fault.rate_phrase(),
                percent(counts.canary.mean().unwrap_or(0.0)),
                format_tally(counts.canary),
                percent(counts.control.mean().unwrap_or(0.0)),
                format_tally(counts.control)
            ),
            Errors::AboveBakeLimit { rates, limit } => format!(
                "{} (bake limit: {})",
                self.format_error_rates(*rates),
                percent(*limit)
            ),
            Errors::NotProvenLow {
                rates,
                upper_bound,
                limit,
            } => format!(
                "{}. The true rate could be as high as {}; the bake passes once this upper bound \
                 is below {}",
                self.format_error_rates(*rates),
                percent(*upper_bound),
                percent(*limit),
            ),
            Errors::UpperBound(failures) => {
                let bound = 100.0 * failures.upper_bound().min(1.0);
                let decimals = usize::from(bound < WHOLE_PERCENT_MIN);
                format!(
                    "{} requests failed, but the true error rate could be as high as \
                     {bound:.decimals$}%",
                    format_tally(*failures)
                )
            }
            Errors::WithinThresholdWithout(segment) => {
                format!(
                    "the rate is within the threshold {}",
                    format_exclusion(*segment)
                )
            }
            Errors::OutlierExcluded(segment) => {
                format!("the release is evaluated {}", format_exclusion(*segment))
            }
            Errors::WithinNoise => "the rate is above the threshold, but not significantly".into(),
            Errors::ColdStartsExcluded(failures) => format!(
                "the analysis excluded {}",
                pluralize(failures, "cold-start error")
            ),
        }
    }

    pub(super) fn format_reporters(
        &self,
        fault: Fault,
        listed: &[Reporter],
        others: usize,
    ) -> String {
        let outcome = match fault {
            Fault::Failure => "failed",
            Fault::Unsuccessful => "unsuccessful",
        };
        let releases = Sides::new(&self.full_name, &self.control);

        let describe = |Reporter { name, faults }: &Reporter| {
            let sides = Side::BOTH
                .into_iter()
                .filter(|side| faults[*side].requests > 0);
            let counts = Vec::from_iter(sides.map(|side| {
                format!(
                    "{}: {} {outcome}",
                    releases[side],
                    format_tally(faults[side].into())
                )
            }));
            if counts.is_empty() {
                format!("{name} (no requests)")
            } else {
                format!("{name} ({})", counts.join("; "))
            }
        };
        let mut callers = Vec::from_iter(listed.iter().map(describe));
        if others > 0 {
            callers.push(format!("and {others} more"));
        }
        format!("reports so far came from {}", callers.join(", "))
    }

    fn format_error_rates(&self, rates: Sides<f64>) -> String {
        format!(
            "{} has an error rate of {}, against {} for {}",
            self.full_name,
            percent(rates.canary),
            percent(rates.control),
            self.control
        )
    }
}

/// [`Rates`] as text. `count` and `rate` are the canary's.
struct FormattedRates {
    count: String,
    rate: String,
    control_rate: String,
}

fn format_rates(rates: &Rates) -> FormattedRates {
    let control_rate = match rates.control {
        None => "no data".to_owned(),
        Some(0.0) => "0%".to_owned(),
        Some(rate) => percent(rate),
    };
    FormattedRates {
        count: format_tally(rates.canary),
        rate: percent(rates.canary.mean().unwrap_or(0.0)),
        control_rate,
    }
}

fn format_tally(Tally { total, requests }: Tally) -> String {
    let [total, requests] = [total, requests].map(|count| format_count(count.round() as u64));
    format!("{total} of {requests}")
}
