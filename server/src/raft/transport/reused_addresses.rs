//! Replaces connections that reach another replica than the intended one.
//!
//! A restarted Pod can get the former IP address of another replica, while DNS still has the old
//! records. TLS does not detect that if the replicas share an identity. A connection resolves its
//! host name only once, so it would stay with the wrong replica.

use std::net::SocketAddr;
use std::sync::atomic::Ordering;

use futures_util::future::join_all;

use super::identify::identify;
use super::{Peer, Peers};

impl Peers {
    /// Checks both connections to a member that has a host name.
    pub(super) async fn reconnect_if_misdirected(&self, peer: &Peer) {
        if peer.contact.address.parse::<SocketAddr>().is_ok() {
            return;
        }

        let local = self.local();
        let id = peer.id;
        let address = &peer.contact.address;
        let identify_via = |client| identify(client, id, address, local.id, local.contact.disk_id);
        let responses =
            join_all([peer.raft.clone(), peer.requests.clone()].map(identify_via)).await;
        let Some(other) = responses
            .into_iter()
            .flatten()
            .find(|response| response.replica_id != id.0)
        else {
            return;
        };

        let found = other.replica_id;
        tracing::warn!(
            peer = id.0,
            address,
            found,
            "another replica answers; connecting again"
        );

        let mut address_book = self.write();
        if let Some(member) = address_book.members.get_mut(&id)
            && member.is_same(peer)
            && let Some(reopened) = self.inner.open(id, peer.contact.clone())
        {
            *member = reopened;
            self.inner.changes.fetch_add(1, Ordering::Release);
        }
    }
}
