//! A simulated operator that starts, controls, replaces and aborts rollouts, and sets rules while
//! they run.

use trimtab_registry::command::{
    Change, Command, NewCanary, Rollback, RollbackTarget, ServiceShift, Shift, StartRollout,
    Target, Undo, UpdateRollout,
};
use trimtab_registry::rollout::{Action, Plan, State};
use trimtab_registry::rule::{Condition, Rule, Rules};
use trimtab_registry::timestamp::Timestamp;
use trimtab_server::raft::entry::encode_command;

use super::{Release, fire_and_forget, release};
use crate::packet::{Node, Request};
use crate::world::{Event, GROUPS, SERVICES, World};

const STEPS: [&[u32]; 4] = [
    &[5_000],
    &[500, 5_000],
    &[2_500, 5_000, 9_000],
    &[100, 2_500, 7_500],
];

impl World {
    /// Sends the operator's next request to a random replica.
    pub(crate) fn request_rollout(&mut self) {
        if self.are_rollouts_over {
            return;
        }
        let next = self.now + self.rng.between(100, 700);
        self.at(next, Event::RequestRollout);
        if let Some(command) = self.choose_request() {
            let to = Node::Replica(self.rng.replica(self.replicas()));
            let request = Request::Propose(encode_command(&command));
            self.send_now(Node::Operator, to, fire_and_forget(request));
        }
    }

    /// Picks a random request. After the fault phase, the operator only resumes paused rollouts.
    fn choose_request(&mut self) -> Option<Command> {
        let service = SERVICES[self.rng.index(SERVICES.len())];
        let (service, group) = release(service, GROUPS[self.rng.index(GROUPS.len())]);
        let live = self.ledger.registry().rollouts().live(&service);
        let state = live.map(|rollout| rollout.state());
        let newest = self
            .ledger
            .registry()
            .rollouts()
            .for_service(&service)
            .next();
        let canary = newest.and_then(|rollout| Some(rollout.canary(&service)?.group.clone()));
        let is_left_alone =
            self.ledger.rollouts.has_incidents && newest.is_some_and(|rollout| rollout.is_open());
        let change = Change {
            at: Timestamp::from_millis(self.now),
            force: self.rng.per_mille(200),
            ..Change::default()
        };
        let update = |action| {
            Command::UpdateRollout(UpdateRollout {
                service: service.clone(),
                action,
                expected_id: None,
                group: canary.clone(),
                checked_step: None,
                change: change.clone(),
            })
        };
        let roll_back = |group| {
            let targets = vec![RollbackTarget {
                service: service.clone(),
                undo: Undo::Group(group),
                expected: None,
            }];
            let change = change.clone();
            Command::Rollback(Rollback { targets, change })
        };
        Some(match (state, self.rng.between(0, 39)) {
            (Some(State::Paused), 20..) => update(Action::Resume),
            _ if self.healed => return None,
            _ if is_left_alone => return None,
            (_, 0) => update(Action::Abort),
            (_, 1) => roll_back(None),
            (_, 2) => roll_back(Some(group)),
            (_, 3) => switch((service, group), change),
            (None, _) | (_, 4) => self.start((service, group), change),
            (_, 5 | 6) => update(Action::Pause),
            (_, 7 | 8) => update(Action::Promote),
            (_, 9) => update(Action::PromoteAll),
            (_, 10..14) => set_rule((service, group), change),
            _ => return None,
        })
    }

    fn start(&mut self, (service, group): Release, mut change: Change) -> Command {
        let mut releases = vec![(service, group.clone())];
        if self.rng.per_mille(250) {
            releases = SERVICES.map(|name| release(name, group.as_str())).into();
        }
        let canaries = releases.into_iter();
        let canaries = canaries.map(|(service, group)| NewCanary { service, group });
        let steps = STEPS[self.rng.index(STEPS.len())].to_vec();
        let pause_at = self.rng.per_mille(200).then(|| steps[0]);
        change.redeploy = self.rng.per_mille(700);
        Command::StartRollout(StartRollout {
            canaries: canaries.collect(),
            plan: Plan {
                steps,
                step_seconds: [1, 1, 1, 2][self.rng.index(4)],
                bake_seconds: self.rng.between(2, 6) as u32,
                pause_at: pause_at.into_iter().collect(),
                ..Plan::default()
            },
            restart: self.rng.per_mille(700),
            change,
        })
    }
}

fn switch((service, group): Release, change: Change) -> Command {
    let shifts = vec![ServiceShift {
        service,
        target: Target::SwitchTo(group),
        expected: None,
        min_ready: None,
        policy: None,
        rules: None,
    }];
    Command::Shift(Shift { shifts, change })
}

fn set_rule((service, group): Release, change: Change) -> Command {
    let rule = Rule {
        condition: Condition::PathPrefix("/beta/".to_owned()),
        group,
        fallback: false,
    };
    let shifts = vec![ServiceShift {
        service,
        target: Target::Keep,
        expected: None,
        min_ready: None,
        policy: None,
        rules: Some(Rules::new(vec![rule]).expect("a valid rule")),
    }];
    Command::Shift(Shift { shifts, change })
}
