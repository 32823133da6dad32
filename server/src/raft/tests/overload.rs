//! Tests that an overloaded replica sheds new client requests but completes everything else.

use std::pin::pin;

use futures_util::FutureExt as _;
use futures_util::future::join_all;
use tokio::task::yield_now;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use trimtab_registry::cluster_version::SUPPORTED;
use trimtab_registry::command::{Command, ExpireLeases};
use trimtab_registry::outcome::Outcome;
use trimtab_registry::state::Registry;

use super::super::error::ProposeError;
use super::super::testing::register;
use super::recorder::{WAIT_TIMEOUT, wait_for_status};
use super::single_replica::start_in;
use crate::raft::request::Priority;

/// Returns an expiry command with no leases.
fn expire_leases() -> Command {
    Command::ExpireLeases(ExpireLeases::default())
}

#[tokio::test(flavor = "multi_thread")]
async fn full_queue_rejects_clients_but_admits_expiries_and_operators() {
    let directory = tempfile::tempdir().expect("tempdir");
    let (handle, recorder) = start_in(directory.path());
    wait_for_status(&handle, |status| status.is_caught_up_leader).await;
    let resume = recorder.block();
    let first = handle.clone();
    let first = tokio::spawn(async move { first.propose(register("catalog", "first")).await });
    // The Raft thread is blocked on the first change, so these reads fill its queue.
    while handle.check_capacity().is_ok() {
        let reader = handle.clone();
        tokio::spawn(async move { reader.read_barrier().await });
        yield_now().await;
    }
    let rejected = handle.propose(register("catalog", "late")).await;
    assert!(
        matches!(rejected, Err(ProposeError::Overloaded { .. })),
        "{rejected:?}"
    );
    let rejected = handle.revision(Priority::Normal).await;
    assert!(matches!(rejected, Err(ProposeError::Overloaded { .. })));
    let lessor = handle.clone();
    let expiry = tokio::spawn(async move { lessor.propose_expiry(&expire_leases()).await });
    // Poll both once so that they're enqueued while the queue is full.
    let mut change = pin!(handle.propose(Command::SetClusterVersion(SUPPORTED)));
    let mut revision = pin!(handle.revision(Priority::High));
    let early = (
        change.as_mut().now_or_never(),
        revision.as_mut().now_or_never(),
    );
    assert!(matches!(early, (None, None)), "{early:?}");

    resume.send(()).expect("it waits");
    change.await.expect("is applied");
    revision.await.expect("has a result");
    let expiry = timeout(WAIT_TIMEOUT, expiry).await.expect("is accepted");
    let expiry = expiry.expect("no panic");
    assert!(
        matches!(expiry, Ok(Outcome::LeasesExpired(_))),
        "{expiry:?}"
    );
    first.await.expect("no panic").expect("is applied");
    let again = handle.propose(register("catalog", "late")).await;
    assert!(again.is_ok(), "{again:?}");
    assert!(handle.check_capacity().is_ok());
    handle.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn slow_reads_do_not_hold_up_a_change() {
    let directory = tempfile::tempdir().expect("tempdir");
    let (handle, _) = start_in(directory.path());
    wait_for_status(&handle, |status| status.is_caught_up_leader).await;
    let changed = CancellationToken::new();
    let runtime = tokio::runtime::Handle::current();
    let reads: Vec<_> = (0..10)
        .map(|_| {
            let (handle, changed) = (handle.clone(), changed.clone());
            let runtime = runtime.clone();
            let read = move |_: &Registry| runtime.block_on(changed.cancelled());
            tokio::spawn(async move { handle.read(read).await })
        })
        .collect();
    handle
        .propose(register("catalog", "i1"))
        .await
        .expect("is applied while they read");
    changed.cancel();
    for read in join_all(reads).await {
        read.expect("no panic").expect("has a result");
    }
    handle.shutdown().await;
}
