//! Remembers the answered requests of operators, so that a late attempt of an old request changes
//! nothing.
//!
//! An attempt can reach the log minutes after its command has ended: a replica that hangs can hold
//! the attempt while another replica answers the next one. By then an operator may have undone the
//! change. So each service remembers the newest requests about its route and its instances. This
//! includes requests that changed nothing and requests that were refused.

use std::sync::Arc;

use crate::model::cluster_changes::{ClusterRequest, Subject};
use crate::model::command::Change;
use crate::model::limits::REQUESTS_MAX;
use crate::model::name::ServiceName;
use crate::model::notice::Notice;
use crate::model::outcome::Outcome;
use crate::model::outcome::Output;
use crate::model::rejection::{Rejection, StoredRejection};
use crate::model::request_record::{Operation, RequestRecord};
use crate::model::revision::{Position, Revision};
use crate::model::route::shares;
use crate::model::service::Service;
use crate::model::state::Registry;

impl Registry {
    /// Answers an operator's request. Calls `replay` if the request was answered before, and
    /// `execute` otherwise.
    ///
    /// # Errors
    /// - `execute` refuses this attempt, or refused an earlier one.
    /// - The request id belongs to another request.
    /// - Another request about the same route or instance was answered after this one started.
    pub(crate) fn execute_once(
        &mut self,
        at: Position,
        change: &Change,
        operations: &[(&ServiceName, Operation)],
        replay: impl FnOnce(&Self, &RequestRecord) -> Result<Outcome, Rejection>,
        execute: impl FnOnce(&mut Self) -> Result<Output, Rejection>,
    ) -> Result<Output, Rejection> {
        if let Some(earlier) = self.find_duplicate(change, operations)? {
            return replay(self, &earlier).map(Output::without_events);
        }

        if let Some(started) = change.started {
            for (name, operation) in operations {
                if let Some(service) = self.service(name) {
                    service.check_started(at.revision(), started, operation)?;
                }
            }
        }

        let result = execute(self);
        let rejection = result.as_ref().err();
        let warnings = match &result {
            Ok(output) => output.outcome.warnings(),
            Err(_) => &[],
        };

        // A refused request without an id is not stored, because its attempts cannot be recognized.
        if rejection.is_none() || !change.request_id.is_empty() {
            for (name, operation) in operations {
                if let Some(service) = self.service_mut(name) {
                    service.remember(RequestRecord {
                        revision: at.revision(),
                        request_id: change.request_id.clone(),
                        author: change.author.clone(),
                        operation: operation.clone(),
                        services: operations.len() as u32,
                        warnings: warnings.to_vec(),
                        rejection: rejection.map(StoredRejection::from),
                    });
                }
            }
        }
        result
    }

    /// Carries out an idempotent request that belongs to no service, unless it was carried out
    /// before. `description` describes it.
    ///
    /// # Errors
    /// - `execute` refuses it.
    /// - The request id belongs to another request.
    /// - The request is repeated, and its effect was undone meanwhile.
    /// - Another request about the same subject was answered after this one started.
    pub(crate) fn change_cluster_once(
        &mut self,
        change: &Change,
        description: String,
        subject: Subject,
        execute: impl FnOnce(&mut Self) -> Result<Output, Rejection>,
    ) -> Result<Output, Rejection> {
        let request_id = change.request_id.clone();
        if let Some(earlier) = self.cluster_request(change) {
            let request_id = request_id.to_string();
            if earlier.description != description {
                let earlier = earlier.description.clone();
                return Err(Rejection::RequestIdReused {
                    request_id,
                    earlier,
                });
            }

            // The request runs again on a copy of the registry. If that run changes nothing, the
            // effect of the first attempt still holds. Otherwise a later change has undone it.
            return match execute(&mut self.clone()) {
                Ok(result) if result.events.is_empty() => Ok(result),
                _ => Err(Rejection::Undone {
                    request_id,
                    description,
                }),
            };
        }

        if change
            .started
            .is_some_and(|started| self.is_overtaken(started, &description, &subject))
        {
            return Err(Rejection::Overtaken { description });
        }

        let result = execute(self)?;
        let cluster = Arc::make_mut(&mut self.cluster);
        if cluster.requests.len() >= REQUESTS_MAX
            && let Some(oldest) = cluster.requests.pop_front()
        {
            cluster.requests_since = oldest.revision;
        }
        cluster.requests.push_back(Arc::new(ClusterRequest {
            request_id,
            description,
            revision: self.applied.revision(),
            subject,
            changed: !result.events.is_empty(),
        }));
        Ok(result)
    }

    /// Whether a conflicting request was answered after `started`, or may have been.
    fn is_overtaken(&self, started: Revision, description: &str, subject: &Subject) -> bool {
        let mut conflicts = self.cluster.requests.iter().filter(|request| {
            request.revision > started
                && request.description != description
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
    fn find_duplicate(
        &self,
        change: &Change,
        operations: &[(&ServiceName, Operation)],
    ) -> Result<Option<Arc<RequestRecord>>, Rejection> {
        if change.request_id.is_empty() {
            return Ok(None);
        }

        let find_by_id = |(name, _): &(&ServiceName, Operation)| {
            let mut requests = self.service(name)?.requests.iter();
            requests.find(|request| request.request_id == change.request_id)
        };
        let found = || operations.iter().filter_map(find_by_id);

        // If a request with this id was carried out, each service must have stored the same request
        // at the same revision. Otherwise the id was used for something else.
        if let Some(first) = found().find(|request| request.rejection.is_none()) {
            let is_same = |part: &(&ServiceName, Operation)| {
                let (_, operation) = part;
                find_by_id(part).is_some_and(|request| {
                    request.revision == first.revision
                        && request.operation == *operation
                        && request.services as usize == operations.len()
                })
            };
            if operations.iter().all(is_same) {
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
        let was_handled_since_start = |request: &&Arc<RequestRecord>| {
            change
                .started
                .is_some_and(|started| started < request.revision)
        };
        let rejected = found().find(was_handled_since_start);
        match rejected.and_then(|request| request.rejection.clone()) {
            Some(rejection) => Err(Rejection::Replayed(rejection)),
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
        operation: &Operation,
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
        let is_same =
            |request: &RequestRecord| operation.is_idempotent() && request.operation == *operation;
        let mut newer = self.newer(started, operation);
        match newer.find(|request| {
            !is_same(request) && !operation.takes_precedence_over(&request.operation)
        }) {
            None => Ok(()),
            Some(newer) => Err(Rejection::Superseded {
                service: self.name.clone(),
                newer: newer.to_string(),
                now: self.describe(operation),
            }),
        }
    }

    /// The requests about the same route or instance that were carried out after `revision`, newest
    /// first.
    fn newer(
        &self,
        revision: Revision,
        operation: &Operation,
    ) -> impl Iterator<Item = &RequestRecord> {
        let requests = self.requests.iter().rev().map(Arc::as_ref);
        requests.filter(move |request| {
            let has_same_target = request.operation.instance() == operation.instance();
            request.revision > revision && request.rejection.is_none() && has_same_target
        })
    }

    /// The warning that a later request undid or replaced an answered request.
    pub(crate) fn replaced_since(&self, earlier: &RequestRecord) -> Option<Notice> {
        let newer = self.newer(earlier.revision, &earlier.operation).next()?;
        let revision = earlier.revision;
        let now = self.describe(&earlier.operation);

        let text = format!(
            "this request was answered at revision {revision} and changes nothing now: since then {newer}; {now}"
        );
        Some(text.into())
    }

    /// Describes the current state of the route or instance that a request is about.
    fn describe(&self, operation: &Operation) -> String {
        let Some(id) = operation.instance() else {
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
    fn remember(&mut self, request: RequestRecord) {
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
