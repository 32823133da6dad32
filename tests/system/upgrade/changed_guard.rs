//! Tests upgrading to a release that changes a guard without a version gate.

use std::path::Path;

use trimtab_admin::change::{ChangeOptions, ServiceShift, ShiftTarget};
use trimtab_client::{Client, Error};
use trimtab_proto::v1::{AlarmKind, Severity, StatusResponse};
use trimtab_tests::eventually::eventually;

use crate::replicas::{IDS, Replicas};

pub(crate) async fn check(current: &Path, next: &Path) {
    let mut replicas = Replicas::start(current).await;
    let client = Client::new(&replicas.endpoints()).expect("valid addresses");
    let mut registrations = Vec::new();
    for (port, group, capacity) in [(1, "v1", 100), (2, "v2", 100), (3, "small", 95)] {
        let instance = client.register("shop", group, format!("127.0.0.1:{port}"));
        let registered = instance.capacity(capacity).start().await;
        registrations.push(registered.expect("registered"));
    }

    // The second switch is rejected now, but the next release would accept it on log replay.
    let acknowledged = switch(&replicas, 1, "v2").await.expect("accepted");
    let rejected = switch(&replicas, 1, "small").await;
    assert!(matches!(rejected, Err(Error::NotReady(_))), "{rejected:?}");
    replicas.check_equal().await;

    for id in IDS {
        replicas.restart(id, next).await;
        replicas.check_equal().await;
    }
    assert_route_revision(&replicas, acknowledged).await;
    assert!(!has_alarm(&replicas.status("any status", |_| true).await));

    // In a mixed-version cluster, replicas disagree about the same switch and their state diverges.
    for id in [1, 2] {
        replicas.restart(id, current).await;
    }
    let attempt = async || switch(&replicas, 3, "small").await;
    eventually("ready instances", attempt, Result::is_ok)
        .await
        .expect("accepted");
    let status = replicas.status("the alarm", has_alarm).await;
    assert!(status.has_quorum);

    // Follow the documented recovery procedure.
    replicas.lead(1).await;
    replicas.rebuild(3, current).await;
    replicas
        .status("no alarm", |status| !has_alarm(status))
        .await;
    assert_route_revision(&replicas, acknowledged).await;
}

async fn switch(replicas: &Replicas, id: u64, group: &str) -> Result<u64, Error> {
    let shift = ServiceShift::new("shop", ShiftTarget::SwitchTo(group.to_owned()));
    let operator = replicas.operator_for(id);
    Ok(operator
        .shift(&[shift], &ChangeOptions::default())
        .await?
        .revision)
}

async fn assert_route_revision(replicas: &Replicas, expected: u64) {
    for id in IDS {
        let history = replicas.operator_for(id).history("shop", None).await;
        assert_eq!(
            history.expect("a history").changes[0].revision,
            expected,
            "replica {id}"
        );
    }
}

fn has_alarm(status: &StatusResponse) -> bool {
    status.alarms.iter().any(|alarm| {
        alarm.kind() == AlarmKind::StateDiverged && alarm.severity() == Severity::Critical
    })
}
