//! Messages about signals that can't be evaluated.

use trimtab_registry::plural::pluralize;

use super::{MessageFormatter, join};
use crate::finding::{MetricsGap, NoData, QueryError, ScrapeFailure};
use crate::sides::Side;
use crate::step::{OBSERVATIONS_MIN, SETTLING, describe_time};

impl MessageFormatter<'_> {
    pub(super) fn no_data(&self, finding: &NoData) -> String {
        let Self {
            plan,
            service,
            canary,
            control,
            name,
        } = self;
        match finding {
            NoData::NoTraffic => format!("no call to {service} was reported"),
            NoData::NoTrafficSource(gap) => format!(
                "{}. For a service without either, the plan needs --if-no-data continue",
                traffic_sources(gap)
            ),
            NoData::TrafficDropped {
                requests,
                intervals,
                baseline,
            } => format!(
                "callers reported {} to {service} in the last {}, where {baseline:.0} are usual",
                pluralize(requests, "call"),
                describe_time(plan, *intervals),
            ),
            NoData::NoCanaryRequests { excluded } => match excluded {
                0 => format!("no call to {name} was reported"),
                1 => format!("the only call to {name} does not count"),
                _ => format!("none of the {excluded} calls to {name} counts"),
            },
            NoData::NoControlRequests => format!("{control} had no call to compare {name} with"),
            NoData::TooFewInStep { requests, needed } => format!(
                "{name} had {} in this step, and needs {needed}",
                pluralize(requests, "call")
            ),
            NoData::TooFewInBake { requests, needed } => format!(
                "{name} had {}, and the bake needs at least {needed:.0}",
                pluralize(requests.round(), "call")
            ),
            NoData::TooFewSinceColdStart {
                failures,
                requests,
                needed,
            } => format!(
                "new instances of {name} have failed {}. The bake needs {needed} calls after the \
                 last of these, and has {requests}",
                pluralize(failures, "call")
            ),
            NoData::TooFewIntervals => format!(
                "both releases need successful calls in {OBSERVATIONS_MIN} intervals of this step"
            ),
            NoData::JustSteppedBack => "calls from before the step back may still end".into(),
            NoData::BakeInProgress => "it decides at the end of the bake".into(),
            NoData::NoBaseline { needed } => format!(
                "there is no baseline, because the control did not have {needed} calls, spread \
                 over at least {}, before the {}",
                describe_time(plan, SETTLING),
                if plan.is_bake { "switch" } else { "bake" },
            ),
            NoData::NoSamples => String::from(
                "no response was compared. Only the client crate and Envoy do that, after they \
                 have seen some responses of the control",
            ),
            NoData::NoInFlightReports => "only callers report this, and these do not".into(),
            NoData::NoSizeReports => {
                "only the client crate and Envoy report the size of responses".into()
            }
            NoData::NoLatencyReports => String::from(
                "these callers report no latencies. An estimate from the calls in flight misses \
                 small slowdowns, and open streams can hide any. Instances with --metrics can \
                 report them",
            ),
            NoData::NoOutgoingReports(scraped) => format!(
                "{}, and not both releases report calls of their own",
                self.no_data(scraped)
            ),
            NoData::NoMetrics(side) => match side {
                None => "the instances have no --metrics".into(),
                Some(Side::Canary) => format!("the instances of {canary} have no --metrics"),
                Some(Side::Control) => format!("the instances of {control} have no --metrics"),
            },
            NoData::Scrape(problem) => scrape(problem),
            NoData::UnusableCounts(problem) => {
                let problem = match problem {
                    Some(problem) => scrape(problem),
                    None => "the metrics of its instances cannot be read".into(),
                };
                format!("the calls of {name} are not known: {problem}")
            }
            NoData::NoLatencySeries => {
                "the metrics have no latency: see `trimtab check SERVICE`".into()
            }
            NoData::NoCpuSeries => "a release has no series of its CPU time".into(),
            NoData::NoOutgoingSeries => {
                "the releases have no known series of outgoing calls in common".into()
            }
            NoData::NoGaugeSeries => {
                "the releases have no series of files, threads or memory in common".into()
            }
            NoData::UnequalLoad(ratio) => format!(
                "each instance of the canary has {ratio:.1} times the calls of one of the control"
            ),
            NoData::StillCompiling => String::from(
                "the canary is slower, but its JVM still compiles. Its extra CPU time explains \
                 that",
            ),
            NoData::Query(name, problem) => format!("the query `{name}` {}", query(problem)),
        }
    }
}

fn traffic_sources(gap: &MetricsGap) -> String {
    let callers = "send calls through the client crate, gRPC or Envoy".to_owned();
    let metrics = match gap {
        MetricsGap::NotConfigured => {
            return callers + ", or give the instances of both releases --metrics";
        }
        MetricsGap::Scrape(problem) => scrape(problem),
        MetricsGap::OnlyProbes => {
            "the metrics of its instances show no more calls than probes explain".into()
        }
        MetricsGap::NoRequestSeries => String::from(
            "the metrics of the control have no known series of calls: see `trimtab check SERVICE`",
        ),
    };
    join([callers, metrics])
}

fn scrape(problem: &ScrapeFailure) -> String {
    match problem {
        ScrapeFailure::CountersReset(id) => format!(
            "the metrics of instance {id} fall again and again. It may have several workers on \
             one port"
        ),
        ScrapeFailure::Unreadable(id, error) => {
            format!("the metrics of instance {id} cannot be read: {error}")
        }
    }
}

fn query(problem: &QueryError) -> String {
    match problem {
        QueryError::Undefined => "is not in the file of --queries of the leader".into(),
        QueryError::Failed(error) => format!("has failed: {error}"),
        QueryError::Empty(group) => format!("has returned no value for {group}"),
        QueryError::TooFewWindows(count) => {
            format!("has had values in {count} windows, and needs {OBSERVATIONS_MIN}")
        }
        QueryError::CannotFall => {
            "is 0 for the control, so it cannot fall. Check the names of its metrics".into()
        }
    }
}
