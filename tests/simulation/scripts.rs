//! Simulated deploy scripts, which read and change routes and record a history for the
//! linearizability checker.

use std::time::Duration;

use bytes::Bytes;
use trimtab_registry::command::{
    Change, Command, Rollback, RollbackTarget, ServiceShift, Shift, Target, Teardown,
    TeardownTarget, Undo,
};
use trimtab_registry::group::GroupState;
use trimtab_registry::name::{GroupName, ServiceName};
use trimtab_registry::outcome::{Outcome, RouteUpdate};
use trimtab_registry::policy::RoutePolicy;
use trimtab_registry::rejection::{Rejection, RejectionKind};
use trimtab_registry::revision::Revision;
use trimtab_registry::route::{Route, Weights};
use trimtab_registry::text::{Author, Reason, RequestId};
use trimtab_registry::timestamp::Timestamp;
use trimtab_server::raft::entry::encode_command;

use crate::history::{ObservedRoute, Operation, RouteRequest, RouteResponse};
use crate::packet::{Node, Outbox, Reply, Request, Response, RouteRead};
use crate::policies::{policy, weights};
use crate::rng::SimRng;

/// Maximum attempts per request. All attempts share a request ID.
const ATTEMPTS_MAX: u32 = 4;
const TIMEOUT: u64 = 1_500;
/// Timeouts for a single ack poll and for the whole wait, in milliseconds.
const ACKS_TIMEOUT: u64 = 1_300;
const ACK_WAIT_TIMEOUT: u64 = 4_000;

#[derive(Debug)]
pub(crate) struct Script {
    number: usize,
    pub(crate) replicas: u64,
    services: Vec<ServiceName>,
    requests: u64,
    known: Vec<RouteRead>,
    /// The highest revision seen in any response.
    newest: u64,
    in_flight: Option<InFlight>,
    pub(crate) ack_wait: Option<AckWait>,
    /// Whether the script has stopped issuing new requests.
    pub(crate) is_over: bool,
    pub(crate) operations: Vec<Operation>,
    /// Maximum idle time between requests, in milliseconds.
    rest: u64,
    idle_until: u64,
}

/// A wait for every caller to ack a change, as in `switch --wait`.
#[derive(Debug)]
pub(crate) struct AckWait {
    pub(crate) services: Vec<ServiceName>,
    pub(crate) revision: u64,
    pub(crate) call: u64,
    next_poll: u64,
    until: u64,
}

#[derive(Debug)]
struct InFlight {
    called: u64,
    route_request: Option<RouteRequest>,
    request: Request,
    call: u64,
    deadline: u64,
    attempts: u32,
    /// Whether an attempt may still take effect.
    has_unknown_outcome: bool,
}

impl Script {
    pub(crate) fn new(number: usize, replicas: u64, services: &[ServiceName], rest: u64) -> Self {
        Self {
            number,
            replicas,
            services: services.to_vec(),
            requests: 0,
            known: Vec::new(),
            newest: 0,
            in_flight: None,
            ack_wait: None,
            is_over: false,
            operations: Vec::new(),
            rest,
            idle_until: 0,
        }
    }

    /// Starts a request or retries one that timed out. `moment` is the logical clock used in the
    /// history.
    pub(crate) fn wake(&mut self, now: u64, moment: u64, rng: &mut SimRng, out: &mut Outbox) {
        out.wakes.push(rng.between(20, 400));
        if self.ack_wait.is_some() {
            return self.follow(now, rng, out);
        }
        match &mut self.in_flight {
            Some(waiting) if waiting.deadline > now => {}
            Some(waiting) => {
                waiting.has_unknown_outcome = true;
                self.retry(now, moment, rng, out);
            }
            None if self.is_over || now < self.idle_until => {}
            None => {
                self.idle_until = now + rng.between(0, self.rest);
                let (route_request, request) = self.choose(now, rng);
                self.in_flight = Some(InFlight {
                    called: moment,
                    route_request,
                    request,
                    call: 0,
                    deadline: 0,
                    attempts: 0,
                    has_unknown_outcome: false,
                });
                self.retry(now, moment, rng, out);
            }
        }
    }

    fn follow(&mut self, now: u64, rng: &mut SimRng, out: &mut Outbox) {
        let Some(ack_wait) = self
            .ack_wait
            .as_mut()
            .filter(|ack_wait| now < ack_wait.until)
        else {
            self.ack_wait = None;
            return;
        };
        if ack_wait.next_poll > now {
            return;
        }
        self.requests += 1;
        ack_wait.call = self.requests;
        ack_wait.next_poll = now + ACKS_TIMEOUT;
        let request = Request::Acks {
            services: ack_wait.services.clone(),
            revision: ack_wait.revision,
        };
        let to = rng.replica(self.replicas);
        out.call(Node::Script(self.number), to, self.requests, request);
    }

    fn on_acks(&mut self, now: u64, call: u64, is_complete: bool) {
        if let Some(ack_wait) = self
            .ack_wait
            .as_mut()
            .filter(|ack_wait| ack_wait.call == call)
        {
            ack_wait.next_poll = now;
            if is_complete {
                self.ack_wait = None;
            }
        }
    }

    /// Starts waiting for acks after 60% of route changes.
    fn maybe_wait_for_acks(&mut self, now: u64, route_response: &RouteResponse, rng: &mut SimRng) {
        if let RouteResponse::Changed(revision, routes) = route_response
            && rng.per_mille(600)
        {
            let changed = |service: &&ServiceName| routes.contains_key(&service.to_string());
            self.ack_wait = Some(AckWait {
                services: self.services.iter().filter(changed).cloned().collect(),
                revision: *revision,
                call: 0,
                next_poll: now,
                until: now + ACK_WAIT_TIMEOUT,
            });
        }
    }

    pub(crate) fn on_response(
        &mut self,
        now: u64,
        moment: u64,
        response: Response,
        rng: &mut SimRng,
        out: &mut Outbox,
    ) {
        if let Reply::Acks(tally) = response.reply {
            return self.on_acks(now, response.id, tally.is_complete);
        }
        let Some(waiting) = self.in_flight.as_mut() else {
            return;
        };
        if waiting.call != response.id {
            return;
        }
        match response.reply {
            Reply::Read(revision, reads) => {
                self.newest = self.newest.max(revision);
                let route_response = reads.iter().map(|read| {
                    let (revision, route) = (read.revision, read.route.clone());
                    (read.service.to_string(), ObservedRoute { revision, route })
                });
                let route_response = RouteResponse::Read(route_response.collect());
                self.known = reads;
                self.finish(moment, Some(route_response));
            }
            // This result is final: no other attempt can take effect later.
            Reply::Decided { index, result } => {
                self.newest = self.newest.max(index);
                let route_response = to_response(result);
                if let Some(route_response) = &route_response {
                    self.maybe_wait_for_acks(now, route_response, rng);
                } else {
                    waiting.route_request = None;
                }
                self.finish(moment, route_response);
            }
            Reply::Unknown => {
                waiting.has_unknown_outcome = true;
                self.retry(now, moment, rng, out);
            }
            // The attempt had no effect. Occasionally give up instead of retrying.
            _ if rng.per_mille(400) => {
                if !waiting.has_unknown_outcome {
                    waiting.route_request = None;
                }
                self.finish(moment, None);
            }
            _ => self.retry(now, moment, rng, out),
        }
    }

    fn retry(&mut self, now: u64, moment: u64, rng: &mut SimRng, out: &mut Outbox) {
        let Some(waiting) = self.in_flight.as_mut() else {
            return;
        };
        if waiting.attempts >= ATTEMPTS_MAX {
            let nothing_done = !waiting.has_unknown_outcome;
            if nothing_done {
                waiting.route_request = None;
            }
            return self.finish(moment, None);
        }
        waiting.attempts += 1;
        self.requests += 1;
        waiting.call = self.requests;
        waiting.deadline = now + TIMEOUT;
        let to = rng.replica(self.replicas);
        let request = waiting.request.clone();
        out.call(Node::Script(self.number), to, self.requests, request);
    }

    fn finish(&mut self, moment: u64, response: Option<RouteResponse>) {
        let Some(InFlight {
            called,
            route_request,
            ..
        }) = self.in_flight.take()
        else {
            return;
        };
        let is_read = matches!(route_request, Some(RouteRequest::Read(_)));
        let Some(route_request) = route_request.filter(|_| response.is_some() || !is_read) else {
            return;
        };
        self.operations.push(Operation {
            called,
            // The request's start revision was read before it was sent.
            started: called,
            returned: response.is_some().then_some(moment),
            request: route_request,
            response,
        });
    }

    fn choose(&mut self, now: u64, rng: &mut SimRng) -> (Option<RouteRequest>, Request) {
        let choice = rng.between(0, 99);
        if self.known.is_empty() || choice < 45 {
            let names = self.services.iter().map(ToString::to_string).collect();
            return (
                Some(RouteRequest::Read(names)),
                Request::Read(self.services.clone()),
            );
        }
        let change = self.change(now, rng);
        let at = rng.index(self.known.len());
        let (route_request, command) = match choice {
            45..85 => self.shift(at, change, rng),
            85..95 => self.rollback(at, change, rng),
            _ => self.teardown(at, change, rng),
        };
        let bytes: Bytes = encode_command(&command);
        (route_request, Request::Propose(bytes))
    }

    fn change(&mut self, now: u64, rng: &mut SimRng) -> Change {
        self.requests += 1;
        let id = format!("{}-{}", self.number, self.requests);
        Change {
            author: Author::default(),
            reason: Reason::default(),
            at: Timestamp::from_millis(now),
            request_id: RequestId::parse(&id).expect("short"),
            force: rng.per_mille(700),
            redeploy: rng.per_mille(600),
            driver: None,
            started: Some(Revision(self.newest)),
        }
    }

    fn shift(
        &self,
        at: usize,
        change: Change,
        rng: &mut SimRng,
    ) -> (Option<RouteRequest>, Command) {
        let all = rng.per_mille(250);
        let chosen = (self.known.iter().enumerate()).filter(|(number, _)| all || *number == at);
        let mut request = Vec::new();
        let mut shifts = Vec::new();
        for (_, read) in chosen {
            let expected = rng.per_mille(700).then_some(read.revision);
            let weights = weights(read, rng);
            let policy = if rng.per_mille(500) {
                read.policy
            } else {
                policy(rng)
            };
            let route = format_weights_and_policy(&weights, &policy);
            request.push((read.service.to_string(), expected, route));
            shifts.push(ServiceShift {
                service: read.service.clone(),
                target: Target::Weights(weights),
                expected: expected.map(Revision),
                min_ready: None,
                policy: Some(policy),
                rules: None,
            });
        }
        (
            Some(RouteRequest::Shift(request)),
            Command::Shift(Shift { shifts, change }),
        )
    }

    fn rollback(
        &self,
        at: usize,
        change: Change,
        rng: &mut SimRng,
    ) -> (Option<RouteRequest>, Command) {
        let read = &self.known[at];
        let expected = rng.per_mille(700).then_some(read.revision);
        let undo = match rng.between(0, 3) {
            0 => Undo::Since(Revision(read.revision)),
            1 if !read.groups.is_empty() => {
                let at = rng.index(read.groups.len());
                Undo::Group(Some(read.groups[at].0.clone()))
            }
            _ => Undo::Group(None),
        };
        let service = read.service.to_string();
        let route_request = RouteRequest::Rollback(service, expected);
        let target = RollbackTarget {
            service: read.service.clone(),
            undo,
            expected: expected.map(Revision),
        };
        let targets = vec![target];
        (
            Some(route_request),
            Command::Rollback(Rollback { targets, change }),
        )
    }

    /// Builds a teardown, which isn't recorded in the history because it leaves the route
    /// unchanged.
    fn teardown(
        &self,
        at: usize,
        mut change: Change,
        rng: &mut SimRng,
    ) -> (Option<RouteRequest>, Command) {
        let read = &self.known[at];
        let idle = |(_, state): &&(GroupName, GroupState)| {
            matches!(state, GroupState::Standby | GroupState::RolledBack)
        };
        let idle: Vec<_> = read.groups.iter().filter(idle).collect();
        let group = if idle.is_empty() {
            GroupName::parse("none").expect("a name")
        } else {
            idle[rng.index(idle.len())].0.clone()
        };
        change.force = false;
        let teardown = Teardown {
            service: read.service.clone(),
            target: TeardownTarget::Group(group),
            end_streams_after: Duration::ZERO,
            expected: None,
            change,
        };
        (None, Command::Teardown(teardown))
    }
}

/// Formats a route's weights and policy for the linearizability checker.
pub(crate) fn format_route(route: &Route) -> String {
    format_weights_and_policy(&route.weights, &route.policy)
}

fn format_weights_and_policy(weights: &Weights, policy: &RoutePolicy) -> String {
    format!("{weights:?} {policy:?}")
}

/// Converts a result for the history, returning `None` to omit a superseded request.
fn to_response(result: Result<Outcome, Rejection>) -> Option<RouteResponse> {
    Some(match result {
        Err(Rejection::Superseded { .. } | Rejection::StartedTooEarly { .. }) => return None,
        // This replays an earlier attempt's rejection, which may have seen a different revision.
        Err(Rejection::Replayed(refusal)) if refusal.kind == RejectionKind::Outdated => {
            return None;
        }
        Ok(Outcome::Shifted(routed) | Outcome::RolledBack(routed)) => to_route_response(&routed),
        Err(Rejection::RevisionMismatch {
            service, current, ..
        }) => RouteResponse::Mismatch {
            service: service.to_string(),
            current: current.0,
        },
        _ => RouteResponse::Rejected,
    })
}

fn to_route_response(routed: &RouteUpdate) -> RouteResponse {
    if routed.changes.is_empty() {
        return RouteResponse::Unchanged;
    }
    let revision = routed.revision.0;
    let routes = routed.changes.iter().map(|change| {
        let route = format_route(&change.after);
        (
            change.service.to_string(),
            ObservedRoute { revision, route },
        )
    });
    RouteResponse::Changed(revision, routes.collect())
}
