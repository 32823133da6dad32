//! What operators can do and see, independent of the protocol.
//!
//! [`Admin`] has one method for each request. A handler decodes the request, calls the method and
//! encodes the response. So all protocols and controllers pass the same guards.

use std::sync::Arc;

use tokio::sync::{Mutex, Semaphore};

use crate::admin::monitor::Monitor;
use crate::replica::context::Context;

mod acks;
pub(crate) mod alarms;
mod bypass_guard;
mod caller_list;
mod callers_behind;
mod certificates;
mod changes;
pub(crate) mod clients;
pub(crate) mod cluster_status;
mod describe;
mod describe_all;
pub(crate) mod describe_rollout;
mod error_rate_guard;
mod health;
mod history;
mod inspect_metrics;
pub(crate) mod members;
pub(crate) mod monitor;
pub(crate) mod overview;
pub(crate) mod principal;
pub(crate) mod revocation;
pub(crate) mod rollouts;
pub(crate) mod save_snapshot;
mod service_details;
mod sources;
mod stored_state;
mod teardown_guard;
mod test_webhook;
mod unsupported_settings;

/// Executes the requests of operators. A replica has one; clones share its limits.
///
/// The method of a request must be authorized before. It checks only which services a deployer
/// changes (`principal`).
#[derive(Clone, Debug)]
pub(crate) struct Admin {
    context: Context,
    /// Held while a service is described. The description of a large service takes milliseconds,
    /// and many at a time would delay the heartbeats between replicas.
    describing: Arc<Mutex<()>>,
    /// One permit for each snapshot that is being sent.
    saves: Arc<Semaphore>,
    monitor: Arc<Monitor>,
    /// Random. Copies of one data directory differ only in this.
    process_id: u64,
}

impl Admin {
    pub(crate) fn new(context: Context) -> Admin {
        Admin {
            context,
            describing: Arc::default(),
            saves: Arc::new(Semaphore::new(save_snapshot::SAVES_MAX)),
            monitor: Arc::default(),
            process_id: rand::random(),
        }
    }
}
