//! Finds out from the polls of all replicas when callers were lost, and how many (pure).

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use trimtab_registry::replica::ReplicaId;

use crate::callers::counts::CallerCounts;
use crate::callers::wait_after_loss::{CLIENT_RECONNECT_WINDOW, Cause, Loss};

/// The result of one poll of a replica.
#[derive(Clone, Debug)]
pub enum PollResult {
    /// The replica has answered. `run` changes when the replica restarts.
    Running { run: u64, counts: CallerCounts },
    /// The replica is stopping, or its machine refuses connections. Its callers notice that at
    /// once.
    Stopped,
    /// The replica does not answer: it may hang, or be cut off. Its callers may still wait for it.
    Unresponsive,
}

/// The callers of all replicas, and the recent losses. A clone costs little.
#[derive(Clone, Debug)]
pub struct LostCallers {
    local_id: ReplicaId,
    /// The replicas that answered the last poll, including this one.
    running: BTreeMap<ReplicaId, RunningReplica>,
    /// The members that did not answer.
    outages: BTreeMap<ReplicaId, Outage>,
    /// The losses that are not outages, by replica and cause. Losses with the same replica and
    /// cause are merged, which bounds their number.
    losses: BTreeMap<(ReplicaId, Cause), ExpectedCallers>,
}

#[derive(Clone, Debug)]
struct RunningReplica {
    run: u64,
    counts: CallerCounts,
}

#[derive(Clone, Debug)]
struct Outage {
    /// The run that answered last, if any.
    run: Option<u64>,
    cause: Cause,
    expected: ExpectedCallers,
}

/// Callers that must return.
#[derive(Clone, Debug, Default)]
struct ExpectedCallers {
    since: Duration,
    counts: CallerCounts,
}

impl ExpectedCallers {
    fn loss(&self, now: Duration, replica: ReplicaId, cause: Cause) -> Loss {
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
    /// The state of the new replica `local_id`.
    pub fn new(local_id: ReplicaId) -> LostCallers {
        LostCallers {
            local_id,
            running: BTreeMap::new(),
            outages: BTreeMap::new(),
            losses: BTreeMap::new(),
        }
    }

    /// The state after a restart. `persisted` is from [`LostCallers::losses_to_persist`]. The ages of the kept
    /// losses begin again at zero.
    pub fn after_restart(local_id: ReplicaId, persisted: Vec<Loss>) -> LostCallers {
        let mut lost = LostCallers::new(local_id);
        lost.record(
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
                lost.record(Duration::ZERO, loss.replica, loss.cause, &loss.expected);
            }
        }
        lost
    }

    /// Takes the answers of all members, also of this replica.
    ///
    /// `quorum` has the members that take part in consensus. Such a member may have callers
    /// although it does not answer this replica. If `quorum` is empty, lost callers have no replica
    /// to return to, so their time to return does not run.
    pub fn update(
        &mut self,
        now: Duration,
        results: BTreeMap<ReplicaId, PollResult>,
        quorum: &BTreeSet<ReplicaId>,
    ) {
        self.prune_expired(now);
        self.count_shed(now);
        self.find_outages(now, &results);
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

    /// Ends the outages of replicas that answer again or were removed, and updates the others.
    fn update_outages(
        &mut self,
        now: Duration,
        results: &BTreeMap<ReplicaId, PollResult>,
        quorum: &BTreeSet<ReplicaId>,
    ) {
        for (replica, mut outage) in std::mem::take(&mut self.outages) {
            match results.get(&replica) {
                // The same process answers again. It reports its callers and losses itself, so the
                // outage is dropped.
                Some(PollResult::Running { run, .. })
                    if outage.run.is_none_or(|old| old == *run) => {}
                // The replica has restarted, so the callers of its earlier run are lost.
                Some(PollResult::Running { .. }) => {
                    self.record(now, replica, Cause::Stopped, &outage.expected.counts);
                }
                // The replica was removed from the cluster.
                None => {
                    let ExpectedCallers { since, counts } = outage.expected;
                    self.record(since, replica, outage.cause, &counts);
                }
                Some(result) => {
                    let has_ended =
                        outage.cause == Cause::Hung && matches!(result, PollResult::Stopped);
                    if has_ended {
                        outage.cause = Cause::Stopped;
                    }
                    // The time to return begins again if the callers notice the loss only now, have
                    // no replica to return to, or may still be served by that replica.
                    if has_ended || quorum.is_empty() || quorum.contains(&replica) {
                        outage.expected.since = now;
                    }
                    self.outages.insert(replica, outage);
                }
            }
        }
    }

    /// Begins an outage for each replica whose last run does not answer.
    fn find_outages(&mut self, now: Duration, results: &BTreeMap<ReplicaId, PollResult>) {
        let replicas: BTreeSet<ReplicaId> =
            results.keys().chain(self.running.keys()).copied().collect();
        for replica in replicas {
            let before = self.running.get(&replica);
            let run = before.map(|before| before.run);
            let is_same_run = matches!(
                results.get(&replica),
                Some(PollResult::Running { run: new, .. }) if run.is_none_or(|old| old == *new)
            );
            if is_same_run || self.outages.contains_key(&replica) {
                continue;
            }

            let counts = before.map(|before| self.cluster_totals(replica, &before.counts));
            let outage = Outage {
                run,
                // A replica without an entry in `results` was removed from the cluster. It ends its
                // streams itself, so it counts as stopped.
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
            !expected.loss(now, *replica, *cause).is_expired()
        });

        for (replica, outage) in &mut self.outages {
            if outage
                .expected
                .loss(now, *replica, outage.cause)
                .is_expired()
            {
                outage.expected.counts = CallerCounts::default();
            }
        }
    }

    /// While this replica refuses callers, raises the expected counts to the highest counts that
    /// the cluster has had. So it does not matter how often a caller is refused, or where it
    /// succeeds.
    fn count_shed(&mut self, now: Duration) {
        for cause in [Cause::Shed, Cause::ShedXds] {
            let since = self
                .losses
                .get(&(self.local_id, cause))
                .map(|shed| shed.since);
            let Some(since) = since.filter(|since| now < *since + CLIENT_RECONNECT_WINDOW) else {
                continue;
            };

            let mut most = CallerCounts::default();
            for replica in self.running.values() {
                most.add(&replica.counts);
            }
            for loss in self.losses(now) {
                most.merge_max(&loss.expected);
            }
            self.record(since, self.local_id, cause, &most);
        }
    }

    /// Records that this replica ends the streams of callers, or has refused callers. `counts` has
    /// the callers of this replica.
    pub fn record_local(&mut self, now: Duration, cause: Cause, counts: &CallerCounts) {
        self.record(
            now,
            self.local_id,
            cause,
            &self.cluster_totals(self.local_id, counts),
        );
    }

    fn record(&mut self, since: Duration, replica: ReplicaId, cause: Cause, counts: &CallerCounts) {
        let expected = self.losses.entry((replica, cause)).or_default();
        expected.since = expected.since.max(since);
        expected.counts.merge_max(counts);
    }

    /// Adds to the `counts` of a replica the counts that the other replicas have for the same
    /// services and origins.
    fn cluster_totals(&self, replica: ReplicaId, counts: &CallerCounts) -> CallerCounts {
        let mut sum = counts.clone();
        for (_, other) in self.running.iter().filter(|(id, _)| **id != replica) {
            for (service, origin, _) in counts.iter() {
                let more = other.counts.get(service, origin);
                sum.update(service, origin, |count| count.saturating_add(more));
            }
        }
        sum
    }

    /// The other replicas that answered the last poll.
    pub fn running_peers(&self) -> Vec<ReplicaId> {
        let running = self.running.keys().copied();
        running
            .filter(|replica| *replica != self.local_id)
            .collect()
    }

    /// The losses that are not over.
    pub fn losses(&self, now: Duration) -> Vec<Loss> {
        let outages = self
            .outages
            .keys()
            .map(|replica| self.outage(now, *replica));
        let others = self
            .losses
            .iter()
            .map(|((replica, cause), expected)| expected.loss(now, *replica, *cause));
        outages
            .chain(others)
            .filter(|loss| !loss.is_expired())
            .collect()
    }

    /// The loss at a replica that does not answer. If no poll has noticed the outage yet, the loss
    /// begins now.
    pub fn outage(&self, now: Duration, replica: ReplicaId) -> Loss {
        let loss = match self.outages.get(&replica) {
            Some(outage) => outage.expected.loss(now, replica, outage.cause),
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

    /// The losses that there would be after a crash of this replica with these `counts`, without
    /// ages.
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
