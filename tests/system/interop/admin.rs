//! The commands of a deploy script. They use the admin client, so no command needs a process.

use std::time::Duration;

use tokio::runtime::Runtime;
use trimtab_admin::AdminClient;
use trimtab_admin::change::{
    Adjustment, ChangeOptions, InstanceAdjustment, ServiceShift, ShiftTarget, Teardown,
};
use trimtab_client::Error;
use trimtab_client::policy::{Balancing, Policy};
use trimtab_client::registry::Replicas;
use trimtab_proto::v1::{DescribeResponse, Rule};
use trimtab_tests::eventually::{WAIT_TIMEOUT, wait_until};

use crate::instances::SERVICE;

/// The kind of the laggard that stands for all DNS clients.
const DNS: &str = "DNS";

/// An admin client with blocking methods.
pub(crate) struct Admin {
    pub(crate) runtime: Runtime,
    pub(crate) operator: AdminClient,
}

impl Admin {
    pub(crate) fn new(endpoints: &str) -> Self {
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(1)
            .enable_all()
            .build()
            .expect("a runtime");
        let operator = {
            let _guard = runtime.enter();
            let cluster = Replicas::parse(endpoints).expect("endpoints");
            AdminClient::new(cluster).with_timeout(WAIT_TIMEOUT)
        };
        Admin { runtime, operator }
    }

    /// The status of the service. `None` if the request fails.
    pub(crate) fn status(&self) -> Option<DescribeResponse> {
        let description = self.operator.describe(SERVICE);
        self.runtime.block_on(description).ok()
    }

    /// Waits until the cluster has a leader and a quorum. Returns the id of the leader.
    pub(crate) fn leader(&self) -> u64 {
        wait_until("a leader", || {
            let status = self.runtime.block_on(self.operator.cluster_status()).ok()?;
            status.has_quorum.then_some(status.leader_id)
        })
    }

    /// Sets the weight of each group in percent, and waits for the acks.
    pub(crate) fn weights(&self, percent: &[(&str, u32)]) {
        let weights = percent
            .iter()
            .map(|(group, percent)| ((*group).to_owned(), percent * 100));
        self.shift(ShiftTarget::Weights(weights.collect()));
    }

    /// Gives all calls to one group, and waits for the acks.
    pub(crate) fn switch(&self, group: &str) {
        self.shift(ShiftTarget::SwitchTo(group.to_owned()));
    }

    /// Sets the balancing policy of the service to round robin, and waits for the acks. Third-party
    /// clients ignore this policy.
    pub(crate) fn use_round_robin(&self) {
        let policy = Policy {
            balancing: Balancing::RoundRobin,
            ..Policy::default()
        };
        self.change(ServiceShift {
            policy: Some(policy),
            ..ServiceShift::new(SERVICE, ShiftTarget::Keep)
        });
    }

    /// Replaces the rules, and waits for the acks.
    pub(crate) fn set_rules(&self, rules: Vec<Rule>) {
        self.change(ServiceShift {
            rules: Some(rules),
            ..ServiceShift::new(SERVICE, ShiftTarget::Keep)
        });
    }

    fn shift(&self, target: ShiftTarget) {
        self.change(ServiceShift::new(SERVICE, target));
    }

    fn change(&self, shift: ServiceShift) {
        let shift = [shift];
        // Some calls may have failed while replicas or instances were down. Then the registry
        // refuses a shift without `force`.
        let options = ChangeOptions {
            force: true,
            ..ChangeOptions::default()
        };
        let shifted = self.runtime.block_on(self.operator.shift(&shift, &options));
        self.wait_for_acks(shifted.expect("shifted").revision);
    }

    /// Changes one instance, and waits for the acks.
    pub(crate) fn adjust(&self, instance: &str, adjustment: Adjustment) {
        let request = InstanceAdjustment {
            service: SERVICE.to_owned(),
            instance_id: instance.to_owned(),
            adjustment,
            expected_route_revision: None,
        };
        let options = ChangeOptions::default();
        let adjusted = self.operator.adjust_instance(&request, &options);
        let adjusted = self.runtime.block_on(adjusted);
        self.wait_for_acks(adjusted.expect("adjusted").revision);
    }

    /// Tears a group down as soon as it has no calls in flight.
    pub(crate) fn tear_down(&self, group: &str) {
        let teardown = Teardown {
            service: SERVICE.to_owned(),
            group: group.to_owned(),
            predecessors: false,
            idle_for: Some(Duration::ZERO),
            end_streams_after: None,
            ignore_alarms: false,
            expected_route_revision: None,
        };
        let options = ChangeOptions::default();
        wait_until("the end of calls in flight", || {
            let torn_down = self.operator.teardown(&teardown, &options);
            match self.runtime.block_on(torn_down) {
                Err(Error::NotReady(_)) => None,
                torn_down => Some(torn_down.expect("torn down")),
            }
        });
    }

    /// Waits until all callers except DNS clients have acknowledged the revision. `--wait` also
    /// waits for DNS clients, until the TTL of earlier answers has passed.
    fn wait_for_acks(&self, revision: u64) {
        let mut acks = self.operator.acks(&[SERVICE.to_owned()], revision);
        let mut last = None;
        let all = async {
            while let Some(progress) = acks.next().await? {
                // Without laggards, only `complete` counts: a replica may not have reported its
                // callers yet.
                let laggards = &progress.laggards;
                let is_notified =
                    !laggards.is_empty() && laggards.iter().all(|laggard| laggard.kind == DNS);
                let is_done = progress.complete || is_notified;
                last = Some(progress);
                if is_done {
                    break;
                }
            }
            Ok::<(), trimtab_client::Error>(())
        };
        let waited = self
            .runtime
            .block_on(async { tokio::time::timeout(WAIT_TIMEOUT, all).await });
        assert!(matches!(waited, Ok(Ok(()))), "{waited:?}, last: {last:?}");
    }
}
