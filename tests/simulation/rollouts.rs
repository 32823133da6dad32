//! Rollout scenarios: healthy and faulty releases, synthetic load reports and the leader's moves.
//!
//! The submodules contain the operator's requests and the checks.

mod checks;
mod requests;

use std::time::Duration;

use trimtab_load::history::History;
use trimtab_load::load::Load;
use trimtab_load::poll::Poll;
use trimtab_proto::internal::v1::{LoadResponse, LoadTotals, RequestTotals, ServiceLoadTotals};
use trimtab_proto::latency::Latencies;
use trimtab_registry::command::MoveRollout;
use trimtab_registry::name::{GroupName, ServiceName};
use trimtab_registry::replica::ReplicaId;
use trimtab_registry::rollout::Move;
use trimtab_registry::route::WHOLE;
use trimtab_registry::state::Registry;
use trimtab_registry::timestamp::Timestamp;
use trimtab_server::callers::reports::totals::Subject;

pub(crate) use self::checks::RolloutLedger;
use crate::packet::{Call, Node, Packet, Request};
use crate::world::{Event, GROUPS, SERVICES, World};

/// Load report interval, in milliseconds.
const REPORT_INTERVAL: u64 = 200;
/// Requests per service in each report, enough for a short bake to reach a verdict.
const REQUESTS_PER_REPORT: u64 = 500;
/// Error rate added to every release during a shared dependency's outage.
const OUTAGE_PERCENT: u64 = 4;
/// How long rollouts may take to settle after the fault phase, in milliseconds.
const VERDICT_TIMEOUT: u64 = 300_000;
/// Duration of the healthy traffic in [`baseline`].
pub(crate) const BASELINE_MS: u64 = 36_000;

/// A service and one of its groups.
type Release = (ServiceName, GroupName);

/// A rollout move, with the term and registry state that the leader based it on.
#[derive(Debug)]
pub(crate) struct DecidedMove {
    pub(crate) term: u64,
    pub(crate) seen: Registry,
    pub(crate) command: MoveRollout,
}

fn release(service: &str, group: &str) -> Release {
    let service = ServiceName::parse(service).expect("a name");
    (service, GroupName::parse(group).expect("a name"))
}

fn requests_per_report(weight: u32) -> u64 {
    REQUESTS_PER_REPORT * u64::from(weight) / u64::from(WHOLE)
}

impl World {
    /// Decides which releases are bad, and starts the reports and the operator's requests.
    pub(crate) fn start_rollouts(&mut self) {
        for service in SERVICES {
            for group in &GROUPS[1..] {
                let percent = [0, 0, 0, 0, 10, 100][self.rng.index(6)];
                let failing = &mut self.ledger.rollouts.failing_percent;
                failing.insert(release(service, group), percent);
            }
        }
        self.ledger.rollouts.has_incidents = self.rng.per_mille(300);
        self.at(self.now, Event::ReportRequests);
        // Incident runs test stepping back, which requires a baseline first.
        let has_incidents = self.ledger.rollouts.has_incidents;
        let first = self.now.max(u64::from(has_incidents) * BASELINE_MS);
        self.at(first, Event::RequestRollout);
    }

    /// Sends a synthetic load report to a random replica, split by that replica's current weights.
    pub(crate) fn report_requests(&mut self) {
        self.at(self.now + REPORT_INTERVAL, Event::ReportRequests);
        let may_begin = self.ledger.rollouts.has_incidents && self.now > BASELINE_MS;
        if may_begin && !self.healed && self.rng.per_mille(10) {
            self.start_incident();
        }
        if self.ledger.rollouts.silence.contains(&self.now) {
            return;
        }
        let shared = if self.now < self.ledger.rollouts.outage_until {
            OUTAGE_PERCENT
        } else {
            0
        };
        let machine = &self.machines[self.rng.index(self.machines.len())];
        let Some(host) = &machine.host else {
            return;
        };
        let newest = self.ledger.registry().clone();
        self.ledger
            .rollouts
            .record_missed_requests(host.replica().registry(), &newest);
        let mut loads = Vec::new();
        for service in host.replica().registry().services() {
            let routes = service.route().into_iter();
            for (group, weight) in routes.flat_map(|route| route.weights.iter()) {
                let requests = requests_per_report(weight);
                let release = (service.name().clone(), group.clone());
                let failing = self.ledger.rollouts.failing(&release);
                let made = self.ledger.rollouts.requests.entry(release).or_default();
                // Round the cumulative total, since 4% of one small report would round to zero.
                let errors_in = |requests| requests * (failing + shared).min(100) / 100;
                let errors = errors_in(made.all + requests) - errors_in(made.all);
                made.all += requests;
                made.healthy += if failing == 0 { requests } else { 0 };
                let subject = Subject {
                    service: service.name().clone(),
                    is_by_name: false,
                    called: Some(group.clone()),
                    instance: None,
                };
                loads.push((subject, load(requests, errors)));
            }
        }
        host.count_requests(loads);
    }

    /// Starts either a temporary outage that affects every release, or a total failure of a canary
    /// that may already have shipped.
    ///
    /// A failing canary's callers may also stop reporting, as if it had crashed them.
    fn start_incident(&mut self) {
        let until = self.now + self.rng.between(10_000, 30_000);
        let newest = self.ledger.registry().rollouts().open().next();
        let canary = newest.map(|rollout| rollout.canaries[0].clone());
        let ledger = &mut self.ledger.rollouts;
        let Some(canary) = canary.filter(|_| self.rng.per_mille(600)) else {
            ledger.outage_until = until;
            return;
        };
        ledger
            .failing_percent
            .insert((canary.service, canary.group), 100);
        if self.rng.per_mille(600) {
            ledger.silence = self.now + self.rng.between(0, 2_000)..until;
        }
    }

    /// Schedules the proposal of a decided move.
    ///
    /// Production proposes from a separate task, so this sometimes adds a delay and transfers
    /// leadership first.
    pub(crate) fn move_decided(&mut self, replica: ReplicaId, decided: DecidedMove) {
        let DecidedMove {
            term,
            seen,
            command,
        } = decided;
        if self.are_rollouts_over {
            return;
        }
        self.ledger.rollouts.decided(term, seen, &command);
        let mut delay = 1;
        // Incidents produce many checkpoints. If those triggered transfers, no leader would last
        // long enough to step back.
        let is_spared = self.ledger.rollouts.has_incidents && command.to == Move::Stay;
        if !self.healed && !is_spared && self.rng.per_mille(300) {
            let successor = ReplicaId(replica.0 % self.replicas() + 1);
            self.send_to_self(replica, 0, Request::Transfer(successor));
            delay = self.rng.between(1, 300);
        }
        self.send_to_self(replica, delay, Request::Move(command));
    }

    fn send_to_self(&mut self, replica: ReplicaId, delay: u64, request: Request) {
        let (from, to) = (Node::Replica(replica), Node::Replica(replica));
        let packet = fire_and_forget(request);
        self.at(self.now + delay, Event::Arrive { from, to, packet });
    }

    /// Runs until every rollout has settled, then drops further moves so that the log stops
    /// growing.
    pub(crate) fn finish_rollouts(&mut self) -> Result<(), String> {
        let deadline = self.now + VERDICT_TIMEOUT;
        while let Some(open) = self.ledger.rollouts.unsettled(self.ledger.registry()) {
            if self.now >= deadline {
                return Err(format!("a rollout never settled: {open}"));
            }
            self.run_until(self.now + 500)?;
        }
        self.are_rollouts_over = true;
        Ok(())
    }
}

/// Returns the initial history of healthy traffic to each service's first group, shared by all
/// replicas.
pub(crate) fn baseline() -> History {
    let mut history = History::default();
    for at_ms in [0, BASELINE_MS] {
        let totals = LoadTotals {
            group: GROUPS[0].to_owned(),
            totals: Some(RequestTotals {
                requests: at_ms / REPORT_INTERVAL * REQUESTS_PER_REPORT,
                ..RequestTotals::default()
            }),
            ..LoadTotals::default()
        };
        let services = SERVICES.map(|service| ServiceLoadTotals {
            service: service.to_owned(),
            by_weight: vec![totals.clone()],
            by_name: Vec::new(),
        });
        let (mut poll, services) = (Poll::default(), services.into());
        poll.record(
            ReplicaId(1),
            Some(LoadResponse {
                process_id: 1,
                services,
                ..LoadResponse::default()
            }),
        );
        history.record(Timestamp::from_millis(at_ms), &poll, &Registry::new());
    }
    history
}

fn load(requests: u64, errors: u64) -> Load {
    let latencies = Latencies::from_counts(&[0, 0, requests as u32]);
    Load {
        requests,
        errors,
        latencies: latencies.expect("few buckets"),
        last_request_age: Some(Duration::ZERO),
        ..Load::default()
    }
}

/// Builds a request with no return path. The checks read its result from the log instead.
fn fire_and_forget(request: Request) -> Packet {
    let (id, path) = (0, Vec::new());
    Packet::Call(Call { id, path, request })
}
