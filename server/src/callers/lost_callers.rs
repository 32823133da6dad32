//! Callers whose replica was lost: they may use an older route until they reconnect (pure).
//!
//! Each replica has the lists of callers of all replicas. So they are known when a replica crashes,
//! hangs, restarts or is removed.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use trimtab_proto::internal::v1::{self, CallersVersion};
use trimtab_registry::name::ServiceName;

use crate::callers::callers_file::KeptCallers;
use crate::callers::connected::callers::{
    CallerList, CallerListUpdate, CallersByService, ServiceCallers, apply_changes,
};
use crate::convert::duration;

/// Maximum time for a caller by xDS to reconnect. gRPC waits up to 120 seconds between two
/// attempts, plus up to 20 %.
pub const RETURN_WITHIN: Duration = Duration::from_secs(150);

/// Maximum time for a caller with the client crate to reconnect. It finds a dead connection within
/// 4 seconds (`KEEPALIVE_INTERVAL` in its `client/src/registry/replica.rs`), and needs as long to
/// find another replica.
pub const CLIENTS_RETURN_WITHIN: Duration = Duration::from_secs(8);

/// Time to wait for callers that connected just before their replica was lost. No other replica
/// knows them.
const NEW_CALLERS_RETURN_WITHIN: Duration = Duration::from_secs(2);

/// A member counts as part of the quorum for this time after the last report of it. Longer than an
/// election takes.
const QUORUM_KNOWN_FOR: Duration = Duration::from_secs(2);

/// Callers that lost their replica at the same time.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Loss {
    /// Time since the loss.
    pub age: Duration,
    /// The callers. For callers by xDS this is the number in the whole cluster: they have no fixed
    /// id, so only their number can be compared.
    pub callers: CallersByService,
}

impl From<Loss> for v1::LostCallers {
    fn from(loss: Loss) -> Self {
        let services = loss.callers;
        Self {
            age: Some(duration(loss.age)),
            callers: Some(v1::CallerList { services }),
        }
    }
}

impl From<v1::LostCallers> for Loss {
    fn from(message: v1::LostCallers) -> Self {
        let age = message
            .age
            .as_ref()
            .and_then(trimtab_proto::duration::parse);
        Self {
            age: age.unwrap_or_default(),
            callers: message.callers.unwrap_or_default().services,
        }
    }
}

/// The list of callers of each replica, with its version.
type CallerLists = BTreeMap<u64, (CallersVersion, CallerList)>;

/// The callers of all replicas, and those that lost their replica. A clone costs little.
#[derive(Clone, Debug, Default)]
pub struct LostCallers {
    /// The callers of each replica that answers.
    replicas: CallerLists,
    /// Newer lists of other replicas, used only for callers with the client crate. A caller by xDS
    /// that moves would count twice in lists of different times.
    followed: CallerLists,
    /// Callers of the replicas that do not answer, as of their last answer. Until such a replica is
    /// lost, its callers by xDS may reconnect, and would count twice.
    silent: BTreeMap<u64, CallersByService>,
    /// When each member was last known to take part in consensus.
    in_quorum: BTreeMap<u64, Duration>,
    /// Callers that lost their replica, with the time until which changes wait for them.
    losses: Vec<(Duration, Arc<CallersByService>)>,
    /// Callers of this replica that cannot connect to it yet.
    disconnected: Vec<Arc<CallersByService>>,
    /// Time of the last loss.
    last_loss: Option<Duration>,
    /// Until this time, callers from before a restart may be missing.
    unknown_until: Option<Duration>,
}

impl LostCallers {
    /// Creates the state after a restart. `kept` has the callers from the file; `None` if the file
    /// is lost.
    pub fn after_restart(kept: Option<KeptCallers>) -> LostCallers {
        let kept = kept.unwrap_or_default();
        let unknown_until = (!kept.are_complete).then_some(Duration::MAX);
        let kept = kept.losses.into_iter();
        let (disconnected, older): (Vec<_>, Vec<_>) = kept.partition(|loss| loss.age.is_zero());
        let until = |loss: Loss| (RETURN_WITHIN.saturating_sub(loss.age), loss.callers.into());
        LostCallers {
            replicas: BTreeMap::new(),
            followed: BTreeMap::new(),
            silent: BTreeMap::new(),
            in_quorum: BTreeMap::new(),
            losses: older.into_iter().map(until).collect(),
            disconnected: disconnected
                .into_iter()
                .map(|loss| loss.callers.into())
                .collect(),
            last_loss: None,
            unknown_until,
        }
    }

    /// The known version of the list of a replica; `None` if the replica is lost.
    pub fn version(&self, replica: u64) -> Option<CallersVersion> {
        self.replicas.get(&replica).map(|(version, _)| *version)
    }

    /// These members take part in consensus at `now`.
    pub fn are_in_quorum(&mut self, now: Duration, members: &[u64]) {
        self.in_quorum.extend(members.iter().map(|id| (*id, now)));
    }

    /// Whether a member takes part in consensus. If it does not answer, it may still have callers.
    pub fn is_in_quorum(&self, now: Duration, member: u64) -> bool {
        let last = self.in_quorum.get(&member);
        last.is_some_and(|last| now.saturating_sub(*last) < QUORUM_KNOWN_FOR)
    }

    /// Updates the lists with the answers of all members at `now`. `None` means no answer: the
    /// replica is lost when it has left the quorum, too.
    pub fn update(&mut self, now: Duration, answers: BTreeMap<u64, Option<CallerListUpdate>>) {
        let lost_at = |id: &u64, version: &CallersVersion| match answers.get(id) {
            Some(Some(answer)) => (run(answer) != version.run).then_some(now),
            Some(None) if self.is_in_quorum(now, *id) => None,
            Some(None) => Some(self.in_quorum.get(id).copied().unwrap_or(now)),
            None => Some(now),
        };
        let lost = self.replicas.iter();
        let lost: BTreeMap<u64, Duration> = lost
            .filter_map(|(id, (version, _))| Some((*id, lost_at(id, version)?)))
            .collect();
        self.silent
            .retain(|id, _| lost.contains_key(id) || answers.get(id) == Some(&None));
        for (id, _) in answers.iter().filter(|(_, answer)| answer.is_none()) {
            if !self.silent.contains_key(id) {
                self.silent.insert(*id, self.callers_of(*id));
            }
        }
        for (id, at) in &lost {
            self.last_loss = self.last_loss.max(Some(*at));
            let silent = self.silent.remove(id);
            let callers = silent.unwrap_or_else(|| self.callers_of(*id));
            if !callers.is_empty() {
                self.losses.push((*at + RETURN_WITHIN, callers.into()));
            }
        }
        self.in_quorum.retain(|id, _| answers.contains_key(id));
        self.losses.retain(|(until, _)| *until > now);
        self.replicas.retain(|id, _| !lost.contains_key(id));
        self.followed.retain(|id, _| !lost.contains_key(id));
        for (id, answer) in answers {
            if let Some(answer) = answer {
                self.update_list(id, answer);
            }
        }
    }

    /// Updates the list of one replica.
    pub fn update_list(&mut self, replica: u64, update: CallerListUpdate) {
        apply(&mut self.replicas, replica, update);
    }

    /// The newest version of the list of a replica.
    pub fn followed_version(&self, replica: u64) -> Option<CallersVersion> {
        let followed = self.followed.get(&replica);
        followed.map(|(version, _)| *version)
    }

    /// Updates the newer list of another replica.
    pub fn follow(&mut self, replica: u64, update: CallerListUpdate) {
        let known = self.version(replica);
        // Another run of the replica is a loss of its callers, which `update` finds.
        if known.is_none_or(|known| known.run == run(&update)) {
            apply(&mut self.followed, replica, update);
        }
    }

    /// Must be called when this replica closes its xDS port.
    pub fn xds_closed(&mut self, own: u64) {
        let mut callers = self.callers_of(own);
        for callers in callers.values_mut() {
            // Callers with the client crate use another port, and stay connected.
            callers.ids.clear();
        }
        self.disconnected.push(callers.into());
    }

    /// Must be called when callers can connect to this replica.
    pub fn xds_opened(&mut self, now: Duration) {
        let disconnected = self.disconnected.drain(..);
        self.losses
            .extend(disconnected.map(|callers| (now + RETURN_WITHIN, callers)));
        if self.unknown_until == Some(Duration::MAX) {
            self.unknown_until = Some(now + CLIENTS_RETURN_WITHIN);
        }
    }

    /// Whether a replica was lost in the last seconds. Callers that had just connected to it may be
    /// missing.
    pub fn is_loss_recent(&self, now: Duration) -> bool {
        self.last_loss
            .is_some_and(|at| now.saturating_sub(at) < NEW_CALLERS_RETURN_WITHIN)
    }

    /// Whether callers of this replica from before a restart may be missing.
    pub fn are_unknown(&self, now: Duration) -> bool {
        self.unknown_until.is_some_and(|until| now < until)
    }

    /// The callers of these services that lost their replica.
    pub fn of(&self, now: Duration, services: &[ServiceName]) -> Vec<Loss> {
        let asked = |callers: &CallersByService| -> CallersByService {
            let found = services
                .iter()
                .filter_map(|service| callers.get_key_value(service.as_str()));
            found
                .map(|(service, of)| (service.clone(), of.clone()))
                .collect()
        };
        let losses = self.losses(now, asked);
        losses.filter(|loss| !loss.callers.is_empty()).collect()
    }

    /// The callers to store for a restart: those of this replica, those of replicas that do not
    /// answer, and those that lost their replica.
    pub fn to_keep(&self, now: Duration, own: u64) -> Vec<Loss> {
        let connected = Loss {
            age: Duration::ZERO,
            callers: self.callers_of(own),
        };
        let silent = self.silent.values().map(|callers| Loss {
            age: Duration::ZERO,
            callers: callers.clone(),
        });
        let losses = self.losses(now, CallersByService::clone);
        let connected = std::iter::once(connected);
        connected.chain(silent).chain(losses).collect()
    }

    fn losses(
        &self,
        now: Duration,
        choose: impl Fn(&CallersByService) -> CallersByService,
    ) -> impl Iterator<Item = Loss> {
        let disconnected = (self.disconnected.iter()).map(|callers| (RETURN_WITHIN, callers));
        let losses = (self.losses.iter())
            .map(move |(until, callers)| (until.saturating_sub(now), callers))
            .filter(|(left, _)| !left.is_zero());
        disconnected.chain(losses).map(move |(left, callers)| {
            let age = RETURN_WITHIN.saturating_sub(left);
            let mut callers = choose(callers);
            if age >= CLIENTS_RETURN_WITHIN {
                callers
                    .values_mut()
                    .for_each(|of_service| of_service.ids.clear());
            }
            Loss { age, callers }
        })
    }

    /// The callers of a replica. Those by xDS are counted over all replicas that answer.
    fn callers_of(&self, replica: u64) -> CallersByService {
        let mut all = CallersByService::new();
        let known = self.replicas.get(&replica).into_iter();
        for (service, callers) in known.flat_map(|(_, callers)| callers) {
            let mut of_service = ServiceCallers {
                ids: callers.ids.clone(),
                ..ServiceCallers::default()
            };
            for caller in callers.stock.keys() {
                let answering =
                    (self.replicas.iter()).filter(|(id, _)| !self.silent.contains_key(id));
                let everywhere = answering.filter_map(|(_, (_, callers))| {
                    let callers = callers.get(service)?;
                    callers.stock.get(caller)
                });
                let count = everywhere.fold(0, |sum: u32, count| sum.saturating_add(*count));
                of_service.stock.insert(caller.clone(), count);
            }
            all.insert(service.clone(), of_service);
        }
        let followed = self.followed.get(&replica).into_iter();
        for (service, callers) in followed.flat_map(|(_, callers)| callers) {
            let ids = &mut all.entry(service.clone()).or_default().ids;
            ids.extend(&callers.ids);
            ids.sort_unstable();
            ids.dedup();
        }
        all
    }
}

/// The run of the replica that sent the update.
fn run(update: &CallerListUpdate) -> u64 {
    update.version.unwrap_or_default().run
}

fn apply(lists: &mut CallerLists, replica: u64, update: CallerListUpdate) {
    let version = update.version.unwrap_or_default();
    let before = CallersVersion {
        number: update.since,
        ..version
    };
    if update.since == 0 {
        let callers = update.added.into_iter();
        let callers = callers.map(|(service, callers)| (service, Arc::new(callers)));
        lists.insert(replica, (version, callers.collect()));
    } else if let Some((known, callers)) = lists.get_mut(&replica)
        // Otherwise another answer has updated the list meanwhile.
        && *known == before
    {
        *known = version;
        apply_changes(callers, update);
    }
}
