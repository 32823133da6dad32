//! Validation of typed thresholds and ignore rules.

use serde_json::json;
use tonic::{Code, Status};
use trimtab_admin::change::ChangeOptions;
use trimtab_proto::v1::{GroupRef, RolloutPlan, StartRolloutRequest};
use trimtab_tests::cluster::Cluster;

#[tokio::test]
async fn incomplete_or_ambiguous_plan_rules_are_rejected() {
    let cluster = Cluster::start(1).await;
    let admin = cluster.operator();
    let code_for = async |plan: serde_json::Value| {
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
        Status::from(result.expect_err("rejected")).code()
    };

    // A valid plan gets as far as the service lookup.
    let valid = json!({"thresholds": [{"signal": "latency", "limit": {"ratio": 2}}]});
    assert_eq!(code_for(valid).await, Code::NotFound);

    for plan in [
        json!({"thresholds": [{"signal": "latency"}]}),
        json!({"thresholds": [{"signal": "latency=2x"}]}),
        json!({"thresholds": [{"signal": "latency", "limit": {"margin_percent": 1}}]}),
        json!({"thresholds": [{"signal": "latency", "limit": {"margin_ms": -1}}]}),
        json!({"ignore": [{"signal": "success-rate:GET /items"}]}),
    ] {
        assert_eq!(
            code_for(plan.clone()).await,
            Code::InvalidArgument,
            "{plan}"
        );
    }
}
