//! Stock clients report their calls. The status of the service shows the error rate of a canary.

use std::path::Path;

use trimtab_tests::eventually::wait_until;

use crate::callers::Kind;
use crate::installs::Installs;
use crate::stage::Stage;

/// The stock clients that report their calls. Other tests cover the reports of the client crate.
const STOCK: [Kind; 3] = [Kind::Grpcio, Kind::GrpcJs, Kind::Envoy];

/// The minimum number of calls to the canary in the 10 seconds that the status covers. One kind of
/// client makes at most 1,500, so at least two kinds have reported.
const CALLS_MIN: u64 = 2_000;

pub(crate) fn play(installs: &Installs, directory: &Path) {
    let mut stage = Stage::new(directory);
    stage.add("v1", "v1-1");
    stage.call(&STOCK, installs);
    let errors = ["--fail", "20%"];
    stage.instances.start(&stage.console, "v2", "v2-1", &errors);
    stage.console.weights(&[("v1", 50), ("v2", 50)]);
    // The status covers the calls of the last 10 seconds from all three clients.
    wait_until("an error rate of about 20 % in the status of v2", || {
        let status = stage.console.status()?;
        let group = status.group("v2")?;
        let failed = (group.calls > 0).then(|| group.errors as f64 * 100.0 / group.calls as f64)?;
        let share = f64::from(group.observed_basis_points?) / 100.0;
        let is_seen = group.calls >= CALLS_MIN && (15.0..25.0).contains(&failed);
        (is_seen && (40.0..60.0).contains(&share)).then(|| {
            let calls = group.calls;
            println!("  {calls} calls, {share:.0} % of all, {failed:.0} % failed");
        })
    });
}
