//! The setup of the larger scenarios: a registry, the instances of a service, and callers.

use std::path::{Path, PathBuf};

use trimtab_tests::eventually::wait_until;
use trimtab_tests::harness::Harness;
use trimtab_tests::proxy::Throttle;
use trimtab_tests::registry::Registry;

use crate::TRIMTAB;
use crate::admin::Admin;
use crate::callers::{Caller, Kind, TestEnv};
use crate::installs::Installs;
use crate::instances::Instances;
use crate::requests::{Call, now};

/// A caller has applied a change when its newest calls are all as expected. This is the number of
/// these calls.
const CONVERGENCE_WINDOW: usize = 50;

/// Replicas that serve xDS, DNS and HTTP, with their logs in the directory of the scenario.
pub(crate) fn harness(replicas: u64, directory: &Path) -> Harness {
    let harness = Harness::replicas(replicas).directory(directory);
    harness.ports(&["xds", "dns", "http"])
}

/// A running registry, with its instances and callers.
pub(crate) struct Fixture {
    // Rust drops the fields in this order. The callers stop first, so no call fails at the end.
    pub(crate) callers: Vec<Caller>,
    pub(crate) instances: Instances,
    pub(crate) registry: Registry,
    pub(crate) admin: Admin,
    directory: PathBuf,
}

impl Fixture {
    /// Starts three replicas behind a load balancer, without instances and callers.
    pub(crate) fn replicated(directory: &Path) -> Self {
        let mut registry = harness(3, directory).spawn(TRIMTAB);
        registry.balance_xds(Throttle::default());
        Fixture::with(registry, directory)
    }

    /// Starts one replica, without instances and callers.
    pub(crate) fn single(directory: &Path) -> Self {
        Fixture::with(harness(1, directory).spawn(TRIMTAB), directory)
    }

    /// Uses a running registry.
    pub(crate) fn with(registry: Registry, directory: &Path) -> Self {
        Fixture {
            callers: Vec::new(),
            instances: Instances::new(&registry, directory),
            admin: Admin::new(&registry.endpoints()),
            registry,
            directory: directory.to_owned(),
        }
    }

    /// Starts an instance of a release, and waits until it is READY.
    pub(crate) fn add(&mut self, group: &str, id: &str) {
        self.instances.start(&self.admin, group, id, &[]);
    }

    pub(crate) fn test_env<'a>(&'a self, installs: &'a Installs) -> TestEnv<'a> {
        TestEnv {
            installs,
            registry: &self.registry,
            directory: &self.directory,
        }
    }

    /// Starts a caller of each of these kinds, and waits for its first 50 calls. None of them may
    /// fail.
    pub(crate) fn call(&mut self, kinds: &[Kind], installs: &Installs) {
        let test_env = self.test_env(installs);
        let started = kinds.iter().map(|kind| Caller::start(*kind, &test_env));
        let started: Vec<Caller> = started.collect();
        for caller in &started {
            let kind = caller.kind;
            let what = format!("the first calls of {kind}");
            let requests = wait_until(&what, || caller.requests.newest(50, 0.0));
            let failure = requests.iter().find_map(|call| call.error.as_ref());
            assert!(failure.is_none(), "{kind}: {failure:?}");
        }
        self.callers.extend(started);
    }

    /// Stops the callers of one kind.
    pub(crate) fn stop_callers(&mut self, kind: Kind) {
        self.callers.retain(|caller| caller.kind != kind);
    }

    /// Waits until the newest calls of a caller are all as expected. Returns the start of the last
    /// unexpected call, in seconds after `since`.
    pub(crate) fn wait_for_convergence(
        &self,
        caller: &Caller,
        since: f64,
        what: &str,
        is_wanted: impl Fn(&Call) -> bool,
    ) -> f64 {
        wait_until(&format!("{} {what}", caller.kind), || {
            let newest = caller.requests.newest(CONVERGENCE_WINDOW, since)?;
            newest.iter().all(&is_wanted).then_some(())
        });
        let requests = caller.requests.since(since);
        let others = requests.iter().filter(|call| !is_wanted(call));
        others
            .map(|call| call.started_at - since)
            .fold(0.0, f64::max)
    }
}

/// The time in 0.3 seconds, in the unit of [`Call::started_at`]. Until then, callers have applied the
/// changes that they acknowledged: a client may send its ack shortly before it applies a change.
pub(crate) fn soon() -> f64 {
    now() + 0.3
}
