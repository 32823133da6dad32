//! Messages about failed and unsuccessful requests.

use trimtab_load::rate::Fault;
use trimtab_proto::requests::{Status, method};
use trimtab_registry::plural::pluralize;

use super::{MessageFormatter, percent, without};
use crate::finding::{Errors, Rates};
use crate::sides::Sides;
use crate::statistics::tally::Tally;

impl MessageFormatter<'_> {
    pub(super) fn errors(&self, finding: &Errors) -> String {
        let Self { name, control, .. } = self;
        match finding {
            Errors::Overall {
                fault,
                rates,
                is_last_minute,
            } => {
                let [count, rate, other, threshold] = format_rates(rates);
                let when = if *is_last_minute {
                    "most recently"
                } else {
                    "in this step"
                };
                let (verb, other) = match fault {
                    Fault::Failure => ("failed", other),
                    Fault::Unsuccessful => ("had no success in", format!("in {other}")),
                };
                format!(
                    "{name} {verb} {count} calls {when} ({rate}), and {control} {other}. The \
                     threshold is {threshold}"
                )
            }
            Errors::InMethod {
                method,
                status,
                rates,
            } => {
                let [count, rate, other, threshold] = format_rates(rates);
                let verb = match status {
                    Some(status) if *status < Status::ERROR => format!("answers {status}"),
                    Some(status) => format!("fails with \"{status}\""),
                    None => "has no success".to_owned(),
                };
                format!(
                    "`{method}` of {name} {verb} for {rate} of its calls ({count}), and \
                     {control} for {other}. The threshold is {threshold}"
                )
            }
            Errors::InInstance {
                fault,
                instance,
                zone,
                own,
                others,
            } => {
                let zone = match zone.as_str() {
                    "" => String::new(),
                    zone => format!(" in zone {zone}"),
                };
                format!(
                    "instance {instance} of {name}{zone} {} {} of its calls, and the other \
                     instances {}",
                    fault.verb(),
                    percent(*own),
                    percent(*others),
                )
            }
            Errors::MostFrequent(statuses) => {
                let listed = statuses
                    .iter()
                    .map(|(status, method)| match method.as_str() {
                        method::OTHER => status.clone(),
                        method => format!("{status} for {method}"),
                    });
                format!("most frequent: {}", Vec::from_iter(listed).join(", "))
            }
            Errors::WithEarlierSteps(all) => format!(
                "with the earlier steps, the proof has {} calls",
                fraction(*all)
            ),
            Errors::Unreachable(requests) => format!(
                "{} could use none of its instances",
                pluralize(requests, "call")
            ),
            Errors::TopCaller(identity) => format!("the caller that reported most is {identity}"),
            Errors::Elevated { fault, counts } => format!(
                "{name} {} {} calls, and {control} {}",
                fault.verb(),
                fraction(counts.canary),
                fraction(counts.control)
            ),
            Errors::AboveBakeLimit { rates, limit } => format!(
                "{}. The bake allows {}",
                self.error_rates(*rates),
                percent(*limit)
            ),
            Errors::NotProvenLow {
                rates,
                upper_bound,
                limit,
            } => format!(
                "{}. Its true rate may be {}, and the bake waits until that is below {}",
                self.error_rates(*rates),
                percent(*upper_bound),
                percent(*limit),
            ),
            Errors::UpperBound(failures) => {
                let bound = 100.0 * failures.upper_bound().min(1.0);
                let decimals = usize::from(bound < 5.0);
                format!(
                    "{} calls failed, so the true rate may be up to {bound:.decimals$}%",
                    fraction(*failures)
                )
            }
            Errors::WithinThresholdWithout(segment) => {
                format!("it is within the threshold {}", without(*segment))
            }
            Errors::OutlierExcluded(segment) => {
                format!("the release is evaluated {}", without(*segment))
            }
            Errors::WithinNoise => "chance can explain that it is beyond the threshold".into(),
            Errors::ColdStartsExcluded(failures) => format!(
                "the judge leaves out {} among the first calls of new instances",
                pluralize(failures, "failure")
            ),
        }
    }

    fn error_rates(&self, rates: Sides<f64>) -> String {
        format!(
            "{} failed {} of its calls, and {} {}",
            self.name,
            percent(rates.canary),
            self.control,
            percent(rates.control)
        )
    }
}

/// Formats the canary's count and rate, the control's rate, and the threshold.
fn format_rates(rates: &Rates) -> [String; 4] {
    let control = match rates.control {
        None => "no call".to_owned(),
        Some(0.0) => "none".to_owned(),
        Some(rate) => percent(rate),
    };
    [
        fraction(rates.canary),
        percent(rates.canary.mean().unwrap_or(0.0)),
        control,
        percent(rates.threshold),
    ]
}

fn fraction(Tally { total, requests }: Tally) -> String {
    format!("{total:.0} of {requests:.0}")
}
