//! Trimtab's protocol: messages, gRPC services, and calculations that client and server share.
//!
//! The `.proto` files next to this crate document each service. The feature `grpc` adds clients and
//! servers for them.
//! The messages of [`v1`] also serialize as [`json`].

mod alarm;
mod display;
mod getters;
mod route_checksum;
mod rule;
mod status;
mod visible_groups;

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

    /// The files of this package and their imports, as an encoded `FileDescriptorSet`.
    pub const FILE_DESCRIPTOR_SET: &[u8] = include_bytes!("trimtab.v1.binpb");
}

/// The responses that exist for the console. Any release may change them.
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

/// The supported part of xDS, the protocol of gRPC's own clients and Envoy.
pub mod xds {
    /// Resources.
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

/// Maximum number of services in one response of `ListServices` or `DescribeAll`.
pub const SERVICES_PER_PAGE_MAX: u32 = 1_000;

/// Lists leave out groups and services that had no instance for this time.
pub const HIDDEN_AFTER: std::time::Duration = std::time::Duration::from_secs(24 * 3_600);

/// Header of HTTP responses from a replica without a leader. Another replica may have newer data.
pub const STALE_HEADER: &str = "trimtab-possibly-stale";

/// Checksum of an encoded view or snapshot: XXH3-64, seed 0.
pub fn checksum(bytes: &[u8]) -> u64 {
    xxhash_rust::xxh3::xxh3_64(bytes)
}

/// Checksum of data in several pieces.
#[derive(Clone, Default)]
pub struct Checksum(xxhash_rust::xxh3::Xxh3);

impl Checksum {
    /// Adds a piece.
    pub fn update(&mut self, bytes: &[u8]) {
        self.0.update(bytes);
    }

    /// The [`checksum`] of all pieces together.
    pub fn finish(&self) -> u64 {
        self.0.digest()
    }
}

impl std::fmt::Debug for Checksum {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("Checksum").field(&self.finish()).finish()
    }
}

/// The most instances of a service for which callers report the successful calls of each one. They
/// do so only while several groups have weight.
pub const COUNTED_INSTANCES_MAX: usize = 64;

/// The most instances in one load report.
pub const REPORTED_INSTANCES_MAX: usize = 256;

/// The most output of a deploy job's check that a rollout keeps, in bytes.
pub const CHECK_OUTPUT_BYTES_MAX: usize = 2_048;
