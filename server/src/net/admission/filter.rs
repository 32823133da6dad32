//! Middleware that rejects requests that fail a synchronous check.
//!
//! Unlike `tower::filter`, this preserves the error type.

use std::future::{Ready, ready};
use std::task::{Context, Poll};

use futures_util::future::Either;
use tonic::Status;
use tower::Service;

use crate::net::admission::connection::{ClassifiedRequest, Connection};
use crate::net::admission::methods::Method;

type Check = fn(&Connection, &Method, &http::Extensions) -> Result<(), Status>;

#[derive(Clone)]
pub(super) struct Filter<S> {
    inner: S,
    check: Check,
}

impl<S> Filter<S> {
    pub(super) fn new(inner: S, check: Check) -> Self {
        Filter { inner, check }
    }
}

impl<S: Service<ClassifiedRequest<B>, Error = Status>, B> Service<ClassifiedRequest<B>>
    for Filter<S>
{
    type Response = S::Response;
    type Error = Status;
    type Future = Either<S::Future, Ready<Result<S::Response, Status>>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Status>> {
        self.inner.poll_ready(context)
    }

    fn call(&mut self, call: ClassifiedRequest<B>) -> Self::Future {
        match (self.check)(&call.connection, call.method, call.request.extensions()) {
            Ok(()) => Either::Left(self.inner.call(call)),
            Err(status) => Either::Right(ready(Err(status))),
        }
    }
}
