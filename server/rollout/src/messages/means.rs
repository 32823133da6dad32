//! Messages about latency, resource usage and other averages.

use std::fmt;

use super::{MessageFormatter, format_exclusion, format_values, millis, truncated_list};
use crate::finding::{Caveat, Mean, Quantity};

impl MessageFormatter<'_> {
    pub(super) fn format_mean(&self, finding: &Mean) -> String {
        match finding {
            Mean::ExceedsThreshold(quantity, metric) => {
                let [canary, control, threshold] = format_values(metric);
                format!(
                    "{}'s {quantity} is {canary}, against {control} for {} (threshold: \
                     {threshold})",
                    self.full_name, self.control,
                )
            }
            Mean::Caveat(caveat) => self.format_caveat(caveat),
            Mean::Skipped(quantity, caveat) => format!(
                "{quantity} wasn't evaluated because {}",
                self.format_caveat(caveat)
            ),
            Mean::Tolerated(quantity, caveat) => format!(
                "{quantity} crossed the threshold, but {}",
                self.format_caveat(caveat)
            ),
            Mean::Pass(quantity, caveat) => {
                format!("{quantity} passed; {}", self.format_caveat(caveat))
            }
            Mean::RareMethods(methods) => {
                format!("too few requests to evaluate {}", truncated_list(methods))
            }
        }
    }

    fn format_caveat(&self, caveat: &Caveat) -> String {
        match caveat {
            Caveat::Noise => "the difference isn't statistically significant".into(),
            Caveat::Without(segment) => {
                format!("values were measured {}", format_exclusion(*segment))
            }
            Caveat::RequestMix => "the request mix or a single user explains the difference".into(),
            Caveat::SlowInstance {
                instance,
                instance_ms,
                peer_ms,
            } => {
                let latency = millis(*instance_ms);
                let peers = millis(*peer_ms);
                format!(
                    "instance {instance} averages {latency}, against {peers} for the other instances"
                )
            }
            Caveat::OnlySlowestInstance => {
                "latency is within the threshold without the slowest instance".into()
            }
            Caveat::Estimated => {
                "the estimate is based on in-flight requests, so open streams can inflate it".into()
            }
            Caveat::Compiling => "the canary's JVM is still compiling".into(),
            Caveat::NotRising => "it isn't growing".into(),
            Caveat::MayHaveLeveledOff => "it may have leveled off".into(),
            Caveat::NewlyCompressed => "responses are now compressed".into(),
        }
    }
}

impl fmt::Display for Quantity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Latency => write!(f, "mean latency"),
            Self::EstimatedLatency => write!(f, "estimated mean latency"),
            Self::Percentile(name) => write!(f, "{name} latency"),
            Self::MethodLatency(method) => write!(f, "mean latency for `{method}`"),
            Self::ResponseSize(method) => write!(f, "mean response size for `{method}`"),
            Self::InFlight => write!(f, "in-flight request count"),
            Self::Cpu => write!(f, "CPU time per request"),
            Self::Gauge(name) => write!(f, "usage of {name}"),
            Self::PerRequest(name) => write!(f, "number of {name} per request"),
            Self::ErrorRate(name) => write!(f, "error rate for {name}"),
            Self::Query(name) => write!(f, "`{name}` query result"),
        }
    }
}
