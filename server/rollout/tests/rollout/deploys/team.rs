//! Simulates a service with known good and bad builds, and checks deploy invariants.

use std::collections::{BTreeMap, BTreeSet};

use prost::Message as _;
use trimtab_load::history::History;
use trimtab_load::service_load::ServiceLoad;
use trimtab_load::table::{Row, Sums};
use trimtab_proto::requests::Status;
use trimtab_registry::command::{Change, Command, MoveRollout, Target};
use trimtab_registry::group::GroupState;
use trimtab_registry::outcome::Outcome;
use trimtab_registry::revision::Revision;
use trimtab_registry::rollout::State;
use trimtab_registry::route::WHOLE;
use trimtab_registry::service::Service;
use trimtab_rollout::Analyzer;

use super::job::Flags;
use crate::registry::{Log, rollback};
use crate::releases::count;

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Build {
    Good,
    Bad,
    /// Becomes [`Build::Bad`] once it has had all traffic.
    BadAfterSwitch,
}

pub(super) struct Team {
    pub(super) log: Log,
    builds: BTreeMap<&'static str, Build>,
    /// For each release with traffic, the running releases that it took the traffic from.
    predecessors: BTreeMap<&'static str, BTreeSet<&'static str>>,
    /// Builds that were installed and haven't received traffic yet.
    undeployed: BTreeSet<&'static str>,
    /// Releases that have restarted during the current bake.
    restarted: BTreeSet<&'static str>,
    analyzer: Option<(Revision, Analyzer)>,
}

impl Team {
    pub(super) fn new(first: &'static str) -> Self {
        let mut log = Log::new(&[], 2);
        log.register_group("s", first);
        Self {
            log,
            builds: BTreeMap::from([(first, Build::Good)]),
            predecessors: BTreeMap::new(),
            undeployed: BTreeSet::new(),
            restarted: BTreeSet::new(),
            analyzer: None,
        }
    }

    pub(super) fn state(&self, name: &str) -> Option<GroupState> {
        self.service().group_state(&name.parse().unwrap())
    }

    /// Whether a name can be reused: it has no traffic, and no bake needs it for a rollback.
    pub(super) fn is_idle(&self, name: &str) -> bool {
        let baked = self.log.registry.live_canary(self.service().name());
        let is_control = baked.is_some_and(|baked| baked.controls.contains(&name.parse().unwrap()));
        self.weight(name) == 0 && !is_control
    }

    pub(super) fn install(&mut self, name: &'static str, build: Build) {
        self.log.register_group("s", name);
        self.builds.insert(name, build);
        self.undeployed.insert(name);
        self.forget_predecessor(name);
    }

    /// Restarts at most once per bake, because a release in a crash loop isn't a healthy one.
    pub(super) fn restart_instance(&mut self, name: &'static str) {
        if self.builds.contains_key(name) && self.restarted.insert(name) {
            let before = self.state(name);
            self.log.register("s", name, 0);

            match before {
                Some(_) => assert_eq!(self.state(name), before),
                None => assert!(matches!(
                    self.state(name),
                    Some(GroupState::TornDown | GroupState::RolledBack)
                )),
            }
        }
    }

    pub(super) fn restart_registry(&mut self) {
        self.log.term += 1;
        self.analyzer = None;
    }

    pub(super) fn shift(&mut self, target: Target, flags: Flags) -> bool {
        let serving = self.serving();
        let is_canary = matches!(target, Target::Canary { .. });
        let change = Change {
            retry: flags.retry,
            ..Change::default()
        };
        let is_accepted = self.log.try_shift("s", target, change).is_ok();

        for name in self.serving().difference(&serving) {
            // A bare switch is a return to an old release, which has no predecessor.
            let predecessors = if is_canary {
                serving.clone()
            } else {
                BTreeSet::new()
            };
            self.predecessors.insert(name, predecessors);
            self.forget_predecessor(name);
            self.undeployed.remove(name);
        }
        if !flags.replace {
            self.check_healthy_releases_survive(&serving);
        }
        self.check_bad_release_can_roll_back();
        is_accepted
    }

    pub(super) fn apply(&mut self, command: &Command) -> Option<Outcome> {
        let serving = self.serving();
        let outcome = self.log.try_apply(command).ok();

        self.undeployed = &self.undeployed - &self.serving();

        let names: Vec<_> = self.builds.keys().copied().collect();
        for name in names {
            if self.state(name) == Some(GroupState::Retiring) {
                assert!(
                    !serving.contains(name),
                    "{name} was torn down while serving"
                );
                assert!(
                    !self.undeployed.contains(name),
                    "the next build, {name}, was torn down"
                );
                self.stop(name);
            }
        }
        self.check_healthy_releases_survive(&serving);
        self.check_bad_release_can_roll_back();
        outcome
    }

    /// Waits until the running bake ends or is held.
    pub(super) fn finish_bake(&mut self) {
        for _ in 0..2_000 {
            let live = self.log.registry.rollouts().live(self.service().name());
            if live.is_none_or(|bake| bake.state != State::Progressing) {
                return;
            }
            self.wait(1);
        }
        panic!("the bake never ends: {:?}", self.log.rollout().finding);
    }

    pub(super) fn wait(&mut self, intervals: u32) {
        for _ in 0..intervals {
            self.log.now_ms += 5_000;
            self.analyze();
        }
    }

    fn analyze(&mut self) {
        let Some(bake) = self
            .log
            .registry
            .rollouts()
            .live(self.service().name())
            .cloned()
        else {
            self.restarted.clear();
            return;
        };

        let load = self.serve();
        self.analyzer.take_if(|(id, _)| *id != bake.id);
        let (_, analyzer) = self
            .analyzer
            .get_or_insert_with(|| (bake.id, Analyzer::new(&bake, &History::default())));
        analyzer.sync_step(&bake);
        analyzer.record(&self.log.registry, &bake, &[load], self.log.now());

        let (to, finding) = analyzer.decide(&self.log.registry, &bake);
        let command = Command::MoveRollout(MoveRollout {
            term: self.log.term,
            id: bake.id,
            from: bake.revision,
            to,
            finding,
            checkpoint: analyzer.checkpoint().encode_to_vec().into(),
            at: self.log.now(),
        });
        self.apply(&command).unwrap();

        let share = self.log.registry.canary_weight(&bake.canaries[0]);
        assert!(Some(&share) <= bake.plan.steps.last());
    }

    /// Generates one interval of traffic. A bad build has a 30% error rate.
    fn serve(&mut self) -> ServiceLoad {
        let mut load = ServiceLoad::default();
        for name in self.serving() {
            let weight = self.weight(name);
            if weight == WHOLE && self.builds[name] == Build::BadAfterSwitch {
                self.builds.insert(name, Build::Bad);
            }

            let instances = self.log.group(name);
            let total = u64::from(weight) / 50 / instances.len() as u64;
            let errors = if self.builds[name] == Build::Bad {
                total * 3 / 10
            } else {
                0
            };
            for instance in instances {
                for (status, requests) in
                    [(Status::OK, total - errors), (Status::http(500), errors)]
                {
                    let sums = Sums {
                        requests,
                        micros: 20_000 * requests,
                        body_micros: 0,
                        bytes: 300 * requests,
                    };
                    count(
                        &mut load,
                        instance,
                        "GET /items",
                        Row {
                            status,
                            set: None,
                            sums,
                        },
                    );
                }
            }
        }
        load
    }

    fn check_healthy_releases_survive(&self, served_before: &BTreeSet<&str>) {
        for name in served_before {
            let is_rolled_back = self.state(name) == Some(GroupState::RolledBack);
            assert!(
                !is_rolled_back || self.builds[name] == Build::Bad,
                "healthy {name} was rolled back"
            );
        }
    }

    fn check_bad_release_can_roll_back(&self) {
        for name in self.serving() {
            let mut predecessors = self.predecessors.get(name).into_iter().flatten();
            let has_predecessor =
                predecessors.any(|old| self.state(old) != Some(GroupState::RolledBack));
            if self.builds[name] == Build::Good || !has_predecessor {
                continue;
            }

            // A rollback never sends more traffic to a newer canary, so that one has to go first.
            let mut scratch = self.log.clone();
            let group = name.parse().unwrap();
            let release_order = self.service().view().unwrap().release_order;
            for newer in release_order
                .iter()
                .rev()
                .take_while(|other| **other != group)
            {
                scratch.apply(&rollback(Some(newer.as_str())));
            }
            scratch.apply(&rollback(Some(name)));
        }
    }

    fn stop(&mut self, name: &'static str) {
        let instances = self.log.group(name).into_iter();
        let ids: Vec<_> = instances
            .map(|instance| instance.id().to_string())
            .collect();
        for id in ids {
            self.log.remove(&id, None);
        }
        self.forget_predecessor(name);
    }

    fn forget_predecessor(&mut self, name: &str) {
        for predecessors in self.predecessors.values_mut() {
            predecessors.remove(name);
        }
    }

    fn serving(&self) -> BTreeSet<&'static str> {
        let names = self.builds.keys().copied();
        names.filter(|name| self.weight(name) > 0).collect()
    }

    fn weight(&self, name: &str) -> u32 {
        self.service().weight(&name.parse().unwrap())
    }

    fn service(&self) -> &Service {
        self.log.registry.services().next().unwrap()
    }
}
