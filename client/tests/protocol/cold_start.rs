//! Clients that start while the registry is unavailable. They use the views that an earlier client
//! cached on disk.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering;

use tempfile::TempDir;
use tokio::time::timeout;
use trimtab_client::{Balancer, Client, Error, ViewSource};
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

/// Starts a registry with cluster id 7, and a client that caches revision 10 of `catalog`. Then
/// stops both.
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

/// A pick waits for the first view far longer than the client needs to read its cache.
async fn assert_has_no_view(client: &Client) {
    let picker = client.service("catalog").connect_picker_lazy().unwrap();
    let error = picker.pick().await.unwrap_err();
    assert!(matches!(error, Error::NoInstance { .. }), "{error}");
    assert!(
        error.to_string().contains("has not answered yet"),
        "{error}"
    );
}

#[tokio::test]
async fn calls_succeed_from_the_disk_until_the_registry_is_back() {
    let dir = TempDir::new().unwrap();
    let mut v1 = Instance::start_group("v1", 3);
    let mut registry = populate_cache(dir.path(), &v1).await;
    // An instance of the cached view has ended since.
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
    // The client does not send the revision of the cached view.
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
async fn first_call_of_a_lazy_balancer_uses_the_cache() {
    let dir = TempDir::new().unwrap();
    let v1 = Instance::start_group("v1", 1);
    let registry = populate_cache(dir.path(), &v1).await;
    let client = caching_client(dir.path(), &registry);
    let balancer = client.service("catalog").connect_lazy().unwrap();
    call(&balancer).await;
    assert_eq!(balancer.source(), Some(ViewSource::Disk));
}

#[tokio::test]
async fn view_of_the_registry_replaces_the_cached_one() {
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

/// The registry lost its data, so its revisions start at 1 again. A client that starts now uses the
/// new views, as it would without a cache.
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
    // The new cluster has no instances yet. Calls still use the cached view.
    call(&balancer).await;
    registry.state.publish(plain(3, &v1));
    until("the new cluster's view", || {
        has_view(&balancer, 3, ViewSource::Registry)
    })
    .await;
    until("its ack", || registry.state.acks("catalog") == [3]).await;
}

/// Otherwise a process would start with it after the new cluster has removed the service.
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
async fn damaged_cache_file_fails_no_start() {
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
    // The client uses the view of the registry, and replaces the damaged file.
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
async fn unwritable_cache_directory_fails_no_call() {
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
