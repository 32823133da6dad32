//! Request routing and retries for the simulated caller.

use std::sync::Arc;
use std::time::Duration;

use rand::Rng;
use trimtab_client_core::balance::endpoint::{Endpoint, PickContext};
use trimtab_client_core::balance::pick_endpoint::{GroupChoice, pick};
use trimtab_client_core::load_report::InFlightRequest;
pub use trimtab_client_core::outcome::Outcome;
use trimtab_client_core::sticky::{Affinity, Bucket, StickyKey};

use super::Caller;
use super::connection::SimulatedConnection;

/// State carried between a request's attempts.
#[derive(Debug, Default)]
pub struct Attempts {
    choice: Option<GroupChoice>,
    tried: Vec<Arc<Endpoint<SimulatedConnection>>>,
    affinity: Affinity,
}

/// The endpoint chosen for an attempt.
#[derive(Debug)]
pub struct Picked {
    endpoint: Arc<Endpoint<SimulatedConnection>>,
    context: PickContext,
    call: InFlightRequest,
}

impl Attempts {
    /// Creates the state for a sticky request, from a key or an incoming request's bucket.
    pub fn sticky(key: Option<StickyKey>, bucket: Option<Bucket>) -> Self {
        Self {
            affinity: Affinity { bucket, key },
            ..Self::default()
        }
    }
}

impl Caller {
    /// Starts a request's next attempt, or returns `None` if no endpoint is available.
    pub fn pick(
        &self,
        service: &str,
        attempts: &mut Attempts,
        now: Duration,
        rng: &mut impl Rng,
    ) -> Option<Picked> {
        let service = self.services.get(service)?;
        let now = self.origin + now;
        if attempts.choice.is_none() {
            service
                .picker
                .count_if_unreachable(None, &attempts.affinity, || now);
        }
        let (choice, tried) = (&mut attempts.choice, &attempts.tried);
        let picked = pick(&service.picker, choice, tried, &attempts.affinity, now, rng);
        let (endpoint, context) = picked?;
        Some(Picked {
            call: endpoint.record_request_start(None, context),
            endpoint: Arc::clone(endpoint),
            context,
        })
    }

    /// Records an attempt's outcome. Returns `true` if the endpoint has failed often enough that
    /// [`Caller::tick`] should run immediately.
    pub fn end_request(
        &self,
        picked: Picked,
        outcome: Outcome,
        attempts: &mut Attempts,
        now: Duration,
    ) -> bool {
        let endpoint = picked.endpoint;
        let now = self.origin + now;
        let is_suspicious = endpoint.record_request_end(&picked.call, outcome, now);
        if outcome != Outcome::Success {
            attempts.choice = Some(GroupChoice::Retry {
                group: Arc::clone(&endpoint.group),
                failed_twice: !attempts.tried.is_empty(),
            });
            attempts.tried.push(endpoint);
        }
        is_suspicious
    }
}

impl Picked {
    /// Returns the instance's group.
    pub fn group(&self) -> &str {
        &self.endpoint.group
    }

    /// Returns the instance's ID.
    pub fn instance(&self) -> &str {
        &self.endpoint.id
    }

    /// Returns the revision of the view used to pick the endpoint.
    pub fn revision(&self) -> u64 {
        self.context.revision
    }
}
