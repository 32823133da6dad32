//! Tests that an instance which callers eject or avoid is still identified, at 20 req/s.

use std::path::Path;
use std::thread;
use std::time::{Duration, Instant};

use trimtab_proto::v1::{Alarm, AlarmKind};

use crate::callers::Kind;
use crate::callers::probe::{Probe, Request, Setup};
use crate::fixture::Fixture;
use crate::installs::Installs;
use crate::instances::SERVICE;

const RATE: u32 = 20;

/// Limits each wait by traffic rather than time, so that a slow machine doesn't fail the test.
const REQUESTS_MAX: u32 = 120 * RATE;

/// Longer than the 10-second window, so that only the registry's memory can keep an alarm firing.
const QUIET_REQUESTS: u32 = 15 * RATE;

struct Scene {
    probe: Probe,
    fixture: Fixture,
}

pub(crate) fn with_client_crate(installs: &Installs, directory: &Path) {
    run(Kind::Crate, installs, directory);
}

pub(crate) fn through_envoy(installs: &Installs, directory: &Path) {
    run(Kind::Envoy, installs, directory);
}

fn run(kind: Kind, installs: &Installs, directory: &Path) {
    let mut fixture = Fixture::replicated(directory);
    for id in ["a", "b", "c"] {
        fixture.add("v1", id);
    }
    let probe = Probe::start(kind, &fixture.test_env(installs), &Setup::default());
    let scene = Scene { probe, fixture };
    scene.assert_names(&Request::default(), 3 * RATE, None);

    scene.fixture.instances.set_faults("b", "--fail 100%");
    scene.wait_for(Some("b"));
    scene.assert_names(&Request::default(), QUIET_REQUESTS, Some("b"));

    scene.fixture.instances.set_faults("b", "");
    scene.wait_for(None);

    // With consistent hashing, one user's requests all reach the same instance.
    let policy = ["policy", SERVICE, "--balancing", "consistent-hash"];
    scene.fixture.registry.stdout(&policy);
    let users: Vec<Request> = (0..30).map(user).collect();
    let is_on_c = |user: &&Request| scene.probe.call(user).instance.as_deref() == Some("c");
    let on_c = users.iter().find(is_on_c).expect("a user on c");
    let elsewhere = users
        .iter()
        .find(|user| !is_on_c(user))
        .expect("another user");

    scene.fixture.instances.set_faults("c", "--not-found 100%");
    for _ in 0..5 {
        scene.assert_names(on_c, RATE / 2, None);
        scene.assert_names(elsewhere, RATE / 2, None);
    }

    let policy = ["policy", SERVICE, "--balancing", "least-loaded"];
    scene.fixture.registry.stdout(&policy);
    scene.wait_for(Some("c"));
}

fn user(number: u32) -> Request {
    let header = |name: &str| (name.to_owned(), format!("user-{number}"));
    Request {
        headers: vec![header("trimtab-key"), header("test-sticky-key")],
        path: None,
    }
}

impl Scene {
    /// Sends traffic until an alarm names `expected`, or until there's no alarm.
    #[track_caller]
    fn wait_for(&self, expected: Option<&str>) {
        let started = Instant::now();
        for _ in 0..REQUESTS_MAX / RATE {
            self.send(&Request::default(), RATE);
            let alarm = self.alarm();
            if named(alarm.as_ref()) == expected {
                let message = alarm.map_or("resolved".to_owned(), |alarm| alarm.message);
                println!("after {:.0?}: {message}", started.elapsed());
                return;
            }
        }
        panic!("expected {expected:?}: {:?}", self.fixture.admin.status());
    }

    #[track_caller]
    fn assert_names(&self, request: &Request, requests: u32, expected: Option<&str>) {
        for _ in 0..requests.div_ceil(RATE / 2) {
            self.send(request, RATE / 2);
            let alarm = self.alarm();
            assert_eq!(named(alarm.as_ref()), expected, "{alarm:?}");
        }
    }

    fn send(&self, request: &Request, count: u32) {
        for _ in 0..count {
            self.probe.call(request);
            thread::sleep(Duration::from_secs(1) / RATE);
        }
    }

    fn alarm(&self) -> Option<Alarm> {
        let alarms = self.fixture.admin.status().expect("a status").alarms;
        alarms
            .into_iter()
            .find(|alarm| alarm.kind() == AlarmKind::InstanceHighErrorRate)
    }
}

/// Returns the instance that `alarm` says to drain.
fn named(alarm: Option<&Alarm>) -> Option<&str> {
    let action = alarm?.action.as_ref();
    Some(action.map_or("an alarm without advice", |action| &action.target))
}
