//! Starting from the on-disk view cache while the registry is unavailable.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering;

use tempfile::TempDir;
use tokio::time::timeout;
use trimtab_client::{Balancer, Client, RequestErrorKind, ViewSource};
use trimtab_tests::eventually::{WAIT_TIMEOUT, until};
use trimtab_tests::instance::Instance;

use crate::registry::Registry;
use crate::watching::{call, plain};

fn caching_client(dir: &Path, registry: &Registry) -> Client {
    let client = Client::builder().cache_dir(dir.join("views"));
    client.endpoints(&registry.endpoint()).build().unwrap()
}

fn files(dir: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(dir.join("views")).into_iter().flatten();
    entries.map(|entry| entry.unwrap().path()).collect()
}

fn is_cached(dir: &Path) -> bool {
    let name = |path: &PathBuf| path.to_string_lossy().into_owned();
    files(dir)
        .iter()
        .map(name)
        .any(|name| name.ends_with(".view"))
}

/// Caches revision 10 of `catalog` from cluster 7, and returns the stopped registry.
async fn populate_cache(dir: &Path, instances: &[Instance]) -> Registry {
    let mut registry = Registry::start();
    registry.state.cluster.store(7, Ordering::SeqCst);
    registry.state.publish(plain(10, instances));
    let client = caching_client(dir, &registry);
    let balancer = client.service("catalog").connect().await.unwrap();
    assert_eq!(balancer.source(), Some(ViewSource::Registry));
    until("the view on disk", || is_cached(dir)).await;
    registry.kill();
    registry
}

fn has_view(balancer: &Balancer, revision: u64, source: ViewSource) -> bool {
    balancer.revision() == revision && balancer.source() == Some(source)
}

/// Asserts that no cached view is used. This isn't racy, because `pick` waits much longer for its
/// first view than it takes to read the cache.
async fn assert_has_no_view(client: &Client) {
    let picker = client.picker("catalog").connect_lazy().unwrap();
    let error = picker.pick().await.unwrap_err();
    assert_eq!(error.kind(), RequestErrorKind::NoInstance, "{error}");
    assert!(
        error.to_string().contains("has not responded yet"),
        "{error}"
    );
}

#[tokio::test]
async fn cached_view_is_used_until_the_registry_recovers() {
    let dir = TempDir::new().unwrap();
    let mut v1 = Instance::start_group("v1", 3);
    let mut registry = populate_cache(dir.path(), &v1).await;
    // One instance has died since the view was cached.
    v1[0].kill();

    let client = caching_client(dir.path(), &registry);
    let service = client.service("catalog").idempotent(true);
    let starting = service.connect();
    let balancer = timeout(WAIT_TIMEOUT, starting).await.unwrap().unwrap();
    assert!(has_view(&balancer, 10, ViewSource::Disk), "{balancer:?}");
    for _ in 0..100 {
        call(&balancer).await;
    }

    registry.state.request_log.lock().unwrap().clear();
    registry.restart();
    until("the same view, from the registry", || {
        has_view(&balancer, 10, ViewSource::Registry)
    })
    .await;
    // A cached view's revision is never sent as `known_revision`.
    assert_eq!(registry.state.subscribes()[0].known_revision, 0);
    until("the ack", || registry.state.acks("catalog") == [10]).await;
    registry.state.publish(plain(11, &v1[1..]));
    until("the live view", || {
        has_view(&balancer, 11, ViewSource::Registry)
    })
    .await;
    call(&balancer).await;
}

#[tokio::test]
async fn lazy_balancer_uses_the_cache_for_its_first_request() {
    let dir = TempDir::new().unwrap();
    let v1 = Instance::start_group("v1", 1);
    let registry = populate_cache(dir.path(), &v1).await;
    let client = caching_client(dir.path(), &registry);
    let balancer = client.service("catalog").connect_lazy().unwrap();
    call(&balancer).await;
    assert_eq!(balancer.source(), Some(ViewSource::Disk));
}

#[tokio::test]
async fn live_view_replaces_the_cached_one() {
    let dir = TempDir::new().unwrap();
    let v1 = Instance::start_group("v1", 1);
    let mut registry = populate_cache(dir.path(), &v1).await;
    registry.restart();
    registry.state.publish(plain(12, &v1));
    let client = caching_client(dir.path(), &registry);
    let balancer = client.service("catalog").connect().await.unwrap();
    assert!(
        has_view(&balancer, 12, ViewSource::Registry),
        "{balancer:?}"
    );

    // When a service is removed, the client deletes its cached view.
    registry.state.remove("catalog", 13);
    until("the deletion of the cached view", || !is_cached(dir.path())).await;
    registry.kill();
    let client = caching_client(dir.path(), &registry);
    assert_has_no_view(&client).await;
}

#[tokio::test]
async fn lagging_replica_does_not_replace_a_newer_cached_view() {
    let dir = TempDir::new().unwrap();
    let v1 = Instance::start_group("v1", 1);
    let mut registry = populate_cache(dir.path(), &v1).await;
    let client = caching_client(dir.path(), &registry);
    let balancer = client.service("catalog").connect().await.unwrap();
    registry.state.request_log.lock().unwrap().clear();
    registry.state.publish(plain(9, &v1));
    registry.restart();
    until("a subscription at the lagging replica", || {
        !registry.state.subscribes().is_empty()
    })
    .await;
    registry.state.publish(plain(10, &v1));
    until("the known revision from the registry", || {
        has_view(&balancer, 10, ViewSource::Registry)
    })
    .await;
    assert!(!registry.state.acks("catalog").contains(&9));
}

/// Revisions restart at 1 when a registry loses its data. The cache must not stop a newly started
/// client from accepting them.
#[tokio::test]
async fn cached_view_of_another_cluster_is_replaced_by_a_lower_revision() {
    let dir = TempDir::new().unwrap();
    let v1 = Instance::start_group("v1", 1);
    let mut registry = populate_cache(dir.path(), &v1).await;
    let client = caching_client(dir.path(), &registry);
    let balancer = client.service("catalog").connect().await.unwrap();
    assert!(has_view(&balancer, 10, ViewSource::Disk));

    registry.state.cluster.store(8, Ordering::SeqCst);
    registry.state.request_log.lock().unwrap().clear();
    registry.state.remove("catalog", 1);
    registry.restart();
    until("a subscription", || !registry.state.subscribes().is_empty()).await;
    // The new cluster has no instances yet, so requests still use the cached view.
    call(&balancer).await;
    registry.state.publish(plain(3, &v1));
    until("the new cluster's view", || {
        has_view(&balancer, 3, ViewSource::Registry)
    })
    .await;
    until("its ack", || registry.state.acks("catalog") == [3]).await;
}

/// A leftover file could resurrect a service on startup after the new cluster has removed it.
#[tokio::test]
async fn cached_view_of_a_replaced_cluster_is_removed() {
    let dir = TempDir::new().unwrap();
    let v1 = Instance::start_group("v1", 1);
    let mut registry = populate_cache(dir.path(), &v1).await;
    let old = files(dir.path()).pop().unwrap();
    registry.state.cluster.store(8, Ordering::SeqCst);
    registry.restart();
    let client = caching_client(dir.path(), &registry);
    let _balancer = client.service("catalog").connect().await.unwrap();
    until("only the view of the new cluster", || {
        !old.exists() && is_cached(dir.path())
    })
    .await;
}

#[tokio::test]
async fn corrupt_cache_file_is_ignored_and_replaced() {
    let dir = TempDir::new().unwrap();
    let v1 = Instance::start_group("v1", 1);
    let mut registry = populate_cache(dir.path(), &v1).await;
    let path = files(dir.path()).pop().unwrap();
    let whole = fs::read(&path).unwrap();
    let mut flipped = whole.clone();
    flipped[whole.len() / 2] ^= 4;
    let bad: [&[u8]; 4] = [b"", b"hello", &whole[..whole.len() - 1], &flipped];
    for bytes in bad {
        fs::write(&path, bytes).unwrap();
        let client = caching_client(dir.path(), &registry);
        assert_has_no_view(&client).await;
    }
    // Once the registry is back, its view overwrites the corrupt file.
    registry.restart();
    let client = caching_client(dir.path(), &registry);
    client.service("catalog").connect().await.unwrap();
    until("a valid cache file", || {
        fs::read(&path).unwrap().len() == whole.len()
    })
    .await;
}

#[tokio::test]
async fn cache_of_another_registry_is_neither_used_nor_removed() {
    let dir = TempDir::new().unwrap();
    let v1 = Instance::start_group("v1", 1);
    let _gone = populate_cache(dir.path(), &v1).await;
    let mut elsewhere = Registry::start();
    elsewhere.kill();
    let client = caching_client(dir.path(), &elsewhere);
    assert_has_no_view(&client).await;
    let kept = files(dir.path()).pop().unwrap();
    elsewhere.state.cluster.store(8, Ordering::SeqCst);
    elsewhere.state.publish(plain(3, &v1));
    elsewhere.restart();
    let _balancer = client.service("catalog").connect().await.unwrap();
    until("the views of both", || files(dir.path()).len() == 2).await;
    assert!(kept.exists());
}

#[tokio::test]
async fn requests_succeed_with_an_unwritable_cache_directory() {
    let dir = TempDir::new().unwrap();
    fs::write(
        dir.path().join("views"),
        "a file where the directory should be",
    )
    .unwrap();
    let registry = Registry::start();
    let v1 = Instance::start_group("v1", 1);
    registry.state.publish(plain(10, &v1));
    let client = caching_client(dir.path(), &registry);
    let balancer = client.service("catalog").connect().await.unwrap();
    call(&balancer).await;
    registry.state.publish(plain(11, &v1));
    until("the next view", || balancer.revision() == 11).await;
}
