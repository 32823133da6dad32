//! Messages about latency, resource usage and other averages.

use std::fmt;

use super::{MessageFormatter, join, millis, truncated_list, values, without};
use crate::finding::{Caveat, Mean, Quantity};

impl MessageFormatter<'_> {
    pub(super) fn mean(&self, finding: &Mean) -> String {
        match finding {
            Mean::ExceedsThreshold(quantity, metric) => {
                let [canary, control, threshold] = values(metric);
                format!(
                    "the {quantity} of {} is {canary}, and that of {} {control}. The threshold \
                     is {threshold}",
                    self.name, self.control,
                )
            }
            Mean::Caveat(caveat) => self.caveat(caveat),
            Mean::Skipped(quantity, caveat) => format!(
                "the {quantity} is not judged, because {}",
                self.caveat(caveat)
            ),
            Mean::Tolerated(quantity, caveat) => format!(
                "the {quantity} is beyond its threshold, but {}",
                self.caveat(caveat)
            ),
            Mean::Pass(quantity, caveat) => {
                format!("the {quantity} passes, and {}", self.caveat(caveat))
            }
            Mean::RareMethods(methods) => {
                format!(
                    "there were too few calls to judge {}",
                    truncated_list(methods)
                )
            }
        }
    }

    fn caveat(&self, caveat: &Caveat) -> String {
        match caveat {
            Caveat::Noise => "chance can explain that".into(),
            Caveat::Without(segment) => format!("these values are {}", without(*segment)),
            Caveat::RequestMix => "the mix of methods or one user explains that".into(),
            Caveat::SlowInstance {
                instance,
                instance_ms,
                others_ms,
            } => {
                let [own, others] = [*instance_ms, *others_ms].map(millis);
                join([
                    format!("instance {instance} takes {own}, and the other instances {others}"),
                    self.drain(instance),
                ])
            }
            Caveat::OnlySlowestInstance => {
                "it is within the threshold without its slowest instance".into()
            }
            Caveat::Estimated => {
                "that is estimated from the calls in flight, which open streams raise too".into()
            }
            Caveat::Compiling => "its JVM still compiles".into(),
            Caveat::NotRising => "it does not rise".into(),
            Caveat::MayHaveLeveledOff => "it may have stopped rising".into(),
            Caveat::NoCounter => "neither release has that counter".into(),
            Caveat::CounterOnlyInControl => "only the control has that counter".into(),
            Caveat::NewlyCompressed => "it is compressed now".into(),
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
            Self::InFlight => write!(f, "number of open calls"),
            Self::Cpu => write!(f, "CPU time for each call"),
            Self::Gauge(name) => write!(f, "level of {name}"),
            Self::PerRequest(name) => write!(f, "number of {name} for each call"),
            Self::ErrorRate(name) => write!(f, "rate of failed {name}"),
            Self::Query(name) => write!(f, "value of the query `{name}`"),
        }
    }
}
