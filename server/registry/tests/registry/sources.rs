//! Tests for instances synced from a source: diffing, namespaces, teardown and recovery.

use trimtab_registry::command::{
    Adjustment, AllowSource, Change, Command, KnownRoute, KnownService, RemoveSource,
    SyncInstances, SyncedInstance,
};
use trimtab_registry::event::Event;
use trimtab_registry::instance::{DeclaredStatus, Metadata, Status};
use trimtab_registry::name::Address;
use trimtab_registry::outcome::Outcome;
use trimtab_registry::rejection::Rejection;
use trimtab_registry::source::SourceNamespace;
use trimtab_registry::text::Reason;
use trimtab_registry::timestamp::Timestamp;

use crate::properties::round_trip;
use crate::registration::{known, register_with_route};
use crate::world::*;

pub(crate) fn pod(group_name: &str, id: &str, status: Status) -> SyncedInstance {
    let spec = spec(group_name, id);
    SyncedInstance {
        id: spec.id,
        group: spec.group,
        address: spec.address,
        zone: spec.zone,
        capacity: spec.capacity,
        metadata: spec.metadata,
        status,
        tls_identity: None,
        namespace: "shop".parse().unwrap(),
        workload: format!("deployment/{group_name}").parse().unwrap(),
        last_exit: None,
        reason: Reason::default(),
    }
}

pub(crate) fn ready(group_name: &str, id: &str) -> SyncedInstance {
    pod(group_name, id, Status::Ready)
}

fn in_test_namespace(group_name: &str, id: &str) -> SyncedInstance {
    SyncedInstance {
        namespace: "test".parse().unwrap(),
        ..ready(group_name, id)
    }
}

pub(crate) fn set(source: &str, service_name: &str, put: Vec<SyncedInstance>) -> SyncInstances {
    SyncInstances {
        term: TERM,
        source: source.parse().unwrap(),
        service: service(service_name),
        put,
        remove: Vec::new(),
        known: None,
        identity: Default::default(),
        at: Timestamp::from_millis(1_700_000_000_000),
    }
}

pub(crate) fn allow(service_name: &str, namespace: &str, deny: bool, change: Change) -> Command {
    let (source, namespace) = namespace.split_once('/').unwrap();
    Command::AllowSource(AllowSource {
        service: service(service_name),
        from: SourceNamespace {
            source: source.parse().unwrap(),
            namespace: namespace.parse().unwrap(),
        },
        deny,
        change,
    })
}

pub(crate) fn remove_source(source: &str, change: Change) -> Command {
    let source = source.parse().unwrap();
    Command::RemoveSource(RemoveSource {
        source,
        namespace: None,
        change,
    })
}

/// Returns the state that a source reports after the registry loses its data, with v2 at 100%.
pub(crate) fn lost() -> KnownService {
    KnownService {
        route: KnownRoute {
            rolled_back: vec![group("v3")],
            ..known(9, 500, &[("v2", 10_000)])
        },
        namespaces: vec!["shop".parse().unwrap()],
        retiring: vec![group("v1")],
    }
}

impl World {
    /// Syncs a full instance set, and returns whether anything changed and which IDs were rejected.
    pub(crate) fn send(&mut self, complete: SyncInstances) -> (bool, Vec<String>) {
        let (mut any_changed, mut all_rejected) = (false, Vec::new());
        for part in self.registry.plan_sync(complete) {
            let command = Command::SyncInstances(part);
            assert!(command.encode().len() < 512 << 10);
            let Ok(Outcome::Synced {
                changed, rejected, ..
            }) = self.apply(&command)
            else {
                panic!("unexpected outcome");
            };
            any_changed |= changed;
            all_rejected.extend(rejected.iter().map(|(id, _)| id.to_string()));
        }
        (any_changed, all_rejected)
    }

    /// Syncs `pods` from source "a" to service "s", and returns the rejected IDs.
    fn sync(&mut self, pods: Vec<SyncedInstance>) -> Vec<String> {
        self.send(set("a", "s", pods)).1
    }

    fn ids(&self) -> Vec<&str> {
        let instances = self.registry.service(&service("s")).unwrap().instances();
        instances.map(|instance| instance.id().as_str()).collect()
    }

    fn is_guessed(&self) -> bool {
        let found = self.registry.service(&service("s"));
        found.unwrap().is_route_guessed()
    }
}

#[test]
fn only_the_difference_is_written_and_an_equal_set_changes_nothing() {
    let mut world = World::default();
    let pods = vec![ready("v1", "a"), ready("v1", "b"), ready("v1", "c")];
    world.sync(pods.clone());
    assert_eq!(world.weights("s"), "v1=10000");
    let is_granted = |event: &Event| matches!(event, Event::LeaseGranted { .. });
    assert!(!world.events.iter().any(is_granted));
    assert_eq!(world.send(set("a", "s", pods)), (false, Vec::new()));

    let next = vec![ready("v1", "a"), pod("v1", "b", Status::Suspect)];
    let parts = world.registry.plan_sync(set("a", "s", next.clone()));
    assert_eq!(parts[0].put, next[1..]);
    assert_eq!(parts[0].remove, [instance("c")]);
    world.sync(next);
    assert_eq!(world.ids(), ["a", "b"]);
    assert_eq!(world.status("s", "b"), Some(Status::Suspect));
}

#[test]
fn long_reasons_count_toward_the_batch_size() {
    let pods = (0..2_000).map(|number| SyncedInstance {
        reason: Reason::parse(&"x".repeat(512)).unwrap(),
        ..pod("v1", &format!("i{number}"), Status::Suspect)
    });
    let world = World::default();
    for part in world.registry.plan_sync(set("a", "s", pods.collect())) {
        assert!(Command::SyncInstances(part).encode().len() < 512 << 10);
    }
}

#[test]
fn large_sync_is_split_but_treated_as_one_set() {
    let metadata = Metadata::new([("key".to_owned(), "x".repeat(500))].into()).unwrap();
    let large = |number: usize| SyncedInstance {
        metadata: metadata.clone(),
        address: Address::parse(&format!("127.0.0.1:{}", number + 1)).unwrap(),
        ..ready(
            if number < 1_999 { "v1" } else { "v2" },
            &format!("i{number}"),
        )
    };
    let mut world = World::default();
    assert!(world.sync((0..2_000).map(large).collect()).is_empty());
    assert!(world.registry.applied().index > 1);
    assert_eq!(world.ids().len(), 2_000);
    assert!(world.is_guessed());
}

#[test]
fn service_belongs_to_its_first_namespace_until_it_is_forgotten() {
    let mut world = World::default();
    assert_eq!(
        world.sync(vec![ready("v1", "a"), in_test_namespace("v1", "t")]),
        ["t"]
    );
    assert_eq!(world.send(set("b", "s", vec![ready("v1", "b")])).1, ["b"]);
    assert_eq!(world.sync(vec![in_test_namespace("v1", "t")]), ["t"]);
    assert!(world.ids().is_empty());
    world.apply(&forget(&["s"])).unwrap();
    assert!(world.sync(vec![in_test_namespace("v1", "t")]).is_empty());
}

#[test]
fn existing_service_takes_instances_of_a_namespace_only_while_it_is_allowed() {
    let mut world = World::with(&[("v1", 1)]);
    assert_eq!(world.sync(vec![ready("v1", "a")]), ["a"]);
    world.apply(&allow("s", "a/shop", false, change())).unwrap();
    assert!(world.sync(vec![ready("v1", "a")]).is_empty());
    world.apply(&allow("s", "a/shop", true, change())).unwrap();
    assert_eq!(world.ids(), ["v1-0"]);
    assert_eq!(world.sync(vec![ready("v1", "a")]), ["a"]);
}

#[test]
fn sources_and_leases_cannot_modify_each_others_instances() {
    let mut world = World::with(&[("v1", 1)]);
    for namespace in ["a/shop", "b/shop"] {
        world
            .apply(&allow("s", namespace, false, change()))
            .unwrap();
    }
    world.send(set("b", "s", vec![ready("v1", "b")]));
    let stolen = ["b", "v1-0"].map(|id| pod("v1", id, Status::Draining));
    assert_eq!(world.sync(stolen.into()), ["b", "v1-0"]);
    let mut removal = set("a", "s", Vec::new());
    removal.remove = vec![instance("b"), instance("v1-0")];
    world.apply(&Command::SyncInstances(removal)).unwrap();

    let lease = world.lease("s", "b");
    let taken = world.rejected(&register("s", "v1", "b"));
    assert!(matches!(taken, Rejection::IdTaken { .. }));
    world.rejected(&set_status(lease.clone(), DeclaredStatus::Draining));
    world.apply(&suspect(vec![lease.clone()])).unwrap();
    world.apply(&deregister(lease)).unwrap();
    for id in ["b", "v1-0"] {
        assert_eq!(world.status("s", id), Some(Status::Ready));
    }
}

#[test]
fn sync_from_an_earlier_term_is_rejected() {
    let mut late = set("a", "s", vec![ready("v1", "a")]);
    late.term -= 1;
    let rejected = World::default().rejected(&Command::SyncInstances(late));
    assert_eq!(rejected, Rejection::LeaderChanged);
}

#[test]
fn torn_down_group_drains_until_its_last_instance_is_gone() {
    let mut world = World::default();
    world.sync(vec![ready("v2", "new"), ready("v1", "old")]);
    let outcome = world.apply(&teardown("s", "v1", change())).unwrap();
    let Outcome::TornDown {
        instances: 0,
        warnings,
        ..
    } = outcome
    else {
        panic!("{outcome:?}");
    };
    assert!(
        warnings[0]
            .text
            .ends_with("until you delete deployment/v1 in a/shop")
    );
    assert_eq!(world.status("s", "old"), Some(Status::Draining));

    world.sync(vec![ready("v2", "new"), ready("v1", "replacement")]);
    assert_eq!(world.groups("s"), "v1:RETIRING v2:ACTIVE");
    assert_eq!(world.status("s", "replacement"), Some(Status::Draining));
    world.sync(vec![ready("v2", "new")]);
    assert_eq!(world.groups("s"), "v2:ACTIVE");
}

#[test]
fn drain_by_an_operator_stays_when_the_source_changes_the_status() {
    let mut world = World::default();
    world.sync(vec![ready("v1", "a"), pod("v1", "b", Status::Starting)]);
    let drain = adjust("s", "b", Adjustment::Drain(None));
    world.apply(&drain).unwrap();
    world.sync(vec![ready("v1", "a"), ready("v1", "b")]);
    assert_eq!(world.status("s", "b"), Some(Status::Draining));
}

#[test]
fn route_for_several_groups_is_a_guess_until_an_operator_confirms_it() {
    let mut world = World::default();
    world.sync(vec![ready("v2", "b"), ready("v1", "a")]);
    assert_eq!(world.weights("s"), "v2=10000");
    assert!(world.is_guessed());
    world.shift(switch("v2")).unwrap();
    assert!(!world.is_guessed());

    let mut world = World::default();
    world.sync(vec![ready("v1", "a")]);
    world.sync(vec![ready("v1", "a"), ready("v2", "b")]);
    assert!(!world.is_guessed());
}

#[test]
fn empty_registry_gets_route_rollbacks_teardowns_and_namespaces_from_the_source() {
    let pods = vec![
        in_test_namespace("v0", "t"),
        ready("v1", "a"),
        ready("v2", "b"),
        ready("v3", "c"),
    ];
    let report = SyncInstances {
        known: Some(Box::new(lost())),
        ..set("a", "s", pods)
    };
    // A leased instance may register before the source reconnects.
    let mut second = World::default();
    let first = register_with_route("v2", "machine", lost().route);
    second.apply(&first).unwrap();
    for mut world in [World::default(), second] {
        let mut report = report.clone();
        let found = world.registry.service(&service("s"));
        report.at = found.map_or(Timestamp::UNIX_EPOCH, |found| {
            found.history().next().unwrap().at
        });
        assert_eq!(world.send(report).1, ["t"]);
        assert_eq!(world.groups("s"), "v1:RETIRING v2:ACTIVE v3:ROLLED_BACK");
        assert_eq!(world.status("s", "a"), Some(Status::Draining));
        assert!(!world.is_guessed());
        assert_eq!(round_trip(&world.registry), world.registry);
    }
}

#[test]
fn recovery_report_grants_no_access_to_an_existing_service() {
    let mut world = World::with(&[("v1", 1)]);
    let forged = SyncInstances {
        known: Some(Box::new(lost())),
        ..set("a", "s", vec![ready("v2", "b")])
    };
    assert_eq!(world.send(forged), (false, vec!["b".to_owned()]));
    assert_eq!(world.weights("s"), "v1=10000");
}

#[test]
fn late_report_does_not_undo_a_denial() {
    let report = SyncInstances {
        known: Some(Box::new(lost())),
        ..set("a", "s", vec![ready("v2", "b")])
    };
    let mut world = World::default();
    world.send(report.clone());
    world.apply(&allow("s", "a/shop", true, forced())).unwrap();
    assert_eq!(world.send(report), (false, vec!["b".to_owned()]));
}

#[test]
fn removal_of_a_source_needs_force_if_a_service_has_no_other_instance() {
    let mut world = World::default();
    world.sync(vec![ready("v1", "a")]);
    let rejected = world.rejected(&remove_source("a", change()));
    assert!(matches!(rejected, Rejection::LastReady { .. }));
    let unknown = world.rejected(&remove_source("typo", forced()));
    assert!(matches!(unknown, Rejection::NotFound(_)));
    world.apply(&remove_source("a", forced())).unwrap();
    assert!(world.ids().is_empty());
}

#[test]
fn instance_keeps_the_time_at_which_it_stopped_being_ready() {
    let mut world = World::default();
    for (millis, status, reason, since) in [
        (1, Status::Starting, "pulls its image", Some(1)),
        (2, Status::Starting, "crashes", Some(1)),
        (3, Status::Ready, "", None),
        (4, Status::Suspect, "lost its node", Some(4)),
        (5, Status::Draining, "is deleted", Some(4)),
    ] {
        let put = SyncedInstance {
            reason: Reason::shortened(reason),
            ..pod("v1", "a", status)
        };
        let command = SyncInstances {
            at: Timestamp::from_millis(millis),
            ..set("prod", "s", vec![put])
        };
        world.apply(&Command::SyncInstances(command)).unwrap();
        let restored = round_trip(&world.registry);
        let stored = restored
            .service(&service("s"))
            .unwrap()
            .instance(&instance("a"))
            .unwrap();
        let not_ready = stored.not_ready.as_ref();
        assert_eq!(
            not_ready.map(|own| (own.since.as_millis(), own.reason.as_str())),
            since.map(|since| (since, reason))
        );
    }
}
