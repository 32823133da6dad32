//! A tower service that routes each HTTP request to the service named in its URL.

use std::collections::HashMap;
use std::future::ready;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use http::header::{CONTENT_LENGTH, UPGRADE};
use http::uri::Scheme;
use http::{HeaderMap, Request, Response, Uri, Version};
use http_body::Body as _;
use parking_lot::RwLock;
use tonic::body::Body;
use tower::{BoxError, Service};

use crate::balancer::BalancerBuilder;
use crate::call::response_body::ResponseBody;
use crate::call::{CallOptions, call};
use crate::client_inner::ClientInner;
use crate::endpoint::context::Protocol;
use crate::endpoint::http2::Http2Settings;
use crate::error::Error;
use crate::propagation::copy_missing;
use crate::request_error::RequestError;
use crate::service::ServiceChannel;

/// Hostname suffix for services. Matches Trimtab's DNS interface.
const SUFFIX: &str = ".trimtab";

/// Sends requests for `http://SERVICE.trimtab/…` to that service's instances. Cheap to clone.
///
/// Any other URL fails as [`Invalid`](crate::RequestErrorKind::Invalid). The HTTP version comes
/// from the client's settings rather than the request, so a proxy can forward incoming requests as
/// they are. This service is always ready and doesn't follow redirects.
///
/// Requests support the [`Deadline`](crate::Deadline), [`Idempotent`](crate::Idempotent) and
/// [`StickyKey`](crate::sticky::StickyKey) extensions. Responses include a
/// [`PickInfo`](crate::PickInfo) extension.
#[derive(Debug, Clone)]
pub struct HttpService {
    shared: Arc<Shared>,
}

#[derive(Debug)]
struct Shared {
    settings: Settings,
    /// Keyed by service name, and bounded by the client's limit of 1,024 watched services.
    targets: RwLock<HashMap<String, Target>>,
}

/// Settings shared by all services.
#[derive(Debug, Clone)]
pub(super) struct Settings {
    pub(super) client: Arc<ClientInner>,
    pub(super) timeout: Option<Duration>,
    pub(super) headers: HeaderMap,
    pub(super) uses_http2: bool,
    pub(super) tcp_user_timeout: Option<Duration>,
    pub(super) pool_idle_timeout: Duration,
}

/// A service's channel and request options.
#[derive(Debug, Clone)]
struct Target {
    channel: Arc<ServiceChannel>,
    options: CallOptions,
}

type ResponseFuture = BoxFuture<'static, Result<Response<ResponseBody>, RequestError>>;

// === impl HttpService ===

impl HttpService {
    pub(super) fn new(settings: Settings, services: &[BalancerBuilder]) -> Result<Self, Error> {
        let mut targets = HashMap::new();
        for builder in services {
            let name = &builder.service;
            let target = settings.build_target(builder)?;
            if targets.insert(name.clone(), target).is_some() {
                return Err(Error::invalid(format!(
                    "service {name} is configured twice; combine its settings in one \
                     HttpBuilder::service call"
                )));
            }
        }

        let targets = RwLock::new(targets);
        Ok(Self {
            shared: Arc::new(Shared { settings, targets }),
        })
    }

    /// Sends a request. If set, `timeout` overrides the service's timeout.
    pub(super) fn send(
        &self,
        mut request: Request<Body>,
        timeout: Option<Duration>,
    ) -> ResponseFuture {
        let target = self
            .prepare(&mut request)
            .and_then(|()| self.get_or_create_target(request.uri()));
        match target {
            Ok(Target {
                channel,
                mut options,
            }) => {
                options.timeout = timeout.or(options.timeout);
                Box::pin(call(channel, options, request))
            }
            Err(error) => Box::pin(ready(Err(error))),
        }
    }

    /// Returns the timeout for the service in `uri`.
    #[cfg(feature = "reqwest")]
    pub(super) fn timeout(&self, uri: &Uri) -> Result<Option<Duration>, RequestError> {
        Ok(self.get_or_create_target(uri)?.options.timeout)
    }

    /// Returns the HTTP version used for all requests.
    pub(super) fn version(&self) -> Version {
        if self.shared.settings.uses_http2 {
            Version::HTTP_2
        } else {
            Version::HTTP_11
        }
    }

    /// Applies the client's HTTP version and default headers to a request.
    fn prepare(&self, request: &mut Request<Body>) -> Result<(), RequestError> {
        let settings = &self.shared.settings;
        if settings.uses_http2 && request.headers().contains_key(UPGRADE) {
            return Err(RequestError::invalid(
                "upgrade requests require HTTP/1.1; use a client without http2_prior_knowledge",
            ));
        }
        *request.version_mut() = self.version();

        copy_missing(
            settings.headers.keys(),
            &settings.headers,
            request.headers_mut(),
        );

        // Set `Content-Length` while the body still has its size hint. The hint is lost when we
        // later check whether the body can be replayed. With no length, hyper would use chunked
        // encoding, which some servers reject.
        if let Some(length @ 1..) = request.body().size_hint().exact() {
            request
                .headers_mut()
                .entry(CONTENT_LENGTH)
                .or_insert_with(|| length.into());
        }
        Ok(())
    }

    /// Returns the target for a URL, starting a watch on first use.
    fn get_or_create_target(&self, uri: &Uri) -> Result<Target, RequestError> {
        let Shared { settings, targets } = &*self.shared;
        let name = service_name(uri)?;
        if let Some(target) = targets.read().get(&name) {
            return Ok(target.clone());
        }

        let builder = BalancerBuilder::new(Arc::clone(&settings.client), name.clone());
        let target = settings
            .build_target(&builder)
            .map_err(RequestError::invalid)?;
        Ok(targets.write().entry(name).or_insert(target).clone())
    }
}

impl<B> Service<Request<B>> for HttpService
where
    B: http_body::Body<Data = Bytes> + Send + 'static,
    B::Error: Into<BoxError>,
{
    type Response = Response<ResponseBody>;
    type Error = RequestError;
    type Future = ResponseFuture;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), RequestError>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<B>) -> Self::Future {
        self.send(request.map(Body::new), None)
    }
}

// === impl Settings ===

impl Settings {
    fn build_target(&self, builder: &BalancerBuilder) -> Result<Target, Error> {
        let channel = if self.uses_http2 {
            builder.http2_channel()?
        } else if builder.http2 != Http2Settings::default() {
            return Err(Error::invalid(format!(
                "the keepalive and window settings for {} require HTTP/2; remove them, or set \
                 http2_prior_knowledge",
                builder.service
            )));
        } else {
            builder.channel(Protocol::Http1 {
                tcp_user_timeout: self.tcp_user_timeout,
                idle_timeout: self.pool_idle_timeout,
            })?
        };

        let mut options = builder.options.clone();
        options.timeout = options.timeout.or(self.timeout);
        if !builder.has_trust_setting {
            options.is_untrusted = true;
        }
        Ok(Target { channel, options })
    }
}

/// Extracts the service name from a lowercase `SERVICE.trimtab` host.
pub(super) fn service_from_host(host: &str) -> Option<&str> {
    host.trim_end_matches('.').strip_suffix(SUFFIX)
}

/// Returns the lowercase service name from a URL.
///
/// Errors include only the host, because the rest of the URL may contain secrets.
fn service_name(uri: &Uri) -> Result<String, RequestError> {
    let mut host = uri.host().unwrap_or_default().to_ascii_lowercase();
    let invalid =
        |problem: &str| RequestError::invalid(format!("invalid URL for host {host:?}: {problem}"));

    let name_length = service_from_host(&host).map_or(0, str::len);
    if name_length == 0 {
        return Err(invalid(
            "not a Trimtab service; use http://SERVICE.trimtab/, or another client for other hosts",
        ));
    }

    if uri.scheme() != Some(&Scheme::HTTP) {
        return Err(invalid(
            "the scheme must be http://, even for WebSockets and TLS; TLS is used automatically \
             for instances that serve it, or can be required with BalancerBuilder::identity",
        ));
    }

    let has_port_or_user = uri
        .authority()
        .is_some_and(|authority| authority.as_str().len() > host.len());
    if has_port_or_user {
        return Err(invalid(
            "the URL must not include a port or user; each instance's port comes from the registry",
        ));
    }

    host.truncate(name_length);
    Ok(host)
}
