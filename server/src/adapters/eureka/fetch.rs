//! Handles requests for the full application list, a delta or a single service.

use std::collections::{BTreeSet, HashMap};
use std::io::{self, BufWriter, Write};
use std::sync::Arc;

use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use flate2::Compression;
use flate2::write::GzEncoder;
use http::HeaderMap;
use http::header::{
    ACCEPT_ENCODING, CACHE_CONTROL, CONTENT_ENCODING, CONTENT_TYPE, COOKIE, SET_COOKIE, USER_AGENT,
};
use serde::Serialize;
use tokio::sync::Mutex;
use tonic::Status;
use trimtab_registry::name::ServiceName;
use trimtab_registry::revision::Revision;
use trimtab_registry::view::ServiceView;

use super::acks::Acks;
use super::bridge::{Bridge, Imported};
use super::callers::Audience;
use super::callers::fetch::{CallerId, Fetch, Scope, Version};
use super::format::Format;
use super::list::{self, List};
use super::mapping::is_eureka_instance;
use super::settings::{EurekaSettings, any_matches};
use super::warmup::{WARMUP_PERIOD, Warmup};
use crate::api::Components;
use crate::auth::client_connection::ClientConnection;
use crate::long_work;
use crate::net::admission::http_error::HttpError;

const COOKIE_PREFIX: &str = "trimtab-caller=";

/// The user agent of Spring's default HTTP client.
///
/// This client stores cookies, so a request without one must come from a process that has no list
/// yet.
const SPRING_CLIENT: &str = "Apache-HttpClient";

/// Maximum length of the user agent included in a caller's name.
const PRODUCT_CHARS_MAX: usize = 32;

/// Deltas with fewer changes than this aren't compressed.
const GZIP_CHANGES_MIN: usize = 16;

/// The gzip compression level, from 1 (fastest) to 9 (smallest).
const GZIP_LEVEL: u32 = 3;

/// Cache size at which deltas stop being cached. A small cache suffices because most callers are
/// only a few versions behind.
const CACHED_DELTAS_MAX: usize = 16;

/// The resource that a client requested.
#[derive(Debug)]
pub(super) enum FetchTarget {
    All,
    Delta,
    /// `/apps/NAME`
    Application(ServiceName),
    /// `/vips/NAME`: one application, wrapped in a list of applications.
    Vip(ServiceName),
}

/// Serves the list for one audience, refreshing it lazily when a caller polls.
#[derive(Debug)]
pub(super) struct Feed {
    components: Components,
    acks: Arc<Acks>,
    audience: Audience,
    settings: EurekaSettings,
    bridge: Option<Arc<Bridge>>,
    warmup: Arc<Warmup>,
    state: Mutex<State>,
}

#[derive(Debug)]
struct State {
    list: List,
    revision: Revision,
    imported: Arc<Imported>,
    /// The encoded responses for the current version of `list`.
    encoded: HashMap<Encoding, Bytes>,
}

/// The cache key for an encoded response.
#[derive(Clone, Copy, Debug, Eq, Hash, PartialEq)]
struct Encoding {
    /// The number of changes in the delta, or `None` for the full list.
    changes: Option<usize>,
    format: Format,
    uses_gzip: bool,
}

/// The cookie that identifies a caller and the list version it last received.
#[derive(Clone, Copy, Debug)]
struct Cookie {
    /// A random number that identifies the caller.
    caller: u64,
    /// The ID of the list that the client last received.
    list: u64,
    /// The sequence number that the client last received.
    sequence: u64,
}

impl Feed {
    pub(super) fn new(
        components: Components,
        acks: Arc<Acks>,
        audience: Audience,
        settings: EurekaSettings,
        bridge: Option<Arc<Bridge>>,
        warmup: Arc<Warmup>,
    ) -> Feed {
        let state = Mutex::new(State {
            list: List::new(rand::random()),
            revision: Revision(0),
            imported: Arc::default(),
            encoded: HashMap::new(),
        });
        Feed {
            components,
            acks,
            audience,
            settings,
            bridge,
            warmup,
            state,
        }
    }

    pub(super) async fn respond(
        &self,
        client: &ClientConnection,
        request: &http::request::Parts,
        target: &FetchTarget,
    ) -> Response {
        // The list only has to be as recent as the request, so read the log index before waiting
        // for the lock. One refresh then satisfies all the requests that are already waiting.
        let latest = self.components.cluster.raft.registry().applied().index;
        let mut state = self.state.lock().await;
        self.refresh_list(&mut state, latest);

        let headers = &request.headers;
        let product = user_agent_product(headers);
        let format = Format::accepted(headers);
        let name = caller_name(client, &product);
        let scope = match target {
            FetchTarget::All => Scope::All,
            FetchTarget::Delta => Scope::Delta,
            FetchTarget::Application(_) | FetchTarget::Vip(_) => Scope::OneService,
        };

        let uses_cookie = format == Format::Json && scope != Scope::OneService;
        let request_cookie = if uses_cookie {
            Cookie::from_headers(headers)
        } else {
            None
        };

        let mut fetch = Fetch {
            host: client.address.ip().to_canonical(),
            scope,
            has_cookie: request_cookie.is_some(),
            has_cache: !request.uri.path().starts_with("/eureka/uncached/"),
            cookie_sequence: request_cookie
                .filter(|cookie| cookie.list == state.list.id)
                .map(|cookie| cookie.sequence),
            sent: None,
            is_rejected: false,
        };
        let accepts_gzip = accepts_gzip(headers);

        let is_new_client = uses_cookie && !fetch.has_list() && product == SPRING_CLIENT;
        let response = self
            .require_usable_list(&state.list, &fetch, &name, is_new_client)
            .and_then(|()| state.respond(&mut fetch, target, format, accepts_gzip));
        fetch.is_rejected = response.is_err();

        let mut cookie = request_cookie.unwrap_or_else(|| Cookie {
            caller: rand::random(),
            list: 0,
            sequence: 0,
        });
        if let Some(sent) = fetch.sent {
            cookie.list = state.list.id;
            cookie.sequence = sent.sequence;
        }

        let id = CallerId {
            number: cookie.caller,
            name,
        };
        self.acks.record_fetch(
            self.components.cluster.started.elapsed(),
            self.audience,
            id,
            fetch,
        );

        // Don't set a cookie if the client's first fetch was rejected. Any client with a cookie is
        // assumed to have a list, so this client would be mistaken for an active caller.
        let sets_cookie = uses_cookie && !fetch.may_leave_no_list();
        let set_cookie = sets_cookie.then(|| [(SET_COOKIE, cookie.header_value())]);
        (
            set_cookie,
            [(CACHE_CONTROL, "no-store")],
            response.map_err(HttpError::from),
        )
            .into_response()
    }

    /// Rejects the request if this replica's list may be staler or less complete than the client's.
    ///
    /// A rejected client keeps its current list and tries another replica.
    ///
    /// `is_new_client` means that the client is known to have no list, so any list will do.
    fn require_usable_list(
        &self,
        list: &List,
        fetch: &Fetch,
        name: &str,
        is_new_client: bool,
    ) -> Result<(), Status> {
        let components = &self.components;
        components.cluster.require_caught_up()?;
        if is_new_client {
            return Ok(());
        }

        let reject = |reason| {
            Err(Status::unavailable(format!(
                "{reason}; keep the current list and retry"
            )))
        };
        if components.cluster.possibly_stale() {
            return reject("this replica has no leader and its list may be stale");
        }
        // The client got its list from this feed, so the current version is at least as recent.
        if fetch.cookie_sequence.is_some() {
            return Ok(());
        }

        let has_this_list = !fetch.has_cookie && self.acks.has_served(self.audience, name);
        if fetch.has_list() && !has_this_list {
            self.warmup.record_existing_client();
        }
        // During warmup, reject the request if instances may still be re-registering: either none
        // has registered yet, or some clients date from an earlier cluster. Otherwise, this is a
        // fresh installation, where clients have no earlier list to lose.
        let may_be_incomplete = !list.has_eureka_instances() || self.warmup.has_existing_clients();
        if may_be_incomplete && self.warmup.is_active(components) {
            return reject(
                "this cluster is new and is waiting up to a minute for instances to register",
            );
        }

        let bridge = self.bridge.as_ref();
        if components.cluster.started.elapsed() < WARMUP_PERIOD
            && bridge.is_some_and(|bridge| bridge.imported().is_none())
        {
            return reject("this replica hasn't imported instances from the old Eureka server yet");
        }
        Ok(())
    }

    /// Refreshes the list if it's behind the log index `latest` or the bridge has completed a new
    /// import.
    fn refresh_list(&self, state: &mut State, latest: u64) {
        let imported = self
            .bridge
            .as_ref()
            .and_then(|bridge| bridge.imported())
            .unwrap_or_else(|| Arc::clone(&state.imported));
        let has_new_import = !Arc::ptr_eq(&imported, &state.imported);
        if state.revision.0 >= latest && !has_new_import {
            return;
        }

        let registry = self.components.cluster.raft.registry();
        let sequence_before = state.list.sequence;
        let listed: BTreeSet<ServiceName> = state.list.services().cloned().collect();
        let changed = registry
            .services()
            .filter(|service| service.revision() > state.revision)
            .map(|service| service.name());
        let removed = listed
            .iter()
            .filter(|name| registry.service(name).is_none());
        let mut outdated: BTreeSet<&ServiceName> = changed.chain(removed).collect();
        if has_new_import {
            outdated.extend(imported.keys().chain(state.imported.keys()));
        }
        outdated.retain(|name| self.can_read(name));

        for name in outdated {
            let view = registry.view(name);
            let imported = imported.get(name).map_or(&[][..], Vec::as_slice);
            let is_listed =
                !imported.is_empty() || view.as_ref().is_some_and(|view| self.should_list(view));
            state.list.set(
                name,
                is_listed.then(|| list::application(view.as_ref(), imported)),
            );
        }

        state.revision = registry.applied().revision();
        state.imported = imported;
        if state.list.sequence != sequence_before {
            state.encoded.clear();
        }
        if state.list.services().ne(&listed) {
            let services = state.list.services().cloned().collect();
            self.acks
                .set_listed(&self.components.callers.connected, self.audience, services);
        }
    }

    /// Returns whether a service is exported or has instances that registered through this API.
    fn should_list(&self, view: &ServiceView) -> bool {
        any_matches(&self.settings.export, &view.service)
            || view
                .instances
                .iter()
                .any(|instance| is_eureka_instance(instance))
    }

    fn can_read(&self, service: &ServiceName) -> bool {
        self.audience == Audience::Trusted || any_matches(&self.settings.plaintext, service)
    }
}

impl State {
    /// Builds the response, setting `fetch.sent` if it contains a list.
    fn respond(
        &mut self,
        fetch: &mut Fetch,
        target: &FetchTarget,
        format: Format,
        accepts_gzip: bool,
    ) -> Result<Response, Status> {
        let changes = fetch
            .cookie_sequence
            .and_then(|sequence| self.list.changes_since(sequence));
        let response = match target {
            FetchTarget::All => self.respond_with_list(None, format, accepts_gzip),
            FetchTarget::Delta if changes.is_some() => {
                self.respond_with_list(changes, format, accepts_gzip)
            }
            // No delta can be computed from the client's version, so send a mismatched hash to
            // trigger a full fetch.
            FetchTarget::Delta => {
                let version = u32::from(rand::random::<u16>());
                return document(format, "applications", &list::mismatched_delta(version));
            }
            FetchTarget::Application(service) => {
                let unknown = || Status::not_found(format!("application {service} not found"));
                let application = self.list.application(service).ok_or_else(unknown)?;
                document(format, "application", &application)
            }
            FetchTarget::Vip(service) => {
                let application = self.list.application(service);
                let list = list::applications(1, "", application.as_slice());
                document(format, "applications", &list)
            }
        }?;

        fetch.sent = Some(Version {
            sequence: self.list.sequence,
            revision: self.revision.0,
        });
        Ok(response)
    }

    /// Responds with a delta containing the given number of recent changes, or with the full list
    /// if `changes` is `None`.
    fn respond_with_list(
        &mut self,
        changes: Option<usize>,
        format: Format,
        accepts_gzip: bool,
    ) -> Result<Response, Status> {
        let is_large = changes.is_none_or(|count| count >= GZIP_CHANGES_MIN);
        let uses_gzip = accepts_gzip && is_large;
        let key = Encoding {
            changes,
            format,
            uses_gzip,
        };
        let body = match self.encoded.get(&key) {
            Some(body) => body.clone(),
            None => long_work::run_maybe_long(is_large, || encode(&self.list, key))?.into(),
        };

        if changes.is_none() || self.encoded.len() < CACHED_DELTAS_MAX {
            self.encoded.insert(key, body.clone());
        }

        let encoding = uses_gzip.then_some([(CONTENT_ENCODING, "gzip")]);
        Ok(([(CONTENT_TYPE, format.content_type())], encoding, body).into_response())
    }
}

/// Builds a response for a small document, without compression or caching.
pub(super) fn document(
    format: Format,
    root: &str,
    content: &impl Serialize,
) -> Result<Response, Status> {
    let mut body = Vec::new();
    format.write(root, content, &mut body)?;
    Ok(([(CONTENT_TYPE, format.content_type())], body).into_response())
}

fn accepts_gzip(headers: &HeaderMap) -> bool {
    headers
        .get(ACCEPT_ENCODING)
        .is_some_and(|value| value.to_str().is_ok_and(|value| value.contains("gzip")))
}

/// Returns the product name from `User-Agent`, such as `ReactorNetty`, or an empty string.
fn user_agent_product(headers: &HeaderMap) -> String {
    let agent = headers
        .get(USER_AGENT)
        .and_then(|value| value.to_str().ok());
    agent
        .unwrap_or_default()
        .chars()
        .take(PRODUCT_CHARS_MAX)
        .take_while(|c| c.is_ascii_alphanumeric() || *c == '-')
        .collect()
}

fn caller_name(client: &ClientConnection, product: &str) -> String {
    let host = client.address.ip().to_canonical();
    let location = match client.identity() {
        Some(identity) => format!("{identity} at {host}"),
        None => host.to_string(),
    };
    match product {
        "" => location,
        product => format!("{location}, {product}"),
    }
}

fn encode(list: &List, encoding: Encoding) -> io::Result<Vec<u8>> {
    let write = |output: &mut dyn Write| match (encoding.changes, encoding.format) {
        (Some(count), _) => list.write_delta(count, output),
        (None, Format::Json) => list.write_full(output),
        (None, Format::Xml) => list.write_xml(output),
    };

    let mut body = Vec::new();
    if encoding.uses_gzip {
        let mut gzip = BufWriter::new(GzEncoder::new(&mut body, Compression::new(GZIP_LEVEL)));
        write(&mut gzip)?;
        gzip.into_inner()?.finish()?;
    } else {
        write(&mut body)?;
    }
    Ok(body)
}

impl Cookie {
    /// Formats the cookie as a `Set-Cookie` header value.
    fn header_value(self) -> String {
        format!(
            "{COOKIE_PREFIX}{:x}.{:x}.{:x}; Path=/",
            self.caller, self.list, self.sequence
        )
    }

    fn from_headers(headers: &HeaderMap) -> Option<Cookie> {
        let mut pairs = headers
            .get_all(COOKIE)
            .iter()
            .flat_map(|value| value.to_str())
            .flat_map(|value| value.split(';'));
        let mut fields = pairs
            .find_map(|pair| pair.trim().strip_prefix(COOKIE_PREFIX))?
            .split('.');
        let mut next = || u64::from_str_radix(fields.next()?, 16).ok();
        Some(Cookie {
            caller: next()?,
            list: next()?,
            sequence: next()?,
        })
    }
}
