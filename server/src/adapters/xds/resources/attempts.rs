//! The parts of a route that choose the instance of each attempt: the hash key and retries.

use prost::Message;
use trimtab_proto::xds::v1::{
    HashPolicy, HashedHeader, PreviousPrioritiesConfig, RetryExtension, RetryPolicy,
};

/// The header with the key for consistent hashing.
const KEY_HEADER: &str = "trimtab-key";

/// Envoy retries only requests that the instance has not processed. gRPC clients ignore these
/// conditions: they retry such requests by themselves (proposal A6).
const RETRY_ON: &str = "connect-failure,refused-stream,reset-before-request";

/// Envoy ejects only a part of a group. So a call needs retries to leave a group that is gone.
const ATTEMPTS_PER_PRIORITY: i32 = 2;

/// These retries are enough for the client's zone, the other zones, and one more group.
const RETRIES: u32 = 5;

/// How often a retry chooses again to avoid the instances of earlier attempts.
const HOST_SELECTION_ATTEMPTS_MAX: i64 = 5;

const PREVIOUS_HOSTS: &str =
    "type.googleapis.com/envoy.extensions.retry.host.previous_hosts.v3.PreviousHostsPredicate";
const PREVIOUS_PRIORITIES: &str = "type.googleapis.com/envoy.extensions.retry.priority.previous_priorities.v3.PreviousPrioritiesConfig";

/// Only a cluster with consistent hashing uses it. Without the header, the hash is random.
pub(super) fn hash_policy() -> HashPolicy {
    HashPolicy {
        header: Some(HashedHeader {
            header_name: KEY_HEADER.to_owned(),
        }),
    }
}

pub(super) fn retry_policy() -> RetryPolicy {
    let priorities = PreviousPrioritiesConfig {
        update_frequency: ATTEMPTS_PER_PRIORITY,
    };
    let priorities = extension(
        "priorities",
        PREVIOUS_PRIORITIES,
        priorities.encode_to_vec(),
    );

    RetryPolicy {
        retry_on: RETRY_ON.to_owned(),
        num_retries: Some(RETRIES),
        per_try_timeout: None,
        retry_priority: Some(priorities),
        retry_host_predicate: vec![extension("hosts", PREVIOUS_HOSTS, Vec::new())],
        host_selection_retry_max_attempts: HOST_SELECTION_ATTEMPTS_MAX,
    }
}

fn extension(name: &str, type_url: &str, value: Vec<u8>) -> RetryExtension {
    RetryExtension {
        name: name.to_owned(),
        typed_config: Some(prost_types::Any {
            type_url: type_url.to_owned(),
            value,
        }),
    }
}
