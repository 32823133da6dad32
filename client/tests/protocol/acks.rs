//! Ack timing and coalescing.

use std::time::Duration;

use prost::Message;
use rand::SeedableRng;
use rand::rngs::SmallRng;
use trimtab_proto::digest;
use trimtab_proto::v1::watch_request::Kind as RequestKind;
use trimtab_proto::v1::watch_response::Kind as ResponseKind;
use trimtab_proto::v1::{Route, View, ViewDelta, ViewUpdate, WatchResponse, Welcome};
use trimtab_tests::simulated_caller::Caller;

const SERVICE: &str = "catalog";

fn view(revision: u64) -> View {
    View {
        service: SERVICE.into(),
        revision,
        // The registry always sends a route, and the digest covers it.
        route: Some(Route::default()),
        ..View::default()
    }
}

fn delta(revision: u64, ack_after_ms: u32) -> ResponseKind {
    ResponseKind::Delta(ViewDelta {
        service: SERVICE.into(),
        from_revision: revision - 1,
        revision,
        digest: digest::view(&view(revision)),
        ack_after_ms,
        ..ViewDelta::default()
    })
}

fn full_view(revision: u64) -> ResponseKind {
    let bytes = view(revision).encode_to_vec();
    ResponseKind::View(ViewUpdate {
        service: SERVICE.into(),
        revision,
        checksum: trimtab_proto::checksum(&bytes),
        view: bytes.into(),
    })
}

/// Delivers and applies `response`, or fires the timer if it's `None`. Returns the revisions that
/// the caller acknowledges as a result.
fn take(caller: &mut Caller, at_ms: u64, response: Option<ResponseKind>) -> Vec<u64> {
    let mut rng = SmallRng::seed_from_u64(1);
    let now = Duration::from_millis(at_ms);
    match response {
        Some(kind) => {
            receive(caller, now, kind);
            caller.apply_view(SERVICE, now, &mut rng);
            caller.acknowledge(SERVICE, caller.used(SERVICE));
        }
        None => caller.on_timeout(now, &mut rng).unwrap(),
    }
    sent_acks(caller)
}

fn receive(caller: &mut Caller, now: Duration, kind: ResponseKind) {
    let is_accepted = accepts(caller, now, kind);
    assert!(is_accepted);
}

fn accepts(caller: &mut Caller, now: Duration, kind: ResponseKind) -> bool {
    let response = WatchResponse {
        kind: Some(kind),
        possibly_stale: false,
    };
    let mut rng = SmallRng::seed_from_u64(1);
    caller.on_response(now, response, &mut rng).is_ok()
}

fn sent_acks(caller: &mut Caller) -> Vec<u64> {
    let sent = std::iter::from_fn(|| caller.next_request());
    let acks = sent.filter_map(|request| match request.kind {
        Some(RequestKind::Ack(ack)) => Some(ack.revision),
        _ => None,
    });
    acks.collect()
}

#[test]
fn acks_are_delayed_and_coalesced_as_the_registry_requests() {
    let mut caller = Caller::new("web-1", "", &[SERVICE], 1).unwrap();
    caller.open(Duration::ZERO);
    take(
        &mut caller,
        0,
        Some(ResponseKind::Welcome(Welcome::default())),
    );
    assert_eq!(take(&mut caller, 10, Some(full_view(1))), [1]);
    assert_eq!(take(&mut caller, 20, Some(delta(2, 0))), [2]);

    assert_eq!(take(&mut caller, 100, Some(delta(3, 50))), [0; 0]);
    assert_eq!(take(&mut caller, 140, Some(delta(4, 50))), [0; 0]);
    assert_eq!(caller.next_timeout(), Some(Duration::from_millis(150)));
    assert_eq!(take(&mut caller, 150, None), [4]);
}

#[test]
fn pending_ack_does_not_delay_a_more_urgent_one() {
    let mut caller = Caller::new("web-1", "", &[SERVICE], 1).unwrap();
    caller.open(Duration::ZERO);
    take(
        &mut caller,
        0,
        Some(ResponseKind::Welcome(Welcome::default())),
    );
    assert_eq!(take(&mut caller, 0, Some(full_view(1))), [1]);

    assert_eq!(take(&mut caller, 100, Some(delta(2, 2_500))), [0; 0]);
    assert_eq!(take(&mut caller, 200, Some(delta(3, 250))), [0; 0]);
    assert_eq!(take(&mut caller, 450, None), [3]);

    assert_eq!(take(&mut caller, 500, Some(delta(4, 2_500))), [0; 0]);
    assert_eq!(take(&mut caller, 600, Some(full_view(5))), [5]);
}

#[test]
fn old_cluster_revision_is_not_acknowledged_after_a_restore() {
    let mut caller = Caller::new("web-1", "", &[SERVICE], 1).unwrap();
    let welcome = |cluster_id, restored_from| {
        ResponseKind::Welcome(Welcome {
            cluster_id,
            restored_from,
            ..Welcome::default()
        })
    };
    caller.open(Duration::ZERO);
    take(&mut caller, 0, Some(welcome(1, 0)));
    assert_eq!(take(&mut caller, 0, Some(full_view(5))), [5]);

    caller.open(Duration::ZERO);
    let is_accepted = accepts(&mut caller, Duration::ZERO, welcome(2, 1));
    assert!(!is_accepted, "another endpoint may have cluster 1");
    caller.open(Duration::from_secs(1));
    receive(&mut caller, Duration::ZERO, welcome(2, 1));
    receive(&mut caller, Duration::ZERO, full_view(1));
    // The picker is still on the old cluster's revision 5.
    caller.acknowledge(SERVICE, caller.used(SERVICE));
    assert_eq!(sent_acks(&mut caller), [0; 0]);
}

/// Callers must be able to recover after a compromised replica sends an inflated revision.
#[test]
fn first_view_from_an_up_to_date_replica_overrides_a_higher_revision() {
    let mut caller = Caller::new("web-1", "", &[SERVICE], 1).unwrap();
    let open = |caller: &mut Caller, is_current| {
        caller.open(Duration::ZERO);
        let welcome = Welcome {
            is_current,
            ..Welcome::default()
        };
        take(caller, 0, Some(ResponseKind::Welcome(welcome)));
    };
    open(&mut caller, true);
    take(&mut caller, 0, Some(full_view(1_000)));
    open(&mut caller, false);
    take(&mut caller, 0, Some(full_view(5)));
    assert_eq!(caller.used(SERVICE), 1_000);

    open(&mut caller, true);
    assert_eq!(take(&mut caller, 0, Some(full_view(5))), [5]);
    take(&mut caller, 0, Some(full_view(4)));
    assert_eq!(caller.used(SERVICE), 5);
}
