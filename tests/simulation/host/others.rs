//! A replica's communication with its peers: Raft transport, sender verification and removal
//! checks.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use prost::Message as _;
use raft::eraftpb::{Message, MessageType};
use trimtab_registry::replica::ReplicaId;
use trimtab_server::raft::error::FatalError;
use trimtab_server::raft::membership::{Membership, Sender, could_change_without};
use trimtab_server::raft::message;
use trimtab_server::raft::node::is_accepted_from_any_sender;
use trimtab_server::raft::removal::RemovalNotice;
use trimtab_server::raft::request::Input;
use trimtab_server::raft::traits::Transport;

use super::Host;
use crate::packet::{Node, Packet, Request};
use crate::planted::PlantedBug;

/// Intervals between removal checks before and after a replica learns that it was removed, in
/// milliseconds. Both match production.
const REMOVAL_CHECK_INTERVAL: u64 = 2_000;
const REMOVAL_CONFIRM_INTERVAL: u64 = 200;

/// How long to wait for a member to vouch for an unknown sender, in milliseconds.
const RESPONSE_TIMEOUT: u64 = 1_000;

/// The Raft transport, which queues each message with its recipient's disk ID.
///
/// Tracks the disk IDs of members and of `guests`, which are non-members that have sent messages.
#[derive(Debug, Default)]
pub(super) struct Outgoing {
    pub(super) messages: Vec<(u64, Message)>,
    members: BTreeMap<ReplicaId, u64>,
    pub(super) guests: BTreeMap<ReplicaId, u64>,
}

/// Senders that aren't in this replica's copy of the membership.
#[derive(Debug, Default)]
pub(super) struct UnknownSenders {
    /// Accepted senders, with their disk IDs.
    named: BTreeSet<(ReplicaId, u64)>,
    /// Senders awaiting verification.
    waiting: BTreeMap<ReplicaId, WaitingSender>,
}

#[derive(Debug)]
struct WaitingSender {
    disk: u64,
    last_message: Message,
    /// When verification started.
    since: u64,
}

impl Transport for Outgoing {
    fn send(&mut self, message: Message) {
        let id = ReplicaId(message.to);
        if let Some(disk) = self.guests.get(&id).or_else(|| self.members.get(&id)) {
            self.messages.push((*disk, message));
        }
    }

    fn set_members(&mut self, membership: &Membership) {
        let members = membership.iter().map(|(id, member)| (id, member.disk_id));
        self.members = members.collect();
        let members = &self.members;
        self.guests.retain(|id, _| !members.contains_key(id));
    }
}

impl Outgoing {
    /// Records which disk should receive replies to `id`, mirroring the production transport.
    fn record_sender(&mut self, id: ReplicaId, disk: u64, needs_reply: bool) {
        match self.members.get(&id) {
            Some(known) if *known == disk => {
                self.guests.remove(&id);
            }
            Some(_) if !needs_reply => {}
            Some(_) | None => {
                self.guests.insert(id, disk);
            }
        }
    }
}

impl Host {
    /// Decodes a Raft message, returning `None` if it's addressed to another disk or its sender
    /// hasn't been accepted.
    pub(super) fn step(
        &mut self,
        (from_disk, to_disk): (u64, u64),
        bytes: Bytes,
    ) -> Result<Option<Input>, FatalError> {
        let unchecked = self.setup.planted == Some(PlantedBug::DisksUnchecked);
        if to_disk != self.disk_id && !unchecked {
            return Ok(None);
        }
        let message = message::decode(bytes)
            .map_err(|error| FatalError::Raft(format!("invalid Raft message: {error}").into()))?;
        if !unchecked && !self.is_sender_accepted(from_disk, &message) {
            return Ok(None);
        }
        Ok(Some(self.accept(from_disk, message)))
    }

    fn accept(&mut self, from_disk: u64, message: Message) -> Input {
        let unchecked = self.setup.planted == Some(PlantedBug::DisksUnchecked);
        let from = ReplicaId(message.from);
        let known = self.replica().membership().get(from);
        let from_disk = match known {
            Some(known) if unchecked => known.disk_id,
            Some(_) | None => {
                let is_new = message.term >= self.replica().term();
                let needs_reply = is_new
                    && !self.is_leader()
                    && is_accepted_from_any_sender(message.get_msg_type());
                let transport = &mut self.engine.parts().transport;
                transport.record_sender(from, from_disk, needs_reply);
                from_disk
            }
        };
        Input::Step {
            from_disk,
            messages: vec![message],
        }
    }

    /// Verifies a sender, mirroring `raft::handle::sender`. An unknown sender's latest message is
    /// held until a member vouches for it.
    fn is_sender_accepted(&mut self, disk: u64, message: &Message) -> bool {
        let from = ReplicaId(message.from);
        match self.replica().membership().sender(from, disk) {
            Sender::Member => return true,
            Sender::Removed => return false,
            Sender::Unknown if self.unknown_senders.named.contains(&(from, disk)) => return true,
            Sender::Unknown => {}
        }
        let since = match self.unknown_senders.waiting.get(&from) {
            Some(waiting) if waiting.disk == disk => waiting.since,
            _ => self.now,
        };
        let may_be_replaced = could_change_without(self.id(), self.replica().roles());
        if may_be_replaced && self.now - since > RESPONSE_TIMEOUT {
            self.unknown_senders.named.insert((from, disk));
            return true;
        }
        let waiting = WaitingSender {
            disk,
            last_message: message.clone(),
            since,
        };
        self.unknown_senders.waiting.insert(from, waiting);
        let me = Node::Replica(self.id());
        for other in self.others().into_iter().filter(|other| *other != from) {
            let request = Request::IsVoter(from);
            self.done.out.call(me, other, self.incarnation, request);
        }
        false
    }

    /// Handles a member's response about an unknown sender, releasing the held message if the
    /// sender is a voter.
    pub(super) fn on_voter_response(
        &mut self,
        id: u64,
        from: ReplicaId,
        is_voter: bool,
    ) -> Option<Input> {
        if id != self.incarnation {
            return None;
        }
        let waiting = self.unknown_senders.waiting.remove(&from)?;
        if !is_voter {
            return None;
        }
        self.unknown_senders.named.insert((from, waiting.disk));
        Some(self.accept(waiting.disk, waiting.last_message))
    }

    /// Asks peers whether this replica was removed, mirroring `raft::removal`.
    pub(super) fn check_removal(&mut self) {
        if self.next_removal_check > self.now {
            return;
        }
        let knows = self.replica().is_removed();
        self.next_removal_check = self.now
            + if knows {
                REMOVAL_CONFIRM_INTERVAL
            } else {
                REMOVAL_CHECK_INTERVAL
            };
        let me = Node::Replica(self.id());
        let mut requested: BTreeSet<ReplicaId> = self.others().into_iter().collect();
        requested.extend(self.removal.voters().keys());
        requested.remove(&self.id());
        for other in requested {
            let request = Request::WasRemoved(self.disk_id);
            self.done.out.call(me, other, self.incarnation, request);
        }
    }

    /// Returns a removal notice if the replica with this disk is known to have been removed.
    pub(super) fn removal_notice_for(&self, disk_id: u64) -> Option<RemovalNotice> {
        let members = self.replica().members();
        let voters = members.voters().map(|id| (id, String::new()));
        members
            .membership
            .was_removed(disk_id)
            .then(|| RemovalNotice {
                from: self.id(),
                applied: self.replica().applied(),
                voters: voters.collect(),
            })
    }

    /// Handles a peer's confirmation that this replica was removed.
    ///
    /// Responses to a previous process are ignored, since it may have had a different disk.
    pub(super) fn on_removal_notice(&mut self, id: u64, notice: RemovalNotice) -> Option<Input> {
        if id != self.incarnation {
            return None;
        }
        let now = Duration::from_millis(self.now);
        self.removal.record(notice, now);
        self.removal.may_stop(now).then_some(Input::Removed)
    }

    /// Returns the other members known to this replica.
    pub(crate) fn others(&self) -> Vec<ReplicaId> {
        let members = self.replica().membership().iter();
        let ids = members.map(|(id, _)| id);
        ids.filter(|id| *id != self.id()).collect()
    }
}

/// Builds the `MsgTimeoutNow` that a leader sends to trigger an election during a leadership
/// transfer.
pub(crate) fn campaign_now(from: ReplicaId, to: ReplicaId, term: u64, disks: (u64, u64)) -> Packet {
    let message = Message {
        msg_type: MessageType::MsgTimeoutNow as i32,
        from: from.0,
        to: to.0,
        term,
        ..Message::default()
    };
    let bytes = Bytes::from(message.encode_to_vec());
    Packet::Raft {
        disks,
        bytes,
        is_snapshot: false,
        is_proposal: false,
    }
}
