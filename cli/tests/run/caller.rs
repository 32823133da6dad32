//! A caller that sends an ack only when the test calls [`Caller::confirm`].

use trimtab_proto::v1::{InstanceStatus, View};
use trimtab_tests::cluster::Cluster;
use trimtab_tests::watch_stream::Watch;

use crate::fixture::SERVICE;

/// The caller's ID, which is part of its name in the list of lagging callers.
pub(crate) const NAME: &str = "slow-caller";

pub(crate) struct Caller(Watch);

impl Caller {
    pub(crate) async fn open(cluster: &Cluster) -> Self {
        let watch = Watch::open(cluster, 1, NAME).await;
        watch.subscribe(SERVICE, None).await;
        Self(watch)
    }

    /// Waits for a view whose first instance has the `expected` status, or an empty view if `None`.
    pub(crate) async fn until(&mut self, expected: Option<InstanceStatus>) -> View {
        loop {
            let (_, view) = self.0.next_view().await;
            let first = view.instances.first();
            if first.map(trimtab_proto::v1::Instance::status) == expected {
                return view;
            }
        }
    }

    pub(crate) async fn confirm(&self, revision: u64) {
        self.0.ack(SERVICE, revision).await;
    }
}
