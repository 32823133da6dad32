//! Counts a group's requests by method and status, using bounded memory.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use http::header::CONTENT_TYPE;
use http::request;
use slab::Slab;
use trimtab_proto::requests::{Status, method};
use trimtab_proto::v1::{MethodRequests, RequestCount};

/// Maximum number of methods tracked by name.
///
/// After each report, the busiest methods keep half of these slots. Requests for random paths can
/// only fill the other half.
const METHODS_MAX: usize = 64;

/// Scores are halved after this many reports, so that unused methods eventually age out.
const HALF_LIFE_REPORTS: u32 = 600;

#[derive(Debug, Default)]
pub(super) struct Methods {
    keys: BTreeMap<Box<str>, usize>,
    methods: Slab<Method>,
    reports_since_decay: u32,
    /// Scratch buffer for HTTP method names, which avoids an allocation per request.
    name: String,
}

#[derive(Debug, Default)]
struct Method {
    name: Box<str>,
    counts: Vec<RequestCount>,
    /// Number of in-flight requests that hold this method's key.
    in_flight: u32,
    /// Decaying request count, used to choose which methods to keep after a report.
    score: u64,
}

/// Identifies the counters that a request is recorded in.
#[derive(Debug, Clone, Copy)]
pub(super) struct Key {
    method: usize,
    pub(super) bucket_set: Option<u8>,
}

impl Methods {
    /// Returns a request's key, which stays valid until [`Methods::release_key`].
    pub(super) fn acquire_key(
        &mut self,
        request: Option<&request::Parts>,
        bucket_set: Option<u8>,
    ) -> Key {
        let name = match request {
            None => method::OTHER,
            Some(request) if is_grpc(request) => request.uri.path(),
            Some(request) => {
                self.name.clear();
                method::write_http(&mut self.name, request.method.as_str(), request.uri.path());
                &self.name
            }
        };

        let method = self.keys.get(name).copied().unwrap_or_else(|| {
            let has_capacity = self.keys.len() < METHODS_MAX && method::is_valid(name);
            let name = if has_capacity { name } else { method::OTHER };
            let new = || Method {
                name: name.into(),
                ..Method::default()
            };
            *self
                .keys
                .entry(name.into())
                .or_insert_with(|| self.methods.insert(new()))
        });

        self.methods[method].in_flight += 1;
        Key { method, bucket_set }
    }

    pub(super) fn name(&self, key: Key) -> &str {
        &self.methods[key.method].name
    }

    pub(super) fn release_key(&mut self, key: Key) {
        self.methods[key.method].in_flight -= 1;
    }

    /// Records a request, and returns its row so that latency and byte totals can be added.
    pub(super) fn record(&mut self, key: Key, status: Status) -> &mut RequestCount {
        let Method { counts, score, .. } = &mut self.methods[key.method];
        // Methods that the server doesn't recognize earn no score, so random paths can't displace
        // real methods.
        *score += u64::from(!status.is_unknown_method());

        let status = status.number();
        let bucket_set = key.bucket_set.map(u32::from);
        let is_same =
            |count: &RequestCount| (count.status, count.bucket_set) == (status, bucket_set);
        let index = counts.iter().position(is_same).unwrap_or_else(|| {
            counts.push(RequestCount {
                status,
                bucket_set,
                ..RequestCount::default()
            });
            counts.len() - 1
        });

        let count = &mut counts[index];
        count.requests += 1;
        count
    }

    /// Drains the counts accumulated since the last report.
    pub(super) fn take_report(&mut self) -> Vec<MethodRequests> {
        self.reports_since_decay = (self.reports_since_decay + 1) % HALF_LIFE_REPORTS;
        let mut ranked: Vec<_> = std::mem::take(&mut self.keys).into_iter().collect();
        ranked.sort_by_key(|(_, key)| Reverse(self.methods[*key].score));

        let mut report = Vec::new();
        for (rank, (name, key)) in ranked.into_iter().enumerate() {
            let method = &mut self.methods[key];
            if self.reports_since_decay == 0 {
                method.score /= 2;
            }

            if !method.counts.is_empty() {
                let counts = std::mem::take(&mut method.counts);
                report.push(MethodRequests {
                    method: name.to_string(),
                    counts,
                });
            }

            // Never evict a method with in-flight requests, because they still hold its key.
            if rank < METHODS_MAX / 2 || method.in_flight > 0 {
                self.keys.insert(name, key);
            } else {
                self.methods.remove(key);
            }
        }

        report
    }
}

/// Returns `true` for gRPC and gRPC-Web requests.
fn is_grpc(request: &request::Parts) -> bool {
    let kind = request.headers.get(CONTENT_TYPE);
    kind.is_some_and(|kind| kind.as_bytes().starts_with(b"application/grpc"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn random_paths_neither_grow_a_report_nor_push_a_method_out() {
        let mut methods = Methods::default();
        let call = |methods: &mut Methods, path: &str| {
            let (request, ()) = http::Request::get(path).body(()).unwrap().into_parts();
            let key = methods.acquire_key(Some(&request), None);
            methods.record(key, Status::OK);
            methods.release_key(key);
        };
        call(&mut methods, "/users/7");
        for second in 0..100 {
            (0..100).for_each(|path| call(&mut methods, &format!("/a{second}/b{path}")));
            call(&mut methods, "/users/8");
            let report = methods.take_report();
            assert!(report.len() <= METHODS_MAX + 1);
            assert!(
                report
                    .iter()
                    .any(|requests| requests.method == "GET /users/*")
            );
        }
    }
}
