//! The client-side state machine for a `Sources.Sync` stream.
//!
//! Every session sends heartbeats, but only the active one sends instance sets. Responses arrive in
//! request order, interleaved with unsolicited route updates for the route cache.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant};

use trimtab_proto::v1::sync_request::Request;
use trimtab_proto::v1::sync_response::Response;
use trimtab_proto::v1::{
    InstanceStatus, ServiceInstances, SourceServices, SyncHeartbeat, SyncResult, SyncState,
};

use crate::inventory::{Set, Sets, Snapshot};
use crate::pod::PodRef;
use crate::route_cache::RouteCache;

const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(1);

/// How often to resend a set with rejected instances. The interval is short because an operator may
/// lift the restriction at any moment.
const REJECTED_RETRY_INTERVAL: Duration = Duration::from_secs(5);

/// How often to resend an unchanged set. Resending restores any instances that an operator removed
/// while this controller was running.
const RESYNC_INTERVAL: Duration = Duration::from_secs(60);

/// Sets are held back while this many requests are in flight, so that heartbeats don't get stuck
/// behind a long queue.
const IN_FLIGHT_MAX: usize = 8;

/// Maximum length of an error message in a heartbeat.
const PROBLEM_BYTES_MAX: usize = 512;

/// The state of one stream.
#[derive(Debug, Default)]
pub(crate) struct Session {
    state: SyncState,
    /// Requests awaiting a response, oldest first.
    in_flight: VecDeque<InFlight>,
    /// The last heartbeat sent.
    heartbeat: Option<Sent<SyncHeartbeat>>,
    /// The last set sent for each service since the stream became active.
    sets: HashMap<String, Sent<Set>>,
    /// The last list of service names sent since the stream became active.
    services: Option<Sent<Vec<String>>>,
}

#[derive(Debug)]
struct Sent<T> {
    value: T,
    resend_at: Instant,
}

#[derive(Debug)]
enum InFlight {
    /// A heartbeat or the list of services.
    State,
    Set {
        service: String,
        set: Set,
    },
}

/// The result of handling a response.
#[derive(Debug, PartialEq)]
pub(crate) enum Outcome {
    Nothing,
    /// The stream is now active.
    Active,
    /// The stream is now on standby.
    Standby,
    Committed {
        service: String,
        /// Pods whose readiness gates can now be opened.
        gates: Vec<PodRef>,
        /// Pods that the registry rejected, with the reasons.
        rejected: Vec<(PodRef, String)>,
    },
}

/// A response that doesn't match the oldest in-flight request.
#[derive(Debug, PartialEq)]
pub(crate) struct UnexpectedResponse;

impl Session {
    /// Returns when [`Session::take_due_requests`] will next produce a heartbeat.
    pub(crate) fn heartbeat_due(&self) -> Option<Instant> {
        self.heartbeat.as_ref().map(|sent| sent.resend_at)
    }

    /// Returns the requests that are due and marks them as sent.
    pub(crate) fn take_due_requests(
        &mut self,
        sets: &Sets,
        route_cache: &RouteCache,
        now: Instant,
    ) -> Vec<Request> {
        let mut requests = Vec::new();
        requests.extend(self.next_heartbeat(sets, now));

        if self.state.active
            && let Ok(Snapshot { services: sets, .. }) = sets
        {
            self.sets.retain(|service, _| sets.contains_key(service));
            for (service, set) in self.due_sets(sets, now) {
                requests.push(self.send_set(service, set, route_cache, now));
            }
            requests.extend(self.next_services(sets, now));
        }
        requests
    }

    fn next_heartbeat(&mut self, sets: &Sets, now: Instant) -> Option<Request> {
        let namespaces = sets.iter().flat_map(|snapshot| &snapshot.namespaces);
        let heartbeat = SyncHeartbeat {
            problem: sets
                .as_ref()
                .err()
                .map_or("", |problem| truncate(problem))
                .to_owned(),
            namespaces: namespaces
                .map(|(name, problem)| (name.clone(), truncate(problem).to_owned()))
                .collect(),
        };

        // Send a changed heartbeat before any more instance sets. The heartbeat says which
        // namespaces are readable, and the registry only removes instances from those namespaces.
        let has_changed = self
            .heartbeat
            .as_ref()
            .is_none_or(|sent| sent.value != heartbeat);
        if has_changed {
            // Resend every set, even unchanged ones. If a namespace has become readable again, the
            // registry can now remove the stale instances that it kept in the meantime.
            self.sets.clear();
            self.services = None;
        } else if self.heartbeat_due().is_some_and(|due| now < due) {
            return None;
        }

        self.heartbeat = Some(Sent {
            value: heartbeat.clone(),
            resend_at: now + HEARTBEAT_INTERVAL,
        });
        self.in_flight.push_back(InFlight::State);
        Some(Request::Heartbeat(heartbeat))
    }

    /// Returns the sets to send now, up to the in-flight limit. Changed sets take priority over
    /// resends, and ties go to the earliest `resend_at`.
    fn due_sets<'a>(
        &self,
        sets: &'a BTreeMap<String, Set>,
        now: Instant,
    ) -> Vec<(&'a String, &'a Set)> {
        let mut due = Vec::new();
        for (service, set) in sets {
            let sent = self.sets.get(service);
            let is_same = sent.is_some_and(|sent| Arc::ptr_eq(&sent.value, set));
            let resend_at = sent.map(|sent| sent.resend_at);
            let is_due = !is_same || resend_at.is_none_or(|at| at <= now);
            if is_due && !self.is_in_flight(service) {
                let rank = (is_same, resend_at);
                due.push((rank, (service, set)));
            }
        }

        due.sort_by_key(|(rank, _)| *rank);
        due.truncate(IN_FLIGHT_MAX.saturating_sub(self.in_flight.len()));
        due.into_iter().map(|(_, set)| set).collect()
    }

    fn is_in_flight(&self, name: &str) -> bool {
        let mut requests = self.in_flight.iter();
        requests.any(|request| matches!(request, InFlight::Set { service, .. } if service == name))
    }

    fn send_set(
        &mut self,
        service: &str,
        set: &Set,
        route_cache: &RouteCache,
        now: Instant,
    ) -> Request {
        let sent = Sent {
            value: Arc::clone(set),
            resend_at: now + RESYNC_INTERVAL,
        };
        self.sets.insert(service.to_owned(), sent);
        self.in_flight.push_back(InFlight::Set {
            service: service.to_owned(),
            set: Arc::clone(set),
        });

        Request::Instances(ServiceInstances {
            service: service.to_owned(),
            instances: set.iter().map(|member| member.instance.clone()).collect(),
            known: route_cache.route_to_report(service, now),
        })
    }

    /// Returns the service list if it's due. The registry uses it to remove instances from services
    /// that no longer have any Pods.
    fn next_services(&mut self, sets: &BTreeMap<String, Set>, now: Instant) -> Option<Request> {
        let last = self.services.as_ref();
        let is_same = last.is_some_and(|last| now < last.resend_at && sets.keys().eq(&last.value));
        let has_unsent_sets = self.sets.len() < sets.len();
        if is_same || has_unsent_sets || self.in_flight.len() >= IN_FLIGHT_MAX {
            return None;
        }

        let services: Vec<String> = sets.keys().cloned().collect();
        self.services = Some(Sent {
            value: services.clone(),
            resend_at: now + RESYNC_INTERVAL,
        });
        self.in_flight.push_back(InFlight::State);
        Some(Request::Services(SourceServices { services }))
    }

    pub(crate) fn receive(
        &mut self,
        response: Response,
        route_cache: &mut RouteCache,
        now: Instant,
    ) -> Result<Outcome, UnexpectedResponse> {
        if let Response::Known(message) = response {
            route_cache.store(message, now);
            return Ok(Outcome::Nothing);
        }

        match (self.in_flight.pop_front(), response) {
            (Some(InFlight::State), Response::State(state)) => {
                route_cache.set_cluster(state.cluster_id, now);
                Ok(self.set_state(state))
            }
            (Some(InFlight::Set { service, set }), Response::Result(result))
                if result.service == service =>
            {
                Ok(self.handle_result(&set, result, route_cache, now))
            }
            _ => Err(UnexpectedResponse),
        }
    }

    fn set_state(&mut self, state: SyncState) -> Outcome {
        if state == self.state {
            return Outcome::Nothing;
        }

        // Another controller may send different sets while this one is on standby, so resend
        // everything after a state change.
        self.sets.clear();
        self.services = None;
        self.state = state;
        if state.active {
            Outcome::Active
        } else {
            Outcome::Standby
        }
    }

    /// Determines from a set's result which Pods were rejected and which gates can be opened.
    fn handle_result(
        &mut self,
        set: &Set,
        result: SyncResult,
        route_cache: &mut RouteCache,
        now: Instant,
    ) -> Outcome {
        let service = result.service;
        let is_accepted = result.rejected.len() < set.len();
        let mut reasons: HashMap<_, _> = result
            .rejected
            .into_iter()
            .map(|rejection| (rejection.instance_id, rejection.reason))
            .collect();

        let mut gates = Vec::new();
        let mut rejected = Vec::new();
        for member in set.iter() {
            let Some(instance) = &member.instance.instance else {
                continue;
            };
            if let Some(reason) = reasons.remove(&instance.id) {
                // Don't warn about a Pod with `keep_attributes`: it's either waiting for its zone
                // or already has an Event about its invalid settings.
                if !member.instance.keep_attributes {
                    rejected.push((member.pod.clone(), reason));
                }
            } else if member.is_gate_closed && instance.status() == InstanceStatus::Ready {
                // Only open the gate once READY is committed, because opening it lets Kubernetes
                // stop an old Pod.
                gates.push(member.pod.clone());
            }
        }

        if is_accepted {
            route_cache.mark_reported(&service);
        }
        if !rejected.is_empty()
            && let Some(sent) = self.sets.get_mut(&service)
        {
            sent.resend_at = now + REJECTED_RETRY_INTERVAL;
        }

        Outcome::Committed {
            service,
            gates,
            rejected,
        }
    }
}

/// Truncates `problem` to at most [`PROBLEM_BYTES_MAX`] bytes, on a character boundary.
fn truncate(problem: &str) -> &str {
    let mut ends = (0..=PROBLEM_BYTES_MAX).rev();
    ends.find_map(|end| problem.get(..end)).unwrap_or(problem)
}

#[cfg(test)]
mod tests;
