//! A controller with two replicas, whose callers make calls at exact rates.

use std::collections::BTreeMap;
use std::time::Duration;

use trimtab_load::poll::Poll;
use trimtab_proto::internal::v1::{CallTotals, LoadResponse, LoadTotals};
use trimtab_proto::latency::{BUCKETS, bucket};
use trimtab_registry::command::Command;
use trimtab_registry::rollout::{Plan, State};
use trimtab_rollout::{Controller, Decision};

use crate::registry::{INSTANCES, Log};

/// How a release answers the calls of service "s". Other services are healthy.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Release {
    /// The parts of its calls that fail, and that get a client error.
    pub(crate) fails: f64,
    pub(crate) client_errors: f64,
    /// Whether its first instance fails all calls.
    pub(crate) has_dead_instance: bool,
    /// The median. The latencies are spread from 0.6 to 1.5 times this.
    pub(crate) latency_ms: f64,
    /// Whether it gets its share of the calls.
    pub(crate) is_reached: bool,
}

pub(crate) const HEALTHY: Release = Release {
    fails: 0.0,
    client_errors: 0.0,
    has_dead_instance: false,
    latency_ms: 20.0,
    is_reached: true,
};

#[derive(Default)]
pub(crate) struct Replica {
    pub(crate) process_id: u64,
    pub(crate) is_silent: bool,
    /// By service, group and instance.
    totals: BTreeMap<(String, &'static str, String), Totals>,
}

/// Fractions of calls add up over the seconds.
#[derive(Default)]
struct Totals {
    calls: f64,
    errors: f64,
    client_errors: f64,
    unreachable: f64,
    in_flight_millis: f64,
    buckets: [f64; BUCKETS],
}

pub(crate) struct World {
    pub(crate) log: Log,
    pub(crate) controller: Controller,
    /// The callers use the second replica.
    pub(crate) replicas: [Replica; 2],
    pub(crate) calls_per_second: f64,
    pub(crate) reports_latencies: bool,
    /// Whether callers report the calls that did not reach their release.
    pub(crate) reports_unreachable: bool,
    pub(crate) canary: Release,
    pub(crate) control: Release,
    pub(crate) seconds: u32,
    /// The groups whose teardown was decided in the last second.
    pub(crate) teardowns: Vec<String>,
}

impl World {
    pub(crate) fn new(plan: Plan) -> Self {
        Self::of(&["s"], plan)
    }

    pub(crate) fn of(services: &[&str], plan: Plan) -> Self {
        Self {
            log: Log::start(services, plan),
            controller: Controller::new(1),
            replicas: Default::default(),
            calls_per_second: 100.0,
            reports_latencies: true,
            reports_unreachable: false,
            canary: HEALTHY,
            control: HEALTHY,
            seconds: 0,
            teardowns: Vec::new(),
        }
    }

    pub(crate) fn elect(&mut self) {
        self.log.term += 1;
        self.controller = Controller::new(self.log.term);
    }

    /// The state and the share, in the format "held at 2500".
    pub(crate) fn stage(&self) -> String {
        let rollout = self.log.rollout();
        format!("{} at {}", rollout.state, rollout.share())
    }

    pub(crate) fn message(&self) -> String {
        self.log.rollout().finding.message.clone()
    }

    pub(crate) fn run(&mut self, seconds: u32) {
        (0..seconds).for_each(|_| self.tick());
    }

    /// Runs until the stage changes, and returns the seconds until then.
    pub(crate) fn run_to_next_stage(&mut self) -> u32 {
        let stage = self.stage();
        self.run_until(|world| world.stage() != stage)
    }

    /// Runs until the rollout is no longer progressing, and returns its stage.
    pub(crate) fn answer(&mut self) -> String {
        self.run_until(|world| world.log.rollout().state != State::Progressing);
        self.stage()
    }

    pub(crate) fn run_until(&mut self, is_reached: impl Fn(&Self) -> bool) -> u32 {
        for seconds in 0..7_200 {
            if is_reached(self) {
                return seconds;
            }
            self.tick();
        }
        panic!("still {}: {}", self.stage(), self.message());
    }

    fn tick(&mut self) {
        self.seconds += 1;
        self.call();
        let registry = self.log.registry.clone();
        let mut poll = Poll::default();
        if !self.controller.tick(&registry).is_empty() {
            for (id, replica) in (1..).zip(&self.replicas) {
                poll.add(id, (!replica.is_silent).then(|| replica.answer()));
            }
        }
        self.teardowns.clear();
        for decision in self.controller.judge(&registry, &poll, 0) {
            match decision {
                Decision::Move(command) => self.log.apply(&Command::MoveRollout(command)),
                Decision::TearDown { group, .. } => self.teardowns.push(group.to_string()),
            }
        }
    }

    fn call(&mut self) {
        for canary in &self.log.rollout().canaries {
            let service = canary.service.as_str();
            let share = f64::from(self.log.registry.canary_weight(canary)) / 10_000.0;
            let sides = [
                ("v2", share, self.canary),
                ("v1", 1.0 - share, self.control),
            ];
            for (group, share, release) in sides {
                let release = if service == "s" { release } else { HEALTHY };
                let (calls, replica) = (self.calls_per_second * share, &mut self.replicas[1]);
                if release.is_reached {
                    replica.add(service, group, calls, release, self.reports_latencies);
                } else if self.reports_unreachable {
                    let totals = replica.totals.entry((service.into(), group, String::new()));
                    totals.or_default().unreachable += calls;
                }
            }
        }
    }
}

impl Replica {
    pub(crate) fn restart(&mut self) {
        self.process_id += 1;
        self.totals.clear();
    }

    fn add(
        &mut self,
        service: &str,
        group: &'static str,
        calls: f64,
        release: Release,
        is_timed: bool,
    ) {
        let mut failed = 0.0;
        for number in 0..INSTANCES {
            let is_dead = number == 0 && release.has_dead_instance;
            let errors = calls / INSTANCES as f64 * if is_dead { 1.0 } else { release.fails };
            if errors > 0.0 {
                let totals =
                    self.totals
                        .entry((service.into(), group, format!("{group}-{number}")));
                // Different offsets, so that the instances do not all fail in the same second.
                let totals = totals.or_insert_with(|| Totals {
                    errors: number as f64 / INSTANCES as f64,
                    ..Totals::default()
                });
                failed += (totals.errors + errors).floor() - totals.errors.floor();
                totals.errors += errors;
            }
        }
        let totals = self.totals.entry((service.into(), group, String::new()));
        let totals = totals.or_default();
        totals.calls += calls;
        totals.errors += failed;
        totals.client_errors += calls * release.client_errors;
        totals.in_flight_millis += calls * release.latency_ms;
        for tenths in (6..16).filter(|_| is_timed) {
            let latency = Duration::from_secs_f64(release.latency_ms * f64::from(tenths) / 1e4);
            totals.buckets[bucket(latency)] += calls / 10.0;
        }
    }

    fn answer(&self) -> LoadResponse {
        let totals = self
            .totals
            .iter()
            .map(|((service, group, instance), totals)| LoadTotals {
                service: service.clone(),
                group: (*group).to_owned(),
                instance_id: instance.clone(),
                totals: Some(CallTotals {
                    calls: totals.calls as u64,
                    errors: totals.errors as u64,
                    client_errors: totals.client_errors as u64,
                    unreachable: totals.unreachable as u64,
                    in_flight_millis: totals.in_flight_millis as u64,
                    latency_buckets: totals.buckets.map(|count| count as u64).to_vec(),
                    ..CallTotals::default()
                }),
                ..LoadTotals::default()
            });
        LoadResponse {
            totals: totals.collect(),
            process_id: self.process_id,
            ..LoadResponse::default()
        }
    }
}
