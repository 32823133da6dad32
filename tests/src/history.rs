//! A history of requests about routes with their answers, and a simple model of the registry.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// Routes by service name, as a client recorded them.
pub type Routes = BTreeMap<String, ObservedRoute>;

/// A route in an answer.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ObservedRoute {
    /// The revision at which the route took effect.
    pub revision: u64,
    /// The route as text. Equal routes must have equal texts.
    pub route: String,
}

/// A request to read or change routes.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum RouteRequest {
    /// Read the routes of these services.
    Read(Vec<String>),
    /// Shift routes: for each service its name, the expected revision and the new route.
    Shift(Vec<(String, Option<u64>, String)>),
    /// Undo the last change: the service and the expected revision.
    Undo(String, Option<u64>),
    /// Roll back a group: the service and the expected revision.
    RollbackGroup(String, Option<u64>),
}

/// The answer to a request.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum RouteResponse {
    /// The routes that were read.
    Read(Routes),
    /// These routes changed, all at this revision.
    Changed(u64, Routes),
    /// The routes were already as requested.
    Unchanged,
    /// Refused because the route of a service had another revision than expected.
    Mismatch {
        /// The service.
        service: String,
        /// The revision of its route.
        current: u64,
    },
    /// Refused for a reason that is not part of the model, such as readiness or groups.
    Rejected,
}

/// One operation. Without an answer, it may have taken effect or not. It can take effect only after
/// its call, and before any change of the same service that was called after `started`.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Operation {
    /// The time of the call, on a clock that all operations of a history share.
    pub called: u64,
    /// The latest time at which the client can have read the registry's revision for the request.
    /// If the operation has no answer, a change that was called after this time prevents it.
    pub started: u64,
    /// The time of the answer.
    pub returned: Option<u64>,
    /// The request.
    pub request: RouteRequest,
    /// The answer.
    pub response: Option<RouteResponse>,
}

/// The revision of a route in the model.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
enum Revision {
    Known(u64),
    /// The unknown revision of a change without an answer. It is greater than this number.
    After(u64),
}

impl Revision {
    /// The revision after an answer contained `found`. `None` if `found` contradicts the model.
    fn is(&self, found: u64) -> Option<Revision> {
        let fits = match self {
            Self::Known(known) => *known == found,
            Self::After(earlier) => found > *earlier,
        };
        fits.then_some(Self::Known(found))
    }

    fn at_least(&self) -> u64 {
        match self {
            Self::Known(known) => *known,
            Self::After(earlier) => earlier + 1,
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
struct ServiceModel {
    revision: Revision,
    /// All known routes, oldest first. The last one is the current route. An undo restores the one
    /// before it.
    routes: Vec<String>,
    /// Whether earlier routes are unknown. This is so after the rollback of a group, because the
    /// model has no groups.
    is_truncated: bool,
}

impl ServiceModel {
    /// Whether this can be the current route. If the current route is unknown, sets it.
    fn is(&mut self, route: &str) -> bool {
        if self.is_truncated && self.routes.is_empty() {
            self.routes.push(route.to_owned());
        }
        self.routes.last().is_some_and(|last| last == route)
    }
}

/// A model of the registry that has only routes.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Model(BTreeMap<String, ServiceModel>);

impl Model {
    /// The state before the first operation.
    pub fn new(routes: &Routes) -> Self {
        let service_model = |reported: &ObservedRoute| ServiceModel {
            revision: Revision::Known(reported.revision),
            routes: vec![reported.route.clone()],
            is_truncated: false,
        };
        let all = routes.iter();
        Self(
            all.map(|(name, reported)| (name.clone(), service_model(reported)))
                .collect(),
        )
    }

    /// The state after an operation. `None` if the operation cannot have this answer in this state.
    /// An operation without an answer counts as successful.
    pub fn step(&self, operation: &Operation) -> Option<Model> {
        let mut next = self.clone();
        match (&operation.request, &operation.response) {
            (RouteRequest::Read(_), Some(RouteResponse::Read(routes))) => {
                for (name, told) in routes {
                    let service = next.0.get_mut(name)?;
                    service.revision = service.revision.is(told.revision)?;
                    service.is(&told.route).then_some(())?;
                }
            }
            (_, Some(RouteResponse::Mismatch { service, current })) => {
                let expected = operation.expected(service)?;
                (expected != *current).then_some(())?;
                let service = next.0.get_mut(service)?;
                service.revision = service.revision.is(*current)?;
            }
            // The registry checks the services one after another. For each service, it compares the
            // revision first.
            (_, Some(RouteResponse::Rejected)) => {
                let first = operation.services().first().copied()?;
                next.expect(operation, first)?;
            }
            (RouteRequest::Shift(shifts), Some(RouteResponse::Unchanged)) => {
                next.expect_all(operation)?;
                for (name, _, route) in shifts {
                    next.0.get_mut(name)?.is(route).then_some(())?;
                }
            }
            (
                RouteRequest::Undo(..) | RouteRequest::RollbackGroup(..),
                Some(RouteResponse::Unchanged),
            ) => {
                next.expect_all(operation)?;
            }
            (_, Some(RouteResponse::Changed(revision, routes))) => {
                next.change(operation)?;
                for (name, told) in routes {
                    let service = next.0.get_mut(name)?;
                    service.is(&told.route).then_some(())?;
                    service.revision = service.revision.is(*revision)?;
                }
            }
            (_, None) => next.change(operation)?,
            _ => return None,
        }
        Some(next)
    }

    fn expect_all(&mut self, operation: &Operation) -> Option<()> {
        let mut services = operation.services().into_iter();
        services.try_for_each(|name| self.expect(operation, name))
    }

    fn expect(&mut self, operation: &Operation, name: &str) -> Option<()> {
        if let Some(expected) = operation.expected(name) {
            let service = self.0.get_mut(name)?;
            service.revision = service.revision.is(expected)?;
        }
        Some(())
    }

    fn change(&mut self, operation: &Operation) -> Option<()> {
        self.expect_all(operation)?;
        match &operation.request {
            RouteRequest::Read(_) => {}
            RouteRequest::Shift(shifts) => {
                for (name, _, route) in shifts {
                    let service = self.0.get_mut(name)?;
                    if service.routes.last() != Some(route) {
                        service.routes.push(route.clone());
                        service.revision = Revision::After(service.revision.at_least());
                    }
                }
            }
            RouteRequest::Undo(name, _) => {
                let service = self.0.get_mut(name)?;
                (service.is_truncated || service.routes.len() > 1).then_some(())?;
                service.routes.pop();
                service.revision = Revision::After(service.revision.at_least());
            }
            RouteRequest::RollbackGroup(name, _) => {
                let service = self.0.get_mut(name)?;
                service.routes.clear();
                service.is_truncated = true;
                service.revision = Revision::After(service.revision.at_least());
            }
        }
        Some(())
    }
}

impl Operation {
    /// Whether this operation prevents `other` after it took effect. It must change the same
    /// service, with another result.
    pub(crate) fn supersedes(&self, other: &Operation) -> bool {
        let is_applied = matches!(
            self.response,
            None | Some(RouteResponse::Changed(..) | RouteResponse::Unchanged)
        );
        let services = other.services();
        let is_newer =
            |name: &&String| services.contains(name) && !self.requests_same_change(other, name);
        self.is_change() && is_applied && self.services().iter().any(is_newer)
    }

    /// Whether both operations request the same change of a service. Then either of them can be the
    /// last one.
    fn requests_same_change(&self, other: &Operation, service: &str) -> bool {
        match (&self.request, &other.request) {
            (RouteRequest::Shift(one), RouteRequest::Shift(other)) => {
                let route = |all: &[(String, Option<u64>, String)]| {
                    let mut all = all.iter();
                    let found = all.find(|(name, ..)| name == service);
                    found.map(|(_, _, route)| route.clone())
                };
                route(one) == route(other)
            }
            (RouteRequest::RollbackGroup(..), RouteRequest::RollbackGroup(..)) => true,
            _ => false,
        }
    }

    /// Whether the operation requests a change.
    pub fn is_change(&self) -> bool {
        !matches!(self.request, RouteRequest::Read(_))
    }

    fn services(&self) -> Vec<&String> {
        match &self.request {
            RouteRequest::Read(names) => names.iter().collect(),
            RouteRequest::Shift(shifts) => shifts.iter().map(|(name, ..)| name).collect(),
            RouteRequest::Undo(name, _) | RouteRequest::RollbackGroup(name, _) => vec![name],
        }
    }

    fn expected(&self, service: &str) -> Option<u64> {
        match &self.request {
            RouteRequest::Read(_) => None,
            RouteRequest::Shift(shifts) => {
                let request = shifts.iter().find(|(name, ..)| name == service);
                request.and_then(|(_, expected, _)| *expected)
            }
            RouteRequest::Undo(_, expected) | RouteRequest::RollbackGroup(_, expected) => *expected,
        }
    }
}
