//! Remembers the answered requests of operators, so that a late attempt of an old request changes
//! nothing.
//!
//! An attempt can reach the log minutes after its command has ended: a replica that hangs can hold
//! the attempt while another replica answers the next one. By then an operator may have undone the
//! change. So each service remembers the newest requests about its route and its instances. This
//! includes requests that changed nothing and requests that were refused.

use std::sync::Arc;

use crate::model::answered_request::{AnsweredRequest, Asked};
use crate::model::cluster_changes::{ClusterRequest, Subject};
use crate::model::command::Change;
use crate::model::limits::REQUESTS_MAX;
use crate::model::name::ServiceName;
use crate::model::notice::Notice;
use crate::model::outcome::Done;
use crate::model::outcome::Outcome;
use crate::model::rejection::{Refusal, Rejection};
use crate::model::revision::{Position, Revision};
use crate::model::route::shares;
use crate::model::service::Service;
use crate::model::state::Registry;

impl Registry {
    /// Answers an operator's request. Calls `repeat` if the request was answered before, and
    /// `carry_out` otherwise.
    ///
    /// # Errors
    /// - `carry_out` refuses this attempt, or refused an earlier one.
    /// - The request id belongs to another request.
    /// - Another request about the same route or instance was answered after this one started.
    pub(crate) fn answer_once(
        &mut self,
        at: Position,
        change: &Change,
        asked: &[(&ServiceName, Asked)],
        repeat: impl FnOnce(&Self, &AnsweredRequest) -> Result<Outcome, Rejection>,
        carry_out: impl FnOnce(&mut Self) -> Result<Done, Rejection>,
    ) -> Result<Done, Rejection> {
        if let Some(earlier) = self.find_answered(change, asked)? {
            return repeat(self, &earlier).map(Done::without_events);
        }

        if let Some(started) = change.started {
            for (name, content) in asked {
                if let Some(service) = self.service(name) {
                    service.check_started(at.revision(), started, content)?;
                }
            }
        }

        let done = carry_out(self);
        let refusal = done.as_ref().err();
        let warnings = match &done {
            Ok(done) => done.outcome.warnings(),
            Err(_) => &[],
        };

        // A refused request without an id is not stored, because its attempts cannot be recognized.
        if refusal.is_none() || !change.request_id.is_empty() {
            for (name, content) in asked {
                if let Some(service) = self.service_mut(name) {
                    service.remember(AnsweredRequest {
                        revision: at.revision(),
                        request_id: change.request_id.clone(),
                        author: change.author.clone(),
                        asked: content.clone(),
                        services: asked.len() as u32,
                        warnings: warnings.to_vec(),
                        refusal: refusal.map(Refusal::from),
                    });
                }
            }
        }
        done
    }

    /// Carries out an idempotent request that belongs to no service, unless it was carried out
    /// before. `what` describes it.
    ///
    /// # Errors
    /// - `carry_out` refuses it.
    /// - The request id belongs to another request.
    /// - The request is repeated, and its effect was undone meanwhile.
    /// - Another request about the same subject was answered after this one started.
    pub(crate) fn change_cluster_once(
        &mut self,
        change: &Change,
        what: String,
        subject: Subject,
        carry_out: impl FnOnce(&mut Self) -> Result<Done, Rejection>,
    ) -> Result<Done, Rejection> {
        let request_id = change.request_id.clone();
        if let Some(earlier) = self.cluster_request(change) {
            let request_id = request_id.to_string();
            if earlier.description != what {
                let earlier = earlier.description.clone();
                return Err(Rejection::RequestIdReused {
                    request_id,
                    earlier,
                });
            }

            // The request runs again on a copy of the registry. If that run changes nothing, the
            // effect of the first attempt still holds. Otherwise a later change has undone it.
            return match carry_out(&mut self.clone()) {
                Ok(done) if done.events.is_empty() => Ok(done),
                _ => Err(Rejection::Undone { request_id, what }),
            };
        }

        if change
            .started
            .is_some_and(|started| self.is_overtaken(started, &what, &subject))
        {
            return Err(Rejection::Overtaken { what });
        }

        let done = carry_out(self)?;
        let cluster = Arc::make_mut(&mut self.cluster);
        if cluster.requests.len() >= REQUESTS_MAX
            && let Some(oldest) = cluster.requests.pop_front()
        {
            cluster.requests_since = oldest.revision;
        }
        cluster.requests.push_back(Arc::new(ClusterRequest {
            request_id,
            description: what,
            revision: self.applied.revision(),
            subject,
            changed: !done.events.is_empty(),
        }));
        Ok(done)
    }

    /// Whether a conflicting request was answered after `started`, or may have been.
    fn is_overtaken(&self, started: Revision, what: &str, subject: &Subject) -> bool {
        let mut conflicts = self.cluster.requests.iter().filter(|request| {
            request.revision > started
                && request.description != what
                && request.subject.overlaps(subject)
        });

        // Only a real change overtakes a revocation. Otherwise a stolen operator certificate could
        // fend it off with a stream of no-op requests.
        if subject.revokes {
            conflicts.any(|request| request.changed)
        } else {
            conflicts.next().is_some() || started < self.cluster.requests_since
        }
    }

    /// The earlier request with the id of this change.
    pub(crate) fn cluster_request(&self, change: &Change) -> Option<&Arc<ClusterRequest>> {
        if change.request_id.is_empty() {
            return None;
        }

        let mut requests = self.cluster.requests.iter();
        requests.find(|request| request.request_id == change.request_id)
    }

    /// Finds the earlier answer to a request by the request id.
    fn find_answered(
        &self,
        change: &Change,
        asked: &[(&ServiceName, Asked)],
    ) -> Result<Option<Arc<AnsweredRequest>>, Rejection> {
        if change.request_id.is_empty() {
            return Ok(None);
        }

        let find_by_id = |(name, _): &(&ServiceName, Asked)| {
            let mut requests = self.service(name)?.requests.iter();
            requests.find(|request| request.request_id == change.request_id)
        };
        let found = || asked.iter().filter_map(find_by_id);

        // If a request with this id was carried out, each service must have stored the same request
        // at the same revision. Otherwise the id was used for something else.
        if let Some(first) = found().find(|request| request.refusal.is_none()) {
            let is_same = |part: &(&ServiceName, Asked)| {
                let (_, content) = part;
                find_by_id(part).is_some_and(|request| {
                    request.revision == first.revision
                        && request.asked == *content
                        && request.services as usize == asked.len()
                })
            };
            if asked.iter().all(is_same) {
                return Ok(Some(Arc::clone(first)));
            }
            return Err(Rejection::RequestIdReused {
                request_id: change.request_id.to_string(),
                earlier: first.to_string(),
            });
        }

        // All earlier attempts were refused. A late attempt of a command that was already running
        // then gets the same refusal, so that it changes nothing. A command that started after the
        // refusal is a new try, and is carried out.
        let was_answered_since_start = |request: &&Arc<AnsweredRequest>| {
            change
                .started
                .is_some_and(|started| started < request.revision)
        };
        let refused = found().find(was_answered_since_start);
        match refused.and_then(|request| request.refusal.clone()) {
            Some(refusal) => Err(Rejection::Repeated(refusal)),
            None => Ok(None),
        }
    }
}

impl Service {
    /// Refuses a request if another request about the same route or instance was answered after
    /// this one started. Also refuses it if the registry does not know all requests since then.
    fn check_started(
        &self,
        at: Revision,
        started: Revision,
        asked: &Asked,
    ) -> Result<(), Rejection> {
        // Requests before `requests_since` were dropped. A revision that this registry has not
        // reached comes from another registry. In both cases, a conflicting request may be unknown.
        if started < self.requests_since || started >= at {
            return Err(Rejection::StartedTooEarly {
                service: self.name.clone(),
                started,
            });
        }

        // A newer request is no conflict if it asked for the same, or if this request overrules it.
        let is_same = |request: &AnsweredRequest| asked.is_idempotent() && request.asked == *asked;
        let mut newer = self.newer(started, asked);
        match newer.find(|request| !is_same(request) && !asked.overrules(&request.asked)) {
            None => Ok(()),
            Some(newer) => Err(Rejection::Superseded {
                service: self.name.clone(),
                newer: newer.to_string(),
                now: self.describe(asked),
            }),
        }
    }

    /// The requests about the same route or instance that were carried out after `revision`, newest
    /// first.
    fn newer(&self, revision: Revision, asked: &Asked) -> impl Iterator<Item = &AnsweredRequest> {
        let requests = self.requests.iter().rev().map(Arc::as_ref);
        requests.filter(move |request| {
            let is_about_the_same = request.asked.instance() == asked.instance();
            request.revision > revision && request.refusal.is_none() && is_about_the_same
        })
    }

    /// The warning that a later request undid or replaced an answered request.
    pub(crate) fn replaced_since(&self, earlier: &AnsweredRequest) -> Option<Notice> {
        let newer = self.newer(earlier.revision, &earlier.asked).next()?;
        let revision = earlier.revision;
        let now = self.describe(&earlier.asked);

        let text = format!(
            "this request was answered at revision {revision} and changes nothing now: since then {newer}; {now}"
        );
        Some(text.into())
    }

    /// Describes the current state of the route or instance that a request is about.
    fn describe(&self, asked: &Asked) -> String {
        let Some(id) = asked.instance() else {
            return match &self.route {
                Some(route) => format!("the weights now are {}", shares(&route.weights)),
                None => "the service has ended".to_owned(),
            };
        };

        let Some(instance) = self.instance(id) else {
            return format!("instance {id} is gone");
        };
        let status = instance.status();
        let capacity = instance.capacity();
        format!("instance {id} is {status} now, with capacity {capacity}")
    }

    /// Stores a request, and drops the oldest one if there are too many. Replaces earlier requests
    /// with the same id: they were refused.
    fn remember(&mut self, request: AnsweredRequest) {
        if !request.request_id.is_empty() {
            self.requests
                .retain(|other| other.request_id != request.request_id);
        }

        if self.requests.len() >= REQUESTS_MAX
            && let Some(oldest) = self.requests.pop_front()
        {
            self.requests_since = oldest.revision;
        }
        self.requests.push_back(Arc::new(request));
    }
}
