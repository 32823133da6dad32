//! Middleware that charges each tenant's requests to its [`Quota`].

use std::convert::Infallible;
use std::mem;
use std::sync::Arc;
use std::task::{Context, Poll};

use futures_util::TryFutureExt as _;
use futures_util::future::{BoxFuture, Either, MapErr};
use http::{Request, Response};
use http_body::Body as _;
use http_body_util::BodyExt as _;
use tonic::Status;
use tonic::body::Body;
use tower::Service;

use crate::auth::access::Access;
use crate::net::admission::connection::ClassifiedRequest;
use crate::net::admission::limits::{
    ACKS_SUBSCRIPTIONS, LONG_READ_WEIGHT, STREAM_SUBSCRIPTIONS, SUBSCRIPTION_BYTES, request_weight,
};
use crate::net::admission::methods::Kind;
use crate::net::admission::quota::{Permit, Quota, Resource};

#[derive(Clone)]
pub(super) struct ThrottleIdentity<S>(pub(super) S);

impl<S> Service<ClassifiedRequest<Body>> for ThrottleIdentity<S>
where
    S: Service<Request<Body>, Response = Response<Body>, Error = Infallible, Future: Send>,
    S: Clone + Send + 'static,
{
    type Response = Response<Body>;
    type Error = Status;
    type Future = Either<
        MapErr<S::Future, fn(Infallible) -> Status>,
        BoxFuture<'static, Result<Response<Body>, Status>>,
    >;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Status>> {
        self.0.poll_ready(context).map_err(never)
    }

    fn call(&mut self, call: ClassifiedRequest<Body>) -> Self::Future {
        // Probes are exempt from quotas. Clients without a certificate share one quota per host, so
        // another client on the probe's host could otherwise use it up.
        let quota = if call.method.access == Access::Probe {
            None
        } else {
            call.connection.quota.clone()
        };
        let Some(quota) = quota else {
            return Either::Left(self.0.call(call.request).map_err(never as fn(_) -> _));
        };

        // Take the service that was driven to readiness, since the clone may not be ready.
        let clone = self.0.clone();
        let inner = mem::replace(&mut self.0, clone);
        let response = throttle(inner, quota, call.method.kind, call.request);
        Either::Right(Box::pin(response))
    }
}

async fn throttle<S>(
    mut inner: S,
    quota: Arc<Quota>,
    kind: Kind,
    mut request: Request<Body>,
) -> Result<Response<Body>, Status>
where
    S: Service<Request<Body>, Response = Response<Body>, Error = Infallible>,
{
    // A unary request holds its permit until the response is ready. A stream holds its permit until
    // the stream closes.
    let (resource, amount) = match kind {
        Kind::Lookup | Kind::LongRead | Kind::Change | Kind::Peer => {
            let weight = request_weight(request.body().size_hint().lower() as usize);
            let _in_progress = Permit::acquire(&quota, Resource::Requests, weight)?;

            let _running = match kind {
                Kind::Change => quota.wait_to_run(weight).await,
                Kind::LongRead => quota.wait_to_run(LONG_READ_WEIGHT).await,
                _ => None,
            };
            return inner.call(request).await.map_err(never);
        }
        Kind::Subscription(_) | Kind::Stream => (Resource::Subscriptions, STREAM_SUBSCRIPTIONS),
        Kind::Follow => (Resource::Subscriptions, ACKS_SUBSCRIPTIONS),
        Kind::Keepalive => (Resource::KeepaliveStreams, 1),
    };

    // A stream also keeps its headers in memory, although ordinary ones are too small to count.
    let headers = request.headers().iter();
    let header_bytes: usize = headers
        .map(|(name, value)| name.as_str().len() + value.len())
        .sum();
    let permits = [
        Permit::acquire(&quota, resource, amount)?,
        Permit::acquire(
            &quota,
            Resource::Subscriptions,
            header_bytes / SUBSCRIPTION_BYTES,
        )?,
    ];

    // Pass the quota to the handler so that it can charge for the stream's subscriptions or leases.
    request.extensions_mut().insert(quota);
    let Ok(response) = inner.call(request).await;
    Ok(response.map(|body| {
        Body::new(body.map_frame(move |frame| {
            let _permits = &permits;
            frame
        }))
    }))
}

fn never(never: Infallible) -> Status {
    match never {}
}
