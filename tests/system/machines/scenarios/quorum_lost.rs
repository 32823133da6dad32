//! Two of three replicas lose their network. No change is acknowledged, but reads and calls
//! continue.

use std::path::Path;
use std::time::Duration;

use trimtab_tests::eventually::wait_until;

use crate::clock;
use crate::replicas::host;
use crate::stage::{Setting, Stage};

pub(super) fn play(directory: &Path) -> String {
    let mut stage = Stage::new(directory, Setting::default());
    let kept = stage.leader();
    let others = stage.replicas.others(&[kept]);
    for other in &others {
        stage.network.unplug(&host(*other));
    }
    let lost = clock::now();
    // Longer than the TTL. Without a quorum, the registry cannot remove instances.
    stage.let_run(stage.setting.ttl.mul_f64(1.5));
    let knows = || {
        let status = stage.replicas.status(&stage.network, kept)?;
        (status["has_quorum"] == false).then_some(())
    };
    wait_until(
        "the remaining replica to report that it has no quorum",
        knows,
    );
    let view = stage.replicas.view(&stage.network, kept);
    assert!(
        view.is_some(),
        "replica {kept} does not answer without a quorum"
    );
    let back = clock::now();
    for other in &others {
        stage.network.plug(&host(*other));
    }
    stage.answering = vec![kept];
    let acknowledged = stage.changes_within(lost, back);
    assert_eq!(
        acknowledged, 0,
        "changes were acknowledged without a quorum"
    );
    let outage = stage.changes_go_on();
    let counts = stage.finish();
    let without = Duration::from_micros(back - lost);
    format!("{without:.1?} without quorum, changes went on {outage:.1?} after; {counts}")
}
