//! Validation of typed thresholds and ignore rules.

use serde_json::json;
use trimtab_admin::change::ChangeOptions;
use trimtab_client::Error;
use trimtab_proto::v1::{GroupRef, RolloutPlan, StartRolloutRequest};
use trimtab_tests::cluster::Cluster;

#[tokio::test]
async fn incomplete_or_ambiguous_plan_rules_are_rejected() {
    let cluster = Cluster::start(1).await;
    let admin = cluster.operator();
    let error_for = async |plan: serde_json::Value| {
        let plan: RolloutPlan = serde_json::from_value(plan).expect("a plan");
        let start = StartRolloutRequest {
            canaries: vec![GroupRef {
                service: "catalog".to_owned(),
                group: "v2".to_owned(),
            }],
            plan: Some(plan),
            ..StartRolloutRequest::default()
        };
        let result = admin.start_rollout(&start, &ChangeOptions::default()).await;
        result.expect_err("rejected")
    };

    // A valid plan gets as far as the service lookup.
    let valid = json!({"thresholds": [{"signal": "latency", "limit": {"ratio": 2}}]});
    let error = error_for(valid).await;
    assert!(matches!(error, Error::NotFound(_)), "{error}");

    for plan in [
        json!({"thresholds": [{"signal": "latency"}]}),
        json!({"thresholds": [{"signal": "latency=2x"}]}),
        json!({"thresholds": [{"signal": "latency", "limit": {"margin_percent": 1}}]}),
        json!({"thresholds": [{"signal": "latency", "limit": {"margin_ms": -1}}]}),
        json!({"ignore": [{"signal": "success-rate:GET /items"}]}),
    ] {
        let error = error_for(plan.clone()).await;
        assert!(matches!(error, Error::Invalid(_)), "{plan}: {error}");
    }
}
