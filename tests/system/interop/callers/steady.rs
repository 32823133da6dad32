//! Drives the Go or Java probe at a constant request rate.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc::{RecvTimeoutError, Sender, channel};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use trimtab_tests::eventually::{WAIT_TIMEOUT, wait_at_most};
use trimtab_tests::process::Process;

use crate::callers::probe::{Request, Setup};
use crate::callers::{Kind, RATE, TestEnv, program};
use crate::requests::Requests;

const IN_FLIGHT_MAX: usize = 256;

/// A running caller. On drop, waits for in-flight requests and panics if any of them hang.
pub(super) struct SteadyCaller {
    kind: Kind,
    in_flight: Arc<AtomicUsize>,
    stop: Sender<()>,
    thread: Option<JoinHandle<Process>>,
}

pub(super) fn start(kind: Kind, test_env: &TestEnv<'_>, requests: &Requests) -> SteadyCaller {
    let name = kind.to_string();
    let probe = program::compiled_probe(kind, test_env, &name, &Setup::default());
    let in_flight = Arc::new(AtomicUsize::new(0));
    let (requests, count) = (requests.clone(), Arc::clone(&in_flight));
    let probe = Process::start(&name, probe, test_env.directory, move |line| {
        requests.record(serde_json::from_str(&line).expect("a call"));
        count.fetch_sub(1, Ordering::SeqCst);
    });
    let (stop, stopped) = channel();
    let count = Arc::clone(&in_flight);
    let thread = thread::spawn(move || {
        let request = serde_json::to_string(&Request::default()).expect("JSON");
        let pause = Duration::from_secs(1) / RATE;
        while stopped.recv_timeout(pause) == Err(RecvTimeoutError::Timeout) {
            if count.load(Ordering::SeqCst) < IN_FLIGHT_MAX {
                count.fetch_add(1, Ordering::SeqCst);
                probe.send_line(&request);
            }
        }
        probe
    });
    SteadyCaller {
        kind,
        in_flight,
        stop,
        thread: Some(thread),
    }
}

impl Drop for SteadyCaller {
    fn drop(&mut self) {
        let _has_ended = self.stop.send(());
        let _probe = self.thread.take().map(JoinHandle::join);
        if !thread::panicking() {
            let in_flight = || self.in_flight.load(Ordering::SeqCst);
            wait_at_most(WAIT_TIMEOUT, || (in_flight() == 0).then_some(()));
            assert_eq!(in_flight(), 0, "{} has hung requests", self.kind);
        }
    }
}
