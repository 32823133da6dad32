//! Passes headers of the request that a server handles on to the calls that it makes.
//!
//! So a tester's header reaches each service of a chain, and each service with a matching rule uses
//! its new release. The bucket of a [sticky](crate::sticky) call is always passed on.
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
//! The headers are added to each call through a [`Balancer`](crate::Balancer) or an
//! [HTTP client](crate::http_client) in the task of the handler. A header that the call
//! has already is not replaced. For other tasks, see [`Propagated`].
//!
//! Anyone can send a header. Remove these headers from the requests of untrusted clients.

use std::sync::Arc;
use std::task::{Context, Poll};

use http::{HeaderMap, HeaderName, Request};
use tokio::task::futures::TaskLocalFuture;
use tower::{Layer, Service};
use trimtab_client_core::sticky::BUCKET_HEADER;

tokio::task_local! {
    static CURRENT: Propagated;
}

/// A layer for servers, such as those of tonic and axum. See the [module](self).
#[derive(Debug, Clone)]
pub struct PropagateLayer {
    names: Arc<[HeaderName]>,
}

/// The service of [`PropagateLayer`].
#[derive(Debug, Clone)]
pub struct Propagate<S> {
    names: Arc<[HeaderName]>,
    inner: S,
}

/// The headers that are passed on. Use it to take them into another task, or into the stream of a
/// response:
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
    /// Passes on these headers, and [`BUCKET_HEADER`].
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
        // A proxy can make its call before the future is polled.
        let response = CURRENT.sync_scope(headers.clone(), || self.inner.call(request));
        CURRENT.scope(headers, response)
    }
}

// === impl Propagated ===

impl Propagated {
    /// The headers of the request that this task handles. Empty outside of a [`PropagateLayer`].
    pub fn current() -> Self {
        CURRENT.try_with(Self::clone).unwrap_or_default()
    }

    /// Adds these headers to the calls that `future` makes.
    pub fn scope<F: Future>(self, future: F) -> impl Future<Output = F::Output> {
        CURRENT.scope(self, future)
    }

    /// The headers, for calls that do not use this crate.
    pub fn headers(&self) -> &HeaderMap {
        &self.0
    }

    pub(crate) fn add_current_to(headers: &mut HeaderMap) {
        // Fails outside of a scope, where there is nothing to add.
        let _ = CURRENT.try_with(|Self(current)| copy_missing(current.keys(), current, headers));
    }
}

/// Copies all values of the headers with these names, unless `to` has the header.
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
