//! A tower layer for HTTP clients: `http://catalog.trimtab/…` goes to an endpoint of `catalog`.
//!
//! Put it around a client that takes [`http::Request`]s and connects to the authority of their URI,
//! such as the client of hyper-util. Any version of HTTP works. The client keeps its own
//! connections. This crate only replaces the authority.
//!
//! ```no_run
//! # use trimtab_client::Client;
//! use trimtab_client::layer::ResolveLayer;
//! use tower::{Layer, Service, ServiceExt};
//!
//! # async fn caller<S>(client: Client, http: S) -> Result<(), tower::BoxError>
//! # where
//! #     S: Service<http::Request<String>, Response = http::Response<String>>
//! #         + Clone + Send + 'static,
//! #     S::Error: Into<tower::BoxError> + Send,
//! #     S::Future: Send,
//! # {
//! let http = ResolveLayer::new(client).layer(http);
//! let request = http::Request::get("http://catalog.trimtab/items/7").body(String::new())?;
//! let response = http.oneshot(request).await?;
//! # Ok(())
//! # }
//! ```

use std::collections::HashMap;
use std::fmt;
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use http::uri::Scheme;
use http::{HeaderMap, Request, Response, StatusCode, Uri};
use http_body::{Body, Frame, SizeHint};
use parking_lot::Mutex;
use tower::{BoxError, Layer, Service};
use trimtab_client_core::sticky::Affinity;

use crate::balancer::BalancerBuilder;
use crate::call::PickInfo;
use crate::call::classify::{self, is_grpc, outcome_of_error};
use crate::client::Client;
use crate::endpoint::Outcome;
use crate::endpoint_picker::{EndpointPicker, PickedEndpoint};
use crate::error::Error;
use crate::propagation::Propagated;

/// The default suffix of hosts that are services.
const SUFFIX: &str = "trimtab";

/// Wraps an HTTP client in a [`Resolve`].
#[derive(Clone)]
pub struct ResolveLayer {
    names: Arc<Names>,
}

/// An HTTP client that sends requests for `http://SERVICE.trimtab/` to an endpoint of that service.
/// Other requests are not changed.
///
/// Session affinity works as with a [`Balancer`](crate::Balancer): put a
/// [`StickyKey`](crate::sticky::StickyKey) or a [`Bucket`](crate::sticky::Bucket) into the
/// extensions of the request. The response has a [`PickInfo`] in its extensions.
///
/// If the instance registered that it serves TLS, the scheme becomes `https`. The HTTP client then
/// verifies the host of its address, not its identity.
///
/// Status codes from 500 count for the ejection of the endpoint. When the client of hyper-util, or
/// a client built on it such as reqwest, cannot connect, the endpoint gets no requests until a
/// connection succeeds. Other errors eject nothing, but they are reported as failed calls. So is a
/// request that hangs.
///
/// The request counts as in flight until its [`ResponseBody`] has ended. This layer does not retry.
/// If you put a retry layer around it, an endpoint is picked for each attempt.
#[derive(Debug, Clone)]
pub struct Resolve<S> {
    names: Arc<Names>,
    inner: S,
}

/// The body of a response. The request is in flight until the body has ended or is dropped.
///
/// After `101 Switching Protocols`, the request is in flight until the body is dropped. Keep the
/// body as long as the upgraded connection.
#[derive(Debug)]
pub struct ResponseBody<B> {
    inner: Pin<Box<B>>,
    /// `None` when the request has ended, or was not for a service.
    endpoint: Option<PickedEndpoint>,
    /// The outcome that the head of the response has decided.
    outcome: Option<Outcome>,
    is_grpc: bool,
    is_upgrade: bool,
}

/// Changes the settings of a service.
type Configure = Arc<dyn Fn(BalancerBuilder) -> BalancerBuilder + Send + Sync>;

/// Knows which hosts are services, and has their pickers.
struct Names {
    client: Client,
    suffix: String,
    configure: Configure,
    /// By service. A client watches at most 1,024 services.
    pickers: Mutex<HashMap<String, EndpointPicker>>,
}

// === impl ResolveLayer ===

impl ResolveLayer {
    /// Creates a layer that treats hosts with the suffix `.trimtab` as services.
    pub fn new(client: Client) -> Self {
        Self::build(client, SUFFIX.to_owned(), Arc::new(|service| service))
    }

    /// Uses another suffix than `trimtab`.
    #[must_use]
    pub fn suffix(self, suffix: &str) -> Self {
        let suffix = suffix.trim_start_matches('.').to_ascii_lowercase();
        let configure = Arc::clone(&self.names.configure);
        Self::build(self.names.client.clone(), suffix, configure)
    }

    /// Sets options for all services, for example [`BalancerBuilder::wait_for_ready`].
    #[must_use]
    pub fn with(
        self,
        configure: impl Fn(BalancerBuilder) -> BalancerBuilder + Send + Sync + 'static,
    ) -> Self {
        let (client, suffix) = (self.names.client.clone(), self.names.suffix.clone());
        Self::build(client, suffix, Arc::new(configure))
    }

    fn build(client: Client, suffix: String, configure: Configure) -> Self {
        Self {
            names: Arc::new(Names {
                client,
                suffix,
                configure,
                pickers: Mutex::default(),
            }),
        }
    }
}

impl<S> Layer<S> for ResolveLayer {
    type Service = Resolve<S>;

    fn layer(&self, inner: S) -> Resolve<S> {
        Resolve {
            names: Arc::clone(&self.names),
            inner,
        }
    }
}

impl fmt::Debug for ResolveLayer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("ResolveLayer").field(&self.names).finish()
    }
}

// === impl Resolve ===

impl<S, B, R> Service<Request<B>> for Resolve<S>
where
    S: Service<Request<B>, Response = Response<R>> + Clone + Send + 'static,
    S::Error: Into<BoxError>,
    S::Future: Send,
    B: Send + 'static,
    R: Body,
{
    type Response = Response<ResponseBody<R>>;
    type Error = BoxError;
    type Future = Pin<Box<dyn Future<Output = Result<Self::Response, BoxError>> + Send>>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), BoxError>> {
        self.inner.poll_ready(cx).map_err(Into::into)
    }

    fn call(&mut self, request: Request<B>) -> Self::Future {
        // The clone has not been polled ready, so call the original.
        let next = self.inner.clone();
        let mut inner = std::mem::replace(&mut self.inner, next);
        let names = Arc::clone(&self.names);
        Box::pin(async move {
            let Some(service) = names.service_of(request.uri()) else {
                let response = inner.call(request).await.map_err(Into::into)?;
                return Ok(ResponseBody::wrap(response, None));
            };
            let picker = names.picker(&service).await?;
            let (mut head, body) = request.into_parts();
            Propagated::add_current_to(&mut head.headers);
            let picked = picker.pick_with(Some(&head), &Affinity::of(&head)).await?;
            if let Some(bucket) = picked.bucket() {
                bucket.write_to(&mut head.headers);
            }
            head.uri = at(head.uri, &picked)?;
            match inner.call(Request::from_parts(head, body)).await {
                Ok(response) => Ok(answered(picked, response)),
                Err(error) => {
                    let error = error.into();
                    if is_connect_error(&*error) {
                        picked.unreachable();
                    } else {
                        let of_hyper = cause::<hyper::Error>(&*error).map(outcome_of_error);
                        picked.end(of_hyper.unwrap_or(Outcome::ConnectionLost));
                    }
                    Err(error)
                }
            }
        })
    }
}

fn answered<R: Body>(
    picked: PickedEndpoint,
    mut response: Response<R>,
) -> Response<ResponseBody<R>> {
    response.extensions_mut().insert(PickInfo {
        group: picked.group().into(),
        instance_id: picked.instance_id().into(),
        revision: picked.revision(),
    });
    ResponseBody::wrap(response, Some(picked))
}

/// Whether the HTTP client could not connect.
fn is_connect_error(error: &(dyn std::error::Error + 'static)) -> bool {
    cause(error).is_some_and(hyper_util::client::legacy::Error::is_connect)
}

/// Finds an error of this type among an error and its causes.
fn cause<'a, E: std::error::Error + 'static>(
    error: &'a (dyn std::error::Error + 'static),
) -> Option<&'a E> {
    let mut causes = std::iter::successors(Some(error), |error| error.source());
    causes.find_map(|cause| cause.downcast_ref())
}

/// Returns the URI with the address of an endpoint.
fn at(uri: Uri, endpoint: &PickedEndpoint) -> Result<Uri, BoxError> {
    let mut parts = uri.into_parts();
    parts.authority = Some(endpoint.address().parse()?);
    match endpoint.tls_identity() {
        Some(_) => parts.scheme = Some(Scheme::HTTPS),
        None => drop(parts.scheme.get_or_insert(Scheme::HTTP)),
    }
    Ok(Uri::from_parts(parts)?)
}

// === impl ResponseBody ===

impl<B: Body> ResponseBody<B> {
    fn wrap(response: Response<B>, mut endpoint: Option<PickedEndpoint>) -> Response<Self> {
        let (head, inner) = response.into_parts();
        let (status, outcome) = classify::of_head(head.status, &head.headers, None);
        if let Some(endpoint) = &mut endpoint {
            endpoint.call().status = status;
            endpoint.response_started(outcome);
            endpoint.sample_response(&head);
        }
        let mut body = Self {
            inner: Box::pin(inner),
            endpoint,
            outcome,
            is_grpc: is_grpc(&head.headers),
            is_upgrade: head.status == StatusCode::SWITCHING_PROTOCOLS,
        };
        if body.inner.is_end_stream() {
            body.complete(None);
        }
        Response::from_parts(head, body)
    }

    fn complete(&mut self, trailers: Option<&HeaderMap>) {
        if let Some(call) = self.endpoint.as_mut().map(PickedEndpoint::call) {
            call.end_body();
            let (status, outcome) = classify::of_end(call.status, trailers, self.is_grpc, None);
            if self.outcome.is_none() {
                call.status = status;
            }
            self.end(outcome);
        }
    }

    /// Ends the request, unless it continues on an upgraded connection.
    fn end(&mut self, outcome: Outcome) {
        if let Some(endpoint) = self.endpoint.take_if(|_| !self.is_upgrade) {
            endpoint.end(self.outcome.unwrap_or(outcome));
        }
    }
}

impl<B: Body> Body for ResponseBody<B> {
    type Data = B::Data;
    type Error = B::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<B::Data>, B::Error>>> {
        let frame = ready!(self.inner.as_mut().poll_frame(cx));
        if let (Some(Ok(frame)), Some(endpoint)) = (&frame, &mut self.endpoint)
            && let Some(data) = frame.data_ref()
        {
            endpoint.call().add_body(data);
        }
        match &frame {
            Some(Ok(frame)) if frame.is_data() && !self.inner.is_end_stream() => {}
            Some(Ok(frame)) => self.complete(frame.trailers_ref()),
            None => self.complete(None),
            Some(Err(_)) => self.end(Outcome::ConnectionLost),
        }
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.inner.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.inner.size_hint()
    }
}

// === impl Names ===

impl Names {
    /// Returns the service of a request, if its host has the suffix.
    fn service_of(&self, uri: &Uri) -> Option<String> {
        let host = uri.host()?.to_ascii_lowercase();
        let service = host.strip_suffix(&self.suffix)?.strip_suffix('.')?;
        (!service.is_empty()).then(|| service.to_owned())
    }

    async fn picker(&self, service: &str) -> Result<EndpointPicker, Error> {
        if let Some(picker) = self.pickers().get(service) {
            return Ok(picker.clone());
        }
        let picker = (self.configure)(self.client.service(service)).build_picker();
        let picker = picker.await?;
        let mut pickers = self.pickers();
        Ok(pickers.entry(service.to_owned()).or_insert(picker).clone())
    }

    fn pickers(&self) -> parking_lot::MutexGuard<'_, HashMap<String, EndpointPicker>> {
        self.pickers.lock()
    }
}

impl fmt::Debug for Names {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Names")
            .field("suffix", &self.suffix)
            .finish_non_exhaustive()
    }
}
