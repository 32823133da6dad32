//! The outermost admission layer, which classifies and traces requests and converts errors into
//! responses.

use std::convert::Infallible;
use std::future::{Ready, ready};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{self, Context, Poll};
use std::time::Instant;

use axum::response::IntoResponse as _;
use futures_util::future::Either;
use http::header::CONTENT_TYPE;
use http::{Request, Response};
use tonic::body::Body;
use tonic::{Code, Status};
use tower::Service;
use tracing::instrument::Instrumented;
use tracing::{Instrument as _, debug, debug_span};

use crate::net::admission::connection::{ClassifiedRequest, Connection};
use crate::net::admission::http_error::HttpError;
use crate::net::admission::limits::HEADERS_MAX;
use crate::net::admission::methods::{Method, Methods};
use crate::net::admission::rejection::AdmissionError;
use crate::net::admission::response_body::{ResponseBody, StreamSpan};

/// The protocols that a port serves.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Protocols {
    Grpc,
    Http,
    Eureka,
    /// Both gRPC and HTTP, distinguished by each request's content type.
    Both,
}

/// The protocol of one request.
#[derive(Clone, Copy, PartialEq)]
enum RequestProtocol {
    Grpc,
    Http,
    Eureka,
}

impl Protocols {
    fn detect<B>(self, request: &Request<B>) -> RequestProtocol {
        match self {
            Self::Grpc => RequestProtocol::Grpc,
            Self::Both if has_grpc_content_type(request) => RequestProtocol::Grpc,
            Self::Http | Self::Both => RequestProtocol::Http,
            Self::Eureka => RequestProtocol::Eureka,
        }
    }
}

#[derive(Clone)]
pub(super) struct Respond<S> {
    inner: S,
    connection: Arc<Connection>,
    protocols: Protocols,
}

pub(super) struct ResponseFuture<F> {
    result: Either<F, Ready<Result<Response<Body>, Status>>>,
    connection: Arc<Connection>,
    method: Option<&'static Method>,
    protocol: RequestProtocol,
    started: Instant,
}

impl<S> Respond<S> {
    pub(super) fn new(inner: S, connection: Arc<Connection>, protocols: Protocols) -> Self {
        Respond {
            inner,
            connection,
            protocols,
        }
    }
}

impl<S, B> Service<Request<B>> for Respond<S>
where
    S: Service<ClassifiedRequest<B>, Response = Response<Body>, Error = Status, Future: Unpin>,
{
    type Response = Response<ResponseBody>;
    type Error = Infallible;
    type Future = Instrumented<ResponseFuture<S::Future>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        // The inner layers only return errors from `call`, never from `poll_ready`.
        self.inner.poll_ready(context).map(|_| Ok(()))
    }

    fn call(&mut self, mut request: Request<B>) -> Self::Future {
        let client = &self.connection.client;
        client.record_user_agent(request.headers());

        let protocol = self.protocols.detect(&request);
        let method = classify(&self.connection.admission.methods, &request, protocol);

        // The fields are evaluated only if the span is enabled.
        let span = debug_span!(
            "request",
            method = method.ok().map(Method::name),
            client = client.name_and_address(),
        );

        // A proxy may call the HTTP API on behalf of its users.
        let user = match protocol {
            RequestProtocol::Http => client.user(request.headers()),
            RequestProtocol::Grpc | RequestProtocol::Eureka => None,
        };
        request
            .extensions_mut()
            .insert(user.map_or_else(|| Arc::clone(client), Arc::new));

        let result = span.in_scope(|| match method {
            Ok(method) => Either::Left(self.inner.call(ClassifiedRequest {
                connection: Arc::clone(&self.connection),
                method,
                request,
            })),
            Err(rejection) => Either::Right(ready(Err(rejection.into()))),
        });
        let response = ResponseFuture {
            result,
            connection: Arc::clone(&self.connection),
            method: method.ok(),
            protocol,
            started: Instant::now(),
        };
        response.instrument(span)
    }
}

impl<F: Future<Output = Result<Response<Body>, Status>> + Unpin> Future for ResponseFuture<F> {
    type Output = Result<Response<ResponseBody>, Infallible>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let result = task::ready!(Pin::new(&mut self.result).poll(context));
        let response = match result {
            Ok(response) => response,
            Err(status) if self.protocol == RequestProtocol::Grpc => status.into_http(),
            Err(status) => HttpError::from(status).into_response().map(Body::new),
        };

        // Both gRPC and HTTP error responses carry their `Status` as an extension.
        let error = response.extensions().get::<Status>();
        let Connection {
            admission, client, ..
        } = &*self.connection;
        if let Some(error) = error {
            let metadata = error.metadata().as_ref();
            admission.rejections.count_status(error.code(), metadata);
        }
        if let Some(method) = self.method {
            let code = error.map_or(Code::Ok, Status::code);
            admission
                .requests
                .record(method, code, self.started.elapsed());
        }
        debug!(error = error.map(Status::message), "responding");

        let is_essential = self.method.is_some_and(Method::is_essential) || client.is_privileged();
        let connection = Arc::clone(&self.connection);
        let span = match self.method {
            Some(method) if error.is_none() => StreamSpan::open(method.kind),
            Some(_) | None => None,
        };
        let response =
            response.map(|body| ResponseBody::new(body, connection, is_essential).with_span(span));
        Poll::Ready(Ok(response))
    }
}

fn has_grpc_content_type<B>(request: &Request<B>) -> bool {
    request
        .headers()
        .get(CONTENT_TYPE)
        .is_some_and(|value| value.as_bytes().starts_with(b"application/grpc"))
}

fn classify<B>(
    methods: &Methods,
    request: &Request<B>,
    protocol: RequestProtocol,
) -> Result<&'static Method, AdmissionError> {
    if request.headers().len() > HEADERS_MAX {
        return Err(AdmissionError::TooManyHeaders);
    }

    let path = request.uri().path();
    match protocol {
        RequestProtocol::Grpc => methods.find_grpc(path),
        RequestProtocol::Http => methods.find_http(request.method(), path),
        RequestProtocol::Eureka => methods.find_eureka(request.method(), path),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::auth::access::Access;
    use crate::net::admission::methods::{Api, Kind};

    static METRICS: Method = Method {
        api: Api::Get,
        path: "/metrics",
        access: Access::Read,
        kind: Kind::LongRead,
        action: "read access",
    };

    #[test]
    fn rejects_excess_headers_and_unknown_paths() {
        let rejection = |path: &str, headers: usize| {
            let request = (0..headers).fold(Request::get(path), |request, number| {
                request.header(format!("x-{number}"), "1")
            });
            classify(
                &Methods {
                    http: vec![&METRICS],
                    ..Methods::default()
                },
                &request.body(()).expect("a request"),
                RequestProtocol::Http,
            )
            .err()
        };
        assert_eq!(rejection("/metrics", HEADERS_MAX), None);
        let too_many = rejection("/metrics", HEADERS_MAX + 1);
        assert_eq!(too_many, Some(AdmissionError::TooManyHeaders));
        assert_eq!(rejection("/other", 0), Some(AdmissionError::UnknownMethod));
    }
}
