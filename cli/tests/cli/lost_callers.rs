//! Tests that commands wait for a hung replica's xDS callers and explain how to unblock them.

use std::net::TcpStream;

use trimtab_server::callers::callers_file;
use trimtab_tests::eventually::wait_until;
use trimtab_tests::harness::Harness;

use crate::failing_replica::{UNREACHABLE, register};
use crate::hung_caller::hung_xds_client;
use crate::process::TRIMTAB;

/// The full wait takes minutes, so its duration is covered by the `LostCallers` unit tests.
#[test]
fn no_command_succeeds_while_an_xds_caller_may_be_on_a_hung_replica() {
    let mut registry = Harness::replicas(3).ports(&["xds"]).spawn(TRIMTAB);
    let _instances = register(&registry, &[1, 2, 3], UNREACHABLE);
    let leader = registry.leader();
    let hung = registry.others(&[leader])[0];
    let others = registry.others(&[hung]);
    let run = |arguments: &[&str]| registry.run_at(&others, arguments);

    // The leader's callers file only records cluster-wide counts for the kinds of caller that it
    // serves. Connect an identical caller to the leader to see when it learns about the follower's.
    let [_stays, marker] = [hung, leader].map(|id| {
        let address = registry.port(id, "xds");
        wait_until("the xDS port", || TcpStream::connect(address).ok());
        hung_xds_client(address, "shop")
    });
    wait_until("the leader to know both callers", || {
        let losses = callers_file::read(&registry.data_dir(leader));
        let mut counts = losses.iter().flat_map(|loss| loss.expected.iter());
        counts.any(|(_, _, count)| count == 2).then_some(())
    });
    drop(marker);
    registry.freeze(hung);
    let advice = format!("kill replica {hung}");
    let status = || run(&["status", "catalog", "--output", "json"]);
    wait_until("the alarm", || {
        let status = status();
        (status.stdout.contains(&advice) && status.json()["callers"] == 0).then_some(())
    });

    for (command, code) in [
        ("switch catalog v42 --force --wait --timeout 3s", 4),
        ("status catalog --check --output json", 7),
        ("status --check --output json", 7),
        ("teardown catalog v41 --idle-for 0s", 3),
    ] {
        let done = run(&command.split(' ').collect::<Vec<_>>());
        let output = done.stdout + &done.stderr;
        assert_eq!(done.code, Some(code), "{command}: {output}");
        assert!(output.contains(&advice), "{command}: {output}");
    }

    registry.kill(hung);
    wait_until("the advice to disappear", || {
        let output = registry
            .run_at(&others, &["status", "catalog", "--output", "json"])
            .stdout;
        let has_stopped = output.contains(&format!("replica {hung} has stopped"));
        (has_stopped && !output.contains(&advice)).then_some(())
    });
}
