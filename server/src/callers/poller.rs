//! Polls all replicas each second for their numbers of callers, to notice when callers are lost.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::watch;
use tokio::time::{Instant, MissedTickBehavior, interval};
use trimtab_proto::internal::v1::{PollRequest, PollResponse, ReportFailureRequest};

use crate::callers::connected::{Callers, Protocol};
use crate::callers::counts::CallerCounts;
use crate::callers::lost_callers::{Answer, LostCallers};
use crate::callers::wait_after_loss::{CLIENTS_RETURN_WITHIN, Cause, Loss};
use crate::raft::status::ConsensusStatus;
use crate::raft::transport::Peers;
use crate::raft::transport::error::PeerError;
use crate::raft::transport::requests::{ASK_TIMEOUT, Client};

const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// A member that has not answered for this time is silent.
const SILENT_AFTER: Duration = Duration::from_secs(5);

#[derive(Debug)]
pub struct Poller {
    /// Random id of this run of the process.
    run: u64,
    started: Instant,
    callers: Arc<Callers>,
    peers: Peers,
    status: watch::Receiver<ConsensusStatus>,
    lost: Mutex<LostCallers>,
    contacts: Mutex<BTreeMap<u64, Contact>>,
    /// The errors with which other members have stopped.
    failures: Mutex<BTreeMap<u64, ReportFailureRequest>>,
}

/// The last answer of another replica.
#[derive(Clone, Debug, Default)]
struct Contact {
    /// At first the time when the replica became known.
    answered: Duration,
    run: u64,
    version: u64,
    counts: CallerCounts,
}

impl Poller {
    pub fn new(
        status: watch::Receiver<ConsensusStatus>,
        started: Instant,
        lost: LostCallers,
        callers: Arc<Callers>,
        peers: Peers,
    ) -> Poller {
        Poller {
            run: rand::random(),
            started,
            callers,
            peers,
            status,
            lost: Mutex::new(lost),
            contacts: Mutex::default(),
            failures: Mutex::default(),
        }
    }

    /// Runs until it is cancelled. After a restore, callers cannot connect before `settles_at`.
    pub async fn run(self: Arc<Poller>, settles_at: Option<Instant>) {
        let mut ticks = interval(POLL_INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            ticks.tick().await;
            let others = self.peers.ids();
            self.contacts.lock().retain(|id, _| others.contains(id));
            self.failures.lock().retain(|id, _| others.contains(id));
            let polled = join_all(others.iter().map(|id| self.poll(*id))).await;
            let (run, (_, counts)) = (self.run, self.callers.counts());
            let own = (self.peers.own().id, Answer::Running { run, counts });
            let mut answers = BTreeMap::from([own]);
            let mut quorum = BTreeSet::from_iter(self.quorum());
            for (id, (answer, its_quorum)) in others.into_iter().zip(polled) {
                answers.insert(id, answer);
                quorum.extend(its_quorum);
            }
            if settles_at.is_some_and(|at| Instant::now() < at) {
                quorum.clear();
            }
            self.lost().update(self.now(), answers, &quorum);
        }
    }

    /// The answer of another replica, and the quorum that it knows.
    async fn poll(&self, id: u64) -> (Answer, Vec<u64>) {
        let first = Contact {
            answered: self.now(),
            ..Contact::default()
        };
        let mut contact = self.contacts.lock().entry(id).or_insert(first).clone();
        let request = PollRequest {
            cluster_id: self.peers.own().cluster_id,
            known_run: contact.run,
            known_version: contact.version,
        };
        let call = move |mut client: Client| async move { client.poll(request).await };
        let response = match self.peers.ask(id, call).await {
            Ok(response) => response,
            Err(PeerError::NotSent { .. }) if self.peers.has_process_ended(id).await => {
                return (Answer::Stopped, Vec::new());
            }
            Err(_) => return (Answer::Silent, Vec::new()),
        };
        if (response.run, response.version) != (contact.run, contact.version) {
            contact.counts = CallerCounts::from_messages(response.counts);
            (contact.run, contact.version) = (response.run, response.version);
        }
        contact.answered = self.now();
        self.failures
            .lock()
            .retain(|failed, failure| *failed != id || failure.run == response.run);
        let (run, counts) = (contact.run, contact.counts.clone());
        self.contacts.lock().insert(id, contact);
        if response.is_stopping {
            (Answer::Stopped, response.quorum)
        } else {
            (Answer::Running { run, counts }, response.quorum)
        }
    }

    /// Answers the poll of another replica.
    pub fn answer(&self, request: &PollRequest, is_stopping: bool) -> PollResponse {
        let (version, counts) = self.callers.counts();
        let is_known = (request.known_run, request.known_version) == (self.run, version);
        PollResponse {
            run: self.run,
            version,
            counts: if is_known {
                Vec::new()
            } else {
                counts.to_messages()
            },
            quorum: self.quorum(),
            is_stopping,
        }
    }

    /// Tells the other members why this replica stops. They cannot ask afterwards.
    pub async fn report_failure(&self, error: String) {
        let own = self.peers.own();
        let request = &ReportFailureRequest {
            cluster_id: own.cluster_id,
            from_replica: own.id,
            run: self.run,
            error,
        };
        let call = |mut client: Client| async move { client.report_failure(request.clone()).await };
        self.peers.ask_all(ASK_TIMEOUT, call).await;
    }

    pub fn record_failure(&self, failure: ReportFailureRequest) {
        self.failures.lock().insert(failure.from_replica, failure);
    }

    /// The error with which a member stopped, unless it has run since.
    pub fn failure_of(&self, id: u64) -> Option<String> {
        Some(self.failures.lock().get(&id)?.error.clone())
    }

    /// Members that did not answer for `SILENT_AFTER`.
    pub fn silent_members(&self) -> Vec<u64> {
        let mut members = self.peers.ids();
        let contacts = self.contacts.lock();
        let is_silent = |contact: &Contact| self.now() >= contact.answered + SILENT_AFTER;
        members.retain(|id| contacts.get(id).is_some_and(is_silent));
        members
    }

    /// The other replicas that answered the last poll.
    pub fn running_peers(&self) -> Vec<u64> {
        self.lost().running_peers()
    }

    /// The losses that this replica knows.
    pub fn losses(&self) -> Vec<Loss> {
        self.lost().losses(self.now())
    }

    /// The loss at a replica that has just failed to answer a request.
    pub fn outage(&self, replica: u64) -> Loss {
        self.lost().outage(self.now(), replica)
    }

    /// Whether a replica that does not answer may have had callers in the last seconds.
    pub fn was_serving(&self, replica: u64) -> bool {
        self.outage(replica).age < CLIENTS_RETURN_WITHIN
    }

    /// Must be called before this replica ends all streams of its callers.
    pub fn stopping(&self) {
        let (_, counts) = self.callers.counts();
        self.lost().record_own(self.now(), Cause::Stopped, &counts);
    }

    /// Must be called before this replica ends the streams of its xDS callers.
    pub fn closing_xds_port(&self) {
        let (_, counts) = self.callers.counts();
        self.lost()
            .record_own(self.now(), Cause::XdsPortClosed, &counts);
    }

    /// The losses to store for the time after a restart.
    pub fn to_keep(&self) -> Vec<Loss> {
        // A copy, so that the lock is free while many counts are added.
        let lost = self.lost().clone();
        lost.to_keep(self.now(), &self.callers.counts().1)
    }

    /// Members that take part in consensus, as far as this replica knows.
    fn quorum(&self) -> Vec<u64> {
        let status = self.status.borrow();
        let followers = status.followers.iter().copied();
        followers.chain(status.leader()).collect()
    }

    /// The lost callers, with those that this replica has just refused.
    fn lost(&self) -> MutexGuard<'_, LostCallers> {
        let mut lost = self.lost.lock();
        for (protocol, cause) in [
            (Protocol::Watch, Cause::Shed),
            (Protocol::Xds, Cause::ShedXds),
        ] {
            if self.callers.take_shed(protocol) {
                lost.record_own(self.now(), cause, &CallerCounts::default());
            }
        }
        lost
    }

    fn now(&self) -> Duration {
        self.started.elapsed()
    }
}
