//! All local instances are stopped, and later killed. Each time the calls go to another region, and
//! then return.

use std::path::Path;

use trimtab_tests::eventually::wait_until;

use crate::callers::Kind;
use crate::calls::now;
use crate::installs::Installs;
use crate::instances::SERVICE;
use crate::stage::Stage;

const LOCAL: [&str; 2] = ["a", "b"];

pub(crate) fn play(installs: &Installs, directory: &Path) {
    let other = directory.join("west");
    std::fs::create_dir_all(&other).expect("a directory");
    let (mut west, mut east) = (Stage::single(&other), Stage::single(directory));
    for id in LOCAL {
        west.add("w1", id);
        east.add("v1", id);
    }
    east.registry
        .print(&["source", "allow", SERVICE, "link.west"]);
    let _link = east.registry.start_command(&[
        "link",
        "west",
        SERVICE,
        "--from",
        &west.registry.endpoints(),
    ]);
    wait_until("the imported instances", || {
        (east.console.status()?.instances.len() == 4).then_some(())
    });
    east.call(
        &[Kind::Crate, Kind::Envoy, Kind::GrpcGo, Kind::Dns],
        installs,
    );

    for is_killed in [false, true] {
        let began = now();
        for id in LOCAL {
            if is_killed {
                east.instances.kill(id)
            } else {
                east.instances.stop(id)
            }
        }
        for caller in &east.callers {
            east.turned(caller, began, "to call the other region", |call| {
                call.is_to("w1") && call.error.is_none()
            });
            let failed = caller.calls.failures_since(began);
            let last = failed
                .iter()
                .map(|call| call.began - began)
                .fold(0.0, f64::max);
            println!(
                "  {}, killed {is_killed}: {} calls failed, the last after {last:.1} s",
                caller.kind,
                failed.len()
            );
            assert!(
                is_killed || failed.is_empty(),
                "{}: {:?}",
                caller.kind,
                failed[0]
            );
        }
        let returned = now();
        for id in LOCAL {
            east.add("v1", id);
        }
        for caller in &east.callers {
            east.turned(caller, returned, "to return", |call| call.is_to("v1"));
            assert!(
                caller.calls.failures_since(returned).is_empty(),
                "{}",
                caller.kind
            );
        }
    }
}
