//! The event loop, which runs replicas, instances, scripts and callers on one virtual clock, driven
//! entirely by the seed.

use std::collections::BTreeMap;
use std::time::Duration;

use trimtab_registry::name::ServiceName;
use trimtab_registry::replica::ReplicaId;
use trimtab_server::instances::lease::LeaseSettings;
use trimtab_server::raft::membership::Contact;

use crate::callers::{Caller, CallerAction};
use crate::counts::Counts;
use crate::faults::{
    BLOCKED_DISKS, CRASHES, LOST_DISKS, MEMBERS, PAUSES, REORDERING, ROLLING, SLOW_DISKS,
};
use crate::fleet::Instance;
use crate::history::{Model, ObservedRoute, Routes};
use crate::host::{Host, Setup};
use crate::ledger::{KeepaliveLog, Ledger};
use crate::lost_registry::LostRegistry;
use crate::machines::ReplicaMachine;
use crate::machines::machine_index;
use crate::network::Network;
use crate::operator::Operator;
use crate::packet::{Call, Node, Outbox, Packet, Reply, Request, Response, StreamMessage};
use crate::planted::PlantedBug;
use crate::rng::SimRng;
use crate::rolling::Rolling;
use crate::scripts::{Script, format_route};
use crate::streams::Stream;
use crate::trace::Trace;
use trimtab_server::raft::transport::Report;

/// Maximum replica clock drift, in parts per thousand.
pub(crate) const DRIFT_MAX: u64 = 20;

pub(crate) const SERVICES: [&str; 2] = ["catalog", "search"];
pub(crate) const GROUPS: [&str; 3] = ["v1", "v2", "v3"];
/// Minimum and maximum instances per group.
const INSTANCES: (u64, u64) = (3, 5);
/// Probability that an instance shares a machine with the previous one.
const COLOCATED_PER_MILLE: u64 = 250;
const SCRIPTS: usize = 3;
const CALLERS: usize = 3;
/// Seeds that are a multiple of this run rollouts.
const ROLLOUTS_EVERY: u64 = 4;

/// A scheduled event.
#[derive(Debug)]
pub(crate) enum Event {
    Tick {
        replica: ReplicaId,
        life: u64,
    },
    CheckLeases {
        replica: ReplicaId,
        life: u64,
    },
    Arrive {
        from: Node,
        to: Node,
        packet: Packet,
    },
    SnapshotFinished {
        from: ReplicaId,
        to: ReplicaId,
        arrived: bool,
    },
    Unreachable {
        from: ReplicaId,
        to: ReplicaId,
    },
    /// Tells `from`, possibly falsely, that the process of replica `to` has exited.
    Gone {
        from: ReplicaId,
        to: ReplicaId,
    },
    Resume {
        replica: ReplicaId,
    },
    Restart {
        replica: ReplicaId,
    },
    Repaired {
        replica: ReplicaId,
    },
    /// A message on a watch stream, up to the replica or down to the caller.
    StreamMessage {
        stream: u64,
        up: bool,
        flow: Box<StreamMessage>,
    },
    Ping {
        stream: u64,
    },
    /// A caller action, with the caller's index and process generation.
    Caller(usize, u64, CallerAction),
    Actor(Node),
    Fault,
    Operator,
    /// A step of a rolling update.
    Roll,
    /// Sends a synthetic load report for canary analysis.
    ReportRequests,
    /// Sends the operator's next rollout request.
    RequestRollout,
}

/// The state of a run.
pub(crate) struct World {
    pub(crate) now: u64,
    pub(crate) moment: u64,
    event_queue: BTreeMap<(u64, u64), Event>,
    pub(crate) rng: SimRng,
    pub(crate) setup: Setup,
    pub(crate) machines: Vec<ReplicaMachine>,
    pub(crate) network: Network,
    pub(crate) fleet: Vec<Instance>,
    pub(crate) scripts: Vec<Script>,
    pub(crate) callers: Vec<Caller>,
    pub(crate) streams: Vec<Stream>,
    trace: Trace,
    pub(crate) ledger: Ledger,
    pub(crate) keepalives: KeepaliveLog,
    pub(crate) counts: Counts,
    /// Bitmask of the fault kinds enabled in this run.
    pub(crate) kinds: u64,
    /// Whether fault injection is off, as it is before and after the fault phase.
    pub(crate) healed: bool,
    /// The replica whose disk has a flipped bit.
    pub(crate) flipped: Option<ReplicaId>,
    pub(crate) operator: Operator,
    pub(crate) rolling: Rolling,
    /// Whether rollouts drive route changes instead of scripts and rolling updates. They can't be
    /// combined, because the linearizability model doesn't cover rollout moves.
    pub(crate) has_rollouts: bool,
    /// Whether all rollouts have settled after the fault phase.
    pub(crate) are_rollouts_over: bool,
    /// Whether the first caller sends requests at a higher rate.
    pub(crate) is_busy: bool,
    /// Whether the replicas replace a registry that lost its data.
    replaces_lost: bool,
}

impl World {
    /// Creates the world for a seed.
    ///
    /// `target_bug` selects a cluster size and faults that can expose a bug, while `planted`
    /// actually injects it. Setting only `target_bug` runs the same scenario without the bug.
    pub(crate) fn new(
        seed: u64,
        target_bug: Option<PlantedBug>,
        planted: Option<PlantedBug>,
    ) -> Self {
        let mut rng = SimRng::new(seed);
        let replicas = match target_bug {
            // With more replicas, a long pause would just elect a new leader.
            Some(PlantedBug::PausesCount) => 1,
            _ => [3, 3, 3, 3, 3, 3, 1, 5][rng.index(8)],
        };
        let member = |id: u64| Contact {
            address: format!("127.0.0.{id}:1"),
            disk_id: 10 + id,
        };
        let initial_members: BTreeMap<ReplicaId, Contact> = (1..=replicas)
            .map(|id| (ReplicaId(id), member(id)))
            .collect();
        let setup = Setup {
            seed,
            initial_members,
            snapshot_count: rng.between(5, 60),
            trailing_entries: rng.between(0, 12),
            leases: LeaseSettings {
                mass_expiry_hold: Duration::from_millis(rng.between(2_000, 6_000)),
                // Effectively disabled, since early keepalive requests aren't simulated.
                address_grace: Duration::from_secs(600),
                ..LeaseSettings::default()
            },
            planted,
        };
        let has_rollouts = target_bug.map_or(
            seed.is_multiple_of(ROLLOUTS_EVERY),
            PlantedBug::needs_rollouts,
        );
        // Always enable the faults that the target bug needs in order to manifest.
        let always = match target_bug {
            Some(PlantedBug::DisksUnchecked) => 1 << MEMBERS | 1 << LOST_DISKS,
            Some(PlantedBug::DarkGroupsUnused) => 1 << ROLLING,
            Some(PlantedBug::PausesCount) => 1 << PAUSES,
            Some(PlantedBug::BlockedDiskUnnoticed) => 1 << SLOW_DISKS | 1 << BLOCKED_DISKS,
            _ if has_rollouts => 1 << CRASHES,
            _ => 0,
        };
        // A stale read would mask the check that a planted bug is meant to exercise.
        let never = target_bug.map_or(0, |_| 1 << REORDERING);
        // Maximum idle time between a script's requests, in milliseconds.
        let rest = [0, 0, 1_500, 5_000][rng.index(4)];
        let services = SERVICES.map(|name| ServiceName::parse(name).expect("a name"));
        let machines = (1..=replicas).map(|id| ReplicaMachine::new(ReplicaId(id), &mut rng));
        let mut world = Self {
            now: 0,
            moment: 0,
            event_queue: BTreeMap::new(),
            machines: machines.collect(),
            network: Network::default(),
            fleet: Vec::new(),
            scripts: (0..SCRIPTS)
                .map(|number| Script::new(number, replicas, &services, rest))
                .collect(),
            callers: (0..CALLERS)
                .map(|number| Caller::new(number, 0, replicas, &mut rng))
                .collect(),
            streams: Vec::new(),
            trace: Trace::default(),
            ledger: Ledger::new(),
            keepalives: KeepaliveLog::default(),
            counts: Counts::default(),
            kinds: (rng.number() | always) & !never,
            healed: true,
            flipped: None,
            operator: Operator::default(),
            rolling: Rolling::default(),
            has_rollouts,
            are_rollouts_over: false,
            is_busy: rng.per_mille(100),
            replaces_lost: rng.per_mille(250)
                || target_bug.is_some_and(PlantedBug::needs_lost_registry),
            setup,
            rng,
        };
        world.populate(replicas);
        world
    }

    fn populate(&mut self, replicas: u64) {
        for service in SERVICES {
            for (age, group) in GROUPS.iter().enumerate() {
                let mut starts_at = 0;
                let count = self.rng.between(INSTANCES.0, INSTANCES.1);
                // A rollout needs a canary that is as large as its control.
                let count = if self.has_rollouts {
                    INSTANCES.0
                } else {
                    count
                };
                for place in 0..count {
                    let number = self.fleet.len();
                    let colocated = place > 0 && self.rng.per_mille(COLOCATED_PER_MILLE);
                    let instance = if colocated {
                        self.fleet[number - 1].colocated(number, replicas, &mut self.rng)
                    } else {
                        starts_at = match age {
                            _ if self.replaces_lost => self.rng.between(0, 500),
                            0 => self.rng.between(0, 500),
                            _ if self.has_rollouts => self.rng.between(2_000, 3_000),
                            _ => self.rng.between(2_000, 12_000 * age as u64),
                        };
                        let names = (service, *group);
                        Instance::new(number, names, replicas, &mut self.rng)
                    };
                    self.add_instance(starts_at, instance);
                }
            }
        }
        if self.replaces_lost {
            let former = LostRegistry::new(&self.fleet);
            if self.setup.planted != Some(PlantedBug::RouteNotReported) {
                for instance in &mut self.fleet {
                    instance.known_route = former.known_route(&instance.service);
                }
            }
            self.ledger.former = Some(former);
        }
        for replica in (1..=replicas).map(ReplicaId) {
            self.at(0, Event::Restart { replica });
        }
    }

    /// Adds an instance whose process starts at `starts_at`.
    pub(crate) fn add_instance(&mut self, starts_at: u64, mut instance: Instance) {
        if self.setup.planted == Some(PlantedBug::SharedProcessId) {
            instance.process_id = 1;
        }
        if self.has_rollouts {
            instance.capacity = 100;
        }
        self.at(starts_at, Event::Actor(instance.node()));
        self.fleet.push(instance);
    }

    pub(crate) fn replicas(&self) -> u64 {
        self.machines.len() as u64
    }

    pub(crate) fn replica_ids(&self) -> impl Iterator<Item = ReplicaId> + use<> {
        (1..=self.replicas()).map(ReplicaId)
    }

    pub(crate) fn mass_expiry_hold(&self) -> u64 {
        self.setup.leases.mass_expiry_hold.as_millis() as u64
    }

    pub(crate) fn at(&mut self, time: u64, event: Event) {
        self.moment += 1;
        self.event_queue.insert((time, self.moment), event);
    }

    /// Starts the operator, scripts and callers, and returns the initial route model.
    pub(crate) fn begin(&mut self) -> Model {
        self.start_operator();
        if self.has_rollouts {
            self.scripts.clear();
            self.start_rollouts();
        }
        for number in 0..self.scripts.len() {
            self.at(self.now, Event::Actor(Node::Script(number)));
        }
        for number in 0..self.callers.len() {
            self.start_caller(number);
            self.seed_lost_views(number);
        }
        let routes: Routes = (self.ledger.registry().services())
            .filter_map(|service| {
                let revision = service.route_revision().0;
                let route = format_route(service.route()?);
                Some((
                    service.name().to_string(),
                    ObservedRoute { revision, route },
                ))
            })
            .collect();
        Model::new(&routes)
    }

    pub(crate) fn has_all_services(&self) -> bool {
        self.ledger.registry().services().len() == SERVICES.len()
    }

    /// Runs all events that are due until `end`.
    pub(crate) fn run_until(&mut self, end: u64) -> Result<(), String> {
        while let Some(next) = self.event_queue.first_entry() {
            if next.key().0 > end {
                break;
            }
            let ((time, _), event) = next.remove_entry();
            self.now = time;
            self.moment += 1;
            self.counts.events += 1;
            self.trace.record(self.now, &event);
            self.handle_event(event)
                .map_err(|reason| format!("at {} ms: {reason}", self.now))?;
        }
        self.now = end;
        Ok(())
    }

    /// Drops packets in flight to a restarting replica, since connections don't outlive a process.
    pub(crate) fn drop_packets_to(&mut self, replica: ReplicaId) {
        self.machines[machine_index(replica)].recent_packets.clear();

        let node = Node::Replica(replica);
        self.event_queue
            .retain(|_, event| !matches!(event, Event::Arrive { to, .. } if *to == node));
    }

    /// The checksum of all events.
    pub(crate) fn trace_checksum(&self) -> u64 {
        self.trace.sum()
    }

    pub(crate) fn handle_event(&mut self, event: Event) -> Result<(), String> {
        if let Some(replica) = self.paused(&event) {
            self.record_keepalive(&event);
            self.machines[replica].inbox.push(event);
            return Ok(());
        }
        match event {
            Event::Tick { replica, life } => self.tick(replica, life),
            Event::CheckLeases { replica, life } => self.check_leases(replica, life),
            Event::Arrive { to, from, packet } => {
                let event = Event::Arrive { to, from, packet };
                self.record_keepalive(&event);
                let Event::Arrive { packet, .. } = event else {
                    return Ok(());
                };
                self.arrive(from, to, packet)
            }
            Event::SnapshotFinished { from, to, arrived } => {
                let report = Report::SnapshotFinished { peer: to, arrived };
                self.with_host(from, |host| host.report(report))
            }
            Event::Unreachable { from, to } => {
                self.with_host(from, |host| host.report(Report::Unreachable(to)))
            }
            Event::Gone { from, to } => {
                self.with_host(from, |host| host.report(Report::ProcessExited(to)))
            }
            Event::StreamMessage { stream, up, flow } => {
                self.deliver_stream_message(stream, up, *flow)
            }
            Event::Ping { stream } => {
                self.ping(stream);
                Ok(())
            }
            Event::Caller(number, life, action) => self.handle_caller_action(number, life, action),
            Event::Resume { replica } => self.resume(replica),
            Event::Restart { replica } => self.restart(replica),
            Event::Repaired { replica } => {
                let machine = &self.machines[machine_index(replica)];
                if machine.bad_until <= self.now {
                    machine.disk.heal();
                }
                Ok(())
            }
            Event::Actor(node) => self.wake(node),
            Event::Fault => self.fault(),
            Event::Operator => {
                self.operate();
                Ok(())
            }
            Event::Roll => {
                self.roll();
                Ok(())
            }
            Event::ReportRequests => {
                self.report_requests();
                Ok(())
            }
            Event::RequestRollout => {
                self.request_rollout();
                Ok(())
            }
        }
    }

    /// Returns the machine index of the event's replica if it's paused and must queue the event.
    fn paused(&self, event: &Event) -> Option<usize> {
        let replica = match event {
            Event::Tick { replica, .. } | Event::CheckLeases { replica, .. } => *replica,
            Event::Arrive {
                to: Node::Replica(replica),
                ..
            } => *replica,
            Event::SnapshotFinished { from, .. }
            | Event::Unreachable { from, .. }
            | Event::Gone { from, .. } => *from,
            Event::StreamMessage {
                stream, up: true, ..
            } => self.streams[*stream as usize].replica,
            _ => return None,
        };
        let place = machine_index(replica);
        let machine = &self.machines[place];
        // Preserve ordering by queuing until the inbox has drained, even if the pause just ended.
        (machine.paused_until > self.now || !machine.inbox.is_empty()).then_some(place)
    }

    /// Records a keepalive that reached the current leader. It counts on arrival, even if the
    /// leader is paused.
    pub(crate) fn record_keepalive(&mut self, event: &Event) {
        let Event::Arrive {
            to: Node::Replica(to),
            packet:
                Packet::Call(Call {
                    request: Request::Renew { key, .. },
                    ..
                }),
            ..
        } = event
        else {
            return;
        };
        if self.current_leader() == Some(*to) {
            self.keepalives.renewed(self.now, key, &self.ledger);
        }
    }

    /// Returns the current leader, preferring the highest term if several replicas claim
    /// leadership.
    pub(crate) fn current_leader(&self) -> Option<ReplicaId> {
        let hosts = self
            .machines
            .iter()
            .filter_map(|machine| machine.host.as_ref());
        let leaders = hosts.filter(|host| host.is_leader());
        leaders
            .max_by_key(|host| host.replica().term())
            .map(Host::id)
    }

    fn arrive(&mut self, from: Node, to: Node, packet: Packet) -> Result<(), String> {
        let mut out = Outbox::default();
        match (to, packet) {
            (Node::Replica(replica), packet) => {
                if let Some((sender, connection_refused)) =
                    self.connection_refused(replica, &packet)
                {
                    self.send_now(to, sender, connection_refused);
                }
                return self.deliver(from, replica, packet);
            }
            (Node::Instance(number), Packet::Response(response)) => {
                let instance = &mut self.fleet[number];
                if let Reply::Decided { index, .. } = response.reply
                    && instance.awaits(response.id)
                    && index <= instance.requested_after
                {
                    return Err(format!(
                        "instance {number} sent a command after index {} was acknowledged, but \
                         it was reported as applied at {index}",
                        instance.requested_after
                    ));
                }
                let is_lost = matches!(response.reply, Reply::Renewed { lost: true, .. });
                if is_lost && instance.awaits(response.id) {
                    let held = instance.lease.as_ref().is_some_and(|key| {
                        let service = self.ledger.registry().service(&key.service);
                        let holder = service.and_then(|service| service.instance(&key.instance));
                        holder.is_some_and(|holder| holder.lease == key.lease)
                    });
                    if held {
                        return Err(format!(
                            "instance {number} was told by replica {} that its lease is lost",
                            instance.replica
                        ));
                    }
                }
                if instance.awaits(response.id) {
                    instance.on_response(self.now, response);
                }
                self.detect_instance_exit(number);
            }
            (Node::Operator, Packet::Response(response)) => {
                return self.on_operator_response(response);
            }
            (Node::Reader, Packet::Response(response)) => return self.check_read(&response),
            (Node::Script(number), Packet::Response(response)) => {
                self.check_complete(number, &response)?;
                let script = &mut self.scripts[number];
                script.on_response(self.now, self.moment, response, &mut self.rng, &mut out);
            }
            _ => {}
        }
        self.dispatch(to, out, 0);
        Ok(())
    }

    /// Returns the recipient and packet for a "connection refused" response if the replica is down.
    fn connection_refused(&self, replica: ReplicaId, packet: &Packet) -> Option<(Node, Packet)> {
        let is_off = self.machines[machine_index(replica)].host.is_none();
        match packet {
            Packet::Call(Call { id, path, .. }) if is_off => match path[..] {
                [sender @ (Node::Instance(_) | Node::Operator)] => {
                    let (path, reply) = (Vec::new(), Reply::NotDone);
                    let id = *id;
                    Some((sender, Packet::Response(Response { id, path, reply })))
                }
                _ => None,
            },
            _ => None,
        }
    }

    fn wake(&mut self, node: Node) -> Result<(), String> {
        let mut out = Outbox::default();
        match node {
            Node::Instance(number) => {
                self.fleet[number].read_revision = self.ledger.registry().applied().revision();
                self.fleet[number].wake(self.now, &mut self.rng, &mut out);
                self.detect_instance_exit(number);
            }
            Node::Script(number) => {
                let script = &mut self.scripts[number];
                script.wake(self.now, self.moment, &mut self.rng, &mut out);
            }
            Node::Reader => self.probe_read(),
            Node::Replica(_) | Node::Caller(_) | Node::Operator => {}
        }
        self.dispatch(node, out, 0);
        Ok(())
    }

    /// Notifies callers the first time an instance is found to have exited.
    pub(crate) fn detect_instance_exit(&mut self, number: usize) {
        let instance = &mut self.fleet[number];
        if instance.is_dead() && !std::mem::replace(&mut instance.is_noticed, true) {
            self.on_instance_exit(number);
        }
    }
}
