//! The host of a request reaches the release that it names, or gets an error.

use std::path::Path;

use crate::callers::{Edge, plain};
use crate::installs::Installs;
use crate::stage::Stage;

/// Each host, with its outcome without and with `--group-names`.
const HOSTS: [(&str, &str, &str); 11] = [
    ("catalog", "v1", "v1"),
    ("Catalog.trimtab:8080", "v1", "v1"),
    ("www.example.com", "v1", "v1"),
    ("public.catalog", "v1", "v1"),
    ("v1.catalog", "404", "v1"),
    ("v2.catalog", "404", "v2"),
    ("V2.catalog.trimtab:8080", "404", "v2"),
    ("v2.catalog.", "404", "404"),
    ("v9.catalog", "404", "404"),
    ("v9.catalog.trimtab:80", "404", "404"),
    ("cart.trimtab", "404", "404"),
];

pub(crate) fn play(installs: &Installs, directory: &Path) {
    let mut stage = Stage::single(directory);
    stage.add("v1", "a");
    stage.add("v2", "b");
    let ground = stage.ground(installs);
    let flags = ["catalog", "--host", "public.catalog", "--group-names"];
    let closed = Edge::start_with(&ground, "closed", &flags[..3]);
    let open = Edge::start_with(&ground, "open", &flags);
    let own = Edge::with_own_listener(&ground, "own", &flags);
    for (host, without, with) in HOSTS {
        let outcomes =
            [&closed, &open, &own].map(|edge| plain::get(edge.address(), host, &[]).outcome());
        assert_eq!(outcomes, [without, with, with], "{host}");
    }
}
