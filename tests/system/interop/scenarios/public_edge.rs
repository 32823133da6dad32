//! Tests an internet-facing Envoy: sticky cookies, the bucket header, public hostnames and limits.

use std::io::Read as _;
use std::net::TcpStream;
use std::path::Path;

use trimtab_client::Client;
use trimtab_tests::eventually::{WAIT_TIMEOUT, wait_until};

use crate::callers::{Edge, plain};
use crate::fixture::Fixture;
use crate::installs::Installs;
use crate::instances::SERVICE;
use crate::scripted;

/// Test cases for a new user: request headers, expected cookie suffix and expected Cache-Control.
const FIRST_REQUESTS: [(&str, Option<&str>, Option<&str>); 9] = [
    ("origin: http://catalog", Some("Lax"), Some("private")),
    (
        "x-forwarded-proto: https",
        Some("None; Secure"),
        Some("private"),
    ),
    ("origin: http://bank.example", None, None),
    (
        "sec-fetch-site: cross-site\r\nsec-fetch-dest: image",
        None,
        None,
    ),
    (
        "sec-fetch-site: cross-site\r\nsec-fetch-dest: document",
        Some("Lax"),
        Some("private"),
    ),
    ("echo: cache-control: max-age=60", None, Some("max-age=60")),
    ("echo: surrogate-control: max-age=60", None, None),
    (
        "echo: cache-control: public, max-age=0",
        Some("Lax"),
        Some("private, max-age=0"),
    ),
    (
        "echo: cache-control: private, max-age=60",
        Some("Lax"),
        Some("private, max-age=60"),
    ),
];

pub(crate) fn run(installs: &Installs, directory: &Path) {
    let fixture = Fixture::single(directory);
    let _guard = fixture.admin.runtime.enter();
    let client = Client::new(&fixture.registry.endpoints()).expect("a client");
    let start = |(service, group)| {
        fixture
            .admin
            .runtime
            .block_on(scripted::instance(&client, service, group))
    };
    let _instances = [(SERVICE, "v1"), (SERVICE, "v2"), ("cart", "v7")].map(start);
    fixture.admin.weights(&[("v1", 90), ("v2", 10)]);
    let edge = |name, flags: &str| {
        Edge::start_with(
            &fixture.test_env(installs),
            name,
            &Vec::from_iter(flags.split(' ').chain([SERVICE, "cart"])),
        )
    };

    let sticky = edge("sticky", "--sticky-cookie release --trusted-proxies 1");
    for (headers, cookie, control) in FIRST_REQUESTS {
        let response = plain::get(sticky.address(), SERVICE, &[headers]);
        let end = response
            .header("set-cookie")
            .and_then(|cookie| cookie.rsplit('=').next());
        assert_eq!(
            (end, response.header("cache-control")),
            (cookie, control),
            "{headers}"
        );
    }
    let post = "POST / HTTP/1.1\r\nhost: catalog\r\nsec-fetch-site: cross-site\r\nsec-fetch-dest: document\r\n\r\n";
    assert_eq!(
        plain::send(sticky.address(), post).header("set-cookie"),
        None
    );

    let public = edge(
        "public",
        "--trusted-proxies 1 --host cart=Cart.example --response-timeout cart=1s --no-methods",
    );
    let gateway = edge("gateway", "--trusted-proxies 1 --keep-bucket-header");
    let obeys = |edge: &Edge| {
        (0..20)
            .all(|_| plain::get(edge.address(), SERVICE, &["trimtab-bucket: 0"]).outcome() == "v2")
    };
    assert_eq!([&public, &gateway].map(obeys), [false, true]);

    // The `v7` header tells the scripted instance to hang.
    assert_eq!(
        plain::get(public.address(), "cart.example", &["v7: 200 0 0 0"]).status,
        504
    );

    // Stall a response body, then add an instance so that Envoy replaces the cluster mid-request.
    let stream = plain::get(gateway.address(), "cart", &["v7: 200 0 1 2"]);
    let _second = start(("cart", "v7"));
    fixture
        .registry
        .stdout(&["policy", "cart", "--eject-after", "off", "--wait"]);
    let cart = || {
        fixture
            .admin
            .runtime
            .block_on(fixture.admin.operator.describe("cart"))
            .ok()?
            .groups
            .pop()
    };
    let later = wait_until("reports from after the change", || {
        cart().filter(|group| group.requests == 0 && group.last_request_age.is_some())
    });
    assert!(later.in_flight > 0, "{later:?}");
    drop(stream);
    wait_until("no in-flight requests", || {
        cart().filter(|group| group.in_flight == 0)
    });

    let small = edge("small", "--max-connections 3");
    let [_a, _b, _c, _d, mut last] =
        [(); 5].map(|()| TcpStream::connect(small.address()).expect("connected"));
    last.set_read_timeout(Some(WAIT_TIMEOUT))
        .expect("a timeout");
    assert_eq!(last.read(&mut [0]).expect("closed"), 0);
}
