//! Collects a service's instance metrics during a rollout.
//!
//! Scrapes feed the resource signals and reveal traffic that bypasses the weights. They also
//! replace load reports when callers report too little traffic. Scrape history isn't checkpointed.

pub(crate) mod bypass;
mod instance;
pub(crate) mod release;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use trimtab_load::methods::Methods;
use trimtab_load::scrape::error::ScrapeError;
use trimtab_load::scrape::series::Selector;
use trimtab_load::scrape::{INSTANCES_MAX, Scrape, probes};
use trimtab_load::service_load::ServiceLoad;
use trimtab_load::table::Table;
use trimtab_load::window::Window;
use trimtab_proto::metrics_endpoint;
use trimtab_registry::instance::{Instance, Status};
use trimtab_registry::name::{GroupName, InstanceId};
use trimtab_registry::revision::Revision;
use trimtab_registry::rollout::{Canary, Rollout};
use trimtab_registry::service::Service;

use self::instance::InstanceScrapes;
use self::release::ReleaseMetrics;
use crate::interval::{Interval, Origin, Sample, groups};
use crate::sides::{Side, Sides};
use crate::step::{MINUTE, Step};

/// Minimum fraction of served requests that load reports must cover. Below this, instance metrics
/// are used instead. The exception is when reports still average `REPORTED_REQUESTS_MIN` requests
/// per interval, which is enough for a default bake.
///
/// Load reports are preferred because callers see errors that servers can't.
const REPORTED_FRACTION_MIN: f64 = 0.25;
const REPORTED_REQUESTS_MIN: f64 = 10.0;

/// Once this many instances are tracked, metrics are discarded for any instance that is no longer
/// being scraped.
const TRACKED_INSTANCES_MAX: usize = 4 * INSTANCES_MAX;

/// An instance that is due for a scrape. The instance isn't scheduled again until the result is
/// recorded.
#[derive(Clone, Debug)]
pub struct ScrapeTarget {
    pub(crate) rollout: Revision,
    /// Index of the instance's service in the rollout.
    pub(crate) service: usize,
    /// The instance to scrape.
    pub instance: Arc<Instance>,
    /// The plan's `--counter` selectors.
    pub counters: Vec<Selector>,
    /// Whether the previous scrape was slow or large. Expensive scrapes must not delay the others.
    pub is_expensive: bool,
}

/// Scrape state for both releases of one service.
#[derive(Debug)]
pub(crate) struct Metrics {
    instances: BTreeMap<InstanceId, InstanceScrapes>,
    /// Number of ready instances in each release, whether or not they are scraped.
    ready: Sides<usize>,
    methods: Methods,
    last_minute: Window<Sides<Traffic>>,
    /// Intervals elapsed in this step.
    intervals: u32,
}

/// One release's traffic over one or more intervals.
#[derive(Debug, Default)]
struct Traffic {
    /// Requests served by the scraped instances.
    served: Table,
    /// Time covered by the scrapes, summed over all instances.
    seconds: f64,
    /// Attempts reported by callers.
    reported_requests: f64,
    /// Reported attempts that include a method name.
    requests_with_method: f64,
    /// The release's highest weight during the period, from 0 to 1.
    share: f64,
}

impl Default for Metrics {
    fn default() -> Self {
        Self {
            instances: BTreeMap::new(),
            ready: Sides::default(),
            methods: Methods::default(),
            last_minute: Window::new(MINUTE),
            intervals: 0,
        }
    }
}

impl Metrics {
    pub(crate) fn start_step(&mut self) {
        self.intervals = 0;
    }

    /// Returns whether any instance has a metrics endpoint.
    pub(crate) fn has_endpoints(&self) -> bool {
        !self.instances.is_empty()
    }

    /// Selects the instances to scrape, keeping the previous selection where possible.
    pub(crate) fn select_targets(
        &mut self,
        service: &Service,
        rollout: &Rollout,
        index: usize,
    ) -> Vec<ScrapeTarget> {
        let mut selected = Vec::new();
        for side in Side::BOTH {
            let groups = groups(&rollout.canaries[index])[side];
            let is_ready = |instance: &&Arc<Instance>| {
                instance.status() == Status::Ready && groups.contains(instance.group())
            };
            let mut ready: Vec<_> = service.instances().filter(is_ready).collect();
            self.ready[side] = ready.len();

            ready.retain(|instance| instance.metadata().get(metrics_endpoint::KEY).is_some());
            // Sort previously selected instances first (`false < true`) so that their series aren't
            // interrupted.
            ready.sort_by_key(|instance| {
                !self
                    .instances
                    .get(instance.id())
                    .is_some_and(|scrapes| scrapes.is_selected)
            });
            selected.extend(
                ready
                    .into_iter()
                    .take(INSTANCES_MAX)
                    .map(|instance| (side, instance)),
            );
        }

        let has_capacity = self.instances.len() < TRACKED_INSTANCES_MAX;
        self.instances.retain(|id, scrapes| {
            let selection = selected.iter().find(|(_, instance)| instance.id() == id);
            scrapes.is_selected = selection.is_some();
            match selection {
                Some((side, _)) => *side == scrapes.side,
                None => has_capacity && scrapes.has_recent_attempts(),
            }
        });

        let mut targets = Vec::new();
        let counters = Selector::parse_all(&rollout.plan.counters).unwrap_or_default();
        for (side, instance) in selected {
            let scrapes = self
                .instances
                .entry(instance.id().clone())
                .or_insert_with(|| InstanceScrapes::new(side));
            if !scrapes.is_pending {
                scrapes.is_pending = true;
                targets.push(ScrapeTarget {
                    rollout: rollout.id,
                    service: index,
                    instance: Arc::clone(instance),
                    counters: counters.clone(),
                    is_expensive: scrapes.is_expensive,
                });
            }
        }
        targets
    }

    pub(crate) fn add_scrape(
        &mut self,
        target: &ScrapeTarget,
        at: Duration,
        result: Result<Scrape, ScrapeError>,
    ) {
        if let Some(scrapes) = self.instances.get_mut(target.instance.id()) {
            scrapes.is_pending = false;
            scrapes.is_expensive = target.is_expensive;
            scrapes.record(at, result, &mut self.methods);
        }
    }

    /// Completes an interval, substituting scraped counts if callers report too little traffic.
    ///
    /// Scraped and reported counts are never added together. `has_started` is whether all callers
    /// use this step's weights, and `seconds` is the interval's length.
    pub(crate) fn end_interval(
        &mut self,
        interval: &mut Interval,
        load: &ServiceLoad,
        canary: &Canary,
        step: &Step,
        has_started: bool,
        seconds: f64,
    ) {
        self.intervals = self.intervals.saturating_add(1);
        if self.instances.is_empty() {
            self.last_minute.clear();
            return;
        }

        let shares = Sides::new(step.fraction(), 1.0 - step.fraction());
        let mut traffic =
            Sides::from_fn(|side| Traffic::from_reports(load, groups(canary)[side], shares[side]));
        if !has_started && let Some(before) = self.last_minute.iter().last() {
            // Some callers still use the old weights, so allow for the higher of the two shares.
            for side in Side::BOTH {
                traffic[side].share = traffic[side].share.max(before[side].share);
            }
        }

        let mut served = Sides::<Sample>::default();
        for (id, scrapes) in &mut self.instances {
            let release_traffic = &mut traffic[scrapes.side];
            let ready = self.ready[scrapes.side].max(1) as f64;
            let scraped = scrapes.end_interval(release_traffic.reported_requests / ready);
            release_traffic.served.merge(&scraped.requests);
            release_traffic.seconds += scraped.seconds;
            served[scrapes.side].coverage += scraped.seconds / seconds / ready;
            served[scrapes.side].add_served(id, &scraped.requests);
        }
        self.last_minute.push(traffic);
        self.use_served_if_unreported(interval, served);
    }

    /// Replaces the interval's reported counts with the scraped counts in `served`, if the last
    /// minute's load reports had too few requests or lacked method names.
    fn use_served_if_unreported(&self, interval: &mut Interval, mut served: Sides<Sample>) {
        // Require request metrics from the control, but only a successful scrape from the canary. A
        // new canary may not export request metrics until it has served a request.
        let any_instance = |side, is_usable: fn(&InstanceScrapes) -> bool| {
            self.instances
                .values()
                .any(|scrapes| scrapes.side == side && is_usable(scrapes))
        };
        if !any_instance(Side::Canary, InstanceScrapes::has_responded)
            || !any_instance(Side::Control, InstanceScrapes::exports_request_counts)
        {
            return;
        }

        let minute = self.sum_traffic(0);
        let mut served_requests = 0.0;
        for side in Side::BOTH {
            let traffic = &minute[side];
            if probes::may_be_mostly_probes(&traffic.served, traffic.seconds) {
                served[side] = Sample::default();
            } else {
                served_requests +=
                    traffic.served.requests() as f64 * self.extrapolation_factor(side);
            }
        }

        let required_reports = (REPORTED_FRACTION_MIN * served_requests)
            .min(REPORTED_REQUESTS_MIN * self.last_minute.iter().len() as f64);
        let is_underreported = |count: fn(&Traffic) -> f64| {
            count(&minute.canary) + count(&minute.control) < required_reports
        };
        if is_underreported(|traffic| traffic.reported_requests) {
            interval.use_served(Origin::Instances, served);
        } else if is_underreported(|traffic| traffic.requests_with_method) {
            interval.use_served(Origin::Both, served);
        }
    }

    /// Returns both releases' metrics for the last few minutes of this step.
    pub(crate) fn releases(&self, step: &Step) -> Sides<ReleaseMetrics> {
        Sides::from_fn(|side| {
            let instances = self
                .instances
                .iter()
                .filter(|(_, scrapes)| scrapes.side == side);
            ReleaseMetrics::new(instances, self.intervals.min(step.intervals))
        })
    }

    /// Sums the last minute's traffic, omitting the oldest `skipped` intervals.
    ///
    /// The returned `share` is the maximum over the whole minute, including the omitted intervals.
    fn sum_traffic(&self, skipped: usize) -> Sides<Traffic> {
        Sides::from_fn(|side| {
            let mut sum = Traffic::default();
            for (index, traffic) in self.last_minute.iter().map(|pair| &pair[side]).enumerate() {
                sum.share = sum.share.max(traffic.share);
                if index >= skipped {
                    sum.served.merge(&traffic.served);
                    sum.seconds += traffic.seconds;
                    sum.reported_requests += traffic.reported_requests;
                    sum.requests_with_method += traffic.requests_with_method;
                }
            }
            sum
        })
    }

    /// Returns the ratio of ready instances to scraped instances.
    fn extrapolation_factor(&self, side: Side) -> f64 {
        let scraped = self
            .instances
            .values()
            .filter(|scrapes| scrapes.side == side && scrapes.is_selected);
        self.ready[side] as f64 / scraped.count().max(1) as f64
    }
}

impl Traffic {
    fn from_reports(load: &ServiceLoad, groups: &[GroupName], share: f64) -> Traffic {
        let mut traffic = Traffic {
            share,
            ..Traffic::default()
        };
        for group in groups.iter().cloned().map(Some) {
            let [by_weight, by_name] = [&load.groups, &load.routed_by_name]
                .map(|loads| loads.get(&group).copied().unwrap_or_default());
            let total = by_weight.merge(by_name);

            // Instance metrics include requests routed by rule, so count those here too or the load
            // reports would look incomplete.
            traffic.requests_with_method += load
                .method_tables
                .get(&group)
                .map_or(0.0, |table| table.requests() as f64)
                + by_name.latencies.requests() as f64;
            traffic.reported_requests +=
                (total.requests + total.fallback_requests + total.cancelled) as f64;
        }
        traffic
    }
}
