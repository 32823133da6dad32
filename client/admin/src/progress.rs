//! How many callers have acknowledged a revision.

use serde::Serialize;

/// How many callers have acknowledged a revision.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize)]
pub struct AckProgress {
    /// The number of live watchers, counted once for each service.
    pub watchers: u32,
    /// The number of watchers that have acknowledged the revision.
    pub confirmed: u32,
    /// Watchers that have not acknowledged the revision, at most 100.
    pub laggards: Vec<Laggard>,
    /// Replicas whose watchers are not counted.
    pub unreachable_replicas: Vec<u64>,
    /// The number of callers that lost their replica and are not connected again. They are not
    /// counted in `watchers`.
    pub absent: u32,
    /// Whether all callers have acknowledged the revision.
    pub complete: bool,
    /// Warnings for the operator.
    pub warnings: Vec<String>,
}

/// A watcher that has not acknowledged the revision.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Laggard {
    /// The id of the process.
    pub watcher_id: String,
    /// The name of the process.
    pub name: String,
    /// The replica that it is connected to.
    pub replica_id: u64,
    /// The service.
    pub service: String,
    /// The newest revision that it has acknowledged.
    pub revision: u64,
    /// The program, such as `gRPC Go 1.80`, `envoy 1.40` or `DNS`; empty for this client library.
    pub kind: String,
}
