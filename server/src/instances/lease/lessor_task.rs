//! Runs the lessor in real time, and proposes the expiries that it decides.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwap;
use parking_lot::{Mutex, MutexGuard};
use tokio::time::Instant;
use tracing::{debug, info, warn};
use trimtab_registry::command::{Command, ExpireLeases};
use trimtab_registry::instance::LeaseKey;
use trimtab_registry::name::ServiceName;

use crate::instances::lease::mass_expiry_guard::{MassExpiry, Scope};
use crate::instances::lease::pause_detector::PauseDetector;
use crate::instances::lease::{LeaseSettings, Lessor};
use crate::raft::handle::Handle;
use crate::raft::status::ConsensusStatus;
use crate::tasks::ticks;
use crate::wall_clock;

pub const CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// Time until the next check if the last command had the maximum size. Other changes are made in
/// between.
pub const REST_INTERVAL: Duration = Duration::from_millis(5);

/// Maximum number of instances, or of protections, that are logged after one check.
const LOGGED_MAX: usize = 8;

/// The lessor, shared by the tasks of this replica.
#[derive(Debug, Default)]
pub struct LessorTask {
    lessor: Mutex<Lessor>,
    pauses: Mutex<PauseDetector>,
    /// The result of the last check. Requests of clients read it, so they do not hold the lock that
    /// Raft needs.
    mass_expiries: ArcSwap<Vec<MassExpiry>>,
}

impl LessorTask {
    /// Creates a follower without leases.
    pub fn new(settings: LeaseSettings) -> Self {
        Self {
            lessor: Mutex::new(Lessor::new(settings)),
            ..Self::default()
        }
    }

    pub fn lock(&self) -> MutexGuard<'_, Lessor> {
        self.lessor.lock()
    }

    /// The active mass-expiry protections at the last check, the largest first.
    pub fn mass_expiries(&self) -> Arc<Vec<MassExpiry>> {
        self.mass_expiries.load_full()
    }

    /// Whether a pause of this process has just ended.
    pub fn was_paused(&self) -> bool {
        let mut pauses = self.pauses.lock();
        pauses.was_paused(Instant::now())
    }

    pub fn role_changed(&self, status: &ConsensusStatus) {
        let term = status.leads_up_to_date.then_some(status.term);
        self.lock().set_leader_term(term);
    }

    /// Renews leases whose keepalives came through replica `via`. Returns those that are lost.
    /// `None` if this replica does not lead, or cannot prove it while leases are unknown.
    pub async fn renew(
        &self,
        handle: &Handle,
        via: u64,
        leases: &[LeaseKey],
    ) -> Option<Vec<LeaseKey>> {
        // A leader whose disk blocks does not notice its successor.
        if !handle.can_serve() {
            return None;
        }
        let missing = self.lock().renew(via, leases)?;
        if missing.is_empty() {
            return Some(missing);
        }
        handle.read_barrier().await.ok()?;
        self.lock().renew(via, &missing)
    }

    /// The leases whose instances must send a keepalive now, as another process registered their
    /// address.
    pub fn with_reused_address<'a>(
        &self,
        leases: impl Iterator<Item = &'a LeaseKey>,
    ) -> Vec<LeaseKey> {
        let lessor = self.lock();
        let reused = lessor.with_reused_address();
        if reused.is_empty() {
            return Vec::new();
        }
        leases
            .filter(|key| reused.contains(*key))
            .cloned()
            .collect()
    }

    /// Checks the leases until it is cancelled, and proposes the expiries.
    pub async fn run(self: Arc<LessorTask>, handle: Handle) {
        let mut ticks = ticks(CHECK_INTERVAL);
        let mut last = Instant::now();
        let mut protections = BTreeMap::new();
        loop {
            ticks.tick().await;
            // A pause is a long time between two calls.
            self.was_paused();
            let elapsed = last.elapsed();
            last = Instant::now();
            let (proposed, mut mass_expiries) = {
                let mut lessor = self.lock();
                (lessor.propose(elapsed), lessor.mass_expiries())
            };
            mass_expiries.sort_by_key(|expiry| Reverse(expiry.delayed));
            self.mass_expiries.store(Arc::new(mass_expiries.clone()));
            log_protections(&mut protections, mass_expiries);
            let Some(mut command) = proposed else {
                continue;
            };
            if let Command::ExpireLeases(changes) = &mut command {
                changes.at_ms = wall_clock::now_ms();
                log_changes(changes);
            }
            if Lessor::may_have_more(&command) {
                ticks.reset_after(REST_INTERVAL);
            }
            let handle = handle.clone();
            // Not awaited here: a slow log must not stop the lease clock.
            tokio::spawn(async move {
                if let Err(error) = handle.propose_expiry(&command).await {
                    debug!(%error, "a change of leases was not applied, trying again");
                }
            });
        }
    }
}

fn log_changes(changes: &ExpireLeases) {
    let expired = changes.expire.iter().map(|expiry| &expiry.key);
    let keys = expired.chain(&changes.suspect).chain(&changes.revive);
    let names = keys.map(|key| format!("{}/{}", key.service, key.instance));
    let names: Vec<String> = names.take(LOGGED_MAX).collect();
    info!(
        removed = changes.expire.len(),
        suspected = changes.suspect.len(),
        revived = changes.revive.len(),
        instances = names.join(", "),
        "leases change"
    );
}

/// Logs mass-expiry protection that began or ended since the last check.
fn log_protections(
    known: &mut BTreeMap<(ServiceName, Scope), MassExpiry>,
    active: Vec<MassExpiry>,
) {
    let key = |expiry: MassExpiry| ((expiry.service.clone(), expiry.scope.clone()), expiry);
    let active: BTreeMap<_, _> = active.into_iter().map(key).collect();
    let began = active.iter().filter(|(key, _)| !known.contains_key(key));
    for (_, expiry) in began.take(LOGGED_MAX) {
        warn!(service = %expiry.service, delayed = expiry.delayed, reason = %expiry.reason(), "removals are delayed");
    }
    let ended = known.iter().filter(|(key, _)| !active.contains_key(key));
    for (_, expiry) in ended.take(LOGGED_MAX) {
        info!(service = %expiry.service, after_ms = expiry.age.as_millis(), "removals are not delayed any more");
    }
    *known = active;
}
