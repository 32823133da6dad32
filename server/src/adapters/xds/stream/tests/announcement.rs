//! Tests that new clusters are announced to grpc-go before they receive traffic.

use super::caller::{Caller, ClientKind};
use super::{START, publish, synced_client, weights};
use crate::adapters::xds::stream::Stream;
use crate::callers::views::fallback::testing::Catalog;

/// Advances by one message, letting the replica respond as early as possible.
fn step(caller: &mut Caller) -> bool {
    caller.respond(START) || caller.send(START) || caller.receive()
}

#[test]
fn reconnect_at_any_step_causes_no_failures_or_early_acks() {
    let switch: &[_] = &[("v2", 10_000)];
    let canary: &[_] = &[("v1", 9_900), ("v2", 100)];
    for (target, breaks_at) in (0..30).flat_map(|at| [(switch, at), (canary, at)]) {
        let mut catalog = Catalog::with(&[("v1", 1)]);
        catalog.register_with_tls("v2", "v2-0", "127.0.0.1:5000", 100);
        let mut caller = synced_client(ClientKind::Go, &catalog);
        catalog.set_weights(target);
        publish(&mut caller, START, &catalog);
        let revision = catalog.view().revision.0;
        for at in 0..100 {
            if at == breaks_at {
                caller.reconnect(Stream::default());
                caller.send(START);
                publish(&mut caller, START, &catalog);
            }
            step(&mut caller);
            assert!(
                caller.can_call() && !caller.has_failed_requests,
                "{breaks_at}"
            );
            let calls_v2 = caller.route.keys().any(|name| name.contains("/v2/"));
            assert!(calls_v2 || caller.acked_revision < revision, "{breaks_at}");
        }
        assert_eq!(caller.acked_revision, revision, "{breaks_at}");
    }
}

#[test]
fn rollback_succeeds_at_any_step_of_a_switch() {
    for steps in 0..30 {
        let mut catalog = Catalog::with(&[("v1", 1), ("v2", 1)]);
        let mut caller = synced_client(ClientKind::Go, &catalog);
        catalog.set_weights(&[("v2", 10_000)]);
        publish(&mut caller, START, &catalog);
        for _ in 0..steps {
            step(&mut caller);
        }
        catalog.roll_back("v2");
        publish(&mut caller, START, &catalog);
        caller.settle(START);
        assert!(!caller.has_failed_requests, "{steps}");
        assert_eq!(weights(&caller), [("catalog/v1", 10_000)]);
        assert_eq!(Vec::from_iter(caller.clusters.keys()), ["catalog/v1"]);
        assert_eq!(caller.acked_revision, catalog.view().revision.0);
    }
}

#[test]
fn reconnect_never_sends_all_traffic_to_canary() {
    let mut catalog = Catalog::with(&[("v1", 1), ("v2", 1), ("v3", 1)]);
    catalog.set_weights(&[("v1", 9_900), ("v2", 100)]);
    let mut caller = synced_client(ClientKind::Go, &catalog);
    catalog.set_weights(&[("v3", 9_900), ("v2", 100)]);
    caller.reconnect(Stream::default());
    caller.send(START);
    publish(&mut caller, START, &catalog);
    for _ in 0..100 {
        step(&mut caller);
        assert_eq!(weights(&caller).len(), 2);
    }
    assert_eq!(caller.acked_revision, catalog.view().revision.0);
}
