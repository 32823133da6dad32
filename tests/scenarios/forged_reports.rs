//! A caller that invents load reports can't ship a failing release, and is named in the audit log.

use std::fs;
use std::time::Duration;

use serde_json::json;
use trimtab_admin::change::ChangeOptions;
use trimtab_admin::rollout::RolloutKey;
use trimtab_proto::v1::discovery_client::DiscoveryClient;
use trimtab_proto::v1::watch_request::Kind as RequestKind;
use trimtab_proto::v1::{
    GroupLoad, GroupRef, LoadReports, RolloutCause, RolloutState, StartRolloutRequest,
};
use trimtab_tests::cluster::Cluster;
use trimtab_tests::eventually::eventually;
use trimtab_tests::watch_stream::Watch;

/// Keeps reporting `requests` to each release as `role`, with `errors` of them failing in v2.
async fn keep_reporting(cluster: &Cluster, replica: u64, role: &str, requests: u64, errors: u64) {
    let client = DiscoveryClient::new(cluster.channel_as(replica, role));
    let (mut watch, _) = Watch::open_with(client, "caller").await;
    watch.follow("catalog", 2).await;

    let loads = [("v1", 0), ("v2", errors)].map(|(group, errors)| GroupLoad {
        service: "catalog".to_owned(),
        group: group.to_owned(),
        requests,
        errors,
        ..GroupLoad::default()
    });
    loop {
        let reports = LoadReports {
            loads: loads.to_vec(),
        };
        watch.send(RequestKind::LoadReports(reports)).await;
        tokio::time::sleep(Duration::from_millis(500)).await;
    }
}

/// The callers use different replicas, so at least one's totals have to reach the leader.
#[tokio::test(flavor = "multi_thread")]
async fn invented_successes_hold_the_rollout_and_name_both_callers() {
    let cluster = Cluster::start_secure(3).await;
    cluster.register(1, "catalog", "v1", "a").await;
    cluster.register(1, "catalog", "v2", "b").await;

    let operator = cluster.operator();
    let plan = json!({"steps_basis_points": [5000], "step_time_ms": 1000, "bake_ms": 5000});
    let start = StartRolloutRequest {
        canaries: vec![GroupRef {
            service: "catalog".to_owned(),
            group: "v2".to_owned(),
        }],
        plan: Some(serde_json::from_value(plan).expect("a plan")),
        ..StartRolloutRequest::default()
    };
    let hold = async {
        let started = operator
            .start_rollout(&start, &ChangeOptions::default())
            .await;
        started.expect("the rollout starts");

        let key = RolloutKey::Service("catalog".to_owned());
        let read = async || {
            operator
                .rollout(&key)
                .await
                .expect("read")
                .rollout
                .expect("a rollout")
        };
        eventually("the caller's evidence", read, |rollout| {
            rollout.cause() == RolloutCause::WorseForCaller
        })
        .await;
        eventually("the hold", read, |rollout| {
            rollout.state() == RolloutState::Held
        })
        .await
    };
    let rollout = tokio::select! {
        rollout = hold => rollout,
        () = keep_reporting(&cluster, 1, "service/web", 100, 30) => unreachable!(),
        () = keep_reporting(&cluster, 2, "reader/forger", 1_000_000, 0) => unreachable!(),
    };

    let witness = "according to spiffe://trimtab/service/web, v2 has an error rate of 30.0%";
    assert!(rollout.message.starts_with(witness), "{}", rollout.message);

    let forger = "spiffe://trimtab/reader/forger (v2: 0 of";
    let read = async || fs::read_to_string(cluster.audit_file(3)).unwrap_or_default();
    eventually("the audit entry", read, |text| {
        text.lines()
            .any(|line| line.contains(witness) && line.contains(forger))
    })
    .await;
}
