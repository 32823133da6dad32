//! The outermost layer: finds the method of a request, opens its span, and always responds.

use std::convert::Infallible;
use std::future::{Ready, ready};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{self, Context, Poll};

use futures_util::future::Either;
use http::{Request, Response, StatusCode};
use tonic::body::Body;
use tonic::{Code, Status};
use tower::Service;
use tracing::instrument::Instrumented;
use tracing::{Instrument as _, debug, debug_span};

use crate::admission::connection::{Call, Connection};
use crate::admission::limits::HEADERS_MAX;
use crate::admission::methods::Method;
use crate::admission::refusal::Refusal;
use crate::admission::response_body::ResponseBody;

/// How a client is told that its request is refused.
#[derive(Clone, Copy, Debug)]
pub(crate) enum ErrorFormat {
    Grpc,
    Http,
}

#[derive(Clone)]
pub(super) struct Respond<S> {
    inner: S,
    connection: Arc<Connection>,
    format: ErrorFormat,
}

pub(super) struct ResponseFuture<F> {
    result: Either<F, Ready<Result<Response<Body>, Status>>>,
    connection: Arc<Connection>,
    format: ErrorFormat,
    is_essential: bool,
}

impl<S> Respond<S> {
    pub(super) fn new(inner: S, connection: Arc<Connection>, format: ErrorFormat) -> Self {
        Respond {
            inner,
            connection,
            format,
        }
    }
}

impl<S, B> Service<Request<B>> for Respond<S>
where
    S: Service<Call<B>, Response = Response<Body>, Error = Status, Future: Unpin>,
{
    type Response = Response<ResponseBody>;
    type Error = Infallible;
    type Future = Instrumented<ResponseFuture<S::Future>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        // The layers refuse requests, not readiness.
        self.inner.poll_ready(context).map(|_| Ok(()))
    }

    fn call(&mut self, mut request: Request<B>) -> Self::Future {
        let client = &self.connection.client;
        let method = classify(&request);
        // The fields are evaluated only if the span is enabled.
        let span = debug_span!(
            "request",
            method = method.ok().map(Method::name),
            client = client.name_and_address(),
        );
        request.extensions_mut().insert(Arc::clone(client));
        let result = span.in_scope(|| match method {
            Ok(method) => Either::Left(self.inner.call(Call {
                connection: Arc::clone(&self.connection),
                method,
                request,
            })),
            Err(refusal) => Either::Right(ready(Err(refusal.into()))),
        });
        let response = ResponseFuture {
            result,
            connection: Arc::clone(&self.connection),
            format: self.format,
            is_essential: method.is_ok_and(Method::is_essential) || client.is_privileged(),
        };
        response.instrument(span)
    }
}

impl<F: Future<Output = Result<Response<Body>, Status>> + Unpin> Future for ResponseFuture<F> {
    type Output = Result<Response<ResponseBody>, Infallible>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let result = task::ready!(Pin::new(&mut self.result).poll(context));
        let refusals = &self.connection.admission.refusals;
        let response = match (result, self.format) {
            (Ok(response), _) => response,
            (Err(status), ErrorFormat::Grpc) => status.into_http(),
            (Err(status), ErrorFormat::Http) => {
                refusals.count_status(status.code(), status.metadata().as_ref());
                http_error(&status)
            }
        };
        refusals.count_grpc(response.headers());
        debug!(
            error = response.extensions().get().map(Status::message),
            "responding"
        );
        let connection = Arc::clone(&self.connection);
        let response = response.map(|body| ResponseBody::new(body, connection, self.is_essential));
        Poll::Ready(Ok(response))
    }
}

fn classify<B>(request: &Request<B>) -> Result<&'static Method, Refusal> {
    if request.headers().len() > HEADERS_MAX {
        return Err(Refusal::TooManyHeaders);
    }
    Method::find(request.uri().path()).ok_or(Refusal::UnknownMethod)
}

fn http_error(status: &Status) -> Response<Body> {
    let mut response = Response::new(Body::new(format!("{}\n", status.message())));
    *response.status_mut() = match status.code() {
        Code::Unimplemented => StatusCode::NOT_FOUND,
        Code::PermissionDenied => StatusCode::FORBIDDEN,
        Code::ResourceExhausted => StatusCode::TOO_MANY_REQUESTS,
        Code::Unavailable => StatusCode::SERVICE_UNAVAILABLE,
        _ => StatusCode::BAD_REQUEST,
    };
    response
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn request_with_many_headers_or_an_unknown_path_is_refused() {
        let refusal = |path: &str, headers: usize| {
            let request = (0..headers).fold(Request::get(path), |request, number| {
                request.header(format!("x-{number}"), "1")
            });
            classify(&request.body(()).expect("a request")).err()
        };
        assert_eq!(refusal("/metrics", HEADERS_MAX), None);
        let too_many = refusal("/metrics", HEADERS_MAX + 1);
        assert_eq!(too_many, Some(Refusal::TooManyHeaders));
        assert_eq!(refusal("/other", 0), Some(Refusal::UnknownMethod));
    }
}
