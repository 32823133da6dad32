//! Verdicts from the recorded metrics of real Spring Boot, Go, Python and Node.js services.
//!
//! Each file in `tests/recordings/` has one instance: a column for each series, and a row for each
//! scrape. An empty row is a failed scrape. The name has the exporter, the rate and the fault.
//! `cases.tsv` names canary and control, and the metric that must stop the canary. A case with
//! `known limit` has a fault that no signal can see, and its column `rule` says why. Such a canary
//! ships, so the list shrinks when a signal improves. The JVMs were slow because their machine was
//! busy. Where one recording stands for three instances, the calls of the releases are not
//! those of equal shares. The column `ignore` then names the signal that depends on that.

use std::fs::{self, File};
use std::io;
use std::time::Duration;

use flate2::read::GzDecoder;
use rayon::iter::{IntoParallelIterator as _, ParallelIterator as _};
use trimtab_load::history::History;
use trimtab_load::scrape::error::ScrapeError;
use trimtab_load::scrape::parser::Parser;
use trimtab_load::service_load::ServiceLoad;
use trimtab_proto::v1::{SignalResult, SignalVerdict};
use trimtab_registry::instance::{Capacity, Metadata};
use trimtab_registry::rollout::{IfNoData, Plan};
use trimtab_registry::timestamp::Timestamp;
use trimtab_rollout::Analyzer;

use crate::registry::Log;

const DATA_DIR: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/recordings");

/// The scrapes before the bake.
const EARLIER_STEPS: usize = 36;

#[test]
fn each_recorded_release_gets_its_verdict() {
    let cases = fs::read_to_string(format!("{DATA_DIR}/cases.tsv")).unwrap();
    let cases = Vec::from_iter(cases.lines().skip(1));
    let wrong: Vec<String> = cases
        .into_par_iter()
        .filter_map(|line| {
            let [case, required, rule, ignored, canary, control] =
                Vec::from_iter(line.split('\t')).try_into().unwrap();
            let mut stopping = bake([canary, control]);
            stopping.retain(|signal| {
                matches!(
                    signal.verdict(),
                    SignalVerdict::Inconclusive | SignalVerdict::Fail
                ) && signal.name != ignored
            });
            let is_correct = match required {
                "shipped" | "known limit" => stopping.is_empty(),
                "stopped" => stopping.iter().any(|signal| matches_rule(signal, rule)),
                other => panic!("{other} is no verdict"),
            };
            (!is_correct).then(|| {
                format!(
                    "{case}: {:?}",
                    Vec::from_iter(stopping.iter().map(|signal| &signal.message))
                )
            })
        })
        .collect();
    assert!(wrong.is_empty(), "{wrong:#?}");
}

#[test]
fn verdict_says_why_the_cpu_is_not_judged() {
    for (recordings, reason) in [
        (
            ["j-spring-H-cpu-1", "j-spring-H-control-0"],
            "JVM still compiles",
        ),
        (
            ["d-prom-M-cpu-3", "d-prom-H-control-0"],
            "0.3 times the calls",
        ),
        (
            ["f-pyworkers-M-none-20", "f-py-M-control-0"],
            "several workers on one port",
        ),
    ] {
        let cpu = bake(recordings)
            .into_iter()
            .find(|signal| signal.name == "cpu")
            .unwrap();
        assert!(
            cpu.verdict() == SignalVerdict::Skipped && cpu.message.contains(reason),
            "{cpu:?}"
        );
    }
}

fn matches_rule(signal: &SignalResult, rule: &str) -> bool {
    let is_over = |name: &str| {
        signal
            .metrics
            .iter()
            .any(|metric| metric.name.contains(name) && metric.exceeds_threshold)
    };
    match rule {
        "error-rate" | "latency" => signal.name == rule,
        "cpu" => is_over("CPU"),
        "outgoing failed" => is_over("failed outgoing"),
        "counter" => is_over("orders_total"),
        "share" => signal.message.contains("where its share was"),
        "scrape" => signal.message.contains("cannot be read"),
        name => is_over(name),
    }
}

/// The verdict at the end of the recordings. No caller reports a call.
fn bake(names: [&str; 2]) -> Vec<SignalResult> {
    let recordings = names.map(|names| Vec::from_iter(names.split(' ').map(scrapes)));
    let mut log = Log::new(&[], 0);
    log.metadata = Metadata::new([("trimtab.metrics".into(), "/metrics".into())].into()).unwrap();
    for (group, count) in [("v1", recordings[1].len()), ("v2", recordings[0].len())] {
        (log.instances, log.capacity) = (count, Capacity::new(300 / count as u32).unwrap());
        log.register_group("s", group);
    }
    let end = recordings.iter().flatten().map(Vec::len).min().unwrap();
    log.start(Plan {
        steps: vec![5_000],
        bake_seconds: 5 * (end - EARLIER_STEPS) as u32,
        // At 1 call/s, the bake would need more calls than some recordings have.
        if_no_data: IfNoData::Continue,
        counters: vec![r#"must-not-rise=orders_total{result="declined"}"#.to_owned()],
        ..Plan::default()
    });
    let rollout = log.rollout();
    let mut analyzer = Analyzer::new(&rollout, &History::default());
    for row in EARLIER_STEPS..end {
        let at = Duration::from_secs(5 * row as u64);
        for target in analyzer.scrape_targets(&log.registry, &rollout) {
            let (group, number) = target.instance.id().as_str().split_once('-').unwrap();
            let text = recordings[usize::from(group == "v1")][number.parse::<usize>().unwrap()]
                .get(row)
                .unwrap();
            let mut parser = Parser::new(Vec::new(), target.counters.clone());
            parser.feed(text.as_bytes()).unwrap();
            analyzer.add_scrape(
                &target,
                at,
                parser.finish().map_err(|_| ScrapeError::Timeout),
            );
        }
        analyzer.add(
            &log.registry,
            &rollout,
            &[ServiceLoad::default()],
            Timestamp::UNIX_EPOCH.saturating_add(at),
        );
    }
    analyzer
        .checkpoint()
        .services
        .remove(0)
        .analysis
        .unwrap()
        .signals
}

fn scrapes(name: &str) -> Vec<String> {
    let text = io::read_to_string(GzDecoder::new(
        File::open(format!("{DATA_DIR}/{name}.tsv.gz")).unwrap(),
    ))
    .unwrap();
    let mut rows = text
        .lines()
        .map(|line| Vec::from_iter(line.split('\t').skip(1)));
    let series = rows.next().unwrap();
    rows.map(|row| {
        series
            .iter()
            .zip(row)
            .filter(|(_, value)| !value.is_empty())
            .flat_map(|(series, value)| [series, " ", value, "\n"])
            .collect()
    })
    .collect()
}
