//! Answers the polls of callers: the full list, or the delta since their cookie.

use std::collections::{BTreeSet, HashMap};
use std::io::{self, Write};
use std::sync::Arc;

use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use flate2::Compression;
use flate2::write::GzEncoder;
use http::HeaderMap;
use http::header::{
    ACCEPT_ENCODING, CACHE_CONTROL, CONTENT_ENCODING, CONTENT_TYPE, COOKIE, SET_COOKIE,
};
use http::request::Parts;
use tokio::sync::Mutex;
use tonic::Status;
use trimtab_registry::name::ServiceName;
use trimtab_registry::revision::Revision;

use super::bridge::{Bridge, Imported};
use super::first_minute::{FirstMinute, MINUTE};
use super::list::{self, List, WRONG_DELTA};
use super::mapping::is_of_eureka;
use crate::admission::http_error::HttpError;
use crate::auth::client_connection::ClientConnection;
use crate::callers::eureka::{Audience, CallerId, Fetch, Version};
use crate::config::eureka::{EurekaSettings, any_matches};
use crate::long_work;
use crate::replica::context::Context;

const COOKIE_PREFIX: &str = "trimtab-caller=";

/// A delta with fewer changes is not compressed.
const SMALL_DELTA: usize = 16;

/// The deltas of one version that are kept. Callers are at few different versions.
const KEPT_DELTAS_MAX: usize = 16;

/// The list of one audience. It is updated when a caller asks.
#[derive(Debug)]
pub(super) struct Feed {
    context: Context,
    audience: Audience,
    settings: EurekaSettings,
    bridge: Option<Arc<Bridge>>,
    first_minute: Arc<FirstMinute>,
    state: Mutex<State>,
}

#[derive(Debug)]
struct State {
    list: List,
    revision: Revision,
    imported: Arc<Imported>,
    /// The responses of this version, by the number of changes and by compression. `None`: the full
    /// list.
    encoded: HashMap<(Option<usize>, bool), Bytes>,
}

#[derive(Clone, Copy, Debug)]
struct Cookie {
    caller: u64,
    /// The list that the client got last, and its sequence number.
    list: u64,
    sequence: u64,
}

impl Feed {
    pub(super) fn new(
        context: Context,
        audience: Audience,
        settings: EurekaSettings,
        bridge: Option<Arc<Bridge>>,
        first_minute: Arc<FirstMinute>,
    ) -> Feed {
        let state = Mutex::new(State {
            list: List::new(rand::random()),
            revision: Revision(0),
            imported: Arc::default(),
            encoded: HashMap::new(),
        });
        Feed {
            context,
            audience,
            settings,
            bridge,
            first_minute,
            state,
        }
    }

    pub(super) async fn respond(&self, client: &ClientConnection, request: &Parts) -> Response {
        // Read before the lock, so that the requests that wait for it share one update.
        let newest = self.context.handle.registry().applied().index;
        let mut state = self.state.lock().await;
        self.update(&mut state, newest);

        let (path, returned) = (request.uri.path(), Cookie::of(&request.headers));
        let is_delta = path.ends_with("/delta");
        let mut fetch = Fetch {
            is_delta,
            has_list: is_delta || returned.is_some(),
            has_cache: !path.contains("/uncached/"),
            returned: returned
                .filter(|cookie| cookie.list == state.list.id)
                .map(|cookie| cookie.sequence),
            sent: None,
        };
        let accepts_gzip = request
            .headers
            .get(ACCEPT_ENCODING)
            .is_some_and(|value| value.to_str().is_ok_and(|value| value.contains("gzip")));
        let response = self
            .check(&fetch)
            .and_then(|()| state.respond(&mut fetch, accepts_gzip));
        // Otherwise a client without a list would look like a running caller from now on.
        if fetch.sent.is_none() && !fetch.has_list {
            return response.map_err(HttpError::from).into_response();
        }
        let mut cookie = returned.unwrap_or_else(|| Cookie {
            caller: rand::random(),
            list: 0,
            sequence: 0,
        });
        if let Some(sent) = fetch.sent {
            (cookie.list, cookie.sequence) = (state.list.id, sent.sequence);
        }
        let host = client.address.ip().to_canonical();
        let id = CallerId {
            number: cookie.caller,
            name: client.identity().map_or_else(
                || host.to_string(),
                |identity| format!("{identity} at {host}"),
            ),
        };
        self.context
            .callers
            .record_fetch(self.context.started.elapsed(), self.audience, id, fetch);
        let cookie = format!(
            "{COOKIE_PREFIX}{:x}.{:x}.{:x}; Path=/",
            cookie.caller, cookie.list, cookie.sequence
        );
        let headers = [
            (SET_COOKIE, cookie.as_str()),
            (CACHE_CONTROL, "no-store"),
            (CONTENT_TYPE, "application/json"),
        ];
        (headers, response.map_err(HttpError::from)).into_response()
    }

    /// After an error a client keeps its list, and tries another replica. Any list is better than
    /// none.
    fn check(&self, fetch: &Fetch) -> Result<(), Status> {
        self.context.require_caught_up()?;
        let awaits_bridge = || {
            self.context.started.elapsed() < MINUTE
                && self
                    .bridge
                    .as_ref()
                    .is_some_and(|bridge| bridge.imported().is_none())
        };
        let reason = if !fetch.has_list {
            return Ok(());
        } else if self.context.possibly_stale() {
            "this replica has no leader, so its list may be old"
        } else if fetch.returned.is_some() {
            return Ok(());
        } else if self.first_minute.is_running(&self.context) {
            "this cluster is new, and gives instances a minute to register"
        } else if awaits_bridge() {
            "this replica has not read the old Eureka yet"
        } else {
            return Ok(());
        };
        Err(Status::unavailable(format!("{reason}; keep the last list")))
    }

    fn update(&self, state: &mut State, newest: u64) {
        let imported = self
            .bridge
            .as_ref()
            .and_then(|bridge| bridge.imported())
            .unwrap_or_else(|| Arc::clone(&state.imported));
        let has_imported = !Arc::ptr_eq(&imported, &state.imported);
        if state.revision.0 >= newest && !has_imported {
            return;
        }
        let (registry, sequence) = (self.context.handle.registry(), state.list.sequence);
        let listed = BTreeSet::from_iter(state.list.services().cloned());
        let changed = registry
            .services()
            .filter(|service| service.revision() > state.revision)
            .map(|service| service.name());
        let ended = listed
            .iter()
            .filter(|name| registry.service(name).is_none());
        let bridged = imported
            .keys()
            .chain(state.imported.keys())
            .filter(|_| has_imported);
        for name in BTreeSet::from_iter(
            changed
                .chain(ended)
                .chain(bridged)
                .filter(|name| self.may_read(name)),
        ) {
            let (view, imported) = (
                registry.view(name),
                imported.get(name).map_or(&[][..], Vec::as_slice),
            );
            let is_listed = !imported.is_empty()
                || view.as_ref().is_some_and(|view| {
                    any_matches(&self.settings.export, name)
                        || view.instances.iter().any(|instance| is_of_eureka(instance))
                });
            state.list.set(
                name,
                is_listed.then(|| list::application(view.as_ref(), imported)),
            );
        }
        (state.revision, state.imported) = (registry.applied().revision(), imported);
        if state.list.sequence != sequence {
            state.encoded.clear();
        }
        if state.list.services().ne(&listed) {
            self.context
                .callers
                .set_listed(self.audience, state.list.services().cloned().collect());
        }
    }

    fn may_read(&self, service: &ServiceName) -> bool {
        self.audience == Audience::Trusted || any_matches(&self.settings.plain_text, service)
    }
}

impl State {
    /// Sets `fetch.sent`.
    fn respond(&mut self, fetch: &mut Fetch, accepts_gzip: bool) -> Result<Response, Status> {
        let changes = fetch
            .returned
            .filter(|_| fetch.is_delta)
            .and_then(|sequence| self.list.changes_since(sequence));
        if fetch.is_delta && changes.is_none() {
            return Ok(WRONG_DELTA.into_response());
        }
        let is_large = changes.is_none_or(|count| count >= SMALL_DELTA);
        let uses_gzip = accepts_gzip && is_large;
        let body = match self.encoded.get(&(changes, uses_gzip)) {
            Some(body) => body.clone(),
            None => long_work::run(is_large, || encode(&self.list, changes, uses_gzip))?.into(),
        };
        if changes.is_none() || self.encoded.len() < KEPT_DELTAS_MAX {
            self.encoded.insert((changes, uses_gzip), body.clone());
        }
        fetch.sent = Some(Version {
            sequence: self.list.sequence,
            revision: self.revision.0,
        });
        Ok((uses_gzip.then_some([(CONTENT_ENCODING, "gzip")]), body).into_response())
    }
}

fn encode(list: &List, changes: Option<usize>, uses_gzip: bool) -> io::Result<Vec<u8>> {
    let write = |output: &mut dyn Write| match changes {
        Some(count) => list.write_delta(count, output),
        None => list.write_full(output),
    };
    let mut body = Vec::new();
    if uses_gzip {
        let mut gzip = GzEncoder::new(&mut body, Compression::new(3));
        write(&mut gzip)?;
        gzip.finish()?;
    } else {
        write(&mut body)?;
    }
    Ok(body)
}

impl Cookie {
    fn of(headers: &HeaderMap) -> Option<Cookie> {
        let mut pairs = headers
            .get_all(COOKIE)
            .iter()
            .flat_map(|value| value.to_str())
            .flat_map(|value| value.split(';'));
        let mut parts = pairs
            .find_map(|pair| pair.trim().strip_prefix(COOKIE_PREFIX))?
            .split('.');
        let mut next = || u64::from_str_radix(parts.next()?, 16).ok();
        Some(Cookie {
            caller: next()?,
            list: next()?,
            sequence: next()?,
        })
    }
}
