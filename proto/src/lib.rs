//! Trimtab's wire protocol: protobuf messages, gRPC services, and logic shared by clients and
//! servers.
//!
//! [`v1`] is the public API, which is documented in this crate's `.proto` files. Its messages also
//! serialize as [`json`]. Enable the `grpc` feature for tonic clients and servers.
//!
//! The hand-written modules cover what both ends must compute identically, including [`view`]
//! encoding, the [`digest`] that verifies deltas, [`latency`] buckets and the classification of
//! [`requests`].

mod action;
mod alarm;
mod deploy_status;
mod display;
mod getters;
mod route_checksum;
mod rule;
mod status;
mod visible_groups;

pub mod address;
pub mod digest;
pub mod duration;
#[cfg(feature = "grpc")]
pub mod error_details;
pub mod eureka;
pub mod json;
pub mod latency;
pub mod link;
pub mod metrics_endpoint;
pub mod plan;
pub mod pod_metadata;
pub mod requests;
pub mod timestamp;
pub mod urgency;
pub mod view;

/// The public API, for callers, instances and operators.
pub mod v1 {
    #![allow(missing_docs, unreachable_pub, clippy::all, rustdoc::all)]
    include!("generated/trimtab.v1.rs");

    /// This package's `.proto` files and their imports, as an encoded `FileDescriptorSet`.
    pub const FILE_DESCRIPTOR_SET: &[u8] = include_bytes!("trimtab.v1.binpb");
}

/// Responses used by the web console, which may change in any release.
pub mod screens {
    /// The unstable version.
    pub mod v1alpha1 {
        #![allow(missing_docs, unreachable_pub, clippy::all, rustdoc::all)]
        include!("generated/trimtab.screens.v1alpha1.rs");
    }
}

/// The protocol between replicas. Not for clients.
pub mod internal {
    /// Version 1.
    pub mod v1 {
        #![allow(missing_docs, unreachable_pub, clippy::all, rustdoc::all)]
        include!("generated/trimtab.internal.v1.rs");
    }
}

/// The supported subset of xDS, the discovery protocol used by Envoy and gRPC clients.
pub mod xds {
    /// xDS resources and OTLP metrics.
    pub mod v1 {
        #![allow(missing_docs, unreachable_pub, clippy::all, rustdoc::all)]
        include!("generated/trimtab.xds.v1.rs");
    }
    /// Discovery service.
    pub mod discovery {
        /// Version 3.
        pub mod v3 {
            #![allow(missing_docs, unreachable_pub, clippy::all, rustdoc::all)]
            include!("generated/envoy.service.discovery.v3.rs");
        }
    }
    /// Load reporting service.
    pub mod load_stats {
        /// Version 3.
        pub mod v3 {
            #![allow(missing_docs, unreachable_pub, clippy::all, rustdoc::all)]
            include!("generated/envoy.service.load_stats.v3.rs");
        }
    }
}

/// A small service for the demo, examples and tests.
pub mod demo {
    /// Version 1.
    pub mod v1 {
        #![allow(missing_docs, unreachable_pub, clippy::all, rustdoc::all)]
        include!("generated/trimtab.demo.v1.rs");
    }
}

/// Maximum page size for `ListServices` and `DescribeAll`.
pub const SERVICES_PER_PAGE_MAX: u32 = 1_000;

/// How long a group can go without instances before it's hidden from listings. A service that goes
/// this long without instances or reported requests becomes dormant, and is hidden too.
pub const HIDDEN_AFTER: std::time::Duration = std::time::Duration::from_secs(24 * 3_600);

/// HTTP response header warning that the data may be stale because the replica has no leader.
pub const STALE_HEADER: &str = "trimtab-possibly-stale";

/// Returns the XXH3-64 (seed 0) checksum used for encoded views and snapshots.
pub fn checksum(bytes: &[u8]) -> u64 {
    xxhash_rust::xxh3::xxh3_64(bytes)
}

/// Computes a [`checksum`] incrementally.
#[derive(Clone, Default)]
pub struct Checksum(xxhash_rust::xxh3::Xxh3);

impl Checksum {
    /// Feeds `bytes` into the checksum.
    pub fn update(&mut self, bytes: &[u8]) {
        self.0.update(bytes);
    }

    /// Returns the [`checksum`] of all bytes so far.
    pub fn finish(&self) -> u64 {
        self.0.digest()
    }
}

impl std::fmt::Debug for Checksum {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("Checksum").field(&self.finish()).finish()
    }
}

/// Maximum number of instances that a load report lists for one group.
pub const REPORTED_INSTANCES_MAX: usize = 4_096;
