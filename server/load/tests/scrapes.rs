//! What the parser finds in a real scrape of each exporter, and in bad ones.

#![allow(clippy::unwrap_used, reason = "what a test sets up must succeed")]

use std::fs;
use std::path::Path;

use trimtab_load::scrape::error::ScrapeError;
use trimtab_load::scrape::names::Metric;
use trimtab_load::scrape::parser::{Parser, ROUTES_MAX};
use trimtab_load::scrape::series::Selector;
use trimtab_load::scrape::{Scrape, probes};

fn parse(text: &str) -> Result<Scrape, ScrapeError> {
    let counters = Selector::parse_all(&[r#"orders_total{result="declined"}"#.to_owned()]).unwrap();
    let mut parser = Parser::new(vec!["/up".to_owned()], counters);
    parser.feed(text.as_bytes())?;
    parser.finish()
}

fn calls(route: &str, code: u16, count: u32) -> String {
    format!("http_requests_total{{handler=\"{route}\",code=\"{code}\"}} {count}\n")
}

/// With `TRIMTAB_BLESS=1`, it writes the file.
#[test]
fn figures_of_each_exporter_are_those_in_the_golden_file() {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests");
    let mut files = Vec::from_iter(
        fs::read_dir(folder.join("scrapes"))
            .unwrap()
            .map(|entry| entry.unwrap().path()),
    );
    files.sort();
    let mut found = String::new();
    for file in files {
        let scrape = parse(&fs::read_to_string(&file).unwrap()).unwrap();
        found += &format!(
            "{}: {}\n",
            file.file_stem().unwrap().display(),
            scrape.served.unwrap().count
        );
        for (route, rows) in scrape.since(&Scrape::default()).unwrap().calls.methods() {
            let rows = rows.iter().map(|row| {
                format!(
                    "{} x {} in {} ms",
                    row.sums.calls,
                    row.status,
                    row.sums.micros / row.sums.calls / 1_000
                )
            });
            found += &format!("  {route}: {}\n", Vec::from_iter(rows).join(", "));
        }
        found += &format!("  {:.0?}\n", scrape.metrics);
    }
    let golden = folder.join("scrapes.txt");
    if std::env::var_os("TRIMTAB_BLESS").is_some() {
        fs::write(&golden, &found).unwrap();
    }
    assert_eq!(found, fs::read_to_string(golden).unwrap());
}

#[test]
fn bad_lines_are_skipped_and_bad_counters_are_named() {
    let text = "\n<html>\nprocess_open_fds NaN\norders_total{result=\"x 9\n\
                orders_total { a=\"\\\"}\\\\\", result=\"declined\", } 3 1700000000\r\n";
    assert_eq!(
        parse(text).unwrap().metrics,
        [(Metric::Named(0), 3.0)].into()
    );
    for value in ["NaN", "-1", "+Inf"] {
        let error = parse(&format!("process_cpu_seconds_total {value}")).unwrap_err();
        assert_eq!(error, ScrapeError::BadValue("process_cpu_seconds_total"));
    }
    assert_eq!(
        parse(&"unknown_total{id=\"1\"} 1\n".repeat(1_000_000)).unwrap_err(),
        ScrapeError::TooLarge
    );
    // Calls without a status would all look like successes.
    assert_eq!(
        parse("http_requests_total 5").unwrap_err(),
        ScrapeError::NoMetrics
    );
    for text in ["", "a{b=~\"c\"}", "a{b!=\"c\"}", "rate(a)"] {
        assert!(Selector::parse_all(&[text.to_owned()]).is_err(), "{text}");
    }
}

#[test]
fn interval_is_dropped_if_a_counter_falls_or_the_process_is_another() {
    let scrape = |count, start| {
        parse(&format!(
            "{}process_start_time_seconds {start}",
            calls("/a", 200, count)
        ))
        .unwrap()
    };
    let growth = |later: Scrape| {
        later
            .since(&scrape(5, 100))
            .map(|growth| growth.calls.calls())
    };
    assert_eq!(
        [
            scrape(8, 101),
            scrape(4, 100),
            scrape(0, 100),
            scrape(8, 200)
        ]
        .map(growth),
        [Some(3), None, None, None]
    );
}

#[test]
fn paths_of_a_scanner_neither_grow_a_scrape_nor_hide_a_route() {
    let [earlier, later] = [10_000, 10_030].map(|paths| {
        let scanned = String::from_iter(
            (0..paths)
                .rev()
                .map(|path| calls(&format!("/x{path}"), 404, 1)),
        );
        parse(&(scanned + &calls("/real", 200, paths) + &calls("/up", 200, paths))).unwrap()
    });
    assert!(later.calls.methods().len() <= ROUTES_MAX);
    assert_eq!(
        probes::busiest(&later.since(&earlier).unwrap().calls),
        "/real (30), other (30)"
    );
}

#[test]
fn probes_explain_a_call_each_second_only_without_a_route_of_its_own() {
    for (route, is_explained) in [("", true), ("/", true), ("/cart", false)] {
        let calls = parse(&calls(route, 200, 60)).unwrap().calls;
        assert_eq!(
            [
                probes::may_be_most(&calls, 60.0),
                probes::unexplained(&calls, 60.0) == 0.0
            ],
            [is_explained; 2],
            "{route}"
        );
    }
}

#[test]
fn calls_of_both_protocols_count_also_with_unusual_statuses() {
    let text = r#"
        http_requests_total{handler="/health/records",code="200"} 1
        http_requests_total{handler="/health/records",code="error"} 2
        grpc_server_handled_total{grpc_service="a.B",grpc_method="C",grpc_code="0"} 4
        grpc_server_handled_total{grpc_service="a.B",grpc_method="C",grpc_code="13"} 8"#;
    let statuses = parse(text).unwrap().calls.statuses(|_| true);
    let found = Vec::from_iter(statuses.iter().map(|entry| (entry.calls, entry.is_failure)));
    assert_eq!(found, [(8, true), (2, true), (4, false), (1, false)]);
}
