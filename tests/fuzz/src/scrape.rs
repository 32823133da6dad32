//! Fuzzes the metrics parser. Scrapes are untrusted, since an instance can register any address.

use trimtab_load::scrape::Scrape;
use trimtab_load::scrape::parser::{Parser, ROUTES_MAX};

use crate::Target;

/// Checks that the result is bounded and independent of how the input is chunked.
pub const TARGET: Target = Target {
    name: "scrape",
    run,
    seeds: || {
        vec![
            include_bytes!("../../../server/load/tests/scrapes/spring.txt").to_vec(),
            include_bytes!("../../../server/load/tests/scrapes/go-promhttp.txt").to_vec(),
        ]
    },
};

fn run(input: &[u8]) -> Option<()> {
    let whole = parse(input, usize::MAX)?;
    let parts = parse(input, 7).expect("the same input");
    assert_eq!(
        (&whole.requests, &whole.metrics),
        (&parts.requests, &parts.metrics)
    );
    assert!(whole.requests.methods().len() <= 2 * ROUTES_MAX + 1);
    assert!(whole.metrics.values().all(|value| value.is_finite()));
    assert_eq!(
        whole
            .since(&parts)
            .expect("no counter decreased")
            .requests
            .requests(),
        0
    );
    let _any = parse(&input[..input.len() / 2], usize::MAX).map(|half| whole.since(&half));
    Some(())
}

fn parse(input: &[u8], part_bytes: usize) -> Option<Scrape> {
    let mut parser = Parser::new(Vec::new());
    input
        .chunks(part_bytes)
        .try_for_each(|part| parser.feed(part))
        .ok()?;
    parser.finish().ok()
}
