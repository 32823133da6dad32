//! Instances deregister and register without pause. The memory of the server must not grow.

use std::collections::VecDeque;
use std::sync::Arc;

use parking_lot::Mutex;

use super::Trial;
use super::register::{CONNECTIONS, TTL, register_all};
use crate::closed_loop::closed_loop;
use crate::error::Result;
use crate::fixtures::Instance;
use crate::process::Memory;

/// Number of instances that are registered at any time.
const INSTANCES: usize = 5_000;
const IN_FLIGHT: usize = 64;
/// Number of equal parts of the run. The results have the memory after the first and after the last
/// part.
const PARTS: u32 = 4;

pub(super) async fn run(mut trial: Trial<'_>) -> Result<()> {
    let cluster = trial.start(1).await?;
    let client = cluster.connect(CONNECTIONS).await?;
    let instances = (0..INSTANCES).map(|number| Instance::new("churn", number));
    let leases = register_all(&client, instances, TTL).await?;
    let leases = Arc::new(Mutex::new(VecDeque::from(leases)));
    let replace = move |worker: usize, number: usize| {
        let (client, leases) = (client.clone(), leases.clone());
        async move {
            let leases = || leases.lock();
            let oldest = leases().pop_front();
            let Some(oldest) = oldest else {
                return Ok(());
            };
            client.deregister(worker, &oldest).await?;
            // A new instance at the same address, as after a restart of a process.
            let mut instance = oldest.instance;
            instance.id = format!("churn-new-{number}");
            let lease = client.register(worker, &instance, TTL).await?;
            leases().push_back(lease);
            Ok(())
        }
    };
    let mut replaced = 0;
    let mut memory = Vec::new();
    for part in 0..PARTS {
        let replace = replace.clone();
        let replace = move |worker: usize, number: usize| {
            replace(worker, number * PARTS as usize + part as usize)
        };
        let time = trial.profile.churn / PARTS;
        let done = closed_loop(&cluster, IN_FLIGHT, time, replace).await?;
        replaced += done.latencies.count();
        memory.push(cluster.memory(Memory::Resident) as f64 / f64::from(1 << 20));
    }
    let case = format!("{INSTANCES} instances");
    trial.record(&case, "replaced", replaced as f64);
    trial.record(&case, "memory after a quarter, MiB", memory[0]);
    trial.record(&case, "memory at the end, MiB", memory[PARTS as usize - 1]);
    Ok(())
}
