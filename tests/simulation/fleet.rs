//! Simulated instances, which register, send keepalives, report their status, deregister and crash.

use std::num::NonZeroU32;

use trimtab_registry::command::{Command, Deregister, KnownRoute, Register, SetStatus};
use trimtab_registry::instance::{Capacity, DeclaredStatus, InstanceSpec, LeaseKey, Metadata, Ttl};
use trimtab_registry::name::{Address, GroupName, InstanceId, ServiceName, Zone};
use trimtab_registry::outcome::Outcome;
use trimtab_registry::rejection::Rejection;
use trimtab_registry::replica::ReplicaId;
use trimtab_registry::revision::Revision;
use trimtab_registry::text::{Identity, Reason};
use trimtab_registry::timestamp::Timestamp;
use trimtab_server::raft::entry::encode_command;

use crate::packet::{Node, Outbox, Reply, Request, Response};
use crate::rng::SimRng;

/// Timeout for registrations and other proposals, in milliseconds.
const REGISTER_TIMEOUT: u64 = 2_000;

const PORT_FIRST: usize = 4_000;
pub(crate) const ZONES: [&str; 3] = ["a", "b", "c"];

/// The state of an instance's process.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Lifecycle {
    NotStarted,
    Alive,
    /// Deregistering.
    Leaving,
    /// Deregistered, rejected by the registry or crashed.
    Gone,
}

/// An instance process.
#[derive(Debug)]
pub(crate) struct Instance {
    number: usize,
    /// Identifies the instance's machine by the number of the first instance on it.
    machine: usize,
    /// The listening port, which may be reused from a dead instance.
    pub(crate) port: usize,
    /// Unique per process.
    pub(crate) process_id: u32,
    pub(crate) service: ServiceName,
    pub(crate) id: InstanceId,
    group: GroupName,
    ttl: Ttl,
    pub(crate) life: Lifecycle,
    pub(crate) lease: Option<LeaseKey>,
    starting: bool,
    pub(crate) replicas: u64,
    /// The replica that the instance currently talks to.
    pub(crate) replica: ReplicaId,
    requests: u64,
    /// ID and deadline of the in-flight request.
    waits: Option<(u64, u64)>,
    /// The highest log index acknowledged to any client when this instance sent its last command.
    pub(crate) requested_after: u64,
    /// The revision that a real client would read from the registry before registering.
    pub(crate) read_revision: Revision,
    next_renewal: u64,
    /// Whether connected callers have been notified of the instance's exit.
    pub(crate) is_noticed: bool,
    pub(crate) capacity: u32,
    degradation: Degradation,
    /// The route remembered from a lost registry.
    pub(crate) known_route: Option<Box<KnownRoute>>,
}

/// Errors or latency injected into a running, reachable instance.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Degradation {
    pub(crate) until: u64,
    /// Failures per thousand requests.
    pub(crate) failing: u64,
    /// Maximum added latency, in milliseconds.
    pub(crate) slower: u64,
}

impl Instance {
    pub(crate) fn new(
        number: usize,
        (service, group): (&str, &str),
        replicas: u64,
        rng: &mut SimRng,
    ) -> Self {
        Self {
            number,
            machine: number,
            port: PORT_FIRST + number,
            process_id: 1 + number as u32,
            service: ServiceName::parse(service).expect("a name"),
            id: InstanceId::parse(&format!("i{number}")).expect("an id"),
            group: GroupName::parse(group).expect("a name"),
            ttl: Ttl::from_millis(rng.between(3_000, 9_000)).expect("in range"),
            life: Lifecycle::NotStarted,
            lease: None,
            starting: rng.per_mille(300),
            replicas,
            replica: rng.replica(replicas),
            requests: 0,
            waits: None,
            requested_after: 0,
            read_revision: Revision::default(),
            next_renewal: 0,
            is_noticed: false,
            capacity: [100, 100, 100, 50, 250][rng.index(5)],
            degradation: Degradation::default(),
            known_route: None,
        }
    }

    pub(crate) fn degrade(&mut self, degradation: Degradation) {
        self.degradation = degradation;
    }

    /// Returns a request's latency in milliseconds and whether it fails.
    pub(crate) fn serve(&self, now: u64, rng: &mut SimRng) -> (u64, bool) {
        let usual = rng.between(1, 60);
        if now >= self.degradation.until {
            return (usual, false);
        }
        let longer = rng.between(0, self.degradation.slower);
        (usual + longer, rng.per_mille(self.degradation.failing))
    }

    pub(crate) fn node(&self) -> Node {
        Node::Instance(self.number)
    }

    /// Returns the `host:port` address, which is unique among running instances.
    pub(crate) fn address(&self) -> String {
        format!("127.0.0.1:{}", self.port)
    }

    pub(crate) fn release(&self) -> (ServiceName, GroupName) {
        (self.service.clone(), self.group.clone())
    }

    /// Creates another instance of the same release on this machine, with the same TTL and
    /// capacity.
    pub(crate) fn colocated(&self, number: usize, replicas: u64, rng: &mut SimRng) -> Self {
        let names = (self.service.as_ref(), self.group.as_ref());
        Self {
            machine: self.machine,
            ttl: self.ttl,
            capacity: self.capacity,
            ..Self::new(number, names, replicas, rng)
        }
    }

    pub(crate) fn zone(&self) -> &'static str {
        ZONES[self.machine % ZONES.len()]
    }

    /// Returns whether the instance is registered and ready to serve.
    pub(crate) fn is_ready(&self) -> bool {
        self.life == Lifecycle::Alive && self.lease.is_some() && !self.starting
    }

    /// Returns whether the process has exited or has yet to start.
    pub(crate) fn is_dead(&self) -> bool {
        matches!(self.life, Lifecycle::NotStarted | Lifecycle::Gone)
    }

    /// Kills the process, breaking its keepalive stream.
    pub(crate) fn die(&mut self, out: &mut Outbox) {
        self.life = Lifecycle::Gone;
        self.stream_broke(out);
    }

    /// Handles any timeout and sends the next request that is due.
    pub(crate) fn wake(&mut self, now: u64, rng: &mut SimRng, out: &mut Outbox) {
        if matches!(self.life, Lifecycle::NotStarted) {
            self.life = Lifecycle::Alive;
        }
        if self.life == Lifecycle::Gone {
            return;
        }
        out.wakes.push(rng.between(80, 120));
        if let Some((_, deadline)) = self.waits {
            if deadline > now {
                return;
            }
            // The request timed out, so fail over to the next replica.
            self.stream_broke(out);
            self.replica = ReplicaId(self.replica.0 % self.replicas + 1);
            self.waits = None;
        }
        match (&self.lease, self.life) {
            (None, Lifecycle::Alive) => self.register(now, out),
            (None, _) => self.life = Lifecycle::Gone,
            (Some(lease), Lifecycle::Leaving) => {
                let lease = lease.clone();
                self.propose(
                    now,
                    &Command::Deregister(Deregister {
                        lease,
                        at: Timestamp::UNIX_EPOCH,
                        identity: Identity::default(),
                        exit_code: None,
                    }),
                    out,
                );
            }
            (Some(lease), _) if self.starting => {
                let (lease, status) = (lease.clone(), DeclaredStatus::Ready);
                self.propose(
                    now,
                    &Command::SetStatus(SetStatus {
                        lease,
                        status,
                        sequence: 0,
                        at: Timestamp::from_millis(now),
                        reason: Reason::default(),
                    }),
                    out,
                );
            }
            (Some(lease), _) if self.next_renewal <= now => {
                let (via, key) = (self.replica, lease.clone());
                // Time out early enough to reach another replica well before the lease expires.
                let timeout = self.ttl.as_millis() / 6;
                self.send_request(now + timeout, Request::Renew { via, key }, out);
            }
            _ => {}
        }
    }

    /// Returns whether the instance is still waiting for the response to `call`.
    pub(crate) fn awaits(&self, call: u64) -> bool {
        self.life != Lifecycle::Gone && self.waits.is_some_and(|(waited, _)| waited == call)
    }

    /// Handles the response to the in-flight request.
    pub(crate) fn on_response(&mut self, now: u64, response: Response) {
        self.waits = None;
        match response.reply {
            Reply::Renewed { retire: true, .. } => self.life = Lifecycle::Leaving,
            Reply::Renewed { lost: true, .. } => self.lease = None,
            Reply::Renewed { .. } => self.next_renewal = now + self.ttl.as_millis() / 3,
            Reply::Decided { result, .. } => self.decided(now, result),
            _ => {
                // The request failed or its outcome is unknown, so try the next replica.
                self.replica = ReplicaId(self.replica.0 % self.replicas + 1);
            }
        }
    }

    fn decided(&mut self, now: u64, result: Result<Outcome, Rejection>) {
        match result {
            Ok(Outcome::Registered { lease, .. }) => self.registered(now, lease),
            Ok(Outcome::StatusSet { .. }) => self.starting = false,
            Ok(Outcome::Deregistered { .. }) | Err(Rejection::GroupRetiring { .. }) => {
                self.lease = None;
                self.life = Lifecycle::Gone;
            }
            // The lease is gone. Clearing it makes the instance re-register.
            _ => self.lease = None,
        }
    }

    fn registered(&mut self, now: u64, lease: Revision) {
        self.known_route = None;
        self.lease = Some(LeaseKey {
            service: self.service.clone(),
            instance: self.id.clone(),
            lease,
        });
        self.next_renewal = now + self.ttl.as_millis() / 3;
    }

    fn spec(&self) -> InstanceSpec {
        InstanceSpec {
            id: self.id.clone(),
            group: self.group.clone(),
            address: Address::parse(&self.address()).expect("an address"),
            zone: Zone::parse(self.zone()).expect("a zone"),
            capacity: Capacity::new(self.capacity).expect("in range"),
            metadata: Metadata::default(),
            status: if self.starting {
                DeclaredStatus::Starting
            } else {
                DeclaredStatus::Ready
            },
            process_id: NonZeroU32::new(self.process_id),
            first_lease: None,
            tls_identity: None,
            may_take_address: true,
            registered_by: Identity::default(),
        }
    }

    pub(crate) fn registration(&self, now: u64) -> Register {
        Register {
            service: self.service.clone(),
            instance: self.spec(),
            ttl: self.ttl,
            at: Timestamp::from_millis(now),
            known_route: self.known_route.clone(),
            started: Some(self.read_revision),
        }
    }

    fn register(&mut self, now: u64, out: &mut Outbox) {
        let command = Command::Register(self.registration(now));
        self.propose(now, &command, out);
    }

    fn propose(&mut self, now: u64, command: &Command, out: &mut Outbox) {
        let bytes = encode_command(command);
        self.send_request(now + REGISTER_TIMEOUT, Request::Propose(bytes), out);
    }

    fn send_request(&mut self, deadline: u64, request: Request, out: &mut Outbox) {
        self.requests += 1;
        self.waits = Some((self.requests, deadline));
        out.call(self.node(), self.replica, self.requests, request);
    }

    fn stream_broke(&mut self, out: &mut Outbox) {
        if let Some(key) = self.lease.clone() {
            let via = self.replica;
            out.call(self.node(), via, 0, Request::Broken { via, key });
        }
    }
}
