//! Recorded route operations, and the sequential model used to check their linearizability.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// The routes that a client observed, keyed by service.
pub type Routes = BTreeMap<String, ObservedRoute>;

/// A route returned by the registry.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ObservedRoute {
    /// The revision at which the route took effect.
    pub revision: u64,
    /// A canonical text form of the route, used for equality checks.
    pub route: String,
}

/// A request to read or change routes.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum RouteRequest {
    /// Reads the routes of the given services.
    Read(Vec<String>),
    /// Sets routes, given as (service, expected revision, new route).
    Shift(Vec<(String, Option<u64>, String)>),
    /// Rolls back a group or restores an earlier route, optionally conditional on the revision.
    Rollback(String, Option<u64>),
}

/// The response to a [`RouteRequest`].
#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum RouteResponse {
    /// The routes that were read.
    Read(Routes),
    /// The given routes changed atomically at the given revision.
    Changed(u64, Routes),
    /// The routes already matched the request.
    Unchanged,
    /// Rejected because a route wasn't at the expected revision.
    Mismatch {
        /// The service whose revision didn't match.
        service: String,
        /// The route's actual revision.
        current: u64,
    },
    /// Rejected for a reason that isn't modeled, such as readiness or group state.
    Rejected,
}

/// A request, its response and their timing.
///
/// An operation with no response may or may not have taken effect. If it did, that happened after
/// `called`, and before any change to the same service that was invoked after `started`.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Operation {
    /// Invocation time, on a clock shared by the whole history.
    pub called: u64,
    /// Upper bound on when the client read the registry revision that it sent with the request.
    /// Changes invoked after this time supersede an operation with no response.
    pub started: u64,
    /// When the response arrived, if it did.
    pub returned: Option<u64>,
    /// The request.
    pub request: RouteRequest,
    /// The response, or `None` if the outcome is unknown.
    pub response: Option<RouteResponse>,
}

/// What the model knows about a route's revision.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
enum Revision {
    Known(u64),
    /// Not observed yet, but known to be greater than this value.
    After(u64),
}

impl Revision {
    /// Narrows the revision to the observed value, or returns `None` if that contradicts the model.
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
    /// The current route. Unknown after a rollback, since deploys aren't modeled.
    route: Option<String>,
}

impl ServiceModel {
    /// Returns whether `route` could be the current route, adopting it if none is known.
    fn is(&mut self, route: &str) -> bool {
        self.route.get_or_insert_with(|| route.to_owned()) == route
    }
}

/// A sequential model of the registry's routes.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Model(BTreeMap<String, ServiceModel>);

impl Model {
    /// Creates a model with the given initial routes.
    pub fn new(routes: &Routes) -> Self {
        let service_model = |reported: &ObservedRoute| ServiceModel {
            revision: Revision::Known(reported.revision),
            route: Some(reported.route.clone()),
        };
        let all = routes.iter();
        Self(
            all.map(|(name, reported)| (name.clone(), service_model(reported)))
                .collect(),
        )
    }

    /// Returns the state after `operation`, or `None` if its response is impossible in this state.
    ///
    /// An operation with no response is assumed to have succeeded.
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
            // The registry validates services in order, checking each one's revision first, so at
            // least the first service's revision must have matched.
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
            (RouteRequest::Rollback(..), Some(RouteResponse::Unchanged)) => {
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
                    if service.route.as_ref() != Some(route) {
                        service.route = Some(route.clone());
                        service.revision = Revision::After(service.revision.at_least());
                    }
                }
            }
            RouteRequest::Rollback(name, _) => {
                let service = self.0.get_mut(name)?;
                service.route = None;
                service.revision = Revision::After(service.revision.at_least());
            }
        }
        Some(())
    }
}

impl Operation {
    /// Returns whether this operation, once applied, prevents `other` from taking effect by making
    /// a different change to the same service.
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

    /// Returns whether both operations make the same change to `service`, in which case either may
    /// be applied last.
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
            (RouteRequest::Rollback(..), RouteRequest::Rollback(..)) => true,
            _ => false,
        }
    }

    /// Returns whether the operation is a write.
    pub fn is_change(&self) -> bool {
        !matches!(self.request, RouteRequest::Read(_))
    }

    fn services(&self) -> Vec<&String> {
        match &self.request {
            RouteRequest::Read(names) => names.iter().collect(),
            RouteRequest::Shift(shifts) => shifts.iter().map(|(name, ..)| name).collect(),
            RouteRequest::Rollback(name, _) => vec![name],
        }
    }

    fn expected(&self, service: &str) -> Option<u64> {
        match &self.request {
            RouteRequest::Read(_) => None,
            RouteRequest::Shift(shifts) => {
                let request = shifts.iter().find(|(name, ..)| name == service);
                request.and_then(|(_, expected, _)| *expected)
            }
            RouteRequest::Rollback(_, expected) => *expected,
        }
    }
}
