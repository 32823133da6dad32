//! Tests sticky routing by bucket, and by header or cookie at the edge.

use std::path::Path;

use crate::callers::probe::{Probe, Request, Setup};
use crate::callers::{Edge, Kind, TestEnv, plain};
use crate::fixture::Fixture;
use crate::installs::Installs;
use crate::instances::SERVICE;
use crate::table::{self, Cell};

const USERS: usize = 100;

/// Each release's first and last bucket in a 20/80 split.
const BUCKETS: [u32; 4] = [0, 1_999, 2_000, 9_999];

pub(crate) fn run(installs: &Installs, directory: &Path) {
    let mut fixture = Fixture::single(directory);
    fixture.add("v1", "a");
    fixture.add("v2", "b");
    fixture.add("v3", "c");
    fixture.admin.weights(&[("v1", 80), ("v2", 20)]);
    let test_env = fixture.test_env(installs);
    at_edge(&fixture, &test_env);

    fixture.admin.weights(&[("v1", 80), ("v3", 20)]);
    let probes = Probe::start_each(&Kind::CLIENTS, &test_env, &Setup::default());
    table::row(
        "sticky requests routed to the wrong release",
        &probes,
        |probe| {
            let left = BUCKETS.into_iter().map(|bucket| {
                let release = if bucket < 2_000 { "v3" } else { "v1" };
                let requests = probe.requests(
                    5,
                    &Request::with_header("trimtab-bucket", &bucket.to_string()),
                );
                requests.iter().filter(|call| !call.is_to(release)).count()
            });
            let left: usize = left.sum();
            Cell::new(format!("{left} of 20"), left == 0)
        },
    );
}

/// Checks stickiness through Envoy as v2 goes from 20% to 60% and is then rolled back.
fn at_edge(fixture: &Fixture, test_env: &TestEnv<'_>) {
    let by_cookie = Edge::start_with(test_env, "cookie", &[SERVICE, "--sticky-cookie", "release"]);
    let by_header =
        Edge::with_own_listener(test_env, "header", &[SERVICE, "--sticky-header", "x-user"]);
    let mut users = Vec::new();
    let mut first = Vec::new();
    for number in 0..USERS {
        let response = plain::get(by_cookie.address(), SERVICE, &[]);
        let cookie = response.header("set-cookie").expect("a cookie");
        let (cookie, _) = cookie.split_once(';').expect("attributes");
        users.push((&by_cookie, format!("cookie: a=1; {cookie}")));
        first.push(response.outcome());
        let header = format!("x-user: user-{number}");
        first.push(plain::get(by_header.address(), SERVICE, &[&header]).outcome());
        users.push((&by_header, header));
    }
    let releases = || -> Vec<String> {
        let responses = users.iter().map(|(edge, header)| {
            // The edge must ignore a bucket header supplied by the user.
            plain::get(edge.address(), SERVICE, &[header, "trimtab-bucket: 0"])
        });
        responses.map(|response| response.outcome()).collect()
    };
    // Count v2's users per edge. The two edges' users alternate in the list.
    let on_v2 = |releases: &[String]| {
        [0, 1].map(|edge| {
            let of_edge = releases.iter().skip(edge).step_by(2);
            of_edge.filter(|release| *release == "v2").count()
        })
    };
    assert_eq!(releases(), first);
    assert!(
        on_v2(&first).iter().all(|users| (2..50).contains(users)),
        "{first:?}"
    );

    fixture.admin.weights(&[("v1", 40), ("v2", 60)]);
    let second = releases();
    assert!(
        on_v2(&second).iter().all(|users| (30..90).contains(users)),
        "{second:?}"
    );
    let pairs = first.iter().zip(&second);
    let returned = pairs.filter(|(first, second)| *first == "v2" && *second != "v2");
    let returned = returned.count();
    table::row(
        "sticky users sent back to the old release as the canary's weight rose",
        &[Kind::Envoy],
        |_| Cell::new(returned.to_string(), returned == 0),
    );

    fixture.registry.stdout(&["rollback", SERVICE, "--wait"]);
    assert!(releases().iter().all(|release| release == "v1"));
}
