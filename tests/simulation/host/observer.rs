//! Updates leases and views as a replica applies entries, mirroring `node::event_dispatch`.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use trimtab_registry::command::{Command, ExpireLeases, Expiry};
use trimtab_registry::event::Event;
use trimtab_registry::instance::LeaseKey;
use trimtab_registry::name::ServiceName;
use trimtab_registry::revision::Revision;
use trimtab_registry::state::Registry;
use trimtab_server::callers::views::store::Views;
use trimtab_server::instances::lease::lessor_task::CHECK_INTERVAL;
use trimtab_server::instances::lease::{LeaseSettings, LeaseTime, Lessor};
use trimtab_server::raft::apply_listener::ApplyListener;
use trimtab_server::raft::status::ConsensusStatus;

use crate::planted::PlantedBug;

/// The production lessor, wrapped with hooks for planted bugs.
#[derive(Debug)]
pub(crate) struct SimulatedLessor {
    planted: Option<PlantedBug>,
    pub(crate) inner: Lessor,
    leading: Option<u64>,
    /// Leases that `UnfencedExpiry` will unconditionally expire in the next proposal.
    stale: Vec<LeaseKey>,
}

/// The callback for applied entries.
#[derive(Debug, Clone)]
pub(crate) struct Observer {
    pub(crate) lessor: Arc<Mutex<SimulatedLessor>>,
    pub(crate) views: Arc<Views>,
}

impl SimulatedLessor {
    pub(crate) fn new(settings: LeaseSettings, planted: Option<PlantedBug>) -> Self {
        Self {
            planted,
            inner: Lessor::new(settings),
            leading: None,
            stale: Vec::new(),
        }
    }

    fn applied(&mut self, events: &[Event]) {
        if self.planted != Some(PlantedBug::UntrackedLeases) {
            return self.inner.on_applied(events);
        }
        let is_tracked = |event: &&Event| match event {
            Event::LeaseGranted { key, .. } => !key.lease.0.is_multiple_of(4),
            _ => true,
        };
        let result: Vec<Event> = events.iter().filter(is_tracked).cloned().collect();
        self.inner.on_applied(&result);
    }

    /// Advances lease time by `elapsed` and returns the command to propose, if any. `last` is the
    /// last log index.
    pub(crate) fn check_leases(&mut self, elapsed: Duration, last: u64) -> Option<Command> {
        // `PausesCount` hides a pause from the lessor by splitting it into many regular checks.
        let checks = match self.planted {
            Some(PlantedBug::PausesCount) => {
                (elapsed.div_duration_f64(CHECK_INTERVAL) as u32).max(1)
            }
            _ => 1,
        };
        let proposals = (0..checks).filter_map(|_| self.inner.propose(elapsed / checks));
        let mut command = proposals.last()?;
        match (self.planted, &mut command) {
            (Some(PlantedBug::UnfencedExpiry), Command::ExpireLeases(expiries)) => {
                self.unfence(expiries, last);
            }
            (Some(PlantedBug::LeasesNeverExpire), Command::ExpireLeases(expiries)) => {
                expiries.expire.clear();
            }
            _ => {}
        }
        Some(command)
    }

    /// Implements `UnfencedExpiry`, which expires formerly suspect instances even though their
    /// keepalives have resumed.
    fn unfence(&mut self, expiries: &mut ExpireLeases, last: u64) {
        for key in std::mem::take(&mut self.stale) {
            expiries.suspect.push(key.clone());
            let suspect_since = Revision(last + 1);
            expiries.expire.push(Expiry { key, suspect_since });
        }
        self.stale.extend(expiries.revive.iter().cloned());
    }

    fn set_leader_term(&mut self, term: Option<u64>) {
        if self.leading == term {
            return;
        }
        self.leading = term;
        self.inner.set_leader_term(term);
        if let (Some(PlantedBug::NoGrace), Some(term)) = (self.planted, term) {
            self.inner
                .leases_mut()
                .become_leader(LeaseTime::default(), term);
        }
    }
}

impl Observer {
    pub(crate) fn lessor(&self) -> MutexGuard<'_, SimulatedLessor> {
        self.lessor.lock()
    }
}

impl ApplyListener for Observer {
    fn applied(&mut self, registry: &Registry, events: &[Event]) {
        self.lessor().applied(events);
        publish(&self.views, registry, events);
    }

    fn restored(&mut self, registry: &Registry) {
        self.lessor().inner.on_restored(registry);
        self.views.replace(registry);
        while self.views.wake_batch() {}
    }

    fn role_changed(&mut self, status: &ConsensusStatus) {
        let term = status.is_caught_up_leader.then_some(status.term);
        self.lessor().set_leader_term(term);
    }
}

/// Publishes the services that these events changed.
pub(crate) fn publish(views: &Views, registry: &Registry, events: &[Event]) {
    let changed: BTreeSet<&ServiceName> = (events.iter())
        .filter_map(|event| match event {
            Event::ServiceChanged(service) | Event::ServiceEnded(service, _) => Some(service),
            _ => None,
        })
        .collect();
    views.publish(registry, changed);
    while views.wake_batch() {}
}
