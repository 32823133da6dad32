//! Tracks subscribed names, sent versions and ACKs for one resource type on an xDS stream.
//!
//! Points in time are `Duration`s since the replica started.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::time::Duration;

use trimtab_proto::checksum;
use trimtab_proto::xds::discovery::v3::{
    DiscoveryRequest, DiscoveryResponse, ResourceError, ResourceName, Status,
};
use trimtab_registry::name::ServiceName;
use trimtab_registry::printable::shortened;

use super::names::{self, Type};
use super::resources::Resource;
use crate::adapters::xds::error::XdsError;

/// Maximum number of resource names per type on one stream.
const NAMES_MAX: usize = 16_384;

/// Long resource names use more of a client's quota: one extra subscription per this many bytes.
const NAME_BYTES_PER_SUBSCRIPTION: usize = 256;

/// The gRPC status code for a resource that does not exist.
const NOT_FOUND: i32 = 5;

/// Maximum length of a stored rejection reason.
const REASON_BYTES_MAX: usize = 512;

/// Maximum number of words to scan for resource names in a rejection reason. Envoy's reasons are at
/// most 4 KB.
const REASON_WORDS_MAX: usize = 65_536;

/// How long to wait for an ACK before sending the next response anyway.
const ACK_TIMEOUT: Duration = Duration::from_secs(10);

/// Soft size limit for endpoint and route responses. Remaining resources go in the next response.
///
/// gRPC clients accept up to 4 MiB, and 20,000 instances encode to about 1.3 MB.
const RESPONSE_BYTES_SOFT_LIMIT: usize = 2 * 1024 * 1024;

/// A resource version that was sent to the client.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) struct SentVersion {
    pub(super) version: u64,
    /// The latest service revision at which the resource had this version.
    pub(super) revision: u64,
    /// Whether the cluster has any usable instances, excluding fallbacks. Always `true` for types
    /// other than `Endpoints`.
    pub(super) is_callable: bool,
}

/// Current state of a resource.
#[derive(Clone, Debug)]
pub(super) enum Content {
    Known(SentVersion, Resource),
    /// The resource does not exist.
    Unknown,
    /// Send nothing: the client keeps what it has.
    Unchanged,
}

/// The effect of a discovery request on a subscription.
#[derive(Debug)]
pub(super) struct RequestOutcome {
    /// Whether the subscribed names changed. Always `true` for the first request.
    pub(super) has_new_names: bool,
    /// Set if the request was an ACK or NACK for the pending response.
    pub(super) ack: Option<AckResult>,
}

/// The resources that a client accepted or rejected from a response.
#[derive(Debug, Default, Eq, PartialEq)]
pub(super) struct AckResult {
    pub(super) accepted: Vec<String>,
    /// The rejected resources. `reason` holds the client's explanation.
    pub(super) rejected: Vec<String>,
    pub(super) reason: String,
}

/// A response that the client has neither acknowledged nor rejected yet.
#[derive(Debug)]
struct PendingResponse {
    nonce: String,
    since: Duration,
    versions: BTreeMap<String, SentVersion>,
}

#[derive(Debug, Default)]
pub(super) struct TypeSubscription {
    /// Whether the client has subscribed to all resources of this type.
    pub(super) is_wildcard: bool,
    pub(super) names: BTreeSet<String>,
    /// The services that the resources in `names` belong to.
    pub(super) services: BTreeSet<ServiceName>,
    /// The quota cost of `names`, in subscriptions. Long names cost more than one.
    pub(super) quota_cost: usize,
    /// When the first request for this type arrived.
    pub(super) requested_at: Option<Duration>,
    /// Whether the client already has resources from a previous stream.
    pub(super) is_resumed: bool,
    /// The last acknowledged version of each resource.
    pub(super) accepted: BTreeMap<String, SentVersion>,
    /// Whether there may be updates to send.
    pub(super) is_due: bool,
    /// The last version sent for each resource, or `None` if it was reported as missing.
    last_sent: BTreeMap<String, Option<SentVersion>>,
    has_responded: bool,
    /// The first resource that didn't fit in the last response.
    resume_from: Option<String>,
    pending: Option<PendingResponse>,
    /// The number of responses sent, which doubles as the latest nonce.
    response_count: u64,
}

impl TypeSubscription {
    /// Handles a request.
    ///
    /// The names are applied even if the nonce is stale, because a client can add subscriptions
    /// while a response is in flight.
    pub(super) fn handle_request(
        &mut self,
        kind: Type,
        now: Duration,
        request: DiscoveryRequest,
    ) -> Result<RequestOutcome, XdsError> {
        if request.resource_names.len() > NAMES_MAX {
            return Err(XdsError::TooMany {
                what: "resources per type",
                max: NAMES_MAX,
                hint: "split the subscriptions across multiple streams",
            });
        }

        let has_new_names = self.set_names(kind, request.resource_names);
        if self.requested_at.is_none() {
            self.requested_at = Some(now);
            self.is_resumed = !request.version_info.is_empty();
        }

        let acked = self
            .pending
            .take_if(|pending| pending.nonce == request.response_nonce);
        // Only look for updates if the request changed the subscribed names, or was an ACK or NACK
        // for the pending response.
        self.is_due |= has_new_names || acked.is_some();

        let rejection = request.error_detail.map(|detail| detail.message);
        let ack = acked.map(|response| self.record_ack(kind, response, rejection));
        Ok(RequestOutcome { has_new_names, ack })
    }

    /// Updates the subscribed names. Returns `true` if they changed or this is the first request.
    fn set_names(&mut self, kind: Type, names: Vec<String>) -> bool {
        // An empty list normally subscribes to all resources. If the client previously subscribed
        // by name, however, an empty list unsubscribes from everything.
        let is_first = self.requested_at.is_none();
        let never_named = is_first || self.is_wildcard;
        let requests_all =
            (names.is_empty() && never_named) || names.iter().any(|name| name == "*");
        let is_wildcard = kind.is_full_state() && requests_all;

        let names = names.into_iter().filter(|name| name != "*").collect();
        if !is_first && is_wildcard == self.is_wildcard && names == self.names {
            return false;
        }

        self.is_wildcard = is_wildcard;
        self.names = names;
        self.services = self
            .names
            .iter()
            .filter_map(|name| names::resource_service(kind, name))
            .collect();
        self.quota_cost = self
            .names
            .iter()
            .map(|name| 1 + name.len() / NAME_BYTES_PER_SUBSCRIPTION)
            .sum();

        if !self.is_wildcard {
            // Clients discard resources when they unsubscribe. Forget those versions so that the
            // resources are resent if the client resubscribes.
            let names = &self.names;
            self.last_sent.retain(|name, _| names.contains(name));
            self.accepted.retain(|name, _| names.contains(name));
            if let Some(pending) = &mut self.pending {
                pending.versions.retain(|name, _| names.contains(name));
            }
        }

        true
    }

    /// Records which resources in `response` the client accepted. `reason` is `Some` for a NACK.
    fn record_ack(
        &mut self,
        kind: Type,
        response: PendingResponse,
        reason: Option<String>,
    ) -> AckResult {
        let mut ack = AckResult::default();
        let is_rejected = reason.is_some();
        ack.reason = reason.unwrap_or_default();

        // A client that sends a NACK still applies the valid resources, and names the invalid
        // resources in its error message. If the message names no resource, assume that all were
        // rejected.
        let reason_words: HashSet<&str> = words(&ack.reason).take(REASON_WORDS_MAX).collect();
        let is_named = |name: &String| {
            words(name)
                .next()
                .is_some_and(|word| reason_words.contains(word))
        };
        let mentions_resource = response.versions.keys().any(is_named);
        let (rejected, accepted) = response
            .versions
            .into_iter()
            .partition::<BTreeMap<_, _>, _>(|(name, _)| {
                is_rejected && (!mentions_resource || is_named(name))
            });
        ack.rejected = rejected.into_keys().collect();
        ack.reason = shortened(&ack.reason, REASON_BYTES_MAX);

        // Mirror what the client does with a full-state response: delete omitted resources, and
        // keep the previous version of rejected resources.
        if kind.is_full_state() {
            let rejected = &ack.rejected;
            self.accepted
                .retain(|name, _| accepted.contains_key(name) || rejected.contains(name));
        }
        for (name, sent) in accepted {
            ack.accepted.push(name.clone());
            self.accepted.insert(name, sent);
        }

        ack
    }

    /// Counts a resource as acknowledged at `revision`, provided that the client has already
    /// accepted the same content (`version`).
    pub(super) fn confirm(&mut self, name: &str, version: u64, revision: u64) {
        if self.last_version(name) == Some(version)
            && let Some(acked) = self.accepted.get_mut(name)
            && acked.version == version
        {
            acked.revision = revision;
        }
    }

    /// Forces a resource to be included in the next response.
    pub(super) fn resend(&mut self, name: &str) {
        self.is_due |= self.last_sent.remove(name).is_some();
        self.accepted.remove(name);
        if let Some(pending) = &mut self.pending {
            pending.versions.remove(name);
        }
    }

    pub(super) fn was_sent(&self, name: &str) -> bool {
        self.last_version(name).is_some()
    }

    /// Returns whether the client acknowledged the last version sent.
    pub(super) fn has_accepted(&self, name: &str) -> bool {
        let accepted = self.accepted.get(name);
        accepted.is_some_and(|accepted| Some(accepted.version) == self.last_version(name))
    }

    pub(super) fn last_version(&self, name: &str) -> Option<u64> {
        self.last_sent.get(name)?.as_ref().map(|sent| sent.version)
    }

    /// Returns whether the client has the resource, even if an update to it is still in flight.
    pub(super) fn has_accepted_any_version(&self, name: &str) -> bool {
        self.was_sent(name) && self.accepted.contains_key(name)
    }

    /// Returns whether the last sent and last acknowledged versions both have usable instances.
    pub(super) fn is_callable(&self, name: &str) -> bool {
        let last_sent = self.last_sent.get(name).and_then(Option::as_ref);
        let accepted = self.accepted.get(name);
        last_sent.is_some_and(|sent| sent.is_callable)
            && accepted.is_some_and(|accepted| accepted.is_callable)
    }

    /// Returns whether a response may be sent now.
    pub(super) fn is_ready(&self, now: Duration) -> bool {
        let awaits_ack = self
            .pending
            .as_ref()
            .is_some_and(|pending| now.saturating_sub(pending.since) < ACK_TIMEOUT);
        self.requested_at.is_some() && self.is_due && !awaits_ack
    }

    /// Returns when to stop waiting for an ACK, if an update is blocked on one.
    pub(super) fn ack_deadline(&self) -> Option<Duration> {
        if !self.is_due {
            return None;
        }
        Some(self.pending.as_ref()?.since + ACK_TIMEOUT)
    }

    /// Returns whether `contents` differs from what was last sent.
    fn has_updates(&self, kind: Type, contents: &BTreeMap<String, Content>) -> bool {
        let has_changed = contents.iter().any(|(name, content)| match content {
            Content::Known(sent, _) => self.last_version(name) != Some(sent.version),
            // Only full-state types can report a resource as missing.
            Content::Unknown => kind.is_full_state() && self.last_sent.get(name) != Some(&None),
            Content::Unchanged => false,
        });
        if has_changed {
            return true;
        }

        // Full-state types also need a response when a resource is removed, and an initial response
        // even if it's empty.
        let is_gone = |name: &String| !contents.contains_key(name);
        kind.is_full_state() && (!self.has_responded || self.last_sent.keys().any(is_gone))
    }

    /// Builds the next response, or returns `None` if nothing has changed.
    pub(super) fn respond(
        &mut self,
        kind: Type,
        now: Duration,
        mut contents: BTreeMap<String, Content>,
    ) -> Option<DiscoveryResponse> {
        self.is_due = false;
        if !self.has_updates(kind, &contents) {
            return None;
        }

        // Full-state responses include every resource, whether or not it changed.
        let is_full_state = kind.is_full_state();
        let mut response = DiscoveryResponse {
            type_url: kind.url().to_owned(),
            ..DiscoveryResponse::default()
        };
        let mut versions = BTreeMap::new();
        let mut last_sent = if is_full_state {
            BTreeMap::new()
        } else {
            std::mem::take(&mut self.last_sent)
        };
        let mut bytes = 0;

        // Resume where the last response left off, so that a large, frequently changing service
        // can't starve the others.
        let remaining = match self.resume_from.take() {
            Some(name) => contents.split_off(&name),
            None => BTreeMap::new(),
        };
        for (name, content) in remaining.into_iter().chain(contents) {
            match content {
                Content::Known(sent, resource) => {
                    let last = last_sent.get(&name).copied().flatten();
                    let is_new = last.is_none_or(|last| last.version != sent.version);
                    if is_new && !is_full_state && bytes >= RESPONSE_BYTES_SOFT_LIMIT {
                        self.is_due = true;
                        self.resume_from.get_or_insert(name);
                        continue;
                    }
                    last_sent.insert(name.clone(), Some(sent));
                    if is_new {
                        bytes += resource.body.value.len();
                        response.resources.push(resource.body);
                        versions.insert(name, sent);
                    }
                }
                Content::Unknown if is_full_state => {
                    response.resource_errors.push(not_found_error(&name));
                    last_sent.insert(name, None);
                }
                Content::Unknown | Content::Unchanged => {}
            }
        }

        self.last_sent = last_sent;
        self.has_responded = true;
        self.response_count += 1;
        response.nonce = self.response_count.to_string();
        response.version_info = response_version(&self.last_sent);
        self.pending = Some(PendingResponse {
            nonce: response.nonce.clone(),
            since: now,
            versions,
        });
        Some(response)
    }
}

fn not_found_error(name: &str) -> ResourceError {
    ResourceError {
        resource_name: Some(ResourceName {
            name: name.to_owned(),
        }),
        error_detail: Some(Status {
            code: NOT_FOUND,
            message: format!("service {name} not found in the registry"),
        }),
    }
}

/// Computes a response version by hashing resource names and versions, so that identical content
/// has the same version on every replica.
fn response_version(last_sent: &BTreeMap<String, Option<SentVersion>>) -> String {
    let mut bytes = Vec::new();
    for (name, sent) in last_sent {
        let version = sent.map_or(0, |sent| sent.version);
        bytes.extend_from_slice(name.as_bytes());
        bytes.push(0);
        bytes.extend_from_slice(&version.to_le_bytes());
    }
    format!("{:016x}", checksum(&bytes))
}

/// Splits text into words that could be cluster or service names.
///
/// A name that contains a separator, such as `:`, is split into several words. Only the first of
/// them is used for matching.
fn words(text: &str) -> impl Iterator<Item = &str> {
    let is_part = |character: char| character.is_ascii_alphanumeric() || "-_/.".contains(character);
    // Dots are valid within a name, but a trailing dot is punctuation.
    text.split(move |character| !is_part(character))
        .map(|word| word.trim_matches('.'))
        .filter(|word| !word.is_empty())
}

#[cfg(test)]
mod tests {
    use trimtab_proto::xds::discovery::v3::Any;

    use super::*;

    #[test]
    fn oversized_update_is_split_across_responses() {
        let names = || ["a/v1", "b/v1", "c/v1"].map(str::to_owned);
        let contents = || {
            let contents = names().into_iter().zip(1..).map(|(name, version)| {
                let body = Any {
                    type_url: Type::Endpoints.url().to_owned(),
                    value: vec![0; RESPONSE_BYTES_SOFT_LIMIT * 2 / 3].into(),
                };
                let sent = SentVersion {
                    version,
                    revision: 1,
                    is_callable: true,
                };
                (name, Content::Known(sent, Resource { version, body }))
            });
            contents.collect()
        };
        let kind = Type::Endpoints;
        let mut subscription = TypeSubscription::default();
        let mut send = |nonce: String| {
            let request = DiscoveryRequest {
                resource_names: names().into(),
                response_nonce: nonce,
                ..DiscoveryRequest::default()
            };
            let RequestOutcome { ack, .. } = subscription
                .handle_request(kind, Duration::ZERO, request)
                .expect("names should be within the limit");
            let accepted = ack.unwrap_or_default().accepted;
            let is_ready = subscription.is_ready(Duration::ZERO);
            let response = subscription.respond(kind, Duration::ZERO, contents());
            (accepted, response.filter(|_| is_ready))
        };
        let (_, first) = send(String::new());
        let (accepted, second) = send(first.expect("a response").nonce);
        assert_eq!(accepted, names()[..2]);
        let (accepted, third) = send(second.expect("the rest").nonce);
        assert_eq!(accepted, names()[2..]);
        assert_eq!(third, None);
    }

    /// Returns the resources in `sent` that a NACK with this reason rejects.
    fn rejected(reason: &str, sent: impl Iterator<Item = String>) -> Vec<String> {
        let sent = sent.map(|name| {
            let version = SentVersion {
                version: 1,
                revision: 1,
                is_callable: true,
            };
            (name, version)
        });
        let response = PendingResponse {
            nonce: String::new(),
            since: Duration::ZERO,
            versions: sent.collect(),
        };
        let reason = Some(reason.to_owned());
        let ack = TypeSubscription::default().record_ack(Type::Endpoints, response, reason);
        ack.rejected
    }

    #[test]
    fn rejected_names_match_whole_words() {
        let rejected =
            |reason, sent: &[&str]| rejected(reason, sent.iter().map(|name| (*name).into()));
        let reason = "resource index 0: catalog/v21: INVALID_ARGUMENT; catalog/v3.";
        let sent = ["catalog/v2", "catalog/v21", "catalog/v3", "v21"];
        assert_eq!(rejected(reason, &sent), ["catalog/v21", "catalog/v3"]);
        assert_eq!(rejected("no catalog/v1.2", &["catalog/v1", "x"]).len(), 2);
        let with_identity = ["cart/v1/spiffe://corp/cart", "catalog/v1"];
        let reason = "cart/v1/spiffe://corp/cart: no";
        assert_eq!(rejected(reason, &with_identity), with_identity[..1]);
        assert_eq!(
            rejected("catalog:1 invalid", &["cart:1", "catalog:1"]),
            ["catalog:1"]
        );
    }

    /// Scanning the reason separately for each name would take minutes.
    #[test]
    fn long_reason_is_read_once_for_all_names() {
        let reason = format!("catalog:7 {}", "a".repeat(4_000_000));
        let sent = (0..16_000).map(|number| format!("s{number}"));
        let rejected = rejected(&reason, sent.chain(["catalog:7".to_owned()]));
        assert_eq!(rejected, ["catalog:7"]);
    }

    #[test]
    fn unchanged_request_has_no_effect() {
        let mut subscription = TypeSubscription::default();
        let mut send = |names: &[&str]| {
            let request = DiscoveryRequest {
                resource_names: names.iter().map(|name| (*name).to_owned()).collect(),
                ..DiscoveryRequest::default()
            };
            let result = subscription.handle_request(Type::Route, Duration::ZERO, request);
            let RequestOutcome { has_new_names, .. } =
                result.expect("names should be within the limit");
            (has_new_names, std::mem::take(&mut subscription.is_due))
        };
        assert_eq!(send(&[]), (true, true));
        assert_eq!(send(&["cart", "catalog"]), (true, true));
        assert_eq!(send(&["catalog", "cart"]), (false, false));
        assert_eq!(send(&["catalog"]), (true, true));
    }
}
