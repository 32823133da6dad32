//! Instances: they register, send keepalives, report their status, leave and die.

mod machines;

use std::num::NonZeroU32;

use trimtab_registry::command::{
    Command, Deregister, KnownRoute, Register, RegisterBatch, SetStatus,
};
use trimtab_registry::instance::{Capacity, DeclaredStatus, InstanceSpec, LeaseKey, Metadata, Ttl};
use trimtab_registry::name::{Address, GroupName, InstanceId, ServiceName, Zone};
use trimtab_registry::outcome::Outcome;
use trimtab_registry::rejection::Rejection;
use trimtab_registry::replica::ReplicaId;
use trimtab_registry::revision::Revision;
use trimtab_registry::text::{Identity, Reason};
use trimtab_registry::timestamp::Timestamp;
use trimtab_server::raft::entry::encode_command;

use self::machines::Batch;
use crate::packet::{Node, Outbox, Reply, Request, Response};
use crate::rng::SimRng;

/// How long an instance waits for the answer to a registration, in milliseconds.
const REGISTER_TIMEOUT: u64 = 2_000;

const PORT_FIRST: usize = 4_000;
/// The zones of the instances.
pub(crate) const ZONES: [&str; 3] = ["a", "b", "c"];

/// The state of an instance's process.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Lifecycle {
    NotStarted,
    Alive,
    /// It deregisters.
    Leaving,
    /// It has left, the registry refused it, or its process died.
    Gone,
}

/// An instance: one process.
#[derive(Debug)]
pub(crate) struct Instance {
    number: usize,
    /// The machine that it runs on: the number of the first instance there.
    machine: usize,
    /// Its own port, or that of an instance that died.
    pub(crate) port: usize,
    /// Differs between processes.
    pub(crate) process_id: u32,
    pub(crate) service: ServiceName,
    pub(crate) id: InstanceId,
    group: GroupName,
    ttl: Ttl,
    pub(crate) life: Lifecycle,
    pub(crate) lease: Option<LeaseKey>,
    starting: bool,
    pub(crate) replicas: u64,
    /// The replica that it uses.
    pub(crate) replica: ReplicaId,
    requests: u64,
    /// The call that it waits for, and the deadline.
    waits: Option<(u64, u64)>,
    /// The other instances that its call registers.
    batch: Batch,
    /// The newest entry whose outcome a client knew when this instance sent its command.
    pub(crate) requested_after: u64,
    /// The revision that it would read from the registry before registering.
    pub(crate) read_revision: Revision,
    next_renewal: u64,
    /// Whether connected callers were told about its end.
    pub(crate) is_noticed: bool,
    /// The capacity that it registers.
    pub(crate) capacity: u32,
    degradation: Degradation,
    /// The route that it received from a lost registry.
    pub(crate) known_route: Option<Box<KnownRoute>>,
}

/// A problem of an instance that is alive and reachable.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Degradation {
    pub(crate) until: u64,
    /// The number of failed calls per thousand.
    pub(crate) failing: u64,
    /// The longest additional delay of answers, in milliseconds.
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
            batch: Batch::new(),
            requested_after: 0,
            read_revision: Revision::default(),
            next_renewal: 0,
            is_noticed: false,
            capacity: [100, 100, 100, 50, 250][rng.index(5)],
            degradation: Degradation::default(),
            known_route: None,
        }
    }

    /// Gives the instance a problem.
    pub(crate) fn degrade(&mut self, degradation: Degradation) {
        self.degradation = degradation;
    }

    /// How long it takes to answer a call, and whether it fails.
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

    /// The address, as `host:port`. No two live instances have the same.
    pub(crate) fn address(&self) -> String {
        format!("127.0.0.1:{}", self.port)
    }

    /// Its service and group.
    pub(crate) fn release(&self) -> (ServiceName, GroupName) {
        (self.service.clone(), self.group.clone())
    }

    /// Its zone.
    pub(crate) fn zone(&self) -> &'static str {
        ZONES[self.machine % ZONES.len()]
    }

    /// Whether it is registered and able to serve.
    pub(crate) fn is_ready(&self) -> bool {
        self.life == Lifecycle::Alive && self.lease.is_some() && !self.starting
    }

    /// Whether the process has not started yet, or has ended.
    pub(crate) fn is_dead(&self) -> bool {
        matches!(self.life, Lifecycle::NotStarted | Lifecycle::Gone)
    }

    /// The process dies, and its stream breaks.
    pub(crate) fn die(&mut self, out: &mut Outbox) {
        self.life = Lifecycle::Gone;
        self.stream_broke(out);
    }

    /// Does what is due.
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
            // There was no answer, so try another replica.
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
                // Without an answer, it asks the next replica well before the TTL is over.
                let timeout = self.ttl.as_millis() / 6;
                self.send_request(now + timeout, Request::Renew { via, key }, out);
            }
            _ => {}
        }
    }

    /// Whether it still waits for the answer to this call.
    pub(crate) fn awaits(&self, call: u64) -> bool {
        self.life != Lifecycle::Gone && self.waits.is_some_and(|(waited, _)| waited == call)
    }

    /// Handles the answer that it waits for.
    pub(crate) fn on_response(&mut self, now: u64, response: Response) {
        self.waits = None;
        match response.reply {
            Reply::Renewed { retire: true, .. } => self.life = Lifecycle::Leaving,
            Reply::Renewed { lost: true, .. } => self.lease = None,
            Reply::Renewed { .. } => self.next_renewal = now + self.ttl.as_millis() / 3,
            Reply::Decided { result, .. } => self.decided(now, result),
            _ => {
                // The replica did nothing, or does not know the result. Try another replica.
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
            // The lease has ended, so it registers again.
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

    /// The attributes that it registers.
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

    /// The registration command.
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
        let first = self.registration(now);
        let others = self.batch.iter().map(|(_, own)| own.clone()).collect();
        self.propose(now, &RegisterBatch { first, others }.into(), out);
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
