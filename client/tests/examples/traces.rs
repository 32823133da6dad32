//! The three-service example with the OpenTelemetry SDK, on static addresses.

use std::net::SocketAddr;

use serde::Deserialize;
use trimtab_tests::address::unused_address;
use trimtab_tests::process::{Process, example};

use crate::{Example, fetch};

#[derive(Debug, Deserialize)]
struct Span {
    name: String,
    trace_id: String,
    span_id: String,
    parent_id: String,
}

fn start(name: &str, static_addresses: &str) -> (Example, SocketAddr) {
    let address = unused_address();
    let mut command = example(name);
    command
        .arg(address.to_string())
        .env("TRIMTAB_ENDPOINTS", unused_address().to_string())
        .env("TRIMTAB_REGISTER", "false")
        .env("TRIMTAB_STATIC_ADDRESSES", static_addresses);

    (Example(Process::start_with_lines(name, command)), address)
}

fn next_span(service: &Example) -> Span {
    serde_json::from_str(&service.expect_line(&["trace_id"])).unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn one_trace_spans_all_three_services() {
    let (inventory, inventory_address) = start("inventory", "");
    let (prices, prices_address) = start("prices", "");
    inventory.expect_line(&["listening"]);
    prices.expect_line(&["listening"]);

    let pinned = format!("inventory={inventory_address}; prices={prices_address}");
    let (storefront, address) = start("storefront", &pinned);
    storefront.expect_line(&["WARN", "static addresses", "prices"]);
    storefront.expect_line(&["listening"]);

    fetch(&format!("http://{address}/items/7")).await.unwrap();

    let spans: Vec<Span> = (0..4).map(|_| next_span(&storefront)).collect();
    let parent = |child: &Span| {
        let parent = spans.iter().find(|span| span.span_id == child.parent_id);
        let parent = parent.unwrap_or_else(|| panic!("no parent of {child:?} in {spans:?}"));
        assert_eq!(parent.trace_id, child.trace_id);
        parent
    };
    for (service, client_span) in [(&inventory, "units"), (&prices, "GET")] {
        let client = parent(&next_span(service));
        assert_eq!(client.name, client_span);
        assert_eq!(parent(parent(client)).name, "request");
    }
}
