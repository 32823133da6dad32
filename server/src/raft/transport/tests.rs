//! Tests for peer address resolution and RPC error classification.

use tokio::net::TcpListener;
use trimtab_proto::internal::v1::ReplicaStatusRequest;

use super::*;
use crate::raft::testing::random_loopback;

fn contact(address: &str, disk_id: u64) -> Contact {
    let address = address.to_owned();
    Contact { address, disk_id }
}

fn local_replica() -> LocalReplica {
    LocalReplica {
        id: ReplicaId(1),
        cluster_id: 7,
        contact: contact("127.0.0.1:1", 11),
        dialer: Dialer::default(),
    }
}

fn peers(address: &str) -> Peers {
    let peers =
        Peers::new(local_replica(), BTreeMap::new(), Runtime::current()).expect("no addresses");
    let members = [
        (ReplicaId(1), local_replica().contact),
        (ReplicaId(2), contact(address, 12)),
    ];
    peers.set_members(members.into_iter());
    peers
}

#[tokio::test]
async fn refused_connection_is_reported_as_not_sent() {
    let listener = TcpListener::bind(random_loopback()).await.expect("binds");
    let address = listener.local_addr().expect("is bound").to_string();
    drop(listener);
    let peers = peers(&address);
    let error = peers
        .query(ReplicaId(2), query::SHORT_TIMEOUT, &ReplicaStatusRequest {})
        .await
        .expect_err("no one listens");
    assert!(matches!(error, PeerError::NotSent { .. }), "{error:?}");
    assert!(error.to_string().contains(&address), "{error}");
}

#[tokio::test]
async fn missing_response_is_reported_as_lost() {
    // This peer accepts connections but never responds.
    let listener = TcpListener::bind(random_loopback()).await.expect("binds");
    let address = listener.local_addr().expect("is bound").to_string();
    let peers = peers(&address);
    let error = peers
        .query(ReplicaId(2), query::SHORT_TIMEOUT, &ReplicaStatusRequest {})
        .await
        .expect_err("no one answers");
    assert!(matches!(error, PeerError::Lost { .. }), "{error:?}");
}

#[tokio::test]
async fn unknown_replicas_and_invalid_addresses_are_named_in_errors() {
    let peers = peers("127.0.0.1:2");
    assert_eq!(peers.ids(), [ReplicaId(2)]);
    assert_eq!(peers.address(ReplicaId(2)).as_deref(), Some("127.0.0.1:2"));
    assert_eq!(peers.address(ReplicaId(1)), None);
    let error = peers
        .query(ReplicaId(3), query::SHORT_TIMEOUT, &ReplicaStatusRequest {})
        .await
        .expect_err("not a member");
    assert!(error.to_string().contains("replica 3"), "{error}");
    let flags = BTreeMap::from([(ReplicaId(2), "no address".to_owned())]);
    let error = Peers::new(local_replica(), flags, Runtime::current()).expect_err("has a space");
    assert!(error.to_string().contains("no address"), "{error}");
}

#[tokio::test]
async fn address_precedence_is_announced_then_configured_then_logged() {
    let flags = BTreeMap::from([(ReplicaId(2), "127.0.0.1:22".to_owned())]);
    let peers = Peers::new(local_replica(), flags, Runtime::current()).expect("addresses");
    let logged = || [(ReplicaId(2), contact("127.0.0.1:2", 12))].into_iter();
    peers.set_members(logged());
    assert_eq!(peers.address(ReplicaId(2)).as_deref(), Some("127.0.0.1:22"));
    // An address announced with a different disk ID is ignored.
    peers.learn_address(
        ReplicaId(2),
        contact("127.0.0.1:99", 99),
        ReplyTo::KnownDisk,
    );
    assert_eq!(peers.address(ReplicaId(2)).as_deref(), Some("127.0.0.1:22"));
    peers.learn_address(
        ReplicaId(2),
        contact("127.0.0.1:222", 12),
        ReplyTo::KnownDisk,
    );
    assert_eq!(
        peers.address(ReplicaId(2)).as_deref(),
        Some("127.0.0.1:222")
    );
    peers.set_members(logged());
    assert_eq!(
        peers.address(ReplicaId(2)).as_deref(),
        Some("127.0.0.1:222")
    );
}

#[tokio::test]
async fn non_member_sender_gets_replies_but_is_not_listed() {
    let peers = peers("127.0.0.1:2");
    peers.learn_address(ReplicaId(4), contact("127.0.0.1:4", 14), ReplyTo::KnownDisk);
    assert_eq!(peers.ids(), [ReplicaId(2)]);
    assert!(peers.recipient(ReplicaId(4)).is_some());
    for id in 100..200 {
        peers.learn_address(
            ReplicaId(id),
            contact("127.0.0.1:4", id),
            ReplyTo::KnownDisk,
        );
    }
    assert_eq!(peers.address_book().non_members.len(), NON_MEMBERS_MAX);
    let members = [(ReplicaId(199), contact("127.0.0.1:4", 199))];
    peers.set_members(members.into_iter());
    assert_eq!(peers.ids(), [ReplicaId(199)]);
    assert!(
        !peers
            .address_book()
            .non_members
            .contains_key(&ReplicaId(199))
    );
}

#[tokio::test]
async fn leader_with_an_unknown_disk_gets_replies() {
    let peers = peers("127.0.0.1:2");
    let recipient = |peers: &Peers| peers.recipient(ReplicaId(2)).map(|peer| peer.contact);
    // Replica 2 is the leader with a new disk, but this replica hasn't applied that membership
    // change yet.
    let new_contact = contact("127.0.0.1:99", 99);
    peers.learn_address(ReplicaId(2), new_contact.clone(), ReplyTo::AnyDisk);
    assert_eq!(recipient(&peers), Some(new_contact.clone()));
    assert_eq!(peers.address(ReplicaId(2)).as_deref(), Some("127.0.0.1:2"));
    // The known member announces its own address.
    let member = contact("127.0.0.1:2", 12);
    peers.learn_address(ReplicaId(2), member.clone(), ReplyTo::KnownDisk);
    assert_eq!(recipient(&peers), Some(member));
    // The membership change is eventually applied.
    peers.learn_address(ReplicaId(2), new_contact.clone(), ReplyTo::AnyDisk);
    peers.set_members([(ReplicaId(2), new_contact.clone())].into_iter());
    assert_eq!(recipient(&peers), Some(new_contact));
    assert!(peers.address_book().non_members.is_empty());
}
