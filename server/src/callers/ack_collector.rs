//! Asks all replicas for the acks of their callers.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures_util::future::{join, join_all};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until, timeout};
use trimtab_proto::internal::v1::{
    CallerAck, CallerCount, CallerList, CallerListUpdate, CallerLoad, CallersVersion,
    CollectAcksRequest, CollectAcksResponse,
};
use trimtab_proto::v1::InstanceErrors;
use trimtab_registry::name::ServiceName;

use crate::callers::cluster_acks::{Observation, merge};
use crate::callers::connected::Callers;
use crate::callers::connected::callers::CallersByService;
use crate::callers::lost_callers::{Loss, LostCallers};
use crate::load::convert;
use crate::load::group_load::LOAD_WINDOW;
use crate::long_work;
use crate::raft::status::ConsensusStatus;
use crate::raft::transport::Peers;
use crate::views::encoded_view::ack_after;

/// Time that a replica with few callers waits for their acks before it answers with the current
/// state.
pub const WAIT_FOR_ACKS: Duration = Duration::from_millis(100);

/// Time between two requests to another replica for its callers.
pub const CONTACT_INTERVAL: Duration = Duration::from_secs(1);

/// Minimum time between two updates of the callers of a replica.
const FOLLOW_PAUSE: Duration = Duration::from_millis(100);

/// Time after which the list of members is read again.
const FOLLOW_FOR: Duration = Duration::from_secs(5);

/// A member that has not answered for this time is silent.
const SILENT_AFTER: Duration = Duration::from_secs(5);
/// Timeout for a replica that did not answer the last request.
const SILENT_REPLICA_TIMEOUT: Duration = Duration::from_millis(300);

/// The number of acks from which their list takes tens of milliseconds.
const LONG_LIST: usize = 50_000;

/// Collects acks, load reports and lists of callers from all replicas.
#[derive(Debug)]
pub struct AckCollector {
    id: u64,
    /// Random id of this run of the process.
    run: u64,
    started: Instant,
    callers: Arc<Callers>,
    peers: Peers,
    status: watch::Receiver<ConsensusStatus>,
    lost: Mutex<LostCallers>,
    contacts: Mutex<HashMap<u64, Contact>>,
    /// Held while a long list is built. Each takes a thread and up to hundreds of megabytes, and
    /// cannot be cancelled.
    long_list: tokio::sync::Mutex<()>,
    /// The whole list of callers at the time when this replica began to stop.
    last: OnceLock<CallerListUpdate>,
}

/// The requests to another replica for its callers.
#[derive(Debug)]
struct Contact {
    /// Time of the last answer, at first the time when the replica was known.
    answered: Instant,
    /// Whether the last request was answered.
    answers: bool,
}

impl AckCollector {
    /// Creates a collector on the replica with this `status`. `lost` has the callers from before a
    /// restart.
    pub fn new(
        status: watch::Receiver<ConsensusStatus>,
        started: Instant,
        lost: LostCallers,
        callers: Arc<Callers>,
        peers: Peers,
    ) -> AckCollector {
        let id = status.borrow().id;
        AckCollector {
            id,
            run: rand::random(),
            started,
            callers,
            peers,
            status,
            lost: Mutex::new(lost),
            contacts: Mutex::default(),
            long_list: tokio::sync::Mutex::default(),
            last: OnceLock::new(),
        }
    }

    /// The callers of some services at this replica, their acks and their load.
    pub async fn local(&self, services: &[ServiceName]) -> CollectAcksResponse {
        if services.len() * self.callers.count() < LONG_LIST {
            return self.list_local(services);
        }
        let _turn = self.long_list.lock().await;
        long_work::run(true, || self.list_local(services))
    }

    fn list_local(&self, services: &[ServiceName]) -> CollectAcksResponse {
        let now = self.started.elapsed();
        let mut response = self.losses(now, services);
        let mut stock_callers = CallersByService::new();
        for service in services {
            let acks = self.callers.confirmations(now, service).into_iter();
            let replica = self.id;
            response
                .acks
                .extend(acks.map(|ack| CallerAck { replica, ..ack }));
            response
                .in_flight
                .extend(self.callers.in_flight(now, service));
            let callers = stock_callers.entry(service.to_string()).or_default();
            callers.stock = self.callers.stock_callers_of(service);
            self.add_loads(&mut response, now, service);
        }
        let services = stock_callers;
        response.stock_callers = Some(CallerList { services });
        response
    }

    /// The same data as numbers of callers. `routes` has each service with the revision of its
    /// route.
    pub fn local_summary(&self, routes: &[(ServiceName, u64)]) -> CollectAcksResponse {
        let now = self.started.elapsed();
        let mut response = self.losses(now, &[]);
        for (service, revision) in routes {
            let count = self.callers.count_of(now, service, *revision);
            response.callers.push(CallerCount {
                service: service.to_string(),
                callers: count.callers as u32,
                confirmed: count.confirmed as u32,
            });
            self.add_loads(&mut response, now, service);
        }
        response
    }

    fn losses(&self, now: Duration, services: &[ServiceName]) -> CollectAcksResponse {
        let lost = self.lost();
        CollectAcksResponse {
            has_unknown_callers: lost.are_unknown(now),
            lost_callers: (lost.of(now, services).into_iter())
                .map(Into::into)
                .collect(),
            ..CollectAcksResponse::default()
        }
    }

    fn add_loads(&self, response: &mut CollectAcksResponse, now: Duration, service: &ServiceName) {
        let loads = self.callers.loads(now, service).into_iter();
        let loads = loads.map(|(called, load)| convert::load_message(service, &called, load));
        response.loads.extend(loads);
        let errors = self.callers.instance_errors(now, service).into_iter();
        let errors = errors.map(|(instance, errors)| InstanceErrors {
            service: service.to_string(),
            instance_id: instance.to_string(),
            errors,
        });
        response.instance_errors.extend(errors);
        let callers = self.callers.caller_loads(now, service).into_iter();
        let callers = callers.map(|(identity, called, load)| CallerLoad {
            identity,
            load: Some(convert::load_message(service, &called, load)),
        });
        response.caller_loads.extend(callers);
    }

    /// Merges the state of this replica and the answers of the others. An answer is `None` if the
    /// replica did not answer.
    fn observe(
        &self,
        own: CollectAcksResponse,
        answers: impl IntoIterator<Item = (u64, Option<CollectAcksResponse>)>,
    ) -> Observation {
        let mut observation = Observation {
            asked: BTreeSet::from([self.id]),
            ..Observation::default()
        };
        merge(&mut observation, self.id, own);
        for (replica, answer) in answers {
            observation.asked.insert(replica);
            match answer {
                Some(answer) => merge(&mut observation, replica, answer),
                None => {
                    observation.unreachable.insert(replica);
                }
            }
        }
        let (now, lost) = (self.started.elapsed(), self.lost());
        observation.is_loss_recent = lost.is_loss_recent(now);
        let unreachable = observation.unreachable.iter().copied();
        observation.silent = unreachable
            .filter(|replica| lost.is_in_quorum(now, *replica))
            .collect();
        observation
    }

    /// The state of all replicas in numbers. Replicas that do not answer `within` this time are
    /// left out.
    pub async fn summary(&self, routes: &[(ServiceName, u64)], within: Duration) -> Observation {
        let request = CollectAcksRequest {
            services: routes.iter().map(|(name, _)| name.to_string()).collect(),
            route_revisions: routes.iter().map(|(_, revision)| *revision).collect(),
            ..CollectAcksRequest::default()
        };
        let others = self.peers.ids();
        let asked = others.iter().map(|id| {
            let answer = self.peers.collect_acks(*id, request.clone());
            timeout(within, answer)
        });
        let answers = join_all(asked).await.into_iter();
        let answers = answers.map(|answer| answer.ok()?.ok());
        self.observe(
            self.local_summary(routes),
            others.iter().copied().zip(answers),
        )
    }

    /// Members that did not answer for `SILENT_AFTER`.
    pub fn silent_members(&self) -> Vec<u64> {
        let mut members = self.peers.ids();
        let contacts = self.contacts();
        let is_silent = |contact: &Contact| contact.answered.elapsed() >= SILENT_AFTER;
        members.retain(|id| contacts.get(id).is_some_and(is_silent));
        members
    }

    /// The state of all replicas.
    pub async fn collect(&self, services: &[ServiceName]) -> Observation {
        self.collect_when(services, 0).await
    }

    /// The state of all replicas. Each replica waits until its callers have confirmed `revision`,
    /// but not longer than [`AckCollector::confirmed`] does.
    pub async fn collect_when(&self, services: &[ServiceName], revision: u64) -> Observation {
        let others = self.peers.ids();
        let asked = others.iter().map(|id| async move {
            let answers = self
                .contacts()
                .get(id)
                .is_some_and(|contact| contact.answers);
            if answers {
                self.request_acks(*id, services, revision).await
            } else {
                // This replica did not answer the last request. If it runs, it answers at once.
                let asked = self.request_acks(*id, services, 0);
                timeout(SILENT_REPLICA_TIMEOUT, asked).await.ok()?
            }
        });
        let ((), mut answers) = join(self.confirmed(services, revision), join_all(asked)).await;
        self.update_callers(&others, &mut answers);
        let own = self.local(services).await;
        let all = answers.iter().flatten().chain([&own]);
        let is_long = all.map(|answer| answer.acks.len()).sum::<usize>() >= LONG_LIST;
        long_work::run(is_long, || {
            self.observe(own, others.into_iter().zip(answers))
        })
    }

    /// Updates the lists of callers of all replicas, and finds replicas that are lost.
    pub async fn poll_replicas(&self) {
        let others = self.peers.ids();
        let mut answers = join_all(others.iter().map(|id| self.request_acks(*id, &[], 0))).await;
        self.update_callers(&others, &mut answers);
    }

    /// Keeps the lists of callers of the other replicas up to date for `FOLLOW_FOR`, with a delay
    /// of about 0.1 s. So a new caller is known even if its replica is lost soon after.
    pub async fn follow_callers(&self) {
        let until = Instant::now() + FOLLOW_FOR;
        let others = self.peers.ids();
        join_all(others.iter().map(|id| self.follow_callers_of(*id, until))).await;
        // Without other replicas there is nothing to wait for.
        sleep_until(until).await;
    }

    async fn follow_callers_of(&self, replica: u64, until: Instant) {
        while Instant::now() < until {
            let request = CollectAcksRequest {
                known_callers: self.lost().followed_version(replica),
                when_callers_change: true,
                ..CollectAcksRequest::default()
            };
            let Ok(answer) = self.peers.collect_acks(replica, request).await else {
                sleep(CONTACT_INTERVAL).await;
                continue;
            };
            let update = answer.caller_list.unwrap_or_default();
            self.lost().follow(replica, update);
            sleep(FOLLOW_PAUSE).await;
        }
    }

    async fn request_acks(
        &self,
        replica: u64,
        services: &[ServiceName],
        revision: u64,
    ) -> Option<CollectAcksResponse> {
        let request = CollectAcksRequest {
            services: services.iter().map(ToString::to_string).collect(),
            when_confirmed: revision,
            known_callers: self.lost().version(replica),
            ..CollectAcksRequest::default()
        };
        self.peers.collect_acks(replica, request).await.ok()
    }

    /// Updates the lists of callers, and finds replicas that are lost.
    fn update_callers(&self, others: &[u64], answers: &mut [Option<CollectAcksResponse>]) {
        let mut contacts = self.contacts();
        contacts.retain(|id, _| others.contains(id));
        for (id, answer) in others.iter().zip(&*answers) {
            let contact = contacts.entry(*id).or_insert_with(|| Contact {
                answered: Instant::now(),
                answers: false,
            });
            contact.answers = answer.is_some();
            if contact.answers {
                contact.answered = Instant::now();
            }
        }
        drop(contacts);
        // Not in the `match`, where it would stay borrowed: a second borrow can wait for a change,
        // which waits for the first.
        let has_leader = self.status.borrow().has_leader();
        let mut quorum = if has_leader {
            self.quorum()
        } else {
            // Each of them may have a leader.
            others.to_vec()
        };
        quorum.extend(answers.iter().flatten().flat_map(|answer| &answer.quorum));
        let updates = answers.iter_mut().map(|answer| {
            let update = answer.as_mut()?.caller_list.take();
            Some(update.unwrap_or_default())
        });
        let mut all: BTreeMap<u64, Option<CallerListUpdate>> =
            others.iter().copied().zip(updates).collect();
        let (now, mut lost) = (self.started.elapsed(), self.lost());
        all.insert(self.id, Some(self.caller_list(lost.version(self.id))));
        lost.are_in_quorum(now, &quorum);
        lost.update(now, all);
    }

    /// The changes of this replica's list of callers since `known`, or the whole list.
    pub fn caller_list(&self, known: Option<CallersVersion>) -> CallerListUpdate {
        match self.last.get() {
            Some(last) if last.version == known => CallerListUpdate {
                version: known,
                since: known.map_or(0, |known| known.number),
                ..CallerListUpdate::default()
            },
            Some(last) => last.clone(),
            None => (self.callers).caller_list(self.started.elapsed(), self.run, known),
        }
    }

    fn caller_list_version(&self) -> Option<CallersVersion> {
        match self.last.get() {
            Some(last) => last.version,
            None => Some(CallersVersion {
                run: self.run,
                number: self.callers.caller_list_version(self.started.elapsed()),
            }),
        }
    }

    /// Waits until the list of callers has another version than `known`, at most
    /// [`CONTACT_INTERVAL`].
    pub async fn callers_change(&self, known: Option<CallersVersion>) {
        let mut changes = self.callers.changes();
        let changed = async {
            while known == self.caller_list_version() {
                // Fails only after `self.callers` was dropped.
                if changes.changed().await.is_err() {
                    return;
                }
            }
        };
        let _ = timeout(CONTACT_INTERVAL, changed).await;
    }

    /// Waits until the callers of this replica have confirmed `revision`, at most
    /// [`WAIT_FOR_ACKS`], and longer if there are many: they delay their acks. An answer names each
    /// caller, so an early answer would cost more than the update itself.
    pub async fn confirmed(&self, services: &[ServiceName], revision: u64) {
        let mut changes = self.callers.changes();
        let confirmed = async {
            while !self.callers.all_confirmed(services, revision) {
                // Fails only after `self.callers` was dropped.
                if changes.changed().await.is_err() {
                    return;
                }
            }
        };
        let acks_take = 2 * ack_after(self.callers.count());
        let _ = timeout(WAIT_FOR_ACKS + acks_take, confirmed).await;
    }

    /// Must be called when the xDS port closes: callers by xDS lose their streams.
    pub fn interrupt(&self) {
        self.lost_and_own().xds_closed(self.id);
    }

    /// Must be called when callers can connect: after the start, or after
    /// [`AckCollector::interrupt`].
    pub fn resume(&self) {
        self.lost().xds_opened(self.started.elapsed());
    }

    /// The callers to store for the time after a crash, as of the last contact with the other
    /// replicas.
    pub fn callers_to_keep(&self) -> Vec<Loss> {
        // Others can change the lists meanwhile.
        let lost = self.lost().clone();
        lost.to_keep(self.started.elapsed(), self.id)
    }

    /// Must be called when this replica stops. From now on it reports its last callers to the other
    /// replicas, until they are connected there.
    pub fn leave(&self) -> Vec<Loss> {
        let kept = self.lost_and_own().to_keep(self.started.elapsed(), self.id);
        let _ = self.last.set(self.caller_list(None));
        kept
    }

    pub fn members(&self) -> Vec<u64> {
        let mut members = self.peers.ids();
        members.push(self.id);
        members
    }

    /// Members that take part in consensus, as far as this replica knows.
    pub fn quorum(&self) -> Vec<u64> {
        let status = self.status.borrow();
        let followers = status.followers.iter().copied();
        followers.chain(status.leader()).collect()
    }

    /// The time over which calls are counted: shorter after the start.
    pub fn window(&self) -> Duration {
        self.started.elapsed().min(LOAD_WINDOW)
    }

    /// The lost callers, after an update of the list of this replica.
    fn lost_and_own(&self) -> MutexGuard<'_, LostCallers> {
        let mut lost = self.lost();
        let update = self.caller_list(lost.version(self.id));
        lost.update_list(self.id, update);
        lost
    }

    fn contacts(&self) -> MutexGuard<'_, HashMap<u64, Contact>> {
        self.contacts.lock()
    }

    fn lost(&self) -> MutexGuard<'_, LostCallers> {
        self.lost.lock()
    }
}
