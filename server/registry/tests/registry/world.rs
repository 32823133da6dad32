//! A registry under test, and short functions that create and apply commands.

use std::collections::BTreeMap;

use trimtab_registry::command::{
    AdjustInstance, Adjustment, Change, Command, Deregister, ExpireLeases, Forget, Register,
    RegisterBatch, Revoke, Rollback, RollbackTarget, ServiceShift, SetStatus, Share, Shift, Target,
    Teardown,
};
use trimtab_registry::event::Event;
use trimtab_registry::instance::{
    Capacity, DeclaredStatus, InstanceSpec, LeaseKey, Metadata, Status, Ttl,
};
use trimtab_registry::name::{Address, GroupName, InstanceId, ServiceName, Zone};
use trimtab_registry::notice::{NextStep, Notice};
use trimtab_registry::outcome::{Applied, Outcome, Routed};
use trimtab_registry::policy::{
    Balancing, Count, FallbackPolicy, OutlierPolicy, RoutePolicy, Span,
};
use trimtab_registry::rejection::Rejection;
use trimtab_registry::revision::{Position, Revision};
use trimtab_registry::route::{BasisPoints, Weights};
use trimtab_registry::service::Service;
use trimtab_registry::state::Registry;
use trimtab_registry::text::{Actor, Author, Identity, Reason, RequestId};

pub(crate) use trimtab_registry::command::Undo;

pub(crate) const TERM: u64 = 7;

/// A registry, and the events of the last command.
#[derive(Default)]
pub(crate) struct World {
    pub(crate) registry: Registry,
    pub(crate) events: Vec<Event>,
}

/// Removes the events for the audit file.
pub(crate) fn without_audited_changes(mut events: Vec<Event>) -> Vec<Event> {
    let is_audited = |event: &Event| {
        matches!(
            event,
            Event::InstancesChanged(_) | Event::RouteChanged(_) | Event::ClusterChanged(_)
        )
    };
    events.retain(|event| !is_audited(event));
    events
}

impl World {
    /// A registry with service "s". Each of `groups` has the given number of ready instances, with
    /// capacity 100 each. The first group has all weight.
    pub(crate) fn with(groups: &[(&str, usize)]) -> Self {
        let mut world = Self::default();
        for (name, count) in groups {
            world.grow("s", name, *count);
        }
        world
    }

    /// Adds the ready instances "GROUP-0", "GROUP-1" and so on to a group.
    pub(crate) fn grow(&mut self, of: &str, in_group: &str, count: usize) {
        for i in 0..count {
            self.register(of, in_group, &format!("{in_group}-{i}"));
        }
    }

    pub(crate) fn next(&self) -> Position {
        Position {
            index: self.registry.applied().index + 1,
            term: TERM,
        }
    }

    pub(crate) fn ask(&mut self, command: &Command) -> Result<Outcome, Rejection> {
        let Applied { outcome, events } = self.registry.apply(self.next(), command);
        self.events = without_audited_changes(events);
        outcome
    }

    pub(crate) fn register(&mut self, of: &str, in_group: &str, id: &str) -> LeaseKey {
        self.ask(&register(of, in_group, id)).unwrap();
        self.lease(of, id)
    }

    pub(crate) fn lease(&self, of: &str, id: &str) -> LeaseKey {
        let found = self.registry.service(&service(of)).unwrap();
        let instance = found.instance(&instance(id)).unwrap();
        instance.lease_key(&service(of))
    }

    pub(crate) fn status(&self, of: &str, id: &str) -> Option<Status> {
        let found = self.registry.service(&service(of))?;
        Some(found.instance(&instance(id))?.status())
    }

    /// The weights of a service, in the format "v1=9000 v2=1000".
    pub(crate) fn weights(&self, of: &str) -> String {
        let view = self.registry.view(&service(of)).unwrap();
        show(&view.route.weights)
    }

    /// The groups of a service, in the format "v1:ACTIVE v2:DARK".
    pub(crate) fn groups(&self, of: &str) -> String {
        let view = self.registry.view(&service(of)).unwrap();
        let groups = view.groups.iter();
        let shown: Vec<String> = groups
            .map(|(name, state)| format!("{name}:{state}"))
            .collect();
        shown.join(" ")
    }

    pub(crate) fn route_revision(&self, of: &str) -> Revision {
        self.registry
            .service(&service(of))
            .unwrap()
            .route_revision()
    }

    pub(crate) fn shift(&mut self, target: Target) -> Result<Routed, Rejection> {
        self.routed(&shift(vec![to("s", target)], change()))
    }

    pub(crate) fn retry(&mut self, target: Target) -> Result<Routed, Rejection> {
        self.routed(&shift(vec![to("s", target)], retried()))
    }

    pub(crate) fn rollback(&mut self) -> Result<Routed, Rejection> {
        self.routed(&rollback("s", Undo::Group(None)))
    }

    /// Rolls back only the last change.
    pub(crate) fn step_back(&mut self) -> Result<Routed, Rejection> {
        self.routed(&rollback("s", Undo::LastChange))
    }

    pub(crate) fn routed(&mut self, command: &Command) -> Result<Routed, Rejection> {
        match self.ask(command)? {
            Outcome::Shifted(routed) | Outcome::RolledBack(routed) => Ok(routed),
            other => panic!("not an answer to a change of routes: {other:?}"),
        }
    }

    /// Applies a command that must be refused. Checks that it changes nothing.
    pub(crate) fn refused(&mut self, command: &Command) -> Rejection {
        let before = self.registry.clone();
        let planned = self.registry.plan(command).unwrap_err();
        let rejection = self.ask(command).unwrap_err();
        assert_eq!(
            planned, rejection,
            "a dry run must return the same rejection"
        );
        assert!(self.events.is_empty());
        assert_same_contents(&before, &self.registry);
        rejection
    }
}

/// Checks that two registries are equal, except for the position of the last entry and the
/// remembered requests.
pub(crate) fn assert_same_contents(a: &Registry, b: &Registry) {
    assert_eq!(a.rollouts(), b.rollouts());
    assert_eq!(a.services().len(), b.services().len());
    for (a, b) in a.services().zip(b.services()) {
        assert_eq!(a.revision(), b.revision());
        assert_same_but_for_the_view(a, b);
    }
}

/// Checks that two services are equal, except for the revision of the view and the remembered
/// requests.
pub(crate) fn assert_same_but_for_the_view(old: &Service, new: &Service) {
    assert_eq!(old.name(), new.name());
    assert_eq!(old.route(), new.route());
    assert_eq!(old.route_revision(), new.route_revision());
    assert!(old.groups().eq(new.groups()));
    assert!(old.instances().eq(new.instances()));
    assert!(old.history().eq(new.history()));
}

pub(crate) fn service(name: &str) -> ServiceName {
    ServiceName::parse(name).unwrap()
}

pub(crate) fn group(name: &str) -> GroupName {
    GroupName::parse(name).unwrap()
}

pub(crate) fn instance(id: &str) -> InstanceId {
    InstanceId::parse(id).unwrap()
}

pub(crate) fn capacity(capacity: u32) -> Capacity {
    Capacity::new(capacity).unwrap()
}

pub(crate) fn change() -> Change {
    Change {
        author: Author {
            actor: Actor::parse("ops").unwrap(),
            ..Author::default()
        },
        reason: Reason::parse("release").unwrap(),
        at_ms: 1_700_000_000_000,
        ..Change::default()
    }
}

/// Revokes an identity, or restores it. The author is the operator ann.
pub(crate) fn revoke(identity: &str, restore: bool) -> Command {
    revoke_all(&[identity], restore)
}

pub(crate) fn revoke_all(identities: &[&str], restore: bool) -> Command {
    let identities = identities
        .iter()
        .map(|identity| Identity::parse(identity).unwrap());
    let mut change = change();
    change.author.identity = Identity::parse("spiffe://trimtab/operator/ann").unwrap();
    Command::Revoke(Revoke {
        identities: identities.collect(),
        restore,
        change,
    })
}

pub(crate) fn forced() -> Change {
    Change {
        force: true,
        ..change()
    }
}

pub(crate) fn retried() -> Change {
    Change {
        retry: true,
        ..change()
    }
}

pub(crate) fn named(request_id: &str) -> Change {
    Change {
        request_id: RequestId::parse(request_id).unwrap(),
        ..change()
    }
}

pub(crate) fn spec(in_group: &str, id: &str) -> InstanceSpec {
    InstanceSpec {
        id: instance(id),
        group: group(in_group),
        address: Address::parse(&format!("{id}.test:8080")).unwrap(),
        zone: Zone::parse("eu-west-1a").unwrap(),
        capacity: Capacity::default(),
        metadata: Metadata::new(BTreeMap::from([("build".into(), "42".into())])).unwrap(),
        status: DeclaredStatus::Ready,
        process_id: None,
        first_lease: None,
        tls_identity: None,
        may_take_address: true,
        registered_by: Identity::default(),
    }
}

pub(crate) fn register(of: &str, in_group: &str, id: &str) -> Command {
    register_spec(of, spec(in_group, id))
}

pub(crate) fn register_spec(of: &str, spec: InstanceSpec) -> Command {
    Command::Register(Register {
        service: service(of),
        instance: spec,
        ttl: Ttl::default(),
        at_ms: 1_700_000_000_000,
        known_route: None,
        started: None,
    })
}

/// Registers several instances with one command. Only their ids, addresses and statuses may differ.
pub(crate) fn register_alike(of: &str, specs: &[InstanceSpec]) -> Command {
    let Command::Register(first) = register_spec(of, specs[0].clone()) else {
        panic!("not a registration");
    };
    let others = specs[1..].iter().cloned().map(Into::into).collect();
    RegisterBatch { first, others }.into()
}

pub(crate) fn set_status(lease: LeaseKey, status: DeclaredStatus) -> Command {
    Command::SetStatus(SetStatus {
        lease,
        status,
        sequence: 0,
        at_ms: 1_700_000_000_000,
        reason: Reason::default(),
    })
}

/// The time at which instances deregister, in milliseconds since the Unix epoch.
pub(crate) const LEFT_AT_MS: u64 = 1_700_000_005_000;

pub(crate) fn deregister(lease: LeaseKey) -> Command {
    let at_ms = LEFT_AT_MS;
    Command::Deregister(Deregister {
        lease,
        at_ms,
        identity: Identity::default(),
        exit_code: None,
    })
}

pub(crate) fn forget(services: &[&str]) -> Command {
    Command::Forget(Forget {
        services: services.iter().map(|name| service(name)).collect(),
        change: change(),
    })
}

pub(crate) fn expire_leases(asked: ExpireLeases) -> Command {
    Command::ExpireLeases(ExpireLeases {
        term: TERM,
        ..asked
    })
}

pub(crate) fn suspect(leases: Vec<LeaseKey>) -> Command {
    expire_leases(ExpireLeases {
        suspect: leases,
        ..ExpireLeases::default()
    })
}

pub(crate) fn shift(shifts: Vec<ServiceShift>, change: Change) -> Command {
    Command::Shift(Shift { shifts, change })
}

pub(crate) fn to(of: &str, target: Target) -> ServiceShift {
    ServiceShift {
        service: service(of),
        target,
        expected: None,
        min_ready: None,
        policy: None,
        rules: None,
    }
}

pub(crate) fn weights(pairs: &[(&str, u32)]) -> Target {
    let pairs = pairs.iter().map(|(name, weight)| (group(name), *weight));
    Target::Weights(Weights::new(pairs).unwrap())
}

pub(crate) fn switch(name: &str) -> Target {
    Target::SwitchTo(group(name))
}

pub(crate) fn canary(name: &str, basis_points: u32) -> Target {
    Target::Canary {
        group: group(name),
        share: Share::BasisPoints(BasisPoints::new(basis_points).unwrap()),
        replace: false,
    }
}

pub(crate) fn even(name: &str) -> Target {
    Target::Canary {
        group: group(name),
        share: Share::Even,
        replace: false,
    }
}

/// A policy in which no field has its default value.
pub(crate) fn every_policy() -> RoutePolicy {
    RoutePolicy {
        fallback: FallbackPolicy::Standby,
        balancing: Balancing::ConsistentHash,
        prefer_zone: true,
        subset_size: Count::new("subset_size", 50).unwrap(),
        slow_start: Span::from_millis("slow_start", 20_000).unwrap(),
        outliers: OutlierPolicy {
            disabled: true,
            consecutive_failures: Count::new("consecutive_failures", 3).unwrap(),
            max_ejected_percent: Count::new("max_ejected_percent", 20).unwrap(),
            base_ejection: Span::from_millis("base_ejection", 10_000).unwrap(),
        },
    }
}

/// Changes only the policy of a service. The weights stay the same.
pub(crate) fn policy(of: &str, policy: RoutePolicy) -> Command {
    let keep = to(of, Target::Keep);
    let asked = ServiceShift {
        policy: Some(policy),
        ..keep
    };
    shift(vec![asked], change())
}

pub(crate) fn rollback(of: &str, undo: Undo) -> Command {
    rollback_all(&[of], undo, change())
}

/// Rolls back each service in the same way.
pub(crate) fn rollback_all(of: &[&str], undo: Undo, change: Change) -> Command {
    let targets = of.iter().map(|name| RollbackTarget {
        service: service(name),
        undo: undo.clone(),
        expected: None,
    });
    Command::Rollback(Rollback {
        targets: targets.collect(),
        change,
    })
}

pub(crate) fn teardown(of: &str, name: &str, change: Change) -> Command {
    Command::Teardown(Teardown {
        service: service(of),
        group: group(name),
        predecessors: false,
        end_streams_after_ms: 0,
        expected: None,
        change,
    })
}

pub(crate) fn adjust(of: &str, id: &str, adjustment: Adjustment) -> Command {
    Command::AdjustInstance(AdjustInstance {
        service: service(of),
        instance: instance(id),
        adjustment,
        expected: None,
        change: change(),
    })
}

pub(crate) fn show(weights: &Weights) -> String {
    let shown: Vec<String> = weights
        .iter()
        .map(|(name, weight)| format!("{name}={weight}"))
        .collect();
    shown.join(" ")
}

/// Such as "To go back: Abort s v2".
pub(crate) fn describe_step(step: &NextStep) -> String {
    format!(
        "{}: {:?} {} {}",
        step.purpose, step.verb, step.service, step.target
    )
}

/// The texts and the next steps of some notices, one in each line.
pub(crate) fn describe_notices(notices: &[Notice]) -> String {
    let mut lines = Vec::new();
    for notice in notices {
        lines.push(notice.text.clone());
        lines.extend(notice.next_steps.iter().map(describe_step));
    }
    lines.join("\n")
}
