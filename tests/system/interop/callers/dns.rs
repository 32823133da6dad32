//! A DNS-only caller, which runs `dig` and sends an HTTP/1.1 request to the first address in each
//! response.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use trimtab_tests::address::PORT;
use trimtab_tests::process::command;

use crate::callers::{RATE, TestEnv};
use crate::instances::SERVICE;
use crate::requests::{Call, Requests, now};

/// Number of sequential queries per `dig` invocation.
const BATCH: u32 = 60;

/// Batches are split across threads, because one thread can't sustain the rate on a busy machine.
const REQUESTS_PER_THREAD: usize = 10;

/// Request timeout, far longer than any successful loopback request takes.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// A DNS caller that runs until dropped.
pub(crate) struct DnsCaller {
    stop: Arc<AtomicBool>,
    thread: Option<JoinHandle<()>>,
}

/// Sends DNS queries to the replicas.
struct Resolver {
    dig: PathBuf,
    queries: PathBuf,
    /// The replicas' DNS addresses. Queries go to the first, which is rotated to the back if it
    /// doesn't respond.
    servers: Vec<String>,
    /// The last resolved addresses, reused when no replica responds, like a serve-stale resolver.
    last: Vec<String>,
}

/// Starts a caller that records its results in `requests`.
pub(crate) fn start(test_env: &TestEnv<'_>, requests: &Requests) -> DnsCaller {
    let queries = test_env.directory.join("questions");
    let text = format!("{SERVICE}.trimtab. A\n").repeat(BATCH as usize);
    std::fs::write(&queries, text).expect("written");
    let mut resolver = Resolver {
        dig: test_env.installs.dig.clone(),
        queries,
        servers: test_env.registry.ports("dns"),
        last: Vec::new(),
    };
    let stop = Arc::new(AtomicBool::new(false));
    let (requests, is_over) = (requests.clone(), Arc::clone(&stop));
    let thread = std::thread::spawn(move || {
        while !is_over.load(Ordering::Relaxed) {
            let next = Instant::now() + Duration::from_secs(1) * BATCH / RATE;
            // Time each request from its DNS query, since that's when the instance is chosen.
            let started_at = now();
            let addresses = resolver.query();
            std::thread::scope(|scope| {
                for part in addresses.chunks(REQUESTS_PER_THREAD) {
                    scope.spawn(|| {
                        part.iter()
                            .for_each(|address| requests.record(call(address, PORT, started_at)))
                    });
                }
            });
            std::thread::sleep(next.saturating_duration_since(Instant::now()));
        }
    });
    DnsCaller {
        stop,
        thread: Some(thread),
    }
}

impl Resolver {
    /// Sends [`BATCH`] queries and returns the first address in each response.
    fn query(&mut self) -> Vec<String> {
        for _ in 0..self.servers.len() {
            let responses = self.query_first_server();
            if !responses.is_empty() {
                self.last = responses;
                break;
            }
            self.servers.rotate_left(1);
        }
        self.last.clone()
    }

    fn query_first_server(&self) -> Vec<String> {
        let (host, port) = self.servers[0].rsplit_once(':').expect("host and port");
        let mut dig = command(&self.dig);
        dig.args([&format!("@{host}"), "-p", port]);
        dig.args([
            "+noall",
            "+question",
            "+answer",
            "+tries=1",
            "+time=2",
            "-f",
        ]);
        dig.arg(&self.queries);
        let output = dig.output().expect("dig starts").stdout;
        let output = String::from_utf8_lossy(&output);
        // `dig` prints each question after a semicolon, followed by one record per line: name, TTL,
        // class, type and address.
        let responses = output.split(';').filter_map(|response| {
            let mut lines = response.lines().skip(1);
            lines.find_map(|line| line.split_once("\tA\t"))
        });
        responses.map(|(_, address)| address.to_owned()).collect()
    }
}

fn call(address: &str, port: u16, started_at: f64) -> Call {
    let response = get(address, port);
    let header = |name: &str| {
        let response = response.as_ref().ok()?;
        let mut lines = response.lines();
        let value = lines.find_map(|line| line.strip_prefix(name)?.strip_prefix(": "));
        value.map(str::to_owned)
    };
    let is_good = |response: &String| response.starts_with("HTTP/1.1 200");
    Call {
        started_at,
        release: header("demo-release"),
        instance: header("demo-instance"),
        error: match &response {
            Ok(response) if is_good(response) => None,
            Ok(response) => Some(response.clone()),
            Err(error) => Some(format!("{address}: {error}")),
        },
    }
}

fn get(address: &str, port: u16) -> std::io::Result<String> {
    let mut connection = TcpStream::connect((address, port))?;
    connection.set_read_timeout(Some(REQUEST_TIMEOUT))?;
    let request = format!("GET / HTTP/1.1\r\nHost: {SERVICE}\r\nConnection: close\r\n\r\n");
    connection.write_all(request.as_bytes())?;
    let mut response = String::new();
    connection.read_to_string(&mut response)?;
    Ok(response)
}

impl Drop for DnsCaller {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
        if let Some(thread) = self.thread.take() {
            // Any panic has already been printed to stderr.
            let _ = thread.join();
        }
    }
}
