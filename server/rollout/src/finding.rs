//! What a signal can find about one service. `messages` turns these into messages.

#![allow(missing_docs, reason = "`messages` has the message for every variant")]

use trimtab_load::rate::Fault;
use trimtab_proto::requests::Status;
use trimtab_proto::v1::Metric;
use trimtab_registry::name::{GroupName, InstanceId};

use crate::sides::{Side, Sides};
use crate::statistics::tally::{Segment, Tally};

/// One fact in a verdict. Rates are from 0 to 1, and durations are in intervals.
#[derive(Clone, Debug, PartialEq)]
pub enum Finding {
    Errors(Errors),
    Mean(Mean),
    Response(Response),
    Service(Service),
    Control(Control),
    NoData(NoData),
    Restarts {
        instances: Vec<InstanceId>,
        restarts: Sides<usize>,
        exit_code: Option<u32>,
        /// The problem that an instance has reported, in its own words.
        problem: Option<String>,
    },
    CanaryGone {
        has_instances: bool,
        exit_code: Option<u32>,
    },
    NoReadyInstance,
    BelowShare {
        served: f64,
        expected: f64,
    },
    NotSignificant,
    /// The canary is significantly worse than its control, and may be beyond the threshold.
    NotProvenWithinThreshold,
    FromInstanceMetrics,
    Ignored,
    /// How to allow an intended change. `detail` is a method or a response feature.
    SuggestIgnore {
        signal: &'static str,
        detail: Option<String>,
    },
    SuggestHigherThreshold {
        signal: &'static str,
    },
    SuggestDrain(InstanceId),
    /// A previous leader's finding. Checkpoints only contain the message.
    Stored(String),
}

/// Findings about the canary's failed or unsuccessful requests.
#[derive(Clone, Debug, PartialEq)]
pub enum Errors {
    Overall {
        fault: Fault,
        rates: Rates,
        is_last_minute: bool,
    },
    InMethod {
        method: String,
        status: Option<Status>,
        rates: Rates,
    },
    InInstance {
        fault: Fault,
        instance: InstanceId,
        zone: String,
        own: f64,
        others: f64,
    },
    /// Pairs of a status and a method.
    MostFrequent(Vec<(String, String)>),
    WithEarlierSteps(Tally),
    Unreachable(u64),
    TopCaller(String),
    /// The bake's rate is beyond the threshold, but not significantly.
    Elevated {
        fault: Fault,
        counts: Sides<Tally>,
    },
    AboveBakeLimit {
        rates: Sides<f64>,
        limit: f64,
    },
    NotProvenLow {
        rates: Sides<f64>,
        upper_bound: f64,
        limit: f64,
    },
    UpperBound(Tally),
    WithinThresholdWithout(Segment),
    WithinNoise,
    OutlierExcluded(Segment),
    ColdStartsExcluded(u64),
}

#[derive(Clone, Debug, PartialEq)]
pub struct Rates {
    pub canary: Tally,
    pub control: Option<f64>,
    pub threshold: f64,
}

/// Findings about latency, resource usage and other averages.
#[derive(Clone, Debug, PartialEq)]
pub enum Mean {
    ExceedsThreshold(Quantity, Metric),
    /// Qualifies the preceding [`Mean::ExceedsThreshold`].
    Caveat(Caveat),
    Skipped(Quantity, Caveat),
    Tolerated(Quantity, Caveat),
    Pass(Quantity, Caveat),
    RareMethods(Vec<String>),
}

/// What a [`Mean`] measures.
#[derive(Clone, Debug, PartialEq)]
pub enum Quantity {
    Latency,
    EstimatedLatency,
    Percentile(&'static str),
    MethodLatency(String),
    ResponseSize(String),
    InFlight,
    Cpu,
    Gauge(&'static str),
    PerRequest(String),
    ErrorRate(String),
    Query(String),
}

/// Why a [`Mean`] isn't classified the way its values suggest.
#[derive(Clone, Debug, PartialEq)]
pub enum Caveat {
    Noise,
    Without(Segment),
    RequestMix,
    SlowInstance {
        instance: InstanceId,
        instance_ms: f64,
        others_ms: f64,
    },
    OnlySlowestInstance,
    Estimated,
    Compiling,
    NotRising,
    MayHaveLeveledOff,
    NoCounter,
    CounterOnlyInControl,
    NewlyCompressed,
}

/// Findings about sampled responses.
#[derive(Clone, Debug, PartialEq)]
pub enum Response {
    MissingFeature {
        method: String,
        feature: String,
        missing: Option<Sides<f64>>,
        samples: f64,
        status: Status,
    },
    AlsoMissing(Vec<String>),
    MayBeErrors,
    MissingOnInstance {
        instance: InstanceId,
        method: String,
        feature: String,
        own: f64,
        others: f64,
    },
    Compared {
        samples: u64,
        with_fields: u64,
    },
    NotSampled(Vec<String>),
}

/// Findings about both releases together, with the canary at `share` basis points.
#[derive(Clone, Debug, PartialEq)]
pub enum Service {
    WorseThanBaseline { share: u32, metric: Metric },
    Outage { share: u32, failures: Tally },
    Overruled,
}

/// Ways in which the control can be the worse release.
#[derive(Clone, Debug, PartialEq)]
pub enum Control {
    Unsuccessful(Sides<f64>),
    Slow { ms: Sides<f64> },
    MissingFeature { method: String, feature: String },
    HarmfulStepBack { before: f64, after: f64 },
}

/// Why a signal can't be evaluated, or not yet.
#[derive(Clone, Debug, PartialEq)]
pub enum NoData {
    NoTraffic,
    /// Why instance metrics can't stand in for the callers' reports.
    NoTrafficSource(MetricsGap),
    TrafficDropped {
        requests: u64,
        intervals: u32,
        baseline: f64,
    },
    NoCanaryRequests {
        excluded: u64,
    },
    NoControlRequests,
    TooFewInStep {
        requests: u64,
        needed: u64,
    },
    TooFewInBake {
        requests: f64,
        needed: f64,
    },
    TooFewSinceColdStart {
        failures: u64,
        requests: u64,
        needed: f64,
    },
    TooFewIntervals,
    JustSteppedBack,
    BakeInProgress,
    NoBaseline {
        needed: f64,
    },
    NoSamples,
    NoInFlightReports,
    NoSizeReports,
    NoLatencyReports,
    /// Outgoing requests aren't reported, and can't be scraped for this reason.
    NoOutgoingReports(Box<NoData>),
    /// The release without `--metrics`, or `None` if both lack it.
    NoMetrics(Option<Side>),
    Scrape(ScrapeFailure),
    UnusableCounts(Option<ScrapeFailure>),
    NoLatencySeries,
    NoCpuSeries,
    NoOutgoingSeries,
    NoGaugeSeries,
    UnequalLoad(f64),
    StillCompiling,
    Query(String, QueryError),
}

#[derive(Clone, Debug, PartialEq)]
pub enum MetricsGap {
    NotConfigured,
    Scrape(ScrapeFailure),
    OnlyProbes,
    NoRequestSeries,
}

#[derive(Clone, Debug, PartialEq)]
pub enum ScrapeFailure {
    CountersReset(InstanceId),
    Unreadable(InstanceId, String),
}

#[derive(Clone, Debug, PartialEq)]
pub enum QueryError {
    Undefined,
    Failed(String),
    Empty(GroupName),
    TooFewWindows(usize),
    CannotFall,
}

macro_rules! impl_from {
    ($($kind:ident),*) => {$(
        impl From<$kind> for Finding {
            fn from(finding: $kind) -> Self {
                Self::$kind(finding)
            }
        }
    )*};
}

impl_from!(Errors, Mean, Response, Service, Control, NoData);
