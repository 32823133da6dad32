//! `Describe` returns a consistent snapshot while a rollout is changing.

use futures_util::future::join_all;
use trimtab_admin::change::ChangeOptions;
use trimtab_admin::rollout::RolloutUpdate;
use trimtab_proto::v1::{GroupRef, RolloutAction, RolloutState, StartRolloutRequest};
use trimtab_tests::cluster::Cluster;
use trimtab_tests::eventually::WAIT_TIMEOUT;

#[tokio::test(flavor = "multi_thread")]
async fn route_and_rollout_come_from_the_same_revision() {
    let cluster = Cluster::start(3).await;
    cluster.register(1, "catalog", "v1", "a").await;
    cluster.register(1, "catalog", "v2", "b").await;
    let operator = cluster.operator_for(1).with_timeout(WAIT_TIMEOUT);
    let start = StartRolloutRequest {
        canaries: vec![GroupRef {
            service: "catalog".to_owned(),
            group: "v2".to_owned(),
        }],
        ..StartRolloutRequest::default()
    };
    let abort = RolloutUpdate::new("catalog", RolloutAction::Abort);
    let redeploy = || {
        let mut options = ChangeOptions::default();
        options.redeploy = true;
        options
    };
    let moves = async {
        for _ in 0..30 {
            operator
                .start_rollout(&start, &redeploy())
                .await
                .expect("started");
            operator
                .update_rollout(&abort, &redeploy())
                .await
                .expect("aborted");
        }
    };
    let reads = async |_| {
        for _ in 0..60 {
            let status = operator.describe("catalog").await.expect("described");
            let state = status.rollout.as_ref().map(|rollout| rollout.state());
            let has_weight = status.route().weight("v2") > 0;
            assert_eq!(
                has_weight,
                state == Some(RolloutState::Progressing),
                "{state:?}"
            );
        }
    };
    tokio::join!(moves, join_all((0..3).map(reads)));
}
