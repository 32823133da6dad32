//! Disconnects two of three replicas. Writes must stop while reads and traffic continue.

use std::path::Path;
use std::time::Duration;

use trimtab_tests::eventually::wait_until;

use crate::clock;
use crate::fixture::{Fixture, Settings};
use crate::replicas::host;

pub(super) fn run(directory: &Path) -> String {
    let mut fixture = Fixture::new(directory, Settings::default());
    let kept = fixture.leader();
    let others = fixture.replicas.others(&[kept]);
    for other in &others {
        fixture.network.unplug(&host(*other));
    }
    let lost = clock::now();
    // Outlast the TTL to check that leases don't expire without a quorum.
    fixture.run_for(fixture.settings.ttl.mul_f64(1.5));
    let knows = || {
        let status = fixture.replicas.status(&fixture.network, kept)?;
        (status["has_quorum"] == false).then_some(())
    };
    wait_until(
        "the remaining replica to report that it has no quorum",
        knows,
    );
    let view = fixture.replicas.view(&fixture.network, kept);
    assert!(
        view.is_some(),
        "replica {kept} is not serving reads without a quorum"
    );
    let back = clock::now();
    for other in &others {
        fixture.network.plug(&host(*other));
    }
    fixture.responsive = vec![kept];
    let acknowledged = fixture.changes_within(lost, back);
    assert_eq!(
        acknowledged, 0,
        "changes were acknowledged without a quorum"
    );
    let outage = fixture.wait_for_change();
    let counts = fixture.finish();
    let without = Duration::from_micros(back - lost);
    format!("{without:.1?} without quorum, writes resumed {outage:.1?} later; {counts}")
}
