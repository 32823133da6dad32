//! Users stay on one release: by their bucket, and at an edge by a header or a cookie.

use std::path::Path;

use crate::callers::probe::{Probe, Request, Setup};
use crate::callers::{Edge, Ground, Kind, plain};
use crate::installs::Installs;
use crate::instances::SERVICE;
use crate::stage::Stage;
use crate::table::{self, Cell};

const USERS: usize = 100;

/// The first and last buckets of the releases at 20 %.
const BUCKETS: [u32; 4] = [0, 1_999, 2_000, 9_999];

pub(crate) fn play(installs: &Installs, directory: &Path) {
    let mut stage = Stage::single(directory);
    stage.add("v1", "a");
    stage.add("v2", "b");
    stage.add("v3", "c");
    stage.console.weights(&[("v1", 80), ("v2", 20)]);
    let ground = stage.ground(installs);
    at_an_edge(&stage, &ground);

    stage.console.weights(&[("v1", 80), ("v3", 20)]);
    let probes = Probe::start_each(&Kind::CLIENTS, &ground, &Setup::default());
    table::row(
        "calls with a bucket that left its release",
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
            Cell::judged(format!("{left} of 20"), left == 0)
        },
    );
}

/// Starts with v2 at 20 %, and rolls it back.
fn at_an_edge(stage: &Stage, ground: &Ground<'_>) {
    let by_cookie = Edge::start_with(ground, "cookie", &["--sticky-cookie", "release"]);
    let by_header = Edge::with_own_listener(ground, "header", &["--sticky-header", "x-user"]);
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
            // A user cannot choose the bucket with this header.
            plain::get(edge.address(), SERVICE, &[header, "trimtab-bucket: 0"])
        });
        responses.map(|response| response.outcome()).collect()
    };
    // Of the users of each edge.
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

    stage.console.weights(&[("v1", 40), ("v2", 60)]);
    let second = releases();
    assert!(
        on_v2(&second).iter().all(|users| (30..90).contains(users)),
        "{second:?}"
    );
    let pairs = first.iter().zip(&second);
    let returned = pairs.filter(|(first, second)| *first == "v2" && *second != "v2");
    let returned = returned.count();
    table::row(
        "users of an edge that returned to the old release while the share rose",
        &[Kind::Envoy],
        |_| Cell::judged(returned.to_string(), returned == 0),
    );

    stage.registry.print(&["rollback", SERVICE, "--wait"]);
    assert!(releases().iter().all(|release| release == "v1"));
}
