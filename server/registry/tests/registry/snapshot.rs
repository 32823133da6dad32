//! Tests that snapshots are complete and immutable, and that inconsistent ones are rejected.

use std::collections::{BTreeMap, BTreeSet};

use proptest::collection::{btree_map, vec};
use proptest::{prop_assert_eq, proptest};
use trimtab_registry::command::Adjustment;
use trimtab_registry::instance::{InstanceSpec, Metadata};
use trimtab_registry::snapshot::Snapshot;
use trimtab_registry::state::Registry;

use crate::world::*;

/// Returns a registry that contains every kind of state.
pub(crate) fn full_world() -> World {
    let mut world = World::with(&[("v1", 2), ("v2", 2)]);
    world.shift(canary("v2", 1_000)).unwrap();
    world.shift(switch("v2")).unwrap();
    world.rollback().unwrap();
    let lease = world.lease("s", "v2-0");
    world.apply(&suspect(vec![lease])).unwrap();
    world
        .apply(&adjust("s", "v1-0", Adjustment::Drain(None)))
        .unwrap();
    world.add_instances("ending", "v1", 1);
    world.apply(&teardown("ending", "v1", forced())).unwrap();
    let revoked = revoke("spiffe://trimtab/service/cart", false);
    world.apply(&revoked).unwrap();
    world.register("rolling", "v1", "old");
    world.register("rolling", "v2", "new");
    world
        .apply(&crate::rollout::start(&[("rolling", "v2")]))
        .unwrap();
    let pods = vec![crate::sources::ready("v1", "pod")];
    world.send(crate::sources::set("prod", "synced", pods));
    world
}

pub(crate) fn encode(registry: &Registry) -> Vec<u8> {
    let bytes: Vec<u8> = registry.snapshot().encode().flatten().collect();
    bytes
}

fn decode(bytes: &[u8]) -> Option<Registry> {
    let snapshot = Snapshot::decode(bytes.to_vec().into()).ok()?;
    Registry::restore(snapshot).ok()
}

#[test]
fn restored_snapshot_equals_the_registry() {
    let world = full_world();
    assert_eq!(decode(&encode(&world.registry)), Some(world.registry));
}

#[test]
fn empty_registry_is_restored() {
    assert_eq!(decode(&encode(&Registry::new())), Some(Registry::new()));
}

/// Identical attributes are stored once in memory, so that 100,000 instances don't need 100,000
/// copies.
#[test]
fn instances_share_their_attributes() {
    let world = full_world();
    let restored = decode(&encode(&world.registry)).unwrap();
    for registry in [&world.registry, &restored] {
        let service = registry.service(&service("s")).unwrap();
        let mut copies = BTreeMap::new();
        for instance in service.instances() {
            let alike = (instance.group(), instance.zone(), instance.metadata());
            let kept = std::ptr::from_ref(instance.group());
            assert_eq!(*copies.entry(alike).or_insert(kept), kept);
        }
        assert!(copies.len() < service.instances().len());
    }
}

fn with_metadata(id: &str, pairs: BTreeMap<String, String>) -> InstanceSpec {
    InstanceSpec {
        metadata: Metadata::new(pairs).unwrap(),
        ..spec("v1", id)
    }
}

#[test]
fn instances_with_unique_metadata_share_their_other_attributes() {
    let mut world = World::with(&[]);
    let image = "x".repeat(500);
    for number in 0..100 {
        let pod = format!("pod-{number}");
        let pairs = [("image".into(), image.clone()), ("pod".into(), pod.clone())];
        let spec = with_metadata(&pod, pairs.into());
        world.apply(&register_spec("s", spec)).unwrap();
    }
    let bytes = encode(&world.registry);
    assert!(bytes.len() < 100 * image.len() / 4, "{}", bytes.len());
    for registry in [&world.registry, &decode(&bytes).unwrap()] {
        let instances = registry.service(&service("s")).unwrap().instances();
        let copies = instances.map(|instance| std::ptr::from_ref(instance.group()));
        // The first instance keeps its own copy, because there was nothing to share with when it
        // registered.
        assert_eq!(copies.collect::<BTreeSet<_>>().len(), 2);
    }
}

proptest! {
    /// Uses only a few keys and values, so that instances' metadata overlaps in many ways.
    #[test]
    fn each_instance_keeps_exactly_its_metadata(
        registered in vec(("i[0-5]", btree_map("[a-d]", "x{0,2}", 0..4)), 1..30),
    ) {
        let mut world = World::with(&[]);
        for (id, pairs) in &registered {
            world.apply(&register_spec("s", with_metadata(id, pairs.clone()))).unwrap();
        }
        let restored = decode(&encode(&world.registry)).unwrap();
        prop_assert_eq!(&restored, &world.registry);
        for (id, pairs) in BTreeMap::from_iter(registered) {
            let found = restored.service(&service("s")).unwrap().instance(&instance(&id));
            let metadata = found.unwrap().metadata();
            let expected = pairs.iter().map(|(key, value)| (&**key, &**value));
            prop_assert_eq!(Vec::from_iter(metadata.iter()), Vec::from_iter(expected));
        }
    }
}

#[test]
fn snapshot_does_not_change_with_the_registry() {
    let mut world = full_world();
    let snapshot = world.registry.snapshot();
    let encode = |snapshot: &Snapshot| {
        let bytes: Vec<u8> = snapshot.clone().encode().flatten().collect();
        bytes
    };
    let before = encode(&snapshot);
    world.redeploy(canary("v2", 2_000)).unwrap();
    world.register("new", "v1", "a");
    assert_eq!(encode(&snapshot), before);
    assert_ne!(encode(&world.registry.snapshot()), before);
}

/// Storage checksums may miss some corruption, so a snapshot with a flipped bit must either be
/// rejected or decode to a valid registry.
#[test]
fn corrupted_snapshot_is_rejected_or_still_valid() {
    let good = encode(&full_world().registry);
    let mut rejected = 0;
    for at in 0..good.len() {
        let mut bad = good.clone();
        bad[at] ^= 1;
        match decode(&bad) {
            None => rejected += 1,
            Some(registry) => assert_eq!(decode(&encode(&registry)), Some(registry)),
        }
    }
    assert!(rejected > 100, "{rejected} of {}", good.len());
    assert_eq!(decode(&good[..good.len() - 1]), None);
}

#[test]
fn revision_after_the_snapshot_is_rejected() {
    let world = full_world();
    let mut early = encode(&world.registry);
    // The applied index is the first field of the first message, and fits in one byte here.
    assert_eq!(u64::from(early[3]), world.registry.applied().index);
    early[3] -= 1;
    let snapshot = Snapshot::decode(early.into()).unwrap();
    let error = Registry::restore(snapshot).unwrap_err().to_string();
    assert!(error.contains("refers to future revision"), "{error}");
}
