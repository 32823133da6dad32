//! A registry with rollouts from v1 to v2.

use std::sync::Arc;

use trimtab_registry::command::{
    AdjustInstance, Adjustment, Change, Command, Deregister, NewCanary, Register, ServiceShift,
    Shift, StartRollout, SteerRollout, Target,
};
use trimtab_registry::instance::{DeclaredStatus, InstanceSpec};
use trimtab_registry::policy::RoutePolicy;
use trimtab_registry::revision::Position;
use trimtab_registry::rollout::{Action, Plan, Rollout};
use trimtab_registry::state::Registry;

/// The number of instances of each group. Their ids are like "v2-0".
pub(crate) const INSTANCES: usize = 10;

#[derive(Clone)]
pub(crate) struct Log {
    pub(crate) registry: Registry,
    pub(crate) term: u64,
}

impl Log {
    /// Starts one rollout for these services. The first one must be "s".
    pub(crate) fn start(services: &[&str], plan: Plan) -> Self {
        let mut log = Self {
            registry: Registry::new(),
            term: 1,
        };
        for service in services {
            log.grow(service, "v1");
            log.grow(service, "v2");
        }
        let canaries = services.iter().map(|service| NewCanary {
            service: service.parse().unwrap(),
            group: "v2".parse().unwrap(),
        });
        log.apply(&Command::StartRollout(StartRollout {
            canaries: canaries.collect(),
            plan,
            replace: false,
            change: Change::default(),
        }));
        log
    }

    pub(crate) fn apply(&mut self, command: &Command) {
        let (index, term) = (self.registry.applied().index + 1, self.term);
        let applied = self.registry.apply(Position { index, term }, command);
        applied.outcome.unwrap();
    }

    pub(crate) fn grow(&mut self, service: &str, group: &str) {
        for number in 0..INSTANCES {
            let instance = InstanceSpec {
                id: format!("{group}-{number}").parse().unwrap(),
                group: group.parse().unwrap(),
                address: format!("{service}-{group}-{number}.test:80")
                    .parse()
                    .unwrap(),
                zone: "a".parse().unwrap(),
                capacity: Default::default(),
                metadata: Default::default(),
                status: DeclaredStatus::Ready,
                process_id: None,
                first_lease: None,
                tls_identity: None,
                may_take_address: true,
                registered_by: Default::default(),
            };
            self.apply(&Command::Register(Register {
                service: service.parse().unwrap(),
                instance,
                ttl: Default::default(),
                at_ms: 0,
                known_route: None,
            }));
        }
    }

    /// Removes all instances of a group of "s".
    pub(crate) fn empty(&mut self, group: &str) {
        let registry = self.registry.clone();
        let service = registry.service(&"s".parse().unwrap()).unwrap();
        for instance in service
            .instances()
            .filter(|instance| instance.group().as_str() == group)
        {
            self.apply(&Command::Deregister(Deregister {
                lease: instance.lease_key(service.name()),
                at_ms: 0,
                identity: Default::default(),
            }));
        }
    }

    /// Drains all instances of a group of "s".
    pub(crate) fn drain(&mut self, group: &str) {
        for number in 0..INSTANCES {
            self.apply(&Command::AdjustInstance(AdjustInstance {
                service: "s".parse().unwrap(),
                instance: format!("{group}-{number}").parse().unwrap(),
                adjustment: Adjustment::Drain(None),
                expected: None,
                change: Change::default(),
            }));
        }
    }

    pub(crate) fn set_policy(&mut self, policy: RoutePolicy) {
        let shifts = vec![ServiceShift {
            service: "s".parse().unwrap(),
            target: Target::Keep,
            expected: None,
            min_ready: None,
            policy: Some(policy),
            rules: None,
        }];
        let change = Change::default();
        self.apply(&Command::Shift(Shift { shifts, change }));
    }

    pub(crate) fn steer(&mut self, action: Action) {
        self.apply(&Command::SteerRollout(SteerRollout {
            service: "s".parse().unwrap(),
            action,
            expected_id: None,
            group: None,
            checked_step: None,
            change: Change::default(),
        }));
    }

    pub(crate) fn rollout(&self) -> Arc<Rollout> {
        let mut rollouts = self.registry.rollouts().of(&"s".parse().unwrap());
        Arc::clone(rollouts.next().unwrap())
    }
}
