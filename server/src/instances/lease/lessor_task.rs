//! Drives the lessor in real time and proposes its commands to Raft.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwap;
use parking_lot::{Mutex, MutexGuard};
use tokio::time::{Instant, timeout_at};
use tracing::{Level, debug, enabled, info, warn};
use trimtab_registry::command::{Command, ExpireLeases};
use trimtab_registry::instance::LeaseKey;
use trimtab_registry::name::ServiceName;
use trimtab_registry::replica::ReplicaId;

use crate::instances::lease::mass_expiry_guard::{MassExpiry, Scope};
use crate::instances::lease::pause_detector::PauseDetector;
use crate::instances::lease::{LeaseSettings, Lessor};
use crate::raft::handle::Handle;
use crate::raft::status::ConsensusStatus;
use crate::tasks::ticks;
use crate::wall_clock;

pub const CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// Delay between applying a command that hit its size limit and the next lease check. The delay
/// gives other writes a chance to commit.
pub const BACKLOG_INTERVAL: Duration = Duration::from_millis(5);

/// Maximum number of instances or protections to log per check.
const LOGGED_MAX: usize = 8;

/// A shared handle to this replica's lessor.
#[derive(Debug, Default)]
pub struct LessorTask {
    lessor: Mutex<Lessor>,
    pauses: Mutex<PauseDetector>,
    /// The active mass-expiry protections as of the latest check. They're cached so that client
    /// requests don't contend with Raft for the `lessor` lock.
    mass_expiries: ArcSwap<Vec<MassExpiry>>,
}

impl LessorTask {
    /// Creates a lessor in the follower role, with no leases.
    pub fn new(settings: LeaseSettings) -> Self {
        Self {
            lessor: Mutex::new(Lessor::new(settings)),
            ..Self::default()
        }
    }

    pub fn lock(&self) -> MutexGuard<'_, Lessor> {
        self.lessor.lock()
    }

    /// Returns the active mass-expiry protections as of the latest check, largest first.
    pub fn mass_expiries(&self) -> Arc<Vec<MassExpiry>> {
        self.mass_expiries.load_full()
    }

    /// Returns `true` if this process has just resumed from a pause.
    pub fn was_paused(&self) -> bool {
        let mut pauses = self.pauses.lock();
        let now = Instant::now();
        pauses.tick(now);
        pauses.was_paused(now)
    }

    fn poll_pause_detector(&self) {
        self.pauses.lock().tick(Instant::now());
    }

    pub fn on_role_changed(&self, status: &ConsensusStatus) {
        let term = status.is_caught_up_leader.then_some(status.term);
        self.lock().set_leader_term(term);
    }

    /// Renews leases whose keepalives arrived through replica `via`, and returns those that no
    /// longer exist.
    ///
    /// Returns `None` if this replica isn't the leader, can't serve, or fails to confirm its
    /// leadership after finding an unknown lease.
    pub async fn renew(
        &self,
        handle: &Handle,
        via: ReplicaId,
        leases: &[LeaseKey],
    ) -> Option<Vec<LeaseKey>> {
        // A leader that is blocked on its disk won't notice being replaced. If it accepted
        // keepalives, the new leader would never see them and would expire the leases.
        if !handle.can_serve() {
            return None;
        }

        let missing = self.lock().renew(via, leases)?;
        if missing.is_empty() {
            return Some(missing);
        }

        // A deposed leader may be missing recent leases, so confirm leadership before reporting any
        // as lost.
        handle.read_barrier().await.ok()?;
        self.lock().renew(via, &missing)
    }

    /// Returns the subset of `leases` whose address has been registered by another process. These
    /// leases need an immediate keepalive.
    pub fn displaced_leases<'a>(
        &self,
        leases: impl Iterator<Item = &'a LeaseKey>,
    ) -> Vec<LeaseKey> {
        let lessor = self.lock();
        let displaced = lessor.displaced_leases();
        if displaced.is_empty() {
            return Vec::new();
        }
        leases
            .filter(|key| displaced.contains(*key))
            .cloned()
            .collect()
    }

    /// Periodically checks the leases and proposes any changes, until canceled.
    pub async fn run(self: Arc<LessorTask>, handle: Handle) {
        let mut ticks = ticks(CHECK_INTERVAL);
        let mut last_check_at = Instant::now();
        let mut protections = BTreeMap::new();
        loop {
            ticks.tick().await;

            // Poll the pause detector on every tick, since it treats a long gap between calls as a
            // pause.
            self.poll_pause_detector();
            let elapsed = last_check_at.elapsed();
            last_check_at = Instant::now();

            if !handle.can_serve() {
                self.lock().on_not_serving();
            }

            let (proposed, mut mass_expiries) = {
                let mut lessor = self.lock();
                let proposed = lessor.propose(elapsed);
                (proposed, lessor.mass_expiries())
            };
            mass_expiries.sort_by_key(|expiry| Reverse(expiry.delayed));
            self.mass_expiries.store(Arc::new(mass_expiries.clone()));
            log_protections(&mut protections, mass_expiries);

            let Some(mut command) = proposed else {
                continue;
            };
            if let Command::ExpireLeases(changes) = &mut command {
                changes.at = wall_clock::now();
                log_changes(changes);
                self.log_reasons(changes);
            }
            let has_backlog = Lessor::may_have_more(&command);

            let handle = handle.clone();
            // Propose in a separate task, so that a slow Raft log can't stall the lease clock.
            let proposal = tokio::spawn(async move {
                if let Err(error) = handle.propose_expiry(&command).await {
                    debug!(%error, "failed to apply lease changes; retrying");
                }
            });

            // These commands have priority, so proposing them faster than they're applied would
            // hold up other writes.
            let next_check_at = last_check_at + CHECK_INTERVAL;
            if has_backlog && timeout_at(next_check_at, proposal).await.is_ok() {
                ticks.reset_after(BACKLOG_INTERVAL);
            }
        }
    }

    /// Logs the reason for each proposed change.
    fn log_reasons(&self, changes: &ExpireLeases) {
        // Avoid contending with Raft for the lock unless debug logging is enabled.
        if !enabled!(Level::DEBUG) {
            return;
        }

        for key in &changes.suspect {
            self.log_staleness(key, "keepalives missed; proposing to mark lease suspect");
        }
        for expiry in &changes.expire {
            self.log_staleness(
                &expiry.key,
                "no keepalive within TTL; proposing to expire lease",
            );
        }
        for key in &changes.revive {
            log_lease(key, "keepalives resumed; proposing to revive lease");
        }
    }

    fn log_staleness(&self, key: &LeaseKey, message: &str) {
        let Some(staleness) = self.lock().staleness(key) else {
            return;
        };
        debug!(
            service = %key.service,
            instance = %key.instance,
            lease = %key.lease,
            silent_ms = staleness.duration.as_millis(),
            ttl_ms = staleness.ttl.as_millis(),
            via_replica = staleness.via.map(u64::from),
            missed_grace = staleness.missed_grace,
            "{message}"
        );
    }
}

fn log_lease(key: &LeaseKey, message: &str) {
    debug!(service = %key.service, instance = %key.instance, lease = %key.lease, "{message}");
}

fn log_changes(changes: &ExpireLeases) {
    let expired = changes.expire.iter().map(|expiry| &expiry.key);
    let names: Vec<String> = expired
        .chain(&changes.suspect)
        .chain(&changes.revive)
        .take(LOGGED_MAX)
        .map(|key| format!("{}/{}", key.service, key.instance))
        .collect();
    info!(
        removed = changes.expire.len(),
        suspected = changes.suspect.len(),
        revived = changes.revive.len(),
        instances = names.join(", "),
        "proposing lease changes"
    );
}

/// Logs the mass-expiry protections that have started or ended since the previous check.
fn log_protections(
    previous: &mut BTreeMap<(ServiceName, Scope), MassExpiry>,
    active: Vec<MassExpiry>,
) {
    let key = |expiry: MassExpiry| ((expiry.service.clone(), expiry.scope.clone()), expiry);
    let active: BTreeMap<_, _> = active.into_iter().map(key).collect();

    let started = active.iter().filter(|(key, _)| !previous.contains_key(key));
    for (_, expiry) in started.take(LOGGED_MAX) {
        warn!(service = %expiry.service, delayed = expiry.delayed, reason = %expiry.reason(), "mass-expiry protection started");
    }

    let ended = previous.iter().filter(|(key, _)| !active.contains_key(key));
    for (_, expiry) in ended.take(LOGGED_MAX) {
        info!(service = %expiry.service, after_ms = expiry.age.as_millis(), "mass-expiry protection ended");
    }

    *previous = active;
}
