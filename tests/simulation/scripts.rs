//! Deploy scripts: they read and shift routes, roll back, tear down, and record the answers.

use bytes::Bytes;
use trimtab_registry::command::{
    AdjustInstance, Adjustment, Change, Command, Rollback, RollbackTarget, ServiceShift, Shift,
    Target, Teardown, Undo,
};
use trimtab_registry::group::GroupState;
use trimtab_registry::name::{GroupName, InstanceId, ServiceName};
use trimtab_registry::outcome::{Outcome, Routed};
use trimtab_registry::policy::RoutePolicy;
use trimtab_registry::rejection::{RefusalKind, Rejection};
use trimtab_registry::revision::Revision;
use trimtab_registry::route::{Route, Weights};
use trimtab_registry::text::{Author, Reason, RequestId};
use trimtab_server::raft::entry::encode_command;

use crate::chance::Chance;
use crate::history::{Answered, Ask, Operation, Told};
use crate::packet::{Answer, Node, Outbox, Reply, Request, RouteRead};
use crate::policies::{capacity, policy, weights};

/// The maximum number of attempts of a request. All attempts have the same request id.
const ATTEMPTS_MAX: u32 = 4;
const TIMEOUT: u64 = 1_500;
/// How long a script waits for one answer about acks, and until all callers use a change, in
/// milliseconds.
const ACKS_TIMEOUT: u64 = 1_300;
const FOLLOWED_FOR: u64 = 4_000;

/// One script.
#[derive(Debug)]
pub(crate) struct Script {
    number: usize,
    pub(crate) replicas: u64,
    services: Vec<ServiceName>,
    requests: u64,
    known: Vec<RouteRead>,
    /// The newest revision in the answers that it received.
    newest: u64,
    under_way: Option<UnderWay>,
    pub(crate) following: Option<Following>,
    /// Whether it makes no new requests.
    pub(crate) is_over: bool,
    pub(crate) operations: Vec<Operation>,
    /// The longest pause between two requests, in milliseconds.
    rest: u64,
    rests_until: u64,
}

/// The state of a script that waits until every caller uses its change, as `switch --wait` does.
#[derive(Debug)]
pub(crate) struct Following {
    pub(crate) services: Vec<ServiceName>,
    pub(crate) revision: u64,
    pub(crate) call: u64,
    ask_at: u64,
    until: u64,
}

#[derive(Debug)]
struct UnderWay {
    called: u64,
    ask: Option<Ask>,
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
            under_way: None,
            following: None,
            is_over: false,
            operations: Vec::new(),
            rest,
            rests_until: 0,
        }
    }

    /// Starts a request, or repeats one that had no answer in time. `moment` counts all events.
    pub(crate) fn wake(&mut self, now: u64, moment: u64, chance: &mut Chance, out: &mut Outbox) {
        out.wakes.push(chance.between(20, 400));
        if self.following.is_some() {
            return self.follow(now, chance, out);
        }
        match &mut self.under_way {
            Some(waiting) if waiting.deadline > now => {}
            Some(waiting) => {
                waiting.has_unknown_outcome = true;
                self.try_again(now, moment, chance, out);
            }
            None if self.is_over || now < self.rests_until => {}
            None => {
                self.rests_until = now + chance.between(0, self.rest);
                let (ask, request) = self.choose(now, chance);
                self.under_way = Some(UnderWay {
                    called: moment,
                    ask,
                    request,
                    call: 0,
                    deadline: 0,
                    attempts: 0,
                    has_unknown_outcome: false,
                });
                self.try_again(now, moment, chance, out);
            }
        }
    }

    fn follow(&mut self, now: u64, chance: &mut Chance, out: &mut Outbox) {
        let Some(following) = self
            .following
            .as_mut()
            .filter(|following| now < following.until)
        else {
            self.following = None;
            return;
        };
        if following.ask_at > now {
            return;
        }
        self.requests += 1;
        following.call = self.requests;
        following.ask_at = now + ACKS_TIMEOUT;
        let request = Request::Acks {
            services: following.services.clone(),
            revision: following.revision,
        };
        let to = chance.between(1, self.replicas);
        out.call(Node::Script(self.number), to, self.requests, request);
    }

    fn told_acks(&mut self, now: u64, call: u64, is_complete: bool) {
        if let Some(following) = self
            .following
            .as_mut()
            .filter(|following| following.call == call)
        {
            following.ask_at = now;
            if is_complete {
                self.following = None;
            }
        }
    }

    /// Sometimes begins to wait until all callers use a change.
    fn may_follow(&mut self, now: u64, told: &Answered, chance: &mut Chance) {
        if let Answered::Changed(revision, routes) = told
            && chance.per_mille(600)
        {
            let changed = |service: &&ServiceName| routes.contains_key(&service.to_string());
            self.following = Some(Following {
                services: self.services.iter().filter(changed).cloned().collect(),
                revision: *revision,
                call: 0,
                ask_at: now,
                until: now + FOLLOWED_FOR,
            });
        }
    }

    /// Handles an answer.
    pub(crate) fn answered(
        &mut self,
        now: u64,
        moment: u64,
        answer: Answer,
        chance: &mut Chance,
        out: &mut Outbox,
    ) {
        if let Reply::Acks(tally) = answer.reply {
            return self.told_acks(now, answer.id, tally.is_complete);
        }
        let Some(waiting) = self.under_way.as_mut() else {
            return;
        };
        if waiting.call != answer.id {
            return;
        }
        match answer.reply {
            Reply::Read(revision, reads) => {
                self.newest = self.newest.max(revision);
                let told = reads.iter().map(|read| {
                    let (revision, route) = (read.revision, read.route.clone());
                    (read.service.to_string(), Told { revision, route })
                });
                let told = Answered::Read(told.collect());
                self.known = reads;
                self.finish(moment, Some(told));
            }
            // An answer is final: no other attempt takes effect later.
            Reply::Decided { index, result } => {
                self.newest = self.newest.max(index);
                let told = told(result);
                if let Some(told) = &told {
                    self.may_follow(now, told, chance);
                } else {
                    waiting.ask = None;
                }
                self.finish(moment, told);
            }
            Reply::Unknown => {
                waiting.has_unknown_outcome = true;
                self.try_again(now, moment, chance, out);
            }
            // Nothing was done. Sometimes the script gives up here.
            _ if chance.per_mille(400) => {
                if !waiting.has_unknown_outcome {
                    waiting.ask = None;
                }
                self.finish(moment, None);
            }
            _ => self.try_again(now, moment, chance, out),
        }
    }

    fn try_again(&mut self, now: u64, moment: u64, chance: &mut Chance, out: &mut Outbox) {
        let Some(waiting) = self.under_way.as_mut() else {
            return;
        };
        if waiting.attempts >= ATTEMPTS_MAX {
            let nothing_done = !waiting.has_unknown_outcome;
            if nothing_done {
                waiting.ask = None;
            }
            return self.finish(moment, None);
        }
        waiting.attempts += 1;
        self.requests += 1;
        waiting.call = self.requests;
        waiting.deadline = now + TIMEOUT;
        let to = chance.between(1, self.replicas);
        let request = waiting.request.clone();
        out.call(Node::Script(self.number), to, self.requests, request);
    }

    fn finish(&mut self, moment: u64, answer: Option<Answered>) {
        let Some(UnderWay { called, ask, .. }) = self.under_way.take() else {
            return;
        };
        let is_read = matches!(ask, Some(Ask::Read(_)));
        let Some(ask) = ask.filter(|_| answer.is_some() || !is_read) else {
            return;
        };
        self.operations.push(Operation {
            called,
            // The request has a revision that was read before.
            started: called,
            returned: answer.is_some().then_some(moment),
            ask,
            answer,
        });
    }

    fn choose(&mut self, now: u64, chance: &mut Chance) -> (Option<Ask>, Request) {
        let choice = chance.between(0, 99);
        if self.known.is_empty() || choice < 45 {
            let names = self.services.iter().map(ToString::to_string).collect();
            return (Some(Ask::Read(names)), Request::Read(self.services.clone()));
        }
        let change = self.change(now, chance);
        let at = chance.index(self.known.len());
        let (ask, command) = match choice {
            45..80 => self.shift(at, change, chance),
            80..88 => self.rollback(at, change, chance),
            88..95 => self.adjust(at, change, chance),
            _ => self.teardown(at, change, chance),
        };
        let bytes: Bytes = encode_command(&command);
        (ask, Request::Propose(bytes))
    }

    fn change(&mut self, now: u64, chance: &mut Chance) -> Change {
        self.requests += 1;
        let id = format!("{}-{}", self.number, self.requests);
        Change {
            author: Author::default(),
            reason: Reason::default(),
            at_ms: now,
            request_id: RequestId::parse(&id).expect("short"),
            force: chance.per_mille(700),
            retry: chance.per_mille(600),
            started: Some(Revision(self.newest)),
        }
    }

    fn shift(&self, at: usize, change: Change, chance: &mut Chance) -> (Option<Ask>, Command) {
        let all = chance.per_mille(250);
        let chosen = (self.known.iter().enumerate()).filter(|(number, _)| all || *number == at);
        let mut asked = Vec::new();
        let mut shifts = Vec::new();
        for (_, read) in chosen {
            let expected = chance.per_mille(700).then_some(read.revision);
            let weights = weights(read, chance);
            let policy = if chance.per_mille(500) {
                read.policy
            } else {
                policy(chance)
            };
            let route = in_words(&weights, &policy);
            asked.push((read.service.to_string(), expected, route));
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
            Some(Ask::Shift(asked)),
            Command::Shift(Shift { shifts, change }),
        )
    }

    fn rollback(&self, at: usize, change: Change, chance: &mut Chance) -> (Option<Ask>, Command) {
        let read = &self.known[at];
        let expected = chance.per_mille(700).then_some(read.revision);
        let undo = match chance.between(0, 3) {
            0 | 1 => Undo::LastChange,
            2 if !read.groups.is_empty() => {
                let at = chance.index(read.groups.len());
                Undo::Group(Some(read.groups[at].0.clone()))
            }
            _ => Undo::Group(None),
        };
        let service = read.service.to_string();
        let ask = match undo {
            Undo::LastChange => Ask::Undo(service, expected),
            _ => Ask::TakeBack(service, expected),
        };
        let target = RollbackTarget {
            service: read.service.clone(),
            undo,
            expected: expected.map(Revision),
        };
        let targets = vec![target];
        (Some(ask), Command::Rollback(Rollback { targets, change }))
    }

    /// Not recorded in the history, because it does not change the route.
    fn adjust(&self, at: usize, change: Change, chance: &mut Chance) -> (Option<Ask>, Command) {
        let read = &self.known[at];
        let none = || InstanceId::parse("none").expect("an id");
        let instance = if read.instances.is_empty() {
            none()
        } else {
            read.instances[chance.index(read.instances.len())].clone()
        };
        let adjust = AdjustInstance {
            service: read.service.clone(),
            instance,
            adjustment: Adjustment::Capacity(capacity(chance)),
            expected: None,
            change,
        };
        (None, Command::AdjustInstance(adjust))
    }

    /// Not recorded in the history, because it does not change the route.
    fn teardown(
        &self,
        at: usize,
        mut change: Change,
        chance: &mut Chance,
    ) -> (Option<Ask>, Command) {
        let read = &self.known[at];
        let idle = |(_, state): &&(GroupName, GroupState)| {
            matches!(state, GroupState::Standby | GroupState::RolledBack)
        };
        let idle: Vec<_> = read.groups.iter().filter(idle).collect();
        let group = if idle.is_empty() {
            GroupName::parse("none").expect("a name")
        } else {
            idle[chance.index(idle.len())].0.clone()
        };
        change.force = false;
        let teardown = Teardown {
            service: read.service.clone(),
            group,
            predecessors: false,
            end_streams_after_ms: 0,
            expected: None,
            change,
        };
        (None, Command::Teardown(teardown))
    }
}

/// The weights and the policy of a route, as text for the checker of histories.
pub(crate) fn what_it_asks(route: &Route) -> String {
    in_words(&route.weights, &route.policy)
}

fn in_words(weights: &Weights, policy: &RoutePolicy) -> String {
    format!("{weights:?} {policy:?}")
}

/// The answer for the history. `None`: another request came first, so this one is left out.
fn told(result: Result<Outcome, Rejection>) -> Option<Answered> {
    Some(match result {
        Err(Rejection::Superseded { .. } | Rejection::StartedTooEarly { .. }) => return None,
        // An earlier attempt was refused, perhaps at another revision than the expected one.
        Err(Rejection::Repeated(refusal)) if refusal.kind == RefusalKind::Outdated => return None,
        Ok(Outcome::Shifted(routed) | Outcome::RolledBack(routed)) => told_of(&routed),
        Err(Rejection::RevisionMismatch {
            service, current, ..
        }) => Answered::Mismatch {
            service: service.to_string(),
            current: current.0,
        },
        _ => Answered::Refused,
    })
}

fn told_of(routed: &Routed) -> Answered {
    if routed.changes.is_empty() {
        return Answered::Unchanged;
    }
    let revision = routed.revision.0;
    let routes = routed.changes.iter().map(|change| {
        let route = what_it_asks(&change.after);
        (change.service.to_string(), Told { revision, route })
    });
    Answered::Changed(revision, routes.collect())
}
