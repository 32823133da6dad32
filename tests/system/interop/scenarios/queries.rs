//! Tests canary analysis with PromQL queries against a real Prometheus.

use std::fs;
use std::io::{BufRead as _, BufReader, Write as _};
use std::net::TcpListener;
use std::path::Path;
use std::thread;
use std::time::Duration;

use trimtab_proto::v1::SignalVerdict;
use trimtab_tests::address::unused_address;
use trimtab_tests::eventually::{wait_at_most, wait_until};
use trimtab_tests::process::{Process, command};

use crate::TRIMTAB;
use crate::fixture::{Fixture, harness};
use crate::installs::Installs;
use crate::instances::SERVICE;

/// A generous timeout that only a failing test reaches.
const VERDICT_TIMEOUT: Duration = Duration::from_secs(180);

const QUERIES: &str = r#"
[paid-orders]
must_not = "fall"
window = "2s"
query = '''
  sum(increase(paid_total{service="{{service}}", release="{{release}}"}[{{window}}]))
  / sum(increase(calls_total{service="{{service}}", release="{{release}}"}[{{window}}]))
'''

[misspelled]
must_not = "fall"
window = "2s"
query = 'sum(increase(payed_total{release="{{release}}"}[{{window}}])) or vector(0)'

[typo]
must_not = "rise"
window = "1s"
query = 'increas(calls_total{release="{{release}}"}[{{window}}])'
"#;

pub(crate) fn run(_: &Installs, directory: &Path) {
    let (url, _prometheus) = prometheus(directory);
    let file = directory.join("queries.toml");
    fs::write(&file, QUERIES).expect("written");
    let flags = [
        "--prometheus",
        &url,
        "--queries",
        file.to_str().expect("UTF-8"),
    ];
    let mut fixture = Fixture::with(
        harness(1, directory).flags(&flags).spawn(TRIMTAB),
        directory,
    );
    fixture.add("v1", "v1-1");
    fixture.add("v2", "v2-1");
    let start = |query| {
        let plan = [
            "--steps=50%",
            "--step-time=1s",
            "--bake=20s",
            "--if-no-data=continue",
        ];
        let start = [
            "rollout",
            "start",
            SERVICE,
            "v2",
            "--restart",
            "--query",
            query,
        ];
        fixture.registry.run(&[&start[..], &plan].concat())
    };
    let assert_verdict = |response: SignalVerdict, text: &str| {
        let found = wait_at_most(VERDICT_TIMEOUT, || {
            let rollout = fixture.admin.status()?.rollout?;
            let signals = &rollout.targets[0].analysis.as_ref()?.signals;
            let signal = signals.iter().find(|signal| signal.name == "queries")?;
            (signal.verdict() == response && signal.message.contains(text)).then_some(())
        });
        let screen = || fixture.registry.stdout(&["rollout", "status", SERVICE]);
        assert!(found.is_some(), "{}", screen());
    };

    let rejected = start("up");
    assert!(
        rejected.stderr.contains("paid-orders, typo"),
        "{rejected:?}"
    );
    let rejected = wait_until("Prometheus", || {
        Some(start("typo")).filter(|done| done.stderr.contains("increas"))
    });
    assert_eq!(rejected.code, Some(1), "{rejected:?}");
    let checked = fixture.registry.run(&["check", SERVICE]);
    assert!(
        checked.stdout.contains("× queries: query `typo`"),
        "{checked:?}"
    );
    let warned = start("misspelled");
    assert!(
        warned.stderr.contains("`misspelled`") && warned.code == Some(0),
        "{warned:?}"
    );
    assert_verdict(SignalVerdict::Inconclusive, "is 0 for the control");

    start("paid-orders");
    assert_verdict(
        SignalVerdict::Fail,
        "v2's `paid-orders` query result is 0.000, against 0.100 for v1",
    );
}

/// Starts Prometheus and a fake exporter that reports no paid orders for v2.
fn prometheus(directory: &Path) -> (String, Process) {
    let exporter = TcpListener::bind(unused_address()).expect("bound");
    let target = exporter.local_addr().expect("an address");
    thread::spawn(move || {
        for (scrapes, mut stream) in exporter.incoming().flatten().enumerate() {
            let mut lines = BufReader::new(&stream).lines().map_while(Result::ok);
            lines.find(String::is_empty);
            let series = [("v1", scrapes), ("v2", 0)].map(|(release, paid)| {
                let labels = format!(r#"{{service="{SERVICE}",release="{release}"}}"#);
                format!(
                    "paid_total{labels} {paid}\ncalls_total{labels} {}\n",
                    10 * scrapes
                )
            });
            let head = "HTTP/1.0 200 OK\r\ncontent-type: text/plain; version=0.0.4\r\n\r\n";
            // Prometheus closes the connection if the scrape times out.
            let _late = write!(stream, "{head}{}", series.concat());
        }
    });
    let config = directory.join("prometheus.yml");
    let job = format!(
        "{{job_name: shop, scrape_interval: 400ms, static_configs: [{{targets: ['{target}']}}]}}"
    );
    fs::write(&config, format!("scrape_configs: [{job}]")).expect("written");
    let (address, mut prometheus) = (unused_address(), command("prometheus"));
    prometheus.arg(format!("--web.listen-address={address}"));
    prometheus.arg("--config.file").arg(config);
    prometheus
        .arg("--storage.tsdb.path")
        .arg(directory.join("prometheus"));
    let process = Process::start("prometheus", prometheus, directory, |_| {});
    (format!("http://{address}"), process)
}
