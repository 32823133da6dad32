//! Drives the production rollout controller on the leader, mirroring `operations::rollout_loop`.

use std::collections::BTreeSet;

use trimtab_load::load::Load;
use trimtab_load::poll::Poll;
use trimtab_proto::internal::v1::LoadResponse;
use trimtab_proto::internal::v1::TablePeriod;
use trimtab_registry::command::{Command, MoveRollout};
use trimtab_registry::name::ServiceName;
use trimtab_registry::replica::ReplicaId;
use trimtab_registry::state::Registry;
use trimtab_registry::timestamp::Timestamp;
use trimtab_rollout::{Controller, Decision, TICK};
use trimtab_server::callers::reports::totals::Subject;
use trimtab_server::raft::entry::encode_command;
use trimtab_server::raft::request::Input;

use super::Host;
use crate::packet::{Node, Request};
use crate::planted::PlantedBug;
use crate::rollouts::DecidedMove;
use crate::rollouts::baseline;

/// Poll timeout in milliseconds, matching production.
const POLL_TIMEOUT: u64 = 800;

/// Per-process state of the rollout loop.
#[derive(Debug, Default)]
pub(super) struct ControllerLoop {
    controller: Option<Controller>,
    next_tick: u64,
    polling: Option<Polling>,
    polls: u64,
}

/// An in-flight poll for every replica's request totals.
#[derive(Debug)]
struct Polling {
    id: u64,
    until: u64,
    /// The term when the poll started. `registry` was captured at the same time.
    term: u64,
    registry: Registry,
    waits_for: BTreeSet<ReplicaId>,
    poll: Poll,
}

impl Host {
    /// Adds a caller's load report to this replica's totals.
    pub(crate) fn count_requests(&self, loads: Vec<(Subject, Load)>) {
        self.reports.record_report(self.uptime(), None, loads);
    }

    /// Finishes a poll that has timed out, or ticks the controller when due.
    pub(super) fn control_rollouts(&mut self) {
        match &self.rollouts.polling {
            Some(polling) if polling.until <= self.now => self.analyze(),
            None if self.rollouts.next_tick <= self.now => self.tick_controller(),
            _ => {}
        }
    }

    fn tick_controller(&mut self) {
        self.rollouts.next_tick = self.now + TICK.as_millis() as u64;
        let status = self.engine.status();
        let term = status.is_caught_up_leader.then_some(status.term);
        let registry = self.replica().registry().clone();
        let controller = &mut self.rollouts.controller;
        controller.take_if(|controller| Some(controller.term()) != term);
        let Some(term) = term else {
            return;
        };
        let controller = controller.get_or_insert_with(|| Controller::new(term));
        let services = controller.tick(&registry, &baseline());
        if services.is_empty() {
            return;
        }
        self.last_id += 1;
        self.rollouts.polls += 1;
        let (id, own) = (self.last_id, self.id());
        let others = self.others();
        for other in &others {
            let request = Request::Totals(services.clone());
            self.done.out.call(Node::Replica(own), *other, id, request);
        }
        self.rollouts.polling = Some(Polling {
            id,
            until: self.now + POLL_TIMEOUT,
            term,
            registry,
            waits_for: others.into_iter().chain([own]).collect(),
            poll: Poll::default(),
        });
        self.polled(id, own, self.totals(&services));
    }

    /// Returns this replica's response to a poll.
    pub(super) fn totals(&self, services: &[ServiceName]) -> LoadResponse {
        self.reports
            .totals(self.uptime(), services, TablePeriod::Total)
    }

    /// Records a replica's poll response, and runs the analysis once all have responded.
    pub(super) fn polled(&mut self, id: u64, replica: ReplicaId, totals: LoadResponse) {
        let polling = self.rollouts.polling.as_mut();
        let Some(polling) = polling.filter(|polling| polling.id == id) else {
            return;
        };
        let is_planted = self.setup.planted == Some(PlantedBug::IntervalCountsTwice);
        if is_planted && self.rollouts.polls.is_multiple_of(4) {
            polling.poll.record(replica, Some(totals.clone()));
        }
        polling.poll.record(replica, Some(totals));
        polling.waits_for.remove(&replica);
        if polling.waits_for.is_empty() {
            self.analyze();
        }
    }

    fn analyze(&mut self) {
        let rollouts = &mut self.rollouts;
        let (Some(mut polling), Some(controller)) =
            (rollouts.polling.take(), &mut rollouts.controller)
        else {
            return;
        };
        for silent in polling.waits_for {
            polling.poll.record(silent, None);
        }
        for decision in controller.analyze(
            &polling.registry,
            &polling.poll,
            &Default::default(),
            Timestamp::from_millis(self.now),
        ) {
            match decision {
                Decision::Move(command) => self.done.moves.push(DecidedMove {
                    term: polling.term,
                    seen: polling.registry.clone(),
                    command,
                }),
                Decision::TearDown { .. } => {
                    panic!("no simulated plan requests a teardown: {decision:?}")
                }
            }
        }
    }

    /// Proposes a move. The replica may have lost its leadership since the decision.
    pub(super) fn propose_move(&mut self, mut command: MoveRollout) -> Input {
        if self.setup.planted == Some(PlantedBug::MoveWithoutTerm) {
            command.term = self.replica().term();
        }
        let bytes = encode_command(&Command::MoveRollout(command));
        self.proposal(0, Vec::new(), bytes)
    }
}
