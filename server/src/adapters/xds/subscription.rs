//! Subscription to one resource type on one xDS stream: names, sent versions, acks (pure).

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::time::Duration;

use trimtab_proto::checksum;
use trimtab_proto::xds::discovery::v3::{
    DiscoveryRequest, DiscoveryResponse, ResourceError, ResourceName, Status,
};
use trimtab_registry::printable::shortened;

use trimtab_registry::name::ServiceName;

use super::names::{self, Type};
use super::resources::Resource;
use crate::adapters::xds::error::XdsError;

const NAMES_MAX: usize = 16_384;

/// The longest name of a resource that counts as one subscription, in bytes.
const NAME_BYTES: usize = 256;

/// The gRPC status code for a resource that does not exist.
const NOT_FOUND: i32 = 5;

/// Maximum length of a stored rejection reason.
const REASON_BYTES_MAX: usize = 512;

/// Maximum number of words of a rejection reason that can name a resource. Envoy sends at most 4
/// KB.
const REASON_WORDS_MAX: usize = 65_536;

/// How long to wait for an ack before the next response is sent.
const ACK_TIMEOUT: Duration = Duration::from_secs(10);

/// Size at which a response to a client that subscribes by name ends; the rest comes in the next
/// one. gRPC clients accept 4 MiB, and 20,000 instances take 1.3 MB.
const RESPONSE_BYTES_MAX: usize = 2 * 1024 * 1024;

/// A version of a resource that was sent.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) struct SentVersion {
    pub(super) version: u64,
    /// The latest revision of the service with this version.
    pub(super) revision: u64,
    /// Whether the cluster has instances to call in its own group. This can be `false` only for a
    /// resource of the type `Endpoints`.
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

/// Ack or rejection of a response.
#[derive(Debug, Default, Eq, PartialEq)]
pub(super) struct AckResult {
    pub(super) accepted: Vec<String>,
    /// Rejected resources, and the client's reason.
    pub(super) rejected: Vec<String>,
    pub(super) reason: String,
}

/// A response that the client has neither acknowledged nor rejected yet.
#[derive(Debug)]
struct Pending {
    nonce: String,
    since: Duration,
    versions: BTreeMap<String, SentVersion>,
}

#[derive(Debug, Default)]
pub(super) struct TypeSubscription {
    /// Whether the client has subscribed to all resources of this type.
    pub(super) is_wildcard: bool,
    pub(super) names: BTreeSet<String>,
    /// The services in `names`.
    pub(super) services: BTreeSet<ServiceName>,
    /// Number of subscriptions for which `names` count. A long name counts more than once.
    pub(super) count: usize,
    /// When the first request of this type came.
    pub(super) requested_at: Option<Duration>,
    /// Whether the client comes from another stream and has resources from there.
    pub(super) is_resumed: bool,
    /// The version of each resource that the client has acknowledged last.
    pub(super) accepted: BTreeMap<String, SentVersion>,
    /// Whether there may be updates to send.
    pub(super) is_due: bool,
    /// Last sent versions. `None` for a resource that was reported as missing.
    last_sent: BTreeMap<String, Option<SentVersion>>,
    has_responded: bool,
    /// The first resource that had no room in the last response.
    remaining: Option<String>,
    pending: Option<Pending>,
    /// The number of responses so far, which is also the nonce of the last response.
    responses: u64,
}

impl TypeSubscription {
    /// Handles a request: its names, and the ack or rejection in it. Returns whether the names
    /// changed.
    ///
    /// The names count even if the request acknowledges an older response: a client can subscribe
    /// to more while a response is on its way.
    pub(super) fn handle_request(
        &mut self,
        kind: Type,
        now: Duration,
        request: DiscoveryRequest,
    ) -> Result<(bool, Option<AckResult>), XdsError> {
        let has_new_names = self.set_names(kind, request.resource_names)?;
        if self.requested_at.is_none() {
            self.requested_at = Some(now);
            self.is_resumed = !request.version_info.is_empty();
        }

        let acked = self
            .pending
            .take_if(|pending| pending.nonce == request.response_nonce);
        // A request that neither changes the names nor answers a response causes no work.
        self.is_due |= has_new_names || acked.is_some();

        let rejection = request.error_detail.map(|detail| detail.message);
        let ack = acked.map(|response| self.record_ack(kind, response, rejection));
        Ok((has_new_names, ack))
    }

    /// Returns whether this is the first request, or the names changed.
    fn set_names(&mut self, kind: Type, names: Vec<String>) -> Result<bool, XdsError> {
        if names.len() > NAMES_MAX {
            return Err(XdsError::TooMany {
                what: "resources of a type",
                max: NAMES_MAX,
                hint: "open another one",
            });
        }

        // An empty list subscribes to all resources. But after the client has named resources, an
        // empty list means that it unsubscribes from them.
        let is_first = self.requested_at.is_none();
        let never_named = is_first || self.is_wildcard;
        let requests_all =
            (names.is_empty() && never_named) || names.iter().any(|name| name == "*");
        let is_wildcard = kind.is_full_state() && requests_all;

        let names = names.into_iter().filter(|name| name != "*").collect();
        if !is_first && is_wildcard == self.is_wildcard && names == self.names {
            return Ok(false);
        }

        self.is_wildcard = is_wildcard;
        self.names = names;
        self.services = self
            .names
            .iter()
            .filter_map(|name| names::resource_service(kind, name))
            .collect();
        self.count = self
            .names
            .iter()
            .map(|name| 1 + name.len() / NAME_BYTES)
            .sum();

        if !self.is_wildcard {
            // A client drops a resource when it unsubscribes. The versions are forgotten here too,
            // so that the resource is sent again if the client subscribes again.
            let names = &self.names;
            self.last_sent.retain(|name, _| names.contains(name));
            self.accepted.retain(|name, _| names.contains(name));
            if let Some(pending) = &mut self.pending {
                pending.versions.retain(|name, _| names.contains(name));
            }
        }

        Ok(true)
    }

    /// Records which resources of `response` the client has accepted. `reason` is set if the client
    /// has rejected the response.
    fn record_ack(&mut self, kind: Type, response: Pending, reason: Option<String>) -> AckResult {
        let mut ack = AckResult::default();
        let is_rejected = reason.is_some();
        ack.reason = reason.unwrap_or_default();

        // Clients accept the valid resources of a response and name the others in the reason. If
        // the reason names no resource, all of them count as rejected.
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

        // A response of such a type replaces all resources, so the client drops those that it
        // omits. Of a rejected resource, the client keeps the earlier version.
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

    /// Updates the revision of an acknowledged version that is still current.
    pub(super) fn confirm(&mut self, name: &str, version: u64, revision: u64) {
        if self.last_version(name) == Some(version)
            && let Some(acked) = self.accepted.get_mut(name)
            && acked.version == version
        {
            acked.revision = revision;
        }
    }

    /// Forgets that a resource was sent, so that the next response has it again.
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

    /// Whether the client acknowledged the last sent version.
    pub(super) fn has_accepted(&self, name: &str) -> bool {
        let accepted = self.accepted.get(name);
        accepted.is_some_and(|accepted| Some(accepted.version) == self.last_version(name))
    }

    pub(super) fn last_version(&self, name: &str) -> Option<u64> {
        self.last_sent.get(name)?.as_ref().map(|sent| sent.version)
    }

    /// Whether both the last sent and the last acknowledged version have endpoints. `None` if the
    /// resource was not sent, or if no version of it was acknowledged.
    pub(super) fn has_endpoints(&self, name: &str) -> Option<bool> {
        let last = self.last_sent.get(name)?.as_ref()?;
        let acked = self.accepted.get(name)?;
        Some(last.is_callable && acked.is_callable)
    }

    /// Whether a response may be sent now.
    pub(super) fn is_ready(&self, now: Duration) -> bool {
        let awaits_ack = self
            .pending
            .as_ref()
            .is_some_and(|pending| now.saturating_sub(pending.since) < ACK_TIMEOUT);
        self.requested_at.is_some() && self.is_due && !awaits_ack
    }

    /// When the next response is sent without an ack of the last one.
    pub(super) fn ack_deadline(&self) -> Option<Duration> {
        if !self.is_due {
            return None;
        }
        Some(self.pending.as_ref()?.since + ACK_TIMEOUT)
    }

    /// Whether `contents` differ from what was sent to the client.
    fn has_updates(&self, kind: Type, contents: &BTreeMap<String, Content>) -> bool {
        let has_changed = contents.iter().any(|(name, content)| match content {
            Content::Known(sent, _) => self.last_version(name) != Some(sent.version),
            // A missing resource can only be reported for types that are sent as a whole.
            Content::Unknown => kind.is_full_state() && self.last_sent.get(name) != Some(&None),
            Content::Unchanged => false,
        });
        if has_changed {
            return true;
        }

        // A type that is sent as a whole also needs a first response if it has no resources, and a
        // response when a resource is removed.
        let is_gone = |name: &String| !contents.contains_key(name);
        kind.is_full_state() && (!self.has_responded || self.last_sent.keys().any(is_gone))
    }

    /// Builds a response with all updates, if there are any.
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

        // If a type is sent as a whole, each response has all its resources, changed or not.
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

        // The response starts where the last one ended. Otherwise a large service that changes all
        // the time would be sent again and again, and later ones never.
        let remaining = match self.remaining.take() {
            Some(name) => contents.split_off(&name),
            None => BTreeMap::new(),
        };
        for (name, content) in remaining.into_iter().chain(contents) {
            match content {
                Content::Known(sent, resource) => {
                    let last = last_sent.get(&name).copied().flatten();
                    let is_new = last.is_none_or(|last| last.version != sent.version);
                    if is_new && !is_full_state && bytes >= RESPONSE_BYTES_MAX {
                        self.is_due = true;
                        self.remaining.get_or_insert(name);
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
                    response.resource_errors.push(unknown(&name));
                    last_sent.insert(name, None);
                }
                Content::Unknown | Content::Unchanged => {}
            }
        }

        self.last_sent = last_sent;
        self.has_responded = true;
        self.responses += 1;
        response.nonce = self.responses.to_string();
        response.version_info = version(&self.last_sent);
        self.pending = Some(Pending {
            nonce: response.nonce.clone(),
            since: now,
            versions,
        });
        Some(response)
    }
}

fn unknown(name: &str) -> ResourceError {
    ResourceError {
        resource_name: Some(ResourceName {
            name: name.to_owned(),
        }),
        error_detail: Some(Status {
            code: NOT_FOUND,
            message: format!("no service of this registry is called {name}"),
        }),
    }
}

/// The version of a response: a checksum of the names and versions of the resources. So equal
/// contents have the same version on all replicas.
fn version(last_sent: &BTreeMap<String, Option<SentVersion>>) -> String {
    let mut bytes = Vec::new();
    for (name, sent) in last_sent {
        let version = sent.map_or(0, |sent| sent.version);
        bytes.extend_from_slice(name.as_bytes());
        bytes.push(0);
        bytes.extend_from_slice(&version.to_le_bytes());
    }
    format!("{:016x}", checksum(&bytes))
}

/// The parts of a text that can name a cluster or service. A name with other characters counts as
/// its first part.
fn words(text: &str) -> impl Iterator<Item = &str> {
    let is_part = |character: char| character.is_ascii_alphanumeric() || "-_/.".contains(character);
    // A dot can be part of a name or end a sentence.
    text.split(move |character| !is_part(character))
        .map(|word| word.trim_matches('.'))
        .filter(|word| !word.is_empty())
}

#[cfg(test)]
mod tests {
    use trimtab_proto::xds::discovery::v3::Any;

    use super::*;

    #[test]
    fn resources_above_the_size_of_a_response_come_in_the_next_one() {
        let names = || ["a/v1", "b/v1", "c/v1"].map(str::to_owned);
        let contents = || {
            let contents = names().into_iter().zip(1..).map(|(name, version)| {
                let body = Any {
                    type_url: Type::Endpoints.url().to_owned(),
                    value: vec![0; RESPONSE_BYTES_MAX * 2 / 3].into(),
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
            let (_, ack) = subscription
                .handle_request(kind, Duration::ZERO, request)
                .expect("few names");
            let accepted = ack.unwrap_or_default().accepted;
            let is_ready = subscription.is_ready(Duration::ZERO);
            let response = subscription.respond(kind, Duration::ZERO, contents());
            (accepted, response.filter(|_| is_ready))
        };
        let (_, first) = send(String::new());
        let (accepted, second) = send(first.expect("an answer").nonce);
        assert_eq!(accepted, names()[..2]);
        let (accepted, third) = send(second.expect("the rest").nonce);
        assert_eq!(accepted, names()[2..]);
        assert_eq!(third, None);
    }

    /// The resources that a client refuses with this reason, out of `sent`.
    fn rejected(reason: &str, sent: impl Iterator<Item = String>) -> Vec<String> {
        let sent = sent.map(|name| {
            let version = SentVersion {
                version: 1,
                revision: 1,
                is_callable: true,
            };
            (name, version)
        });
        let response = Pending {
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

    /// A search for each name would take minutes.
    #[test]
    fn long_reason_is_read_once_for_all_names() {
        let reason = format!("catalog:7 {}", "a".repeat(4_000_000));
        let sent = (0..16_000).map(|number| format!("s{number}"));
        let rejected = rejected(&reason, sent.chain(["catalog:7".to_owned()]));
        assert_eq!(rejected, ["catalog:7"]);
    }

    #[test]
    fn request_without_news_has_no_effect() {
        let mut subscription = TypeSubscription::default();
        let mut send = |names: &[&str]| {
            let request = DiscoveryRequest {
                resource_names: names.iter().map(|name| (*name).to_owned()).collect(),
                ..DiscoveryRequest::default()
            };
            let result = subscription.handle_request(Type::Route, Duration::ZERO, request);
            let (has_new_names, _) = result.expect("few names");
            (has_new_names, std::mem::take(&mut subscription.is_due))
        };
        assert_eq!(send(&[]), (true, true));
        assert_eq!(send(&["cart", "catalog"]), (true, true));
        assert_eq!(send(&["catalog", "cart"]), (false, false));
        assert_eq!(send(&["catalog"]), (true, true));
    }
}
