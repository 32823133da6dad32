//! Shared scenario setup: a registry, one service's instances and its callers.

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

/// Number of consecutive matching requests after which a caller is considered to have converged.
const CONVERGENCE_WINDOW: usize = 50;

/// Returns a harness whose replicas serve xDS, DNS and HTTP, and log to `directory`.
pub(crate) fn harness(replicas: u64, directory: &Path) -> Harness {
    let harness = Harness::replicas(replicas).directory(directory);
    harness.ports(&["xds", "dns", "http"])
}

/// A running registry, with its instances and callers.
pub(crate) struct Fixture {
    // Fields drop in order. Callers come first so that shutdown doesn't cause request errors.
    pub(crate) callers: Vec<Caller>,
    pub(crate) instances: Instances,
    pub(crate) registry: Registry,
    pub(crate) admin: Admin,
    directory: PathBuf,
}

impl Fixture {
    /// Starts three replicas behind a load balancer, with no instances or callers.
    pub(crate) fn replicated(directory: &Path) -> Self {
        let mut registry = harness(3, directory).spawn(TRIMTAB);
        registry.balance_xds(Throttle::default());
        Fixture::with(registry, directory)
    }

    /// Starts one replica, with no instances or callers.
    pub(crate) fn single(directory: &Path) -> Self {
        Fixture::with(harness(1, directory).spawn(TRIMTAB), directory)
    }

    /// Wraps a running registry.
    pub(crate) fn with(registry: Registry, directory: &Path) -> Self {
        Fixture {
            callers: Vec::new(),
            instances: Instances::new(&registry, directory),
            admin: Admin::new(&registry.endpoints()),
            registry,
            directory: directory.to_owned(),
        }
    }

    /// Starts an instance in `group` and waits until it's ready.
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

    /// Starts a caller of each kind and asserts that its first 50 requests succeed.
    pub(crate) fn call(&mut self, kinds: &[Kind], installs: &Installs) {
        let test_env = self.test_env(installs);
        let started = kinds.iter().map(|kind| Caller::start(*kind, &test_env));
        let started: Vec<Caller> = started.collect();
        for caller in &started {
            let kind = caller.kind;
            let what = format!("the first requests from {kind}");
            let requests = wait_until(&what, || caller.requests.newest(50, 0.0));
            let failure = requests.iter().find_map(|call| call.error.as_ref());
            assert!(failure.is_none(), "{kind}: {failure:?}");
        }
        self.callers.extend(started);
    }

    pub(crate) fn stop_callers(&mut self, kind: Kind) {
        self.callers.retain(|caller| caller.kind != kind);
    }

    /// Waits until the caller's most recent requests all satisfy `is_wanted`.
    ///
    /// Returns when the last nonmatching request started, in seconds after `since`.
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

/// Returns a timestamp 0.3 seconds from now, comparable to [`Call::started_at`]. The delay allows
/// for clients that ack a change slightly before applying it.
pub(crate) fn soon() -> f64 {
    now() + 0.3
}
