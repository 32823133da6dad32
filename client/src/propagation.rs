//! Propagates headers from a server's incoming requests to its outgoing requests.
//!
//! This carries a routing header through a whole call chain, so that a tester reaches the new
//! release of every service with a matching rule. The [sticky](crate::sticky) routing bucket is
//! always propagated.
//!
//! ```no_run
//! # use trimtab_proto::demo::v1::catalog_server::{Catalog, CatalogServer};
//! use http::HeaderName;
//! use tonic::transport::Server;
//! use trimtab_client::propagation::PropagateLayer;
//!
//! # use trimtab_client::Instance;
//! # async fn serve(instance: Instance, items: impl Catalog)
//! # -> Result<(), Box<dyn std::error::Error>> {
//! let server = Server::builder()
//!     .layer(PropagateLayer::new([HeaderName::from_static("x-tester")]))
//!     .add_service(CatalogServer::new(items));
//! instance.serve(|incoming, stop| server.serve_with_incoming_shutdown(incoming, stop)).await?;
//! # Ok(())
//! # }
//! ```
//!
//! The headers are added to every request that the handler's task sends through a
//! [`Balancer`](crate::Balancer) or an [HTTP client](crate::http_client), unless the request
//! already sets them. To propagate them to other tasks, see [`Propagated`].
//!
//! Anyone can set these headers, so strip them from untrusted requests.

use std::sync::Arc;
use std::task::{Context, Poll};

use http::{HeaderMap, HeaderName, Request};
use tokio::task::futures::TaskLocalFuture;
use tower::{Layer, Service};
use trimtab_client_core::sticky::BUCKET_HEADER;

tokio::task_local! {
    static CURRENT: Propagated;
}

/// A tower layer that enables header propagation in a server, such as tonic or axum. See the
/// [module documentation](self).
#[derive(Debug, Clone)]
pub struct PropagateLayer {
    names: Arc<[HeaderName]>,
}

/// The middleware created by [`PropagateLayer`].
#[derive(Debug, Clone)]
pub struct Propagate<S> {
    names: Arc<[HeaderName]>,
    inner: S,
}

/// The headers being propagated. Use this to carry them into a spawned task or a response stream:
///
/// ```
/// # use trimtab_client::propagation::Propagated;
/// # async fn call_prices() {}
/// # async fn handler() {
/// tokio::spawn(Propagated::current().scope(call_prices()));
/// # }
/// ```
#[derive(Debug, Clone, Default)]
pub struct Propagated(HeaderMap);

// === impl PropagateLayer ===

impl PropagateLayer {
    /// Creates a layer that propagates the given headers, plus [`BUCKET_HEADER`].
    pub fn new(names: impl IntoIterator<Item = HeaderName>) -> Self {
        Self {
            names: names.into_iter().chain([BUCKET_HEADER]).collect(),
        }
    }
}

impl<S> Layer<S> for PropagateLayer {
    type Service = Propagate<S>;

    fn layer(&self, inner: S) -> Propagate<S> {
        Propagate {
            names: Arc::clone(&self.names),
            inner,
        }
    }
}

// === impl Propagate ===

impl<S: Service<Request<B>>, B> Service<Request<B>> for Propagate<S> {
    type Response = S::Response;
    type Error = S::Error;
    type Future = TaskLocalFuture<Propagated, S::Future>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.inner.poll_ready(cx)
    }

    fn call(&mut self, request: Request<B>) -> Self::Future {
        let mut headers = Propagated::default();
        copy_missing(self.names.iter(), request.headers(), &mut headers.0);
        // Set the scope for `call` too, since a proxy may start its outgoing request before the
        // future is polled.
        let response = CURRENT.sync_scope(headers.clone(), || self.inner.call(request));
        CURRENT.scope(headers, response)
    }
}

// === impl Propagated ===

impl Propagated {
    /// Returns the headers from the request being handled, or none outside a [`PropagateLayer`].
    pub fn current() -> Self {
        CURRENT.try_with(Self::clone).unwrap_or_default()
    }

    /// Runs `future`, adding these headers to any requests that it sends.
    pub fn scope<F: Future>(self, future: F) -> impl Future<Output = F::Output> {
        CURRENT.scope(self, future)
    }

    /// Returns the headers, so that you can add them to requests sent with another client.
    pub fn headers(&self) -> &HeaderMap {
        &self.0
    }

    pub(crate) fn add_current_to(headers: &mut HeaderMap) {
        // `try_with` only fails outside a scope, where there is nothing to propagate.
        let _ = CURRENT.try_with(|Self(current)| copy_missing(current.keys(), current, headers));
    }
}

/// Copies every value of each named header that isn't already present in `to`.
pub(crate) fn copy_missing<'a>(
    names: impl Iterator<Item = &'a HeaderName>,
    from: &HeaderMap,
    to: &mut HeaderMap,
) {
    for name in names {
        if !to.contains_key(name) {
            for value in from.get_all(name) {
                to.append(name, value.clone());
            }
        }
    }
}
