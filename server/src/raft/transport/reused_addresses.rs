//! Detects and replaces connections that reach the wrong replica.
//!
//! A restarted Pod can be assigned another replica's old IP address while DNS records are still
//! stale, and TLS won't catch this if the replicas share an identity. Hostnames are only resolved
//! when connecting, so the connection would otherwise stay misdirected indefinitely.

use std::net::SocketAddr;
use std::sync::atomic::Ordering;

use futures_util::future::join_all;

use super::identify::identify;
use super::{Peer, Peers};

impl Peers {
    /// Reconnects if either connection to `peer` reaches a different replica. Only applies to peers
    /// addressed by hostname.
    pub(super) async fn reconnect_if_misdirected(&self, peer: &Peer) {
        if peer.contact.address.parse::<SocketAddr>().is_ok() {
            return;
        }

        let local = self.local();
        let id = peer.id;
        let address = &peer.contact.address;
        let identify_via = |client| identify(client, id, address, local.id, local.contact.disk_id);
        let responses =
            join_all([peer.raft.clone(), peer.unary_client.clone()].map(identify_via)).await;
        let Some(wrong_replica) = responses
            .into_iter()
            .flatten()
            .find(|response| response.replica_id != id.0)
        else {
            return;
        };

        tracing::warn!(
            peer = id.0,
            address,
            found = wrong_replica.replica_id,
            "connected to the wrong replica; reconnecting"
        );

        let mut address_book = self.address_book_mut();
        if let Some(member) = address_book.members.get_mut(&id)
            && member.is_same(peer)
            && let Some(reopened) = self.inner.open(id, peer.contact.clone())
        {
            *member = reopened;
            self.inner
                .address_book_version
                .fetch_add(1, Ordering::Release);
        }
    }
}
