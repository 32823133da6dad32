//! Replays metrics recorded from real Spring Boot, Go, Python and Node.js services.
//!
//! Each file in `tests/recordings/` covers one instance, with a column per series and a row per
//! scrape. An empty row is a failed scrape. File names give the exporter, request rate and fault.
//! The JVM recordings are slow because they were made on a busy machine.
//!
//! `cases.tsv` lists each case's canary, its control and the metric that must stop the canary:
//!
//! - `known limit` marks a fault that no signal detects, and the `rule` column explains why. These
//!   canaries are expected to ship, so improving a signal means updating the list.
//! - When one recording stands in for three instances, the request counts don't match an even
//!   split. The `ignore` column lists the signal that this affects.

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

/// Number of scrapes to skip because they precede the bake.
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
                other => panic!("unknown verdict {other}"),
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
fn verdict_explains_why_cpu_was_skipped() {
    for (recordings, reason) in [
        (
            ["j-spring-H-cpu-1", "j-spring-H-control-0"],
            "JVM is still compiling",
        ),
        (
            ["d-prom-M-cpu-3", "d-prom-H-control-0"],
            "0.3x the control's traffic",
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
        "share" => signal.message.contains("but should have served"),
        "scrape" => signal.message.contains("to scrape"),
        name => is_over(name),
    }
}

/// Replays the `[canary, control]` recordings without load reports, and returns the final results.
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
        // At 1 req/s, some recordings contain fewer requests than a bake requires.
        if_no_data: IfNoData::Continue,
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
            let mut parser = Parser::new(Vec::new());
            parser.feed(text.as_bytes()).unwrap();
            analyzer.add_scrape(
                &target,
                at,
                parser.finish().map_err(|_| ScrapeError::Timeout),
            );
        }
        analyzer.record(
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
