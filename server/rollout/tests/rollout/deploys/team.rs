//! Simulates a service with known good and bad builds, and checks deploy invariants.

use std::collections::{BTreeMap, BTreeSet};

use proptest::sample::Index;
use prost::Message as _;
use trimtab_load::history::History;
use trimtab_load::service_load::ServiceLoad;
use trimtab_load::table::{Row, Sums};
use trimtab_proto::requests::Status;
use trimtab_registry::command::{Command, MoveRollout, Target, Undo};
use trimtab_registry::group::GroupState;
use trimtab_registry::notice::{NextStep, Verb};
use trimtab_registry::outcome::Outcome;
use trimtab_registry::revision::Revision;
use trimtab_registry::rollout::State;
use trimtab_registry::route::WHOLE;
use trimtab_registry::service::Service;
use trimtab_rollout::Analyzer;
use trimtab_rollout::status::{RollbackAdvice, rollback_advice};

use super::operator::suggested_command;
use crate::registry::{Log, rollback};
use crate::releases::count;

type Names = BTreeSet<&'static str>;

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
    /// The release that was deployed last, and the running releases that a rollback should reach.
    latest: Option<(&'static str, Names)>,
    /// Whether an operator has returned to an earlier release since that deploy.
    has_returned: bool,
    /// Names that haven't received traffic since they were first installed or last torn down.
    undeployed: Names,
    /// Releases that were rolled back or abandoned, and haven't been redeployed.
    known_bad: Names,
    /// What the last error or warning suggested.
    advice: Vec<NextStep>,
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
            latest: None,
            has_returned: false,
            known_bad: BTreeSet::new(),
            advice: Vec::new(),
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
        if self.builds.insert(name, build).is_none() {
            self.undeployed.insert(name);
        }
        self.log.register_group("s", name);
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

    /// Does one of the things that the last error or a current alarm suggests.
    pub(super) fn follow_advice(&mut self, choice: Index) {
        let commands = self.suggestions();
        if !commands.is_empty() {
            self.apply(choice.get(&commands));
        }
    }

    fn suggestions(&self) -> Vec<Command> {
        // An error rate alarm offers to roll back the failing release if that's possible.
        let (registry, service) = (&self.log.registry, self.service());
        let from_alarms = service
            .groups()
            .map(|group| &group.name)
            .filter(|name| self.builds[name.as_str()] == Build::Bad)
            .filter(|name| {
                rollback_advice(registry, service, name, None, &[], &Default::default())
                    != RollbackAdvice::Unavailable
            })
            .map(|name| NextStep::new("", Verb::Rollback).target(name));

        let steps = self.advice.iter().cloned().chain(from_alarms);
        steps.filter_map(|step| suggested_command(&step)).collect()
    }

    /// Applies a command and checks the invariants. Returns `None` if it's rejected.
    pub(super) fn apply(&mut self, command: &Command) -> Option<Outcome> {
        let mut command = command.clone();
        if let Command::Shift(shift) = &mut command {
            shift.change.at = self.log.now();
        }

        let before = self.serving();
        let result = self.log.try_apply(&command);
        self.advice = match &result {
            Ok(Outcome::Shifted(update) | Outcome::RolledBack(update)) => {
                let warnings = update.warnings.iter();
                warnings
                    .flat_map(|warning| warning.next_steps.clone())
                    .collect()
            }
            Ok(_) => Vec::new(),
            Err(rejection) => rejection.next_steps(),
        };

        if result.is_ok() {
            self.check_effect(&command, &before);
            self.track_deploys(&command, &before);
            self.stop_retiring_releases(&before);
        }
        self.check_advice();
        self.check_latest_deploy_can_roll_back();
        result.ok()
    }

    fn check_effect(&self, command: &Command, before: &Names) {
        for name in self.serving().difference(before) {
            let is_allowed = match command {
                Command::Shift(shift) => shift.change.redeploy || !self.known_bad.contains(name),
                _ => self.is_trusted(name),
            };
            assert!(is_allowed, "{name} got traffic from {command:?}");
        }

        match command {
            Command::Rollback(request) => {
                if let Undo::Group(Some(name)) = &request.targets[0].undo {
                    let state = self.state(name.as_str());
                    assert!(
                        matches!(state, None | Some(GroupState::RolledBack)),
                        "rolling back {name} succeeded, but it's {state:?}"
                    );
                }
                assert_eq!(self.would_gain(command), Some(Names::new()));
            }
            Command::Shift(_) => {}
            _ => self.check_healthy_releases_survive(before),
        }
    }

    /// Keeps the team's own account of its deploys, independent of the registry's.
    fn track_deploys(&mut self, command: &Command, before: &Names) {
        let serving = self.serving();
        let is_canary = matches!(
            command,
            Command::Shift(shift) if matches!(shift.shifts[0].target, Target::Canary { .. })
        );
        let mut deployed = &serving - before;
        deployed.retain(|name| is_canary || !self.is_trusted(name));

        self.has_returned |= matches!(command, Command::Shift(_)) && !serving.is_subset(before);
        if let Some(name) = deployed.first() {
            self.has_returned = false;
            self.latest = (deployed.len() == 1).then(|| (*name, before.clone()));
        } else if let Some((name, targets)) = &mut self.latest {
            if !serving.contains(name) {
                self.known_bad.insert(name);
                self.latest = None;
            } else if serving.len() > 1 && serving != *before {
                *targets = &serving - &Names::from([*name]);
            }
        }

        for name in before {
            if self.state(name) == Some(GroupState::RolledBack) {
                self.known_bad.insert(name);
            }
        }
        self.known_bad = &self.known_bad - &serving;
        self.undeployed = &self.undeployed - &serving;
    }

    fn stop_retiring_releases(&mut self, served_before: &Names) {
        let names: Vec<_> = self.builds.keys().copied().collect();
        for name in names {
            let group = self.service().group(&name.parse().unwrap());
            let Some(group) = group.filter(|group| group.retiring) else {
                continue;
            };

            assert!(
                !served_before.contains(name),
                "{name} was torn down while serving"
            );
            assert!(
                !self.undeployed.contains(name) || group.rolled_back_by.is_some(),
                "the next build, {name}, was torn down"
            );

            // A teardown frees the name, unless the release was rolled back.
            if group.rolled_back_by.is_none() {
                self.known_bad.remove(name);
            }
            self.stop(name);
        }
    }

    /// Waits until the running bake ends or is held.
    pub(super) fn finish_bake(&mut self) {
        for _ in 0..2_000 {
            let live = self.log.registry.rollouts().live(self.service().name());
            if live.is_none_or(|bake| bake.state() != State::Progressing) {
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

    fn check_advice(&self) {
        for command in self.suggestions() {
            for name in self.would_gain(&command).unwrap_or_default() {
                assert!(
                    self.is_trusted(name),
                    "advice routes to {name}: {command:?}"
                );
            }
        }
    }

    fn check_latest_deploy_can_roll_back(&self) {
        let Some((name, targets)) = &self.latest else {
            return;
        };

        let mut targets = targets.clone();
        targets.retain(|target| self.is_trusted(target));
        if !targets.is_empty() {
            let reached = |name| self.would_exceed(&rollback(name), |_| 0);
            assert_eq!(reached(Some(name)).as_ref(), Some(&targets));
            assert_eq!(reached(None), (!self.has_returned).then_some(targets));
        }
    }

    /// Returns the releases that `command` would give more traffic, or `None` if it's rejected.
    fn would_gain(&self, command: &Command) -> Option<Names> {
        self.would_exceed(command, |name| self.weight(name))
    }

    /// Returns the releases whose weight `command` would leave above `floor`, or `None` if it's
    /// rejected.
    fn would_exceed(&self, command: &Command, floor: impl Fn(&str) -> u32) -> Option<Names> {
        let mut scratch = self.log.clone();
        scratch.try_apply(command).ok()?;

        let service = scratch.registry.services().next().unwrap();
        let exceeds = |name: &&str| service.weight(&name.parse().unwrap()) > floor(name);
        Some(self.builds.keys().copied().filter(exceeds).collect())
    }

    fn is_trusted(&self, name: &str) -> bool {
        !self.known_bad.contains(name) && !self.undeployed.contains(name)
    }

    fn stop(&mut self, name: &'static str) {
        let instances = self.log.group(name).into_iter();
        let ids: Vec<_> = instances
            .map(|instance| instance.id().to_string())
            .collect();
        for id in ids {
            self.log.remove(&id, None);
        }
        self.undeployed.insert(name);
    }

    fn serving(&self) -> BTreeSet<&'static str> {
        let names = self.builds.keys().copied();
        names.filter(|name| self.weight(name) > 0).collect()
    }

    pub(super) fn weight(&self, name: &str) -> u32 {
        self.service().weight(&name.parse().unwrap())
    }

    pub(super) fn service(&self) -> &Service {
        self.log.registry.services().next().unwrap()
    }
}
