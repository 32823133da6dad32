//! A simulated service graph with harmless deploys, injected faults and a known true error rate.

use std::time::Duration;

use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use trimtab_load::causes::FailedRequests;
use trimtab_load::load::Load;
use trimtab_load::rate::Rate;
use trimtab_load::recent_history::RecentHistory;
use trimtab_load::service_load::ServiceLoad;
use trimtab_proto::v1::{Action, ActionKind, Alarm, DescribeResponse};
use trimtab_registry::command::{
    Change, Command, Deregister, Register, Rollback, RollbackTarget, ServiceShift, Shift, Target,
    Undo,
};
use trimtab_registry::instance::Ttl;
use trimtab_registry::name::{GroupName, ServiceName};
use trimtab_registry::revision::Position;
use trimtab_registry::route::{WHOLE, Weights};
use trimtab_registry::state::Registry;
use trimtab_registry::text::Identity;
use trimtab_registry::timestamp::Timestamp;

use crate::callers::connected::acked_revisions::CallerCount;
use crate::callers::views::fallback::Coverage;
use crate::callers::views::fallback::testing::spec;
use crate::monitor::alarms::callers::CallerFacts;
use crate::monitor::alarms::causes::{Incidents, is_health_alarm};
use crate::monitor::background::EarlierRequests;
use crate::monitor::describe::describe_routed;
use crate::monitor::service_details::ServiceDetails;
use crate::monitor::service_health;
use crate::monitor::stored_state::StoredState;

const PERIOD: Duration = Duration::from_secs(10);

/// Number of periods before faults are injected, during which harmless deploys take place.
const HEALTHY_PERIODS: u32 = 20;

/// Number of instances in a fully scaled release.
const SIZE: usize = 4;

/// Fraction of cache requests that return `NOT_FOUND`. Callers report these as errors but don't
/// fail because of them.
const USUAL_MISSES: f64 = 0.3;

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Fault {
    /// v2 is deployed with the given error rate.
    BadRelease(f64),
    /// v2 is deployed and sends five times as many requests to each dependency.
    OverloadsDependencies,
    /// v1 starts failing at the given error rate.
    OldReleaseBreaks(f64),
    /// An unregistered dependency makes both releases fail at the given error rate.
    DatabaseFails(f64),
    LosesAllInstances,
}

struct Service {
    name: ServiceName,
    /// Indexes of the services that this one calls, all greater than its own.
    dependencies: Vec<usize>,
    /// Number of instances needed to handle the normal load.
    busy_instances: f64,
    is_cache: bool,
    fault: Option<Fault>,
}

/// One release of a service, under the current route.
struct Release {
    /// `None` if no instance is available.
    group: Option<GroupName>,
    share: f64,
    error_rate: f64,
}

pub(super) struct System {
    services: Vec<Service>,
    registry: Registry,
    history: RecentHistory,
    /// Requests per service per period.
    requests: f64,
    now: Timestamp,
    random: StdRng,
}

impl System {
    /// Generates a system whose faults have just been injected.
    pub(super) fn generate(seed: u64) -> Self {
        let mut random = StdRng::seed_from_u64(seed);
        let count = random.random_range(2..=5);
        let services = (0..count)
            .map(|index| Service {
                name: format!("s{index}").parse().expect("a name"),
                dependencies: (index + 1..count)
                    .filter(|_| random.random_bool(0.5))
                    .collect(),
                busy_instances: SIZE as f64 * random.random_range(0.3..0.7),
                is_cache: index > 0 && random.random_bool(0.15),
                fault: None,
            })
            .collect();
        let mut system = Self {
            services,
            registry: Registry::default(),
            history: RecentHistory::default(),
            requests: random.random_range(200.0..5_000.0),
            now: Timestamp::from_millis(1_700_000_000_000),
            random,
        };

        for index in 0..count {
            system.register(index);
        }

        // About half of the services get a harmless deploy.
        let changes: Vec<u32> = (0..count)
            .map(|_| system.random.random_range(2..2 * HEALTHY_PERIODS))
            .collect();
        for period in 0..HEALTHY_PERIODS {
            for index in (0..count).filter(|index| changes[*index] == period) {
                system.deploy(index);
            }
            system.record_period();
        }

        let faults = if system.random.random_bool(0.2) { 2 } else { 1 };
        for _ in 0..faults {
            system.inject_fault();
        }
        system
    }

    fn register(&mut self, index: usize) {
        for (release, group) in ["v1", "v2"].into_iter().enumerate() {
            for number in 0..SIZE {
                let address = format!("127.0.{index}.{}:80", 1 + release * SIZE + number);
                let command = Command::Register(Register {
                    service: self.services[index].name.clone(),
                    instance: spec(group, &format!("{group}-{number}"), &address, "z1", 100),
                    ttl: Ttl::default(),
                    at: self.now,
                    known_route: None,
                    started: None,
                });
                apply(&mut self.registry, &command);
            }
        }
    }

    /// Shifts a random share of traffic to v2. After a full switch, v1 is sometimes scaled down.
    fn deploy(&mut self, index: usize) {
        let share = [1_000, 5_000, WHOLE, WHOLE][self.random.random_range(0..4)];
        let weights = [("v1", WHOLE - share), ("v2", share)]
            .into_iter()
            .filter(|(_, weight)| *weight > 0)
            .map(|(group, weight)| (group.parse().expect("a name"), weight));
        let target = Target::Weights(Weights::new(weights).expect("weights sum to 100%"));
        let command = self.shift(&self.services[index].name, target);
        apply(&mut self.registry, &command);

        if share == WHOLE && self.random.random_bool(0.25) {
            self.remove(index, |id| id.starts_with("v1") && id != "v1-0");
        }
    }

    fn inject_fault(&mut self) {
        let index = self.random.random_range(0..self.services.len());
        if self.services[index].fault.is_some() {
            return;
        }

        let service = self.registry.service(&self.services[index].name);
        let is_unchanged = service.expect("registered").last_weight_change().is_none();
        let ratio = self.random.random_range(0.2..1.0);
        let fault = match self.random.random_range(0..10) {
            0..=5 if is_unchanged => Fault::BadRelease(ratio),
            6 if is_unchanged => Fault::OverloadsDependencies,
            0 | 1 | 7 => Fault::OldReleaseBreaks(ratio),
            2 | 3 | 8 => Fault::LosesAllInstances,
            _ => Fault::DatabaseFails(ratio),
        };

        self.services[index].fault = Some(fault);
        match fault {
            Fault::BadRelease(_) | Fault::OverloadsDependencies => self.deploy(index),
            Fault::LosesAllInstances => self.remove(index, |_| true),
            Fault::OldReleaseBreaks(_) | Fault::DatabaseFails(_) => {}
        }
    }

    fn remove(&mut self, index: usize, is_removed: impl Fn(&str) -> bool) {
        let name = &self.services[index].name;
        let leases: Vec<_> = self
            .registry
            .service(name)
            .expect("registered")
            .instances()
            .filter(|instance| is_removed(instance.id().as_str()))
            .map(|instance| instance.lease_key(name))
            .collect();

        for lease in leases {
            let command = Command::Deregister(Deregister {
                lease,
                at: self.now,
                identity: Identity::default(),
                exit_code: None,
            });
            apply(&mut self.registry, &command);
        }
    }

    fn shift(&self, service: &ServiceName, target: Target) -> Command {
        let shift = ServiceShift {
            service: service.clone(),
            target,
            expected: None,
            min_ready: None,
            rules: None,
            policy: None,
        };
        Command::Shift(Shift {
            shifts: vec![shift],
            change: self.change(),
        })
    }

    fn change(&self) -> Change {
        Change {
            at: self.now,
            ..Change::default()
        }
    }

    /// Returns the faulty service and its fault, if the system's only fault is a bad release.
    pub(super) fn bad_release(&self) -> Option<(String, Fault)> {
        let mut faults = self
            .services
            .iter()
            .filter_map(|service| Some((service.name.to_string(), service.fault?)));
        match (faults.next(), faults.next()) {
            (
                Some((service, fault @ (Fault::BadRelease(_) | Fault::OverloadsDependencies))),
                None,
            ) => Some((service, fault)),
            _ => None,
        }
    }

    pub(super) fn has_small_old_release(&self, service: &str) -> bool {
        let service = self.registry.service(&service.parse().expect("a name"));
        service.expect("registered").instances().len() < 2 * SIZE
    }

    /// Returns whether v1 broke after losing its traffic, which no alarm can detect.
    pub(super) fn has_hidden_fault(&self, name: &str) -> bool {
        self.services.iter().any(|service| {
            let stored = self.registry.service(&service.name).expect("registered");
            service.name.as_str() == name
                && matches!(service.fault, Some(Fault::OldReleaseBreaks(_)))
                && stored.weight(&"v1".parse().expect("a name")) == 0
        })
    }

    /// Returns the sum of all services' error rates.
    pub(super) fn failures(&self) -> f64 {
        self.releases(&self.registry)
            .iter()
            .map(|releases| error_rate(releases))
            .sum()
    }

    /// Returns the sum of all services' error rates if `action` were applied.
    pub(super) fn failures_after(&self, action: &Action) -> f64 {
        let service: ServiceName = action.service.parse().expect("a service");
        let group = action.target.parse().expect("a group");
        let command = match action.kind() {
            ActionKind::Switch => self.shift(&service, Target::SwitchTo(group)),
            ActionKind::Rollback => Command::Rollback(Rollback {
                targets: vec![RollbackTarget {
                    service,
                    undo: Undo::Group(Some(group)),
                    expected: None,
                }],
                change: self.change(),
            }),
            other => panic!("unexpected action: {other:?}"),
        };

        let mut registry = self.registry.clone();
        apply(&mut registry, &command);
        self.releases(&registry)
            .iter()
            .map(|releases| error_rate(releases))
            .sum()
    }

    /// Returns the releases that receive traffic, indexed by service.
    fn releases(&self, registry: &Registry) -> Vec<Vec<Release>> {
        let mut by_service: Vec<Vec<Release>> = self.services.iter().map(|_| Vec::new()).collect();
        for (index, service) in self.services.iter().enumerate().rev() {
            let dependencies_succeed: f64 = service
                .dependencies
                .iter()
                .map(|dependency| 1.0 - error_rate(&by_service[*dependency]))
                .product();
            let busy = service.busy_instances * self.load_factor(registry, index);

            let view = registry.view(&service.name).expect("a route");
            let coverage = Coverage::new(&view);
            let sum: u32 = coverage.groups.iter().map(|group| group.weight).sum();
            for group in coverage.groups.iter().filter(|group| group.weight > 0) {
                let share = f64::from(group.weight) / f64::from(sum);
                let served = (group.members.len() as f64 / (share * busy)).min(1.0);
                let faulty = match (service.fault, group.name.as_str()) {
                    (Some(Fault::BadRelease(ratio)), "v2")
                    | (Some(Fault::OldReleaseBreaks(ratio)), "v1")
                    | (Some(Fault::DatabaseFails(ratio)), _) => ratio,
                    _ => 0.0,
                };
                by_service[index].push(Release {
                    group: Some(group.name.clone()),
                    share,
                    error_rate: 1.0 - served * (1.0 - faulty) * dependencies_succeed,
                });
            }

            if sum == 0 {
                by_service[index].push(Release {
                    group: None,
                    share: 1.0,
                    error_rate: 1.0,
                });
            }
        }
        by_service
    }

    /// Returns a service's load as a multiple of its normal load.
    fn load_factor(&self, registry: &Registry, index: usize) -> f64 {
        let extra_load: f64 = self
            .services
            .iter()
            .filter(|caller| {
                caller.fault == Some(Fault::OverloadsDependencies)
                    && caller.dependencies.contains(&index)
            })
            .filter_map(|caller| registry.service(&caller.name))
            .map(|caller| {
                4.0 * f64::from(caller.weight(&"v2".parse().expect("a name"))) / f64::from(WHOLE)
            })
            .sum();
        1.0 + extra_load
    }

    /// Advances time by one period and returns the load reported for each service.
    fn record_period(&mut self) -> Vec<ServiceLoad> {
        self.history.track_switches(&self.registry, self.now);
        let period = self.now..self.now.saturating_add(PERIOD);
        self.now = period.end;

        let mut loads = Vec::new();
        for (index, releases) in self.releases(&self.registry).into_iter().enumerate() {
            let misses = if self.services[index].is_cache {
                USUAL_MISSES
            } else {
                0.0
            };
            let mut load = ServiceLoad {
                prior_error_rate: Rate {
                    requests: 10_000,
                    faults: (10_000.0 * misses) as u64,
                },
                ..ServiceLoad::default()
            };
            for release in releases {
                let requests = (self.requests * release.share) as u64;
                let failed = self.draw(requests, release.error_rate);
                let missed = self.draw(requests - failed, misses);
                let release_load = Load {
                    requests,
                    errors: failed + missed,
                    ambiguous_errors: missed,
                    ..Load::default()
                };
                load.groups.insert(release.group, release_load);
            }

            let service = self.registry.service(&self.services[index].name);
            self.history
                .record(service.expect("registered"), period.clone(), &load);
            loads.push(load);
        }
        loads
    }

    /// Samples an approximately binomial distribution with `count` trials and probability `ratio`.
    fn draw(&mut self, count: u64, ratio: f64) -> u64 {
        let mean = count as f64 * ratio;
        let deviation = (mean * (1.0 - ratio)).max(0.0).sqrt();
        let noise: f64 = (0..3).map(|_| self.random.random_range(-1.0..1.0)).sum();
        ((mean + deviation * noise).round() as u64).min(count)
    }

    /// Advances time by one period and returns the health alarms.
    pub(super) fn next_period(&mut self) -> Vec<Alarm> {
        let loads = self.record_period();

        let mut failed_requests = FailedRequests::default();
        for caller in &self.services {
            for dependency in &caller.dependencies {
                let errors = loads[*dependency]
                    .groups
                    .values()
                    .map(|load| load.errors)
                    .sum();
                failed_requests.record(
                    caller.name.clone(),
                    self.services[*dependency].name.clone(),
                    errors,
                );
            }
        }

        let mut descriptions: Vec<_> = self
            .services
            .iter()
            .zip(&loads)
            .map(|(service, load)| self.describe(&service.name, load))
            .collect();
        let incidents = Incidents::find(descriptions.iter(), &failed_requests, self.now);
        for service in &mut descriptions {
            incidents.explain(service, &self.registry, self.now);
        }

        descriptions
            .into_iter()
            .flat_map(|service| service.alarms)
            .filter(is_health_alarm)
            .collect()
    }

    fn describe(&self, name: &ServiceName, load: &ServiceLoad) -> DescribeResponse {
        let service = self.registry.service(name).expect("registered");
        let details = ServiceDetails {
            requests: EarlierRequests {
                long: self.history.windows(service, self.now),
                firing: Vec::new(),
            },
            stored: StoredState::read(&self.registry, name, self.now),
            now: self.now,
            ..ServiceDetails::default()
        };

        let count = CallerCount {
            callers: 1,
            confirmed: 1,
            ..CallerCount::default()
        };
        let callers = CallerFacts {
            count,
            lagging: &[],
            rejection: None,
        };
        service_health::summarize(describe_routed(
            &service.view().expect("a route"),
            load,
            &details,
            &callers,
        ))
    }
}

fn error_rate(releases: &[Release]) -> f64 {
    releases
        .iter()
        .map(|release| release.share * release.error_rate)
        .sum()
}

/// Applies a command, ignoring guard rejections, which leave the registry unchanged.
fn apply(registry: &mut Registry, command: &Command) {
    let position = Position {
        index: registry.applied().index + 1,
        term: 1,
    };
    let _applied = registry.apply(position, command);
}
