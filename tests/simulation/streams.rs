//! Simulated watch streams, which can be delayed or broken but never reorder messages.

use trimtab_proto::v1::watch_request::Kind;
use trimtab_registry::replica::ReplicaId;

use crate::machines::machine_index;
use crate::packet::{Node, StreamMessage};
use crate::world::{Event, SERVICES, World};

/// Maximum time for a caller and a replica, respectively, to detect a dead peer with pings, in
/// milliseconds.
const UNNOTICED_MAX: u64 = 4_000;
const UNNOTICED_BY_REPLICA_MAX: u64 = 10_000;
/// The longest partition that a stream can survive through retransmission, in milliseconds.
const SURVIVED_MAX: u64 = 3_000;

/// A connection between a caller and a replica.
#[derive(Debug)]
pub(crate) struct Stream {
    pub(crate) caller: usize,
    /// The generation of the caller process that opened the stream.
    pub(crate) caller_generation: u64,
    pub(crate) replica: ReplicaId,
    pub(crate) replica_generation: u64,
    pub(crate) opened: u64,
    /// When the replica received the subscription to each service.
    pub(crate) served_since: [Option<u64>; SERVICES.len()],
    /// When the replica closed the stream or detected the disconnect.
    pub(crate) ended: Option<u64>,
    /// The latest scheduled delivery to the caller and to the replica, used to preserve ordering.
    last: [u64; 2],
    is_broken: bool,
}

impl World {
    /// Connects a caller to a replica and returns the stream ID.
    pub(crate) fn open_stream(&mut self, caller: usize, replica: ReplicaId) -> u64 {
        let stream = self.streams.len() as u64;
        self.streams.push(Stream {
            caller,
            caller_generation: self.callers[caller].life,
            replica,
            replica_generation: self.machines[machine_index(replica)].life,
            opened: self.now,
            served_since: [None; SERVICES.len()],
            ended: None,
            last: [self.now; 2],
            is_broken: false,
        });
        self.flow(stream, true, StreamMessage::Opened, 0);
        stream
    }

    /// Sends a message on a stream: up to the replica, or down to the caller.
    pub(crate) fn flow(&mut self, stream: u64, up: bool, flow: StreamMessage, delay: u64) {
        let at = &self.streams[stream as usize];
        if at.is_broken {
            return;
        }
        let (caller, replica) = (Node::Caller(at.caller), Node::Replica(at.replica));
        let (from, to) = if up {
            (caller, replica)
        } else {
            (replica, caller)
        };
        self.counts.flows += 1;
        let mut time = self.now + delay + self.rng.between(1, 8);
        if let Some(until) = self.network.partitioned_until(self.now, from, to) {
            if until > self.now + SURVIVED_MAX || self.rng.per_mille(300) {
                return self.break_stream(stream);
            }
            time = until + self.rng.between(1, 300);
        }
        if self.rng.per_mille(self.network.late) {
            time += self.rng.between(1, 900);
        }
        if self.rng.per_mille(self.network.lost) {
            // Packet loss usually causes a retransmission delay, but occasionally breaks the
            // stream.
            if self.rng.per_mille(100) {
                return self.break_stream(stream);
            }
            time += self.rng.between(200, 1_500);
        }
        let last = &mut self.streams[stream as usize].last[usize::from(up)];
        *last = time.max(*last);
        let time = *last;
        let flow = Box::new(flow);
        self.at(time, Event::StreamMessage { stream, up, flow });
    }

    /// Breaks a stream. Each end detects this after its own random delay.
    pub(crate) fn break_stream(&mut self, stream: u64) {
        let at = &mut self.streams[stream as usize];
        if at.is_broken {
            return;
        }
        at.is_broken = true;
        for up in [true, false] {
            let time = self.now + self.rng.between(20, unnoticed_by(up));
            let flow = StreamMessage::Ended;
            let flow = Box::new(flow);
            self.at(time, Event::StreamMessage { stream, up, flow });
        }
    }

    /// Closes a stream from one end. The other end notices almost immediately, unless they're
    /// partitioned.
    pub(crate) fn on_peer_exit(&mut self, stream: u64, at_replica: bool) {
        let at = &mut self.streams[stream as usize];
        if at.is_broken {
            return;
        }
        at.is_broken = true;
        let (caller, replica) = (Node::Caller(at.caller), Node::Replica(at.replica));
        let (from, to) = if at_replica {
            (replica, caller)
        } else {
            (caller, replica)
        };
        let longest = match self.network.partitioned_until(self.now, from, to) {
            Some(_) => unnoticed_by(!at_replica),
            None => 20,
        };
        let time = self.now + self.rng.between(1, longest);
        let flow = StreamMessage::Ended;
        let up = !at_replica;
        let flow = Box::new(flow);
        self.at(time, Event::StreamMessage { stream, up, flow });
    }

    /// Returns a replica's open streams.
    pub(crate) fn streams_of(&self, replica: ReplicaId) -> Vec<u64> {
        let all = self.callers.iter().filter_map(|caller| caller.stream);
        all.filter(|stream| {
            let at = &self.streams[*stream as usize];
            at.replica == replica && !at.is_broken
        })
        .collect()
    }

    /// Schedules a ping that breaks the stream if the replica is still paused or unreachable.
    pub(crate) fn schedule_ping(&mut self, stream: u64) {
        let time = self.now + self.rng.between(2_000, UNNOTICED_MAX);
        self.at(time, Event::Ping { stream });
    }

    pub(crate) fn ping(&mut self, stream: u64) {
        let at = &self.streams[stream as usize];
        let (caller, replica) = (Node::Caller(at.caller), Node::Replica(at.replica));
        let is_stuck = self.machines[machine_index(at.replica)].paused_until > self.now;
        let is_partitioned = self
            .network
            .partitioned_until(self.now, caller, replica)
            .is_some()
            || self
                .network
                .partitioned_until(self.now, replica, caller)
                .is_some();
        if is_stuck || is_partitioned {
            self.break_stream(stream);
        }
    }

    /// Delivers a message at one end of a stream.
    pub(crate) fn deliver_stream_message(
        &mut self,
        stream: u64,
        up: bool,
        flow: StreamMessage,
    ) -> Result<(), String> {
        let at = &mut self.streams[stream as usize];
        if !up {
            let (caller, life) = (at.caller, at.caller_generation);
            return self.on_stream_message(caller, life, stream, flow);
        }
        let replica = at.replica;
        let machine = &self.machines[machine_index(replica)];
        if machine.life != at.replica_generation || machine.host.is_none() {
            // The replica is down or has restarted, so reset the stream.
            self.on_peer_exit(stream, true);
            return Ok(());
        }
        if matches!(flow, StreamMessage::Ended) {
            at.ended.get_or_insert(self.now);
        }
        // The replica may have rejected this stream while catching up, or already closed it.
        let is_open = (machine.host.as_ref()).is_some_and(|host| host.has_stream(stream));
        if is_open
            && let StreamMessage::Request(request) = &flow
            && let Some(Kind::Subscribe(subscribe)) = &request.kind
            && let Some(service) = SERVICES.iter().position(|name| *name == subscribe.service)
        {
            at.served_since[service] = Some(self.now);
        }
        let applied = self.ledger.registry().applied();
        self.with_host(replica, |host| {
            match flow {
                StreamMessage::Opened => host.open_stream(stream, applied),
                StreamMessage::Request(request) => host.on_stream_request(stream, request),
                StreamMessage::Ended => host.drop_stream(stream),
                StreamMessage::Response(_) => {}
            }
            Ok(())
        })
    }
}

fn unnoticed_by(replica: bool) -> u64 {
    if replica {
        UNNOTICED_BY_REPLICA_MAX
    } else {
        UNNOTICED_MAX
    }
}
