//! Tests for `trimtab check`.

use trimtab_tests::address::unused_address;
use trimtab_tests::eventually::wait_until;
use trimtab_tests::harness::Harness;

use crate::process::{TRIMTAB, start_registry};

#[test]
fn check_reports_problems_until_they_are_fixed() {
    let registry = start_registry();
    let server = registry.start_command(&["demo", "server", "catalog", "v1", "a"]);
    server.line();
    let alone = registry.run(&["check", "catalog"]);
    assert_eq!(alone.code, Some(7), "{}", alone.stdout);
    for text in [
        "× callers: catalog has no connected callers",
        "! webhook: not configured",
        "× rollout: no traffic is being reported",
    ] {
        assert!(alone.stdout.contains(text), "{}", alone.stdout);
    }
    assert_eq!(registry.run(&["check"]).code, Some(0));

    let _caller = registry.start_command(&["demo", "caller", "catalog"]);
    let checked = wait_until("reports", || {
        let done = registry.run(&["check", "catalog"]);
        (done.code == Some(0) && done.stdout.contains("√ rollout:")).then_some(done.stdout)
    });
    assert!(
        checked.contains("error-rate") && checked.contains("responses"),
        "{checked}"
    );
}

#[test]
fn check_scrapes_every_release() {
    // The replica's own metrics endpoint stands in for the old release's.
    let registry = Harness::replicas(1).ports(&["http"]).spawn(TRIMTAB);
    let readable = registry.port(1, "http").to_owned();
    let unreadable = unused_address().to_string();
    let _instances = [("v1", &readable), ("v2", &unreadable)].map(|(group, address)| {
        let register = [
            "register",
            "catalog",
            group,
            address,
            "--check=none",
            "--metrics=/metrics",
        ];
        let instance = registry.start_command(&register);
        instance.line();
        instance
    });

    let checked = registry.run(&["check", "catalog"]).stdout;
    assert!(checked.contains("× metrics"), "{checked}");
    assert!(checked.contains(&unreadable), "{checked}");
}

#[test]
fn rollout_start_warns_of_a_failed_check() {
    let registry = start_registry();
    let _servers = ["v1", "v2"].map(|group| {
        let server = registry.start_command(&["demo", "server", "catalog", group, group]);
        server.line();
        server
    });
    let started = registry.run(&["rollout", "start", "catalog", "v2"]);
    assert_eq!(started.code, Some(0));
    assert!(
        started.stderr.contains("catalog has no connected callers"),
        "{}",
        started.stderr
    );
}

#[test]
fn query_file_is_reloaded_unless_it_is_invalid() {
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("queries.toml");
    let define = |name: &str| {
        let entry = "must_not = 'fall'\nquery = 'x{group=\"{{release}}\"}[{{window}}]'";
        std::fs::write(&file, format!("[{name}]\n{entry}")).unwrap();
    };
    define("orders");
    // The check names each query even though Prometheus is unreachable.
    let flags = [
        format!("--prometheus=http://{}", unused_address()),
        format!("--queries={}", file.display()),
    ];
    let registry = Harness::replicas(1).flags(&flags).spawn(TRIMTAB);
    let _instance = registry.register("catalog", "v1", "a", "127.0.0.1:9001");
    let checked_queries = || {
        let report = registry.run(&["check", "catalog", "--output=json"]).stdout;
        ["orders", "refunds"].map(|name| report.contains(&format!("query `{name}`")))
    };
    assert_eq!(checked_queries(), [true, false]);

    define("refunds");
    assert_eq!(checked_queries(), [false, true]);

    std::fs::write(&file, "[orders").unwrap();
    assert_eq!(checked_queries(), [false, true]);
    wait_until("a warning", || {
        let log = registry.log(1);
        log.contains("failed to reload --queries").then_some(())
    });

    std::fs::remove_file(&file).unwrap();
    assert_eq!(checked_queries(), [false, true]);

    define("orders");
    assert_eq!(checked_queries(), [true, false]);
}
