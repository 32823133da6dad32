//! Determines from replica polls when callers lost their connections, and how many.
//!
//! A *loss* is any event that disconnects callers, such as a restart or load shedding. An *outage*
//! is a loss whose replica is still unreachable. Each loss records the cluster-wide caller counts
//! from just before it, and starts a timer for those callers to reconnect. This module performs no
//! I/O.
//!
//! Times such as `now` are measured from replica startup.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use trimtab_registry::replica::ReplicaId;

use crate::callers::counts::CallerCounts;
use crate::callers::wait_after_loss::{CLIENT_RECONNECT_WINDOW, Cause, Loss};

/// The result of polling a replica.
#[derive(Clone, Debug)]
pub enum PollResult {
    /// The replica responded. `run` changes whenever it restarts.
    Running { run: u64, counts: CallerCounts },
    /// The replica is shutting down or its host refuses connections, which its callers notice
    /// immediately.
    Stopped,
    /// The replica is hung or partitioned, which its callers may not have noticed yet.
    Unresponsive,
}

/// Every replica's caller counts, plus recent losses. Cheap to clone.
#[derive(Clone, Debug)]
pub struct LostCallers {
    local_id: ReplicaId,
    /// Replicas that responded to the last poll, including this one.
    running: BTreeMap<ReplicaId, RunningReplica>,
    /// Members that are stopped or unresponsive.
    outages: BTreeMap<ReplicaId, Outage>,
    /// Events that disconnected callers, excluding ongoing outages. Events with the same replica
    /// and cause are merged, so the map stays bounded.
    losses: BTreeMap<(ReplicaId, Cause), ExpectedCallers>,
}

#[derive(Clone, Debug)]
struct RunningReplica {
    run: u64,
    counts: CallerCounts,
}

#[derive(Clone, Debug)]
struct Outage {
    /// The run ID from the replica's last response, if any.
    run: Option<u64>,
    cause: Cause,
    expected: ExpectedCallers,
}

/// Callers that are expected to reconnect.
#[derive(Clone, Debug, Default)]
struct ExpectedCallers {
    /// When the reconnect timer last started.
    since: Duration,
    counts: CallerCounts,
}

impl ExpectedCallers {
    fn to_loss(&self, now: Duration, replica: ReplicaId, cause: Cause) -> Loss {
        Loss {
            replica,
            cause,
            is_outage: false,
            age: now.saturating_sub(self.since),
            expected: self.counts.clone(),
        }
    }
}

impl LostCallers {
    /// Creates the state for a brand-new replica.
    pub fn new(local_id: ReplicaId) -> LostCallers {
        LostCallers {
            local_id,
            running: BTreeMap::new(),
            outages: BTreeMap::new(),
            losses: BTreeMap::new(),
        }
    }

    /// Restores the state saved by [`LostCallers::losses_to_persist`], restarting every loss's
    /// timer.
    pub fn after_restart(local_id: ReplicaId, persisted: Vec<Loss>) -> LostCallers {
        let mut lost = LostCallers::new(local_id);
        lost.record_loss(
            Duration::ZERO,
            local_id,
            Cause::Stopped,
            &CallerCounts::default(),
        );

        for loss in persisted {
            if loss.is_outage {
                let outage = Outage {
                    run: None,
                    cause: loss.cause,
                    expected: ExpectedCallers {
                        since: Duration::ZERO,
                        counts: loss.expected,
                    },
                };
                lost.outages.insert(loss.replica, outage);
            } else {
                lost.record_loss(Duration::ZERO, loss.replica, loss.cause, &loss.expected);
            }
        }
        lost
    }

    /// Applies a round of poll results, which must cover every member including this replica.
    ///
    /// `quorum` lists the members participating in consensus, which may still be serving callers
    /// even if this replica can't reach them. While it's empty, lost callers have nowhere to
    /// reconnect, so their timers keep resetting.
    pub fn update(
        &mut self,
        now: Duration,
        results: BTreeMap<ReplicaId, PollResult>,
        quorum: &BTreeSet<ReplicaId>,
    ) {
        self.prune_expired(now);
        self.update_shed_counts(now);
        self.start_outages(now, &results);
        self.update_outages(now, &results, quorum);

        if quorum.is_empty() {
            for expected in self.losses.values_mut() {
                expected.since = now;
            }
        }

        let running = results
            .into_iter()
            .filter_map(|(replica, result)| match result {
                PollResult::Running { run, counts } => {
                    Some((replica, RunningReplica { run, counts }))
                }
                PollResult::Stopped | PollResult::Unresponsive => None,
            });
        self.running = running.collect();
    }

    /// Ends the outages of recovered or removed replicas, and updates the rest.
    fn update_outages(
        &mut self,
        now: Duration,
        results: &BTreeMap<ReplicaId, PollResult>,
        quorum: &BTreeSet<ReplicaId>,
    ) {
        for (replica, mut outage) in std::mem::take(&mut self.outages) {
            match results.get(&replica) {
                // The replica recovered without restarting. It now reports its own callers and
                // losses again, so drop the outage.
                Some(PollResult::Running { run, .. })
                    if outage.run.is_none_or(|old| old == *run) => {}
                // The replica restarted, which disconnected its callers.
                Some(PollResult::Running { .. }) => {
                    self.record_loss(now, replica, Cause::Stopped, &outage.expected.counts);
                }
                // The replica was removed from the cluster.
                None => {
                    let ExpectedCallers { since, counts } = outage.expected;
                    self.record_loss(since, replica, outage.cause, &counts);
                }
                Some(result) => {
                    let has_just_exited =
                        outage.cause == Cause::Hung && matches!(result, PollResult::Stopped);
                    if has_just_exited {
                        outage.cause = Cause::Stopped;
                    }
                    // Restart the reconnect timer in any of these cases:
                    // - The hung replica has just exited, so its callers only now notice the
                    //   failure.
                    // - There's no quorum, so callers have nowhere to reconnect.
                    // - The replica is still in the quorum, so it may still be serving its callers.
                    if has_just_exited || quorum.is_empty() || quorum.contains(&replica) {
                        outage.expected.since = now;
                    }
                    self.outages.insert(replica, outage);
                }
            }
        }
    }

    /// Starts an outage for each replica that has stopped responding, restarted or been removed.
    fn start_outages(&mut self, now: Duration, results: &BTreeMap<ReplicaId, PollResult>) {
        let replicas: BTreeSet<ReplicaId> =
            results.keys().chain(self.running.keys()).copied().collect();
        for replica in replicas {
            let last_poll = self.running.get(&replica);
            let run = last_poll.map(|last_poll| last_poll.run);
            let is_same_run = matches!(
                results.get(&replica),
                Some(PollResult::Running { run: new, .. }) if run.is_none_or(|old| old == *new)
            );
            if is_same_run || self.outages.contains_key(&replica) {
                continue;
            }

            let counts = last_poll.map(|last_poll| self.cluster_totals(replica, &last_poll.counts));
            let outage = Outage {
                run,
                // A replica missing from `results` was removed from the cluster. It closes its own
                // streams, so treat it as stopped.
                cause: if results.contains_key(&replica) {
                    Cause::Hung
                } else {
                    Cause::Stopped
                },
                expected: ExpectedCallers {
                    since: now,
                    counts: counts.unwrap_or_default(),
                },
            };
            self.outages.insert(replica, outage);
        }
    }

    fn prune_expired(&mut self, now: Duration) {
        self.losses.retain(|(replica, cause), expected| {
            !expected.to_loss(now, *replica, *cause).is_expired()
        });

        for (replica, outage) in &mut self.outages {
            if outage
                .expected
                .to_loss(now, *replica, outage.cause)
                .is_expired()
            {
                outage.expected.counts = CallerCounts::default();
            }
        }
    }

    /// Updates how many callers are expected to reconnect while this replica is shedding load.
    ///
    /// The estimate is the highest cluster-wide caller count seen. Unlike a count of rejections,
    /// this includes each caller once, no matter how often it retries or which replica accepts it.
    fn update_shed_counts(&mut self, now: Duration) {
        for cause in [Cause::Shed, Cause::ShedXds] {
            let Some(shed) = self.losses.get(&(self.local_id, cause)) else {
                continue;
            };
            let since = shed.since;
            if now >= since + CLIENT_RECONNECT_WINDOW {
                continue;
            }

            let mut peak_counts = CallerCounts::default();
            for replica in self.running.values() {
                peak_counts.add(&replica.counts);
            }
            for loss in self.losses(now) {
                peak_counts.merge_max(&loss.expected);
            }
            self.record_loss(since, self.local_id, cause, &peak_counts);
        }
    }

    /// Records that this replica is disconnecting or shedding callers. `counts` covers only this
    /// replica's callers.
    pub fn record_local(&mut self, now: Duration, cause: Cause, counts: &CallerCounts) {
        self.record_loss(
            now,
            self.local_id,
            cause,
            &self.cluster_totals(self.local_id, counts),
        );
    }

    fn record_loss(
        &mut self,
        since: Duration,
        replica: ReplicaId,
        cause: Cause,
        counts: &CallerCounts,
    ) {
        let expected = self.losses.entry((replica, cause)).or_default();
        expected.since = expected.since.max(since);
        expected.counts.merge_max(counts);
    }

    /// Returns cluster-wide totals for the services and origins in one replica's `counts`.
    fn cluster_totals(&self, replica: ReplicaId, counts: &CallerCounts) -> CallerCounts {
        let mut sum = counts.clone();
        for (_, peer) in self.running.iter().filter(|(id, _)| **id != replica) {
            for (service, origin, _) in counts.iter() {
                let peer_count = peer.counts.get(service, origin);
                sum.update(service, origin, |count| count.saturating_add(peer_count));
            }
        }
        sum
    }

    /// Returns the peers that responded to the last poll.
    pub fn running_peers(&self) -> Vec<ReplicaId> {
        let running = self.running.keys().copied();
        running
            .filter(|replica| *replica != self.local_id)
            .collect()
    }

    /// Returns all unexpired losses.
    pub fn losses(&self, now: Duration) -> Vec<Loss> {
        let outages = self
            .outages
            .keys()
            .map(|replica| self.outage(now, *replica));
        let past_losses = self
            .losses
            .iter()
            .map(|((replica, cause), expected)| expected.to_loss(now, *replica, *cause));
        outages
            .chain(past_losses)
            .filter(|loss| !loss.is_expired())
            .collect()
    }

    /// Describes an unresponsive replica's outage. If polling hasn't detected the outage yet, the
    /// returned `age` is zero.
    pub fn outage(&self, now: Duration, replica: ReplicaId) -> Loss {
        let loss = match self.outages.get(&replica) {
            Some(outage) => outage.expected.to_loss(now, replica, outage.cause),
            None => Loss {
                replica,
                cause: Cause::Hung,
                ..Loss::default()
            },
        };
        Loss {
            is_outage: true,
            ..loss
        }
    }

    /// Returns the known losses, plus the loss that would result if this replica crashed now and
    /// disconnected the callers in `counts`. All ages are set to zero.
    pub fn losses_to_persist(&self, now: Duration, counts: &CallerCounts) -> Vec<Loss> {
        let mut crashed = self.clone();
        crashed.record_local(now, Cause::Stopped, counts);
        let mut losses = crashed.losses(now);
        for loss in &mut losses {
            loss.age = Duration::ZERO;
        }
        losses
    }
}

#[cfg(test)]
mod tests;
