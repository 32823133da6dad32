//! Measures lookups of a service with 100 instances.

use std::sync::atomic::Ordering::Relaxed;

use super::Trial;
use super::register::{CONNECTIONS, TTL, register_all};
use crate::closed_loop::closed_loop;
use crate::error::{Error, Result};
use crate::fixtures::Instance;

pub(crate) const CASE: &str = "100 instances, 64 in flight";
const INSTANCES: usize = 100;
const IN_FLIGHT: usize = 64;
const SERVICE: &str = "lookup-x100";

pub(super) async fn run(mut trial: Trial<'_>) -> Result<()> {
    let cluster = trial.start(1).await?;
    let options = cluster.connection_options(CONNECTIONS);
    let client = cluster.connect_with(&options).await?;

    let instances = (0..INSTANCES).map(|number| Instance::for_service(SERVICE, number));
    register_all(&client, instances, TTL).await?;
    let count = client.lookup(0, SERVICE).await?.instance_count()?;
    if count != INSTANCES {
        let message = format!("a lookup found {count} of {INSTANCES} instances");
        return Err(Error::Other(message));
    }

    let lookup = move |worker: usize, _: usize| {
        let client = client.clone();
        async move { client.lookup(worker, SERVICE).await.map(drop) }
    };
    let duration = trial.profile.duration;
    let warmup = duration / 5;
    closed_loop(&cluster, IN_FLIGHT, warmup, lookup.clone()).await?;

    let received_before = options.received.load(Relaxed);
    let result = closed_loop(&cluster, IN_FLIGHT, duration, lookup).await?;
    let received = options.received.load(Relaxed) - received_before;

    trial.record_loop(CASE, &result);
    let bytes = received as f64 / result.requests as f64;
    trial.record(CASE, "response size (B)", bytes);
    Ok(())
}
