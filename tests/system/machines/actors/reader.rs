//! A reader that continuously polls and watches the service on every replica.

use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::time::{interval, sleep, timeout};
use trimtab_admin::AdminClient;
use trimtab_admin::watch::WatchEvent;
use trimtab_client::registry::Replicas;
use trimtab_proto::view::ServiceView;

use crate::actors::{SERVICE, wait_for_stdin_close};
use crate::clock;
use crate::record::{Event, ObservedView, Recorder, ReplicaRead};

/// Polling interval, also used as the backoff after a watch error.
const INTERVAL: Duration = Duration::from_millis(100);

/// Read timeout, far longer than a healthy replica needs.
const READ_TIMEOUT: Duration = Duration::from_millis(1_000);

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Reader {
    /// Each replica's ID and address.
    pub(crate) replicas: Vec<(u64, String)>,
}

impl Reader {
    pub(super) async fn run(self) {
        for (id, address) in self.replicas {
            // Use separate clients for reads and watches, as if they were separate processes.
            let operator = || AdminClient::new(Replicas::parse(&address).expect("a valid address"));
            tokio::spawn(read(id, operator()));
            tokio::spawn(watch(id, operator()));
        }
        wait_for_stdin_close().await;
    }
}

async fn read(replica: u64, operator: AdminClient) {
    let operator = operator.with_timeout(READ_TIMEOUT);
    let mut ticks = interval(INTERVAL);
    loop {
        ticks.tick().await;
        let started_at = clock::now();
        let response = timeout(READ_TIMEOUT, operator.resolve(SERVICE, false)).await;
        let response = match response {
            Ok(Ok(view)) => Ok(view.revision),
            Ok(Err(error)) => Err(error.to_string()),
            Err(_) => Err("timed out".to_owned()),
        };
        let ended = clock::now();
        Recorder.record(&Event::ReplicaRead(ReplicaRead {
            started_at,
            ended,
            replica,
            response,
        }));
    }
}

async fn watch(replica: u64, operator: AdminClient) {
    let mut watch = operator.watch(SERVICE, "reader");
    loop {
        match watch.next().await {
            Ok(WatchEvent::View(view)) => {
                Recorder.record(&Event::ObservedView(observed_view(replica, &view)))
            }
            Ok(_) => {}
            Err(_) => sleep(INTERVAL).await,
        }
    }
}

fn observed_view(replica: u64, view: &ServiceView) -> ObservedView {
    let instances = view.instances.iter();
    ObservedView {
        at: clock::now(),
        replica,
        revision: view.revision,
        weights: view.route().weights_by_group(),
        instances: instances
            .map(|instance| (instance.id.clone(), instance.status().to_string()))
            .collect(),
    }
}
