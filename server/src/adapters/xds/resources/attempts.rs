//! The hash and retry policies, which determine the instance that each attempt goes to.

use prost::Message;
use trimtab_proto::xds::v1::{
    HashPolicy, HashedHeader, PreviousPrioritiesConfig, RetryExtension, RetryPolicy,
};

/// The header that carries the consistent hashing key.
const KEY_HEADER: &str = "trimtab-key";

/// Envoy's retry conditions, limited to requests that the instance hasn't processed.
///
/// gRPC clients ignore these conditions, but retry such requests transparently (gRFC A6).
const RETRY_ON: &str = "connect-failure,refused-stream,reset-before-request";

/// Number of attempts before Envoy moves on to the next endpoint priority.
///
/// Retries are how a request reaches a fallback group when its own group is down. Outlier detection
/// isn't enough, because Envoy only ejects some of a group's instances.
const ATTEMPTS_PER_PRIORITY: i32 = 2;

/// Enough retries to try the client's zone, the other zones and one fallback group.
const RETRIES: u32 = 5;

/// Maximum number of times that Envoy picks again when a retry lands on an instance that was
/// already tried.
const HOST_SELECTION_ATTEMPTS_MAX: i64 = 5;

const PREVIOUS_HOSTS: &str =
    "type.googleapis.com/envoy.extensions.retry.host.previous_hosts.v3.PreviousHostsPredicate";
const PREVIOUS_PRIORITIES: &str = "type.googleapis.com/envoy.extensions.retry.priority.previous_priorities.v3.PreviousPrioritiesConfig";

/// Builds the hash policy, which only affects clusters that use consistent hashing. Requests
/// without the key header get a random hash.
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
