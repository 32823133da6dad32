//! Deduplicates operator requests and rejects stale ones.
//!
//! A stalled replica can propose a request minutes after the client has retried it elsewhere. An
//! operator may have undone the change by then, so the late copy must not be applied. To recognize
//! late copies, each service records its recent requests, including no-ops and rejections.

use std::sync::Arc;

use crate::model::cluster_changes::{ClusterRequest, Subject};
use crate::model::command::Change;
use crate::model::limits::REQUESTS_MAX;
use crate::model::name::ServiceName;
use crate::model::notice::Notice;
use crate::model::outcome::{Outcome, Output};
use crate::model::rejection::{Rejection, StoredRejection};
use crate::model::request_record::{Operation, RequestRecord};
use crate::model::revision::{Position, Revision};
use crate::model::route::format_weights;
use crate::model::service::Service;
use crate::model::state::Registry;

impl Registry {
    /// Runs `execute` for a new request, or `replay` if the request was already applied.
    ///
    /// # Errors
    ///
    /// Fails if:
    ///
    /// - `execute` rejects this attempt, or rejected an earlier one.
    /// - The request ID was used for a different request.
    /// - A conflicting request was, or may have been, applied after this one started.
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

        // Only record a rejection if the request has an ID. Without an ID, a retry couldn't be
        // matched to the record.
        if rejection.is_none() || !change.request_id.is_empty() {
            for (name, operation) in operations {
                if let Some(service) = self.service_mut(name) {
                    service.record_request(RequestRecord {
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

    /// Applies an idempotent, cluster-wide request at most once.
    ///
    /// Retries are recognized by their request ID and must have the same `description`.
    ///
    /// # Errors
    ///
    /// Fails if:
    ///
    /// - `execute` rejects the request.
    /// - The request ID was used for a different request.
    /// - The request was already applied and has since been undone.
    /// - A conflicting request was applied after this one started.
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

            // Rerun the request on a copy of the registry. If nothing changes, the first attempt is
            // still in effect. Otherwise, the first attempt has since been undone.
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

    /// Returns whether a conflicting request was, or may have been, applied after `started`.
    fn is_overtaken(&self, started: Revision, description: &str, subject: &Subject) -> bool {
        let mut conflicts = self.cluster.requests.iter().filter(|request| {
            request.revision > started
                && request.description != description
                && request.subject.overlaps(subject)
        });

        // A revocation can only be overtaken by a request that changed something. If no-ops
        // counted, an attacker could keep sending them to prevent a stolen operator certificate
        // from being revoked.
        if subject.revokes {
            conflicts.any(|request| request.changed)
        } else {
            conflicts.next().is_some() || started < self.cluster.requests_since
        }
    }

    /// Looks up an earlier cluster-wide request with the same request ID.
    pub(crate) fn cluster_request(&self, change: &Change) -> Option<&Arc<ClusterRequest>> {
        if change.request_id.is_empty() {
            return None;
        }

        let mut requests = self.cluster.requests.iter();
        requests.find(|request| request.request_id == change.request_id)
    }

    /// Looks up an earlier attempt by request ID.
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
        let earlier_attempts = || operations.iter().filter_map(find_by_id);

        // For a genuine retry, every service has recorded the same operation at the same revision.
        // A mismatch means that the ID is being reused.
        if let Some(first) = earlier_attempts().find(|request| request.rejection.is_none()) {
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

        // No earlier attempt succeeded. If this request started before a recorded rejection, it's a
        // delayed duplicate and gets the same response. If it started afterward, it's a deliberate
        // retry and runs normally.
        let was_handled_since_start = |request: &&Arc<RequestRecord>| {
            change
                .started
                .is_some_and(|started| started < request.revision)
        };
        let rejected = earlier_attempts().find(was_handled_since_start);
        match rejected.and_then(|request| request.rejection.clone()) {
            Some(rejection) => Err(Rejection::Replayed(rejection)),
            None => Ok(None),
        }
    }
}

impl Service {
    /// Rejects a request if a conflicting one was, or may have been, applied after `started`.
    fn check_started(
        &self,
        at: Revision,
        started: Revision,
        operation: &Operation,
    ) -> Result<(), Rejection> {
        // Conflicts can't be ruled out in two cases: records newer than `started` have been
        // evicted, or `started` is in the future. A future revision must have come from another
        // cluster.
        if started < self.requests_since || started >= at {
            return Err(Rejection::StartedTooEarly {
                service: self.name.clone(),
                started,
            });
        }

        // A newer request isn't a conflict if it's identical to `operation`, or if `operation`
        // takes precedence over it.
        let is_same =
            |request: &RequestRecord| operation.is_idempotent() && request.operation == *operation;
        let is_conflict = |request: &&RequestRecord| {
            !is_same(request)
                && !operation.takes_precedence_over(&request.operation)
                && !request.is_scheduled_teardown()
        };
        let conflict = self.requests_after(started, operation).find(is_conflict);
        match conflict {
            None => Ok(()),
            Some(newer) => Err(Rejection::Superseded {
                service: self.name.clone(),
                newer: newer.to_string(),
                now: self.describe_target(operation),
            }),
        }
    }

    /// Returns the requests applied to the same route or instance after `revision`, newest first.
    fn requests_after(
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

    /// Returns a warning if a later request has superseded the one being replayed.
    pub(crate) fn superseded_warning(&self, earlier: &RequestRecord) -> Option<Notice> {
        let newer = self
            .requests_after(earlier.revision, &earlier.operation)
            .next()?;
        let revision = earlier.revision;
        let current_state = self.describe_target(&earlier.operation);

        let text = format!(
            "this request was already applied at revision {revision} and was not reapplied. \
             Since then, {newer}, and {current_state}"
        );
        Some(text.into())
    }

    /// Describes the current state of the route or instance that `operation` targets.
    fn describe_target(&self, operation: &Operation) -> String {
        let Some(id) = operation.instance() else {
            return match &self.route {
                Some(route) => format!("the weights are now {}", format_weights(&route.weights)),
                None => "the service has been removed".to_owned(),
            };
        };

        let Some(instance) = self.instance(id) else {
            return format!("instance {id} is no longer registered");
        };
        let status = instance.status();
        let capacity = instance.capacity();
        format!("instance {id} is now {status} with capacity {capacity}")
    }

    /// Records a request, evicting the oldest record if the list is full.
    ///
    /// Any existing record with the same ID is a rejected attempt, and is replaced.
    fn record_request(&mut self, request: RequestRecord) {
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
