//! The tower service that turns an HTTP request into a call of the service in its URL.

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
use crate::error::Error;
use crate::propagation::copy_missing;
use crate::service::ServiceChannel;

/// The host of a service is its name with this suffix, as in Trimtab's DNS.
const SUFFIX: &str = ".trimtab";

/// Sends requests for `http://SERVICE.trimtab/…` to instances of that service. Cheap to clone.
///
/// Any other URL is an [`Error::Invalid`]. The settings of the client decide the version of HTTP,
/// so a proxy can pass on the requests that it receives. The service is always ready, and follows
/// no redirects.
///
/// A request can have a [`Deadline`](crate::Deadline), [`Idempotent`](crate::Idempotent) and a
/// [`StickyKey`](crate::sticky::StickyKey) in its extensions. Its response has a
/// [`PickInfo`](crate::PickInfo).
#[derive(Debug, Clone)]
pub struct HttpService {
    shared: Arc<Shared>,
}

#[derive(Debug)]
struct Shared {
    settings: Settings,
    /// The targets by the name of their service. A client watches at most 1,024 services.
    targets: RwLock<HashMap<String, Target>>,
}

/// What applies to the requests for all services.
#[derive(Debug, Clone)]
pub(super) struct Settings {
    pub(super) client: Arc<ClientInner>,
    pub(super) timeout: Option<Duration>,
    pub(super) headers: HeaderMap,
    pub(super) uses_http2: bool,
    pub(super) tcp_user_timeout: Option<Duration>,
}

/// A service, with the settings of its calls.
#[derive(Debug, Clone)]
struct Target {
    channel: Arc<ServiceChannel>,
    options: CallOptions,
}

type ResponseFuture = BoxFuture<'static, Result<Response<ResponseBody>, Error>>;

// === impl HttpService ===

impl HttpService {
    pub(super) fn new(settings: Settings, services: &[BalancerBuilder]) -> Result<Self, Error> {
        let mut targets = HashMap::new();
        for builder in services {
            let name = &builder.service;
            let target = settings.target(builder)?;
            if targets.insert(name.clone(), target).is_some() {
                return Err(Error::invalid(format!(
                    "HttpBuilder::service names {name} twice; give all its settings at once"
                )));
            }
        }

        let targets = RwLock::new(targets);
        Ok(Self {
            shared: Arc::new(Shared { settings, targets }),
        })
    }

    /// Starts a call. `timeout` replaces the time limit of the service.
    pub(super) fn send(
        &self,
        mut request: Request<Body>,
        timeout: Option<Duration>,
    ) -> ResponseFuture {
        let target = self
            .prepare(&mut request)
            .and_then(|()| self.target(request.uri()));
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

    /// The time limit of requests for this URL.
    #[cfg(feature = "reqwest")]
    pub(super) fn timeout(&self, uri: &Uri) -> Result<Option<Duration>, Error> {
        Ok(self.target(uri)?.options.timeout)
    }

    /// The version of HTTP that all requests use.
    pub(super) fn version(&self) -> Version {
        if self.shared.settings.uses_http2 {
            Version::HTTP_2
        } else {
            Version::HTTP_11
        }
    }

    /// Sets the version and the headers of a request.
    fn prepare(&self, request: &mut Request<Body>) -> Result<(), Error> {
        let settings = &self.shared.settings;
        if settings.uses_http2 && request.headers().contains_key(UPGRADE) {
            return Err(Error::invalid(
                "an upgrade needs HTTP/1.1; use a client without http2_prior_knowledge",
            ));
        }
        *request.version_mut() = self.version();

        copy_missing(
            settings.headers.keys(),
            &settings.headers,
            request.headers_mut(),
        );

        // A call reads the start of the body to see whether it can be sent twice. After that,
        // hyper no longer knows its length and would send it in chunks, which some servers refuse.
        // So the length is put into the header now.
        if let Some(length @ 1..) = request.body().size_hint().exact() {
            request
                .headers_mut()
                .entry(CONTENT_LENGTH)
                .or_insert_with(|| length.into());
        }
        Ok(())
    }

    /// Returns the service of a URL, and starts to watch it at its first request.
    fn target(&self, uri: &Uri) -> Result<Target, Error> {
        let Shared { settings, targets } = &*self.shared;
        let name = service_name(uri)?;
        if let Some(target) = targets.read().get(&name) {
            return Ok(target.clone());
        }

        let builder = BalancerBuilder::new(Arc::clone(&settings.client), name.clone());
        let target = settings.target(&builder)?;
        Ok(targets.write().entry(name).or_insert(target).clone())
    }
}

impl<B> Service<Request<B>> for HttpService
where
    B: http_body::Body<Data = Bytes> + Send + 'static,
    B::Error: Into<BoxError>,
{
    type Response = Response<ResponseBody>;
    type Error = Error;
    type Future = ResponseFuture;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Error>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<B>) -> Self::Future {
        self.send(request.map(Body::new), None)
    }
}

// === impl Settings ===

impl Settings {
    fn target(&self, builder: &BalancerBuilder) -> Result<Target, Error> {
        let channel = if self.uses_http2 {
            builder.http2_channel()?
        } else if builder.keepalive.is_some() {
            return Err(Error::invalid(format!(
                "keepalive_time of {} needs HTTP/2; remove it, or set http2_prior_knowledge",
                builder.service
            )));
        } else {
            builder.channel(Protocol::Http1 {
                tcp_user_timeout: self.tcp_user_timeout,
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

/// Returns the service that a lowercase host names, if any.
pub(super) fn service_from_host(host: &str) -> Option<&str> {
    host.trim_end_matches('.').strip_suffix(SUFFIX)
}

/// Returns the service of a URL, in lower case. The errors name only the host, because the rest of
/// a URL can contain a secret.
fn service_name(uri: &Uri) -> Result<String, Error> {
    let mut host = uri.host().unwrap_or_default().to_ascii_lowercase();
    let length = service_from_host(&host).map_or(0, str::len);

    let problem = if length == 0 {
        "it is no service; write http://SERVICE.trimtab/, and use another client for other hosts"
    } else if uri.scheme() != Some(&Scheme::HTTP) {
        "write http://, also for a WebSocket or TLS. The registry decides about TLS, and \
         BalancerBuilder::identity can require it"
    } else if uri
        .authority()
        .is_some_and(|authority| authority.as_str().len() > host.len())
    {
        "the URL has a port or a user; remove it, because each instance has registered its port"
    } else {
        host.truncate(length);
        return Ok(host);
    };
    Err(Error::invalid(format!(
        "cannot call the host {host:?}: {problem}"
    )))
}
