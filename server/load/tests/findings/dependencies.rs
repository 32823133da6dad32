//! Tests for tracking the requests between services.

use std::time::Duration;

use trimtab_load::dependencies::{Dependencies, Requests, Selection, Source};
use trimtab_load::load::Load;
use trimtab_registry::name::CallerService;

fn record(dependencies: &mut Dependencies, caller: &str, callee: &str, requests: u64, errors: u64) {
    let source = Source {
        release: Some(CallerService {
            service: caller.parse().unwrap(),
            group: None,
        }),
        is_verified: true,
    };
    let requests = Requests::from_load(&Load {
        requests,
        errors,
        ..Load::default()
    });
    dependencies.record(Duration::ZERO, &source, &callee.parse().unwrap(), requests);
}

#[test]
fn ten_thousand_services_can_each_have_ten_dependencies() {
    let mut dependencies = Dependencies::default();
    for number in 0..100_000 {
        let (caller, callee) = (format!("s{}", number / 10), format!("db{}", number % 10));
        record(&mut dependencies, &caller, &callee, 1, 0);
    }

    let tracked = dependencies.messages(Duration::ZERO, Selection::AllRecent);
    assert_eq!(tracked.len(), 100_000);
}
