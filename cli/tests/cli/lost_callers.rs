//! Commands wait for the xDS callers of a replica that hangs, and say how to end that.

use std::net::TcpStream;

use trimtab_server::callers::callers_file;
use trimtab_tests::address::unused_address;
use trimtab_tests::eventually::wait_until;

use crate::failing_replica::{NOWHERE, register};
use crate::hung_caller::hung_xds_client;
use crate::process::{Trio, trimtab};

/// The tests of `LostCallers` show that the wait lasts for minutes.
#[test]
fn no_command_succeeds_while_an_xds_caller_may_be_on_a_hung_replica() {
    let mut trio = Trio::new();
    let xds = [(); 3].map(|()| unused_address().to_string());
    for (id, address) in (1..).zip(&xds) {
        trio.processes.start(id, trimtab(&[]), &["--xds", address]);
    }
    let _instances = register(&trio, &[1, 2, 3], NOWHERE);
    let leader = trio.leader();
    let hung = trio.others(leader)[0];
    let others = trio.others(hung);
    let run = |arguments: &[&str]| trio.run(&others, arguments);

    // The file of the leader has the number of all callers that are like its own. So its own caller
    // shows when it has learned of the other one.
    let [_stays, marker] = [hung, leader].map(|id| {
        let address = &xds[id as usize - 1];
        wait_until("the xDS port", || TcpStream::connect(address).ok());
        hung_xds_client(address, "shop")
    });
    wait_until("the leader to know both callers", || {
        let losses = callers_file::read(&trio.processes.data_dir(leader));
        let mut counts = losses.iter().flat_map(|loss| loss.expected.iter());
        counts.any(|(_, _, count)| count == 2).then_some(())
    });
    drop(marker);
    trio.freeze(hung);
    let advice = format!("kill the process of replica {hung}");
    let status = || run(&["status", "catalog", "--output", "json"]);
    wait_until("the alarm", || {
        let status = status();
        (status.stdout.contains(&advice) && status.json()["callers"] == 0).then_some(())
    });

    for (command, code) in [
        ("switch catalog v42 --force --wait --timeout 3s", 7),
        ("status catalog --check --output json", 11),
        ("status --check --output json", 11),
        ("teardown catalog v41 --quiet 0s", 5),
    ] {
        let done = run(&command.split(' ').collect::<Vec<_>>());
        let said = done.stdout + &done.stderr;
        assert_eq!(done.code, Some(code), "{command}: {said}");
        assert!(said.contains(&advice), "{command}: {said}");
    }

    trio.processes.kill(hung);
    wait_until("the end of the advice", || {
        let said = trio
            .run(&others, &["status", "catalog", "--output", "json"])
            .stdout;
        let has_stopped = said.contains(&format!("replica {hung} has stopped"));
        (has_stopped && !said.contains(&advice)).then_some(())
    });
}
