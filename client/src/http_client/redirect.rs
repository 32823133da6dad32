//! Follows redirects within a service.

use http::header::HOST;
use http::uri::Authority;
use http::{Request, Uri};
use reqwest::Body;
use tower_http::follow_redirect::policy::{Action, Attempt, Policy};

use crate::request_error::RequestError;

/// The same limit as reqwest's.
const REDIRECTS_MAX: usize = 10;

/// A redirect policy that stays within one service.
///
/// A redirect to another host is an error, because following it could leak credentials. Returning
/// the 3xx response would be misleading too: `error_for_status` would report success for a request
/// that was never processed.
#[derive(Clone)]
pub(super) struct SameServicePolicy {
    is_enabled: bool,
    followed: usize,
    service: Uri,
    /// The request's own `Host` header, which servers put into their redirects.
    virtual_host: Option<Authority>,
}

impl SameServicePolicy {
    pub(super) fn new(request: &Request<Body>, is_enabled: bool) -> Self {
        let host = request.headers().get(HOST);
        Self {
            is_enabled,
            followed: 0,
            service: request.uri().clone(),
            virtual_host: host.and_then(|host| host.as_bytes().try_into().ok()),
        }
    }
}

impl Policy<Body, RequestError> for SameServicePolicy {
    fn redirect(&mut self, attempt: &Attempt<'_>) -> Result<Action, RequestError> {
        if !self.is_enabled {
            return Ok(Action::Stop);
        }

        let from = self.service.host().unwrap_or_default();
        let to = attempt.location().host().unwrap_or_default();
        let alias = self.virtual_host.as_ref().map_or(from, Authority::host);
        if !to.eq_ignore_ascii_case(from) && !to.eq_ignore_ascii_case(alias) {
            return Err(RequestError::invalid(format!(
                "{from} redirected the request to another host, {to:?}; set \
                 HttpBuilder::follow_redirects(false) to handle redirects yourself"
            ))
            .with_url(&self.service));
        }

        self.followed += 1;
        if self.followed > REDIRECTS_MAX {
            return Err(RequestError::invalid(format!(
                "the request was redirected more than {REDIRECTS_MAX} times, most recently to {}",
                attempt.location().path()
            ))
            .with_url(&self.service));
        }
        Ok(Action::Follow)
    }

    fn on_request(&mut self, request: &mut Request<Body>) {
        if self.followed > 0 {
            *request.uri_mut() = to_service_uri(&self.service, request.uri());
        }
    }

    fn clone_body(&self, body: &Body) -> Option<Body> {
        let bytes = body.as_bytes()?;
        self.is_enabled.then(|| bytes.to_vec().into())
    }
}

/// Combines a redirect's path and query with the service's origin. The redirected request is then
/// load balanced like any other, using the port and TLS settings of whichever instance is picked.
pub(super) fn to_service_uri(service: &Uri, location: &Uri) -> Uri {
    let mut parts = service.clone().into_parts();
    parts.path_and_query = location.path_and_query().cloned();
    Uri::from_parts(parts).unwrap_or_else(|_| location.clone())
}
