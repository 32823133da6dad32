//! A reader: reads the service from each replica all the time, and watches it through each replica.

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

/// The time between two reads from a replica, and the pause after a watch fails.
const INTERVAL: Duration = Duration::from_millis(100);

/// The time limit of a read. A replica without a failure answers much faster.
const READ_TIMEOUT: Duration = Duration::from_millis(1_000);

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Reader {
    /// The id and address of each replica.
    pub(crate) replicas: Vec<(u64, String)>,
}

impl Reader {
    pub(super) async fn run(self) {
        for (id, address) in self.replicas {
            // Reads and watches use separate clients, like two processes.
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
            Err(_) => Err("no answer".to_owned()),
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
            Ok(WatchEvent::Absent { .. } | WatchEvent::Staleness { .. }) => {}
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
