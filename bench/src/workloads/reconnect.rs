//! Kills the leader of a three-replica cluster and measures how long its watchers take to reconnect
//! to the other replicas.
//!
//! Each watcher has its own connection.

use std::time::Instant;

use super::Trial;
use super::register::{TTL, register_all};
use crate::backends::Watcher;
use crate::error::Result;
use crate::fixtures::Instance;
use crate::watchers;

pub(crate) const TIME: &str = "time to reconnect all watchers (s)";
const SERVICE: &str = "reconnect";
const REPLICAS: usize = 3;

pub(crate) const CASE: &str = "a third of the watchers";

pub(super) async fn run(mut trial: Trial<'_>) -> Result<()> {
    let mut cluster = trial.start(REPLICAS).await?;
    let writer = cluster.connect(1).await?;
    let instances = (0..2).map(|number| Instance::for_service(SERVICE, number));
    register_all(&writer, instances, TTL).await?;
    let (leader, _) = cluster.leader().await?;

    let watchers_per_replica = trial.profile.watchers / REPLICAS;
    let addresses = cluster.addresses();
    let mut original_watchers: Vec<Vec<Box<dyn Watcher>>> = Vec::new();
    for (index, address) in addresses.iter().enumerate() {
        let mut options = cluster.connection_options(watchers_per_replica);
        options.addresses = vec![*address];
        let client = cluster.connect_with(&options).await?;
        let name = format!("watcher-{index}");
        original_watchers
            .push(watchers::open(&client, &name, SERVICE, watchers_per_replica).await?);
    }

    cluster.servers[leader].kill();
    let started_at = Instant::now();
    let mut options = cluster.connection_options(watchers_per_replica);
    options.addresses.remove(leader);
    let client = cluster.connect_with(&options).await?;
    let name = format!("watcher-{leader}");
    let reconnected_watchers =
        watchers::open(&client, &name, SERVICE, watchers_per_replica).await?;
    trial.record(CASE, TIME, started_at.elapsed().as_secs_f64());

    drop((original_watchers, reconnected_watchers));
    Ok(())
}
