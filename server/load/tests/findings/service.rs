//! Simulates random traffic to a service with two releases, and tracks the resulting alarms.

use std::collections::VecDeque;
use std::time::Duration;

use rand::rngs::SmallRng;
use rand::{RngExt as _, SeedableRng as _};
use trimtab_load::findings::{Evidence, Finding, FindingKind, FiringAlarm};
use trimtab_load::load::{LOAD_WINDOW, Load};
use trimtab_load::recent_history::RecentHistory;
use trimtab_load::service_load::ServiceLoad;
use trimtab_proto::latency::Latencies;
use trimtab_proto::requests::Status;
use trimtab_registry::command::{
    Change, Command, NewCanary, Register, ServiceShift, Shift, StartRollout, Target, UpdateRollout,
};
use trimtab_registry::instance::{DeclaredStatus, Instance, InstanceSpec};
use trimtab_registry::name::{GroupName, ServiceName};
use trimtab_registry::revision::Position;
use trimtab_registry::rollout::{Action, LimitKind, Plan, SignalThreshold};
use trimtab_registry::route::Weights;
use trimtab_registry::state::Registry;
use trimtab_registry::timestamp::Timestamp;

/// One minute of simulated time, which is measured in seconds.
pub(crate) const MINUTE: u64 = 60;
const PERIOD: u64 = 5;

const INSTANCES: u64 = 4;

/// Maximum latency samples per instance and period. Their counts are scaled up to match the
/// traffic.
const DRAWS_MAX: u64 = 20;

/// A release's simulated behavior.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Release {
    /// Fraction of requests that fail.
    pub(crate) error_rate: f64,
    /// Fraction of the remaining requests that return a client error.
    pub(crate) client_errors: f64,
    /// Median latency. Individual requests take between 0.2 and 5 times as long.
    pub(crate) latency_ms: f64,
    /// Whether the first instance fails every request.
    pub(crate) has_dead_instance: bool,
    /// If set, callers only send the first instance this many requests, every this many seconds.
    pub(crate) probes: Option<(u64, u64)>,
    /// Number of instances that callers haven't ejected.
    pub(crate) instances_in_use: u64,
    /// Fraction of traffic from callers that never eject instances.
    pub(crate) without_ejection: f64,
}

pub(crate) const HEALTHY: Release = Release {
    error_rate: 0.0,
    client_errors: 0.0,
    latency_ms: 20.0,
    has_dead_instance: false,
    probes: None,
    instances_in_use: INSTANCES,
    without_ejection: 0.0,
};

impl Release {
    /// Returns the fraction of the release's traffic that instance `number` receives.
    fn traffic_fraction(self, number: u64) -> f64 {
        let base_fraction = self.without_ejection / INSTANCES as f64;
        if number < self.instances_in_use {
            base_fraction + (1.0 - self.without_ejection) / self.instances_in_use as f64
        } else {
            base_fraction
        }
    }
}

pub(crate) struct Service {
    pub(crate) v1: Release,
    pub(crate) v2: Release,
    /// Every alarm fired so far, including those that have resolved.
    pub(crate) fired_alarms: Vec<(FindingKind, String)>,
    requests_per_second: f64,
    random: SmallRng,
    name: ServiceName,
    registry: Registry,
    now: u64,
    changed_at: u64,
    probed_at: Option<u64>,
    /// The last two periods, which make up the short window.
    recent: VecDeque<ServiceLoad>,
    recent_history: RecentHistory,
    firing: Vec<FiringAlarm>,
}

impl Service {
    /// Creates a service that sends all traffic to v1.
    pub(crate) fn new(requests_per_second: f64, seed: u64) -> Self {
        let mut service = Self {
            v1: HEALTHY,
            v2: HEALTHY,
            fired_alarms: Vec::new(),
            requests_per_second,
            random: SmallRng::seed_from_u64(seed),
            name: "s".parse().unwrap(),
            registry: Registry::new(),
            now: 0,
            changed_at: 0,
            probed_at: None,
            recent: VecDeque::new(),
            recent_history: RecentHistory::default(),
            firing: Vec::new(),
        };
        for group in ["v1", "v2"] {
            (0..INSTANCES).for_each(|number| service.register(group, number));
        }
        service
    }

    /// Sends `percent` of traffic to v2 and the rest to v1.
    pub(crate) fn shift(&mut self, percent: u32) {
        let shares = [("v1", 100 - percent), ("v2", percent)];
        let weights = shares
            .into_iter()
            .filter(|(_, percent)| *percent > 0)
            .map(|(name, percent)| (group(name), 100 * percent));
        let shift = ServiceShift {
            service: self.name.clone(),
            target: Target::Weights(Weights::new(weights).unwrap()),
            expected: None,
            min_ready: None,
            policy: None,
            rules: None,
        };

        self.changed_at = self.now;
        self.apply(&Command::Shift(Shift {
            shifts: vec![shift],
            change: Change {
                at: Timestamp::from_secs(self.now),
                ..Change::default()
            },
        }));
    }

    /// Starts a bake of v2 and promotes it, since nothing here analyzes it.
    pub(crate) fn bake_with_latency_ratio(&mut self, ratio: f64) {
        let canary = NewCanary {
            service: self.name.clone(),
            group: group("v2"),
        };
        let plan = Plan {
            is_bake: true,
            thresholds: vec![SignalThreshold::new("latency", LimitKind::Ratio, ratio).unwrap()],
            ..Plan::default()
        };
        self.apply(&Command::StartRollout(StartRollout {
            canaries: vec![canary],
            plan,
            restart: false,
            change: Change::default(),
        }));
        self.apply(&Command::UpdateRollout(UpdateRollout {
            service: self.name.clone(),
            action: Action::Promote,
            expected_id: None,
            group: None,
            checked_step: None,
            change: Change::default(),
        }));
    }

    pub(crate) fn run(&mut self, seconds: u64) {
        for _ in 0..seconds / PERIOD {
            self.make_requests();
            self.update_alarms();
        }
    }

    #[track_caller]
    pub(crate) fn assert_fires(&mut self, kind: FindingKind, within: u64) {
        self.run(within);
        assert!(self.firing().contains(&kind), "{:?}", self.fired_alarms);
    }

    pub(crate) fn instances(&self, name: &str) -> Vec<&Instance> {
        let instances = self.registry.service(&self.name).unwrap().instances();
        let in_group = instances.filter(|instance| *instance.group() == group(name));
        in_group.map(|instance| &**instance).collect()
    }

    pub(crate) fn firing(&self) -> Vec<FindingKind> {
        self.firing.iter().map(|firing| firing.kind).collect()
    }

    pub(crate) fn fired_count(&self, kind: FindingKind) -> usize {
        self.fired_alarms
            .iter()
            .filter(|(fired, _)| *fired == kind)
            .count()
    }

    pub(crate) fn findings(&self) -> Vec<Finding> {
        self.find(|evidence| evidence.findings())
    }

    /// Returns whether the service-wide error rate finding suggests rolling back v2.
    pub(crate) fn suspects_v2(&self) -> bool {
        self.findings().iter().any(|finding| {
            finding.subject.kind() == FindingKind::ServiceHighErrorRate
                && finding.suspect == Some(group("v2"))
        })
    }

    /// Returns the release findings that the guard would see when switching to v2.
    pub(crate) fn guard_findings_for_v2(&self) -> Vec<FindingKind> {
        let findings = self
            .find(|evidence| evidence.findings_for_change(vec![group("v2")], vec![group("v1")]));
        let subjects = findings.iter().map(|finding| &finding.subject);
        subjects
            .filter(|subject| subject.group().is_some())
            .map(|subject| subject.kind())
            .collect()
    }

    fn find(&self, findings: impl Fn(Evidence<'_>) -> Vec<Finding>) -> Vec<Finding> {
        let mut recent = ServiceLoad::default();
        for period in &self.recent {
            for (group, instances) in &period.instances {
                for (id, load) in instances {
                    add(&mut recent, group, id.as_str(), *load);
                }
            }
        }

        let service = self.registry.service(&self.name).unwrap();
        findings(Evidence {
            view: &service.view().unwrap(),
            recent: &recent,
            long: &self
                .recent_history
                .windows(service, Timestamp::from_secs(self.now)),
            is_settled: self.now > self.changed_at + LOAD_WINDOW.as_secs(),
            firing: &self.firing,
        })
    }

    fn update_alarms(&mut self) {
        let findings = self.findings();
        let before = std::mem::take(&mut self.firing);

        for finding in findings {
            let (kind, group) = (finding.subject.kind(), finding.subject.group().cloned());
            let known = before
                .iter()
                .find(|firing| firing.kind == kind && firing.group == group);
            let age = known.map(|firing| firing.age + Duration::from_secs(PERIOD));
            if age.is_none() {
                self.fired_alarms
                    .push((kind, format!("at {} s: {}", self.now, finding.message)));
            }
            self.firing.push(FiringAlarm {
                kind,
                group,
                age: age.unwrap_or_default(),
            });
        }
    }

    fn make_requests(&mut self) {
        let mut period = ServiceLoad::default();
        for (name, release) in [("v1", self.v1), ("v2", self.v2)] {
            let weight = self
                .registry
                .service(&self.name)
                .unwrap()
                .weight(&group(name));
            let expected = self.requests_per_second * PERIOD as f64 * f64::from(weight) / 1e4;

            for number in 0..INSTANCES {
                let instance_load = expected * release.traffic_fraction(number);
                let is_dead = release.has_dead_instance && number == 0;
                let error_rate = if is_dead { 1.0 } else { release.error_rate };
                let mut load = self.requests(
                    instance_load,
                    Release {
                        error_rate,
                        ..release
                    },
                );
                if let Some((requests, seconds)) = release.probes.filter(|_| is_dead) {
                    load = self.probe(if weight > 0 { requests } else { 0 }, seconds);
                }
                add(&mut period, &group(name), &format!("{name}-{number}"), load);
            }
        }
        self.record(&period);
    }

    /// Advances time by one period, in which the service received the traffic in `period`.
    pub(crate) fn record(&mut self, period: &ServiceLoad) {
        let start = Timestamp::from_secs(self.now);
        self.now += PERIOD;
        let now = Timestamp::from_secs(self.now);
        let service = self.registry.service(&self.name).unwrap();
        self.recent_history.record(service, start..now, period);
        self.recent_history.expire(now);
        self.recent_history.track_switches(&self.registry, now);

        self.recent.push_front(period.clone());
        self.recent
            .truncate((LOAD_WINDOW.as_secs() / PERIOD) as usize);
    }

    /// Fails `requests` requests if the last probe was at least `seconds` ago.
    fn probe(&mut self, requests: u64, seconds: u64) -> Load {
        if requests == 0 || self.probed_at.is_some_and(|at| self.now < at + seconds) {
            return Load::default();
        }
        self.probed_at = Some(self.now);
        Load::from_status(Status::ERROR, requests)
    }

    /// Generates one instance's load for a period, averaging `expected` requests.
    fn requests(&mut self, expected: f64, release: Release) -> Load {
        let errors = self.poisson(expected * release.error_rate);
        let non_errors = expected * (1.0 - release.error_rate);
        let client_errors = self.poisson(non_errors * release.client_errors);
        let successes = self.poisson(non_errors * (1.0 - release.client_errors));

        let mut drawn = Latencies::default();
        let draws = successes.min(DRAWS_MAX);
        for _ in 0..draws {
            let factor = 5_f64.powf(self.random.random_range(-1.0..1.0));
            drawn.record(Duration::from_secs_f64(factor * release.latency_ms / 1e3));
        }
        let scale = |count: u32| (u64::from(count) * successes / draws.max(1)) as u32;
        let counts: Vec<u32> = drawn.to_counts().into_iter().map(scale).collect();

        Load {
            requests: successes + errors + client_errors,
            errors,
            client_errors,
            latencies: Latencies::from_counts(&counts).unwrap(),
            ..Load::default()
        }
    }

    /// Samples a Poisson distribution. Means above 50 are returned as is, since the variance no
    /// longer matters to these tests.
    fn poisson(&mut self, expected: f64) -> u64 {
        if expected > 50.0 {
            return expected as u64;
        }
        let mut time = 0.0;
        let arrivals = (0..1_000).take_while(|_| {
            time -= self.random.random::<f64>().ln();
            time < expected
        });
        arrivals.count() as u64
    }

    fn register(&mut self, name: &str, number: u64) {
        let instance = InstanceSpec {
            id: format!("{name}-{number}").parse().unwrap(),
            group: group(name),
            address: format!("{name}-{number}.test:80").parse().unwrap(),
            zone: format!("zone-{}", number / 2).parse().unwrap(),
            capacity: Default::default(),
            metadata: Default::default(),
            status: DeclaredStatus::Ready,
            process_id: None,
            first_lease: None,
            tls_identity: None,
            may_take_address: true,
            registered_by: Default::default(),
        };
        self.apply(&Command::Register(Register {
            service: self.name.clone(),
            instance,
            ttl: Default::default(),
            at: Timestamp::UNIX_EPOCH,
            known_route: None,
            started: None,
        }));
    }

    fn apply(&mut self, command: &Command) {
        let index = self.registry.applied().index + 1;
        let applied = self.registry.apply(Position { index, term: 1 }, command);
        applied.outcome.unwrap();
    }
}

fn group(name: &str) -> GroupName {
    name.parse().unwrap()
}

pub(crate) fn add(service: &mut ServiceLoad, group: &GroupName, instance: &str, load: Load) {
    if load.requests == 0 {
        return;
    }
    let group_load = service.groups.entry(Some(group.clone())).or_default();
    *group_load = group_load.merge(load);

    let instances = service.instances.entry(group.clone()).or_default();
    let instance_load = instances.entry(instance.parse().unwrap()).or_default();
    *instance_load = instance_load.merge(load);
}
