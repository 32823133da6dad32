//! The other replicas, as one process knows them: messages to and from them, and questions about
//! its own removal.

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

/// The time between two questions about its removal in milliseconds, as in production: before and
/// after it knows of the removal.
const REMOVAL_CHECK_INTERVAL: u64 = 2_000;
const FAREWELL_INTERVAL: u64 = 200;

/// The time after which a member does not answer a question any more, in milliseconds.
const RESPONSE_TIMEOUT: u64 = 1_000;

/// Outgoing messages, with the data directory that each is for. Also the data directories of the
/// members, and of other replicas that sent messages.
#[derive(Debug, Default)]
pub(super) struct Outgoing {
    pub(super) messages: Vec<(u64, Message)>,
    members: BTreeMap<ReplicaId, u64>,
    pub(super) guests: BTreeMap<ReplicaId, u64>,
}

/// Senders that this replica does not know as members.
#[derive(Debug, Default)]
pub(super) struct UnknownSenders {
    /// Those that a member has named, with their data directories.
    named: BTreeSet<(ReplicaId, u64)>,
    /// The other ones.
    waiting: BTreeMap<ReplicaId, WaitingSender>,
}

#[derive(Debug)]
struct WaitingSender {
    disk: u64,
    last_message: Message,
    /// Since when no member has answered a question about it.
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
    /// Does the same as `Peers::meet`.
    fn meet(&mut self, id: ReplicaId, disk: u64, is_owed: bool) {
        match self.members.get(&id) {
            Some(known) if *known == disk => {
                self.guests.remove(&id);
            }
            Some(_) if !is_owed => {}
            Some(_) | None => {
                self.guests.insert(id, disk);
            }
        }
    }
}

impl Host {
    /// Accepts a message as `handle::deliver` does. Refuses messages for another data directory,
    /// and remembers unknown senders.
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
            .map_err(|error| FatalError::Raft(format!("a replica's message: {error}")))?;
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
                let is_owed = is_new
                    && !self.is_leader()
                    && is_accepted_from_any_sender(message.get_msg_type());
                let transport = &mut self.engine.parts().transport;
                transport.meet(from, from_disk, is_owed);
                from_disk
            }
        };
        Input::Step {
            from_disk,
            messages: vec![message],
        }
    }

    /// Checks a sender as `handle::sender` does. The message of an unknown one waits for the answer
    /// of a member.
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

    /// Handles the answer about an unknown sender.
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

    /// Asks the other replicas whether this one was removed, as `removal` does.
    pub(super) fn check_removal(&mut self) {
        if self.next_removal_check > self.now {
            return;
        }
        let knows = self.replica().is_removed();
        self.next_removal_check = self.now
            + if knows {
                FAREWELL_INTERVAL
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

    /// What this replica knows about the removal of a disk, if it was removed.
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

    /// Handles the message that this replica was removed, which another one knows from the log.
    /// Answers to an earlier process are about the disk of that process, and are ignored.
    pub(super) fn on_removal_notice(&mut self, id: u64, notice: RemovalNotice) -> Option<Input> {
        if id != self.incarnation {
            return None;
        }
        let now = Duration::from_millis(self.now);
        self.removal.add(notice, now);
        self.removal.may_stop(now).then_some(Input::Removed)
    }

    /// The other members that this replica knows.
    pub(crate) fn others(&self) -> Vec<ReplicaId> {
        let members = self.replica().membership().iter();
        let ids = members.map(|(id, _)| id);
        ids.filter(|id| *id != self.id()).collect()
    }
}

/// A leader's message to start an election at once, as in a transfer of leadership.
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
