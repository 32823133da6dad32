//! A reader: reads the service from each replica all the time, and watches it through each replica.

use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::time::{interval, sleep, timeout};
use trimtab_admin::AdminClient;
use trimtab_admin::watch::WatchEvent;
use trimtab_client::registry::Replicas;
use trimtab_proto::view::ServiceView;

use crate::clock;
use crate::parts::{SERVICE, told_to_finish};
use crate::record::{Event, Question, Recorder, Shown};

/// The time between two reads from a replica, and the pause after a watch fails.
const INTERVAL: Duration = Duration::from_millis(100);

/// The time limit of a read. A replica without a failure answers much faster.
const ANSWER_WITHIN: Duration = Duration::from_millis(1_000);

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Reader {
    /// The id and address of each replica.
    pub(crate) replicas: Vec<(u64, String)>,
}

impl Reader {
    pub(super) async fn play(self) {
        for (id, address) in self.replicas {
            // Reads and watches use separate clients, like two processes.
            let operator = || AdminClient::new(Replicas::parse(&address).expect("a valid address"));
            tokio::spawn(read(id, operator()));
            tokio::spawn(watch(id, operator()));
        }
        told_to_finish().await;
    }
}

async fn read(replica: u64, operator: AdminClient) {
    let operator = operator.with_deadline(ANSWER_WITHIN);
    let mut ticks = interval(INTERVAL);
    loop {
        ticks.tick().await;
        let begun = clock::now();
        let answer = timeout(ANSWER_WITHIN, operator.resolve(SERVICE, false)).await;
        let answer = match answer {
            Ok(Ok(view)) => Ok(view.revision),
            Ok(Err(error)) => Err(error.to_string()),
            Err(_) => Err("no answer".to_owned()),
        };
        let ended = clock::now();
        Recorder.note(&Event::Question(Question {
            begun,
            ended,
            replica,
            answer,
        }));
    }
}

async fn watch(replica: u64, operator: AdminClient) {
    let mut watch = operator.watch(SERVICE, "reader");
    loop {
        match watch.next().await {
            Ok(WatchEvent::View(view)) => Recorder.note(&Event::Shown(shown(replica, &view))),
            Ok(WatchEvent::Absent { .. } | WatchEvent::Staleness { .. }) => {}
            Err(_) => sleep(INTERVAL).await,
        }
    }
}

fn shown(replica: u64, view: &ServiceView) -> Shown {
    let instances = view.instances.iter();
    Shown {
        at: clock::now(),
        replica,
        revision: view.revision,
        weights: view.route().weights_by_group(),
        instances: instances
            .map(|instance| (instance.id.clone(), instance.status().to_string()))
            .collect(),
    }
}
