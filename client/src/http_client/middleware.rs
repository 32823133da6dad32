//! The `reqwest-middleware` adapter.
//!
//! reqwest can't use this crate's connections, so this crate sends requests to Trimtab services
//! itself. reqwest only builds those requests and decodes their responses.

use std::future::ready;
use std::io;

use bytes::Bytes;
use futures_util::stream;
use http::header::ACCEPT;
use http::{Extensions, HeaderValue, Uri, Version};
use http_body::Frame;
use http_body_util::{BodyExt, StreamBody};
use reqwest::{Body, Request, Response, ResponseBuilderExt, Url};
use reqwest_middleware::{Middleware, Next};
use tokio::time::Instant;
use tower::{BoxError, ServiceExt, service_fn};
use tower_http::follow_redirect::{FollowRedirect, RequestUri};

use crate::balancer::BalancerBuilder;
use crate::call::response_body::ResponseBody;
use crate::error::Error;
use crate::http_client::redirect::{SameServicePolicy, to_service_uri};
use crate::http_client::service::{HttpService, Settings, service_from_host};
use crate::request_error::RequestError;

/// Sends requests for `http://SERVICE.trimtab/` to that service's instances, and passes all other
/// hosts on to reqwest. Created by
/// [`HttpBuilder::build_middleware`](crate::http_client::HttpBuilder::build_middleware).
///
/// Add it last, because later middleware never sees the requests that it handles.
///
/// ```no_run
/// # use std::time::Duration;
/// # fn build(client: trimtab_client::Client) -> Result<(), trimtab_client::Error> {
/// let http = reqwest_middleware::ClientBuilder::new(reqwest::Client::new())
///     .with(reqwest_tracing::TracingMiddleware::default())
///     .with(client.http().timeout(Duration::from_secs(5)).build_middleware()?)
///     .build();
/// # Ok(())
/// # }
/// ```
///
/// # Which settings apply
///
/// **The `reqwest::Client`'s settings don't apply to Trimtab services.** That includes its
/// timeouts, default headers, redirect policy, proxy, cookie store and decompression. Set timeouts
/// and default headers on the [`HttpBuilder`](crate::http_client::HttpBuilder), which only affects
/// Trimtab services. A request's own timeout and headers apply whatever the host.
///
/// # Errors
///
/// `is_timeout` works as usual. Other failures are middleware errors, for which `is_connect` is
/// always false. Convert them into a [`RequestError`] with `?` or `into` to tell them apart.
///
/// Convert timeouts too before you log them. reqwest labels any timeout that it didn't create
/// itself a "request or response body error", and the conversion restores the real message.
#[derive(Debug, Clone)]
pub struct HttpMiddleware {
    service: HttpService,
    follows_redirects: bool,
}

#[tonic::async_trait]
impl Middleware for HttpMiddleware {
    async fn handle(
        &self,
        request: Request,
        extensions: &mut Extensions,
        next: Next<'_>,
    ) -> reqwest_middleware::Result<Response> {
        let service = request.url().host_str().and_then(service_from_host);
        if service.is_none() {
            return next.run(request, extensions).await;
        }

        let url = request.url().clone();
        match self.send(request, extensions).await {
            Ok(response) => Ok(response),
            Err(error) if error.is_timeout() => Err(to_reqwest_timeout(error, url).await),
            Err(error) => Err(reqwest_middleware::Error::middleware(error)),
        }
    }
}

impl HttpMiddleware {
    pub(super) fn new(
        mut settings: Settings,
        services: &[BalancerBuilder],
        follows_redirects: bool,
    ) -> Result<Self, Error> {
        // This is reqwest's only default header.
        let any = HeaderValue::from_static("*/*");
        settings.headers.entry(ACCEPT).or_insert(any);

        Ok(Self {
            service: HttpService::new(settings, services)?,
            follows_redirects,
        })
    }

    async fn send(
        &self,
        mut request: Request,
        extensions: &Extensions,
    ) -> Result<Response, RequestError> {
        let service = &self.service;
        let version = request.version();
        if version != Version::default() && version != service.version() {
            return Err(RequestError::invalid(format!(
                "the request specifies {version:?}, but this client uses {:?}; see \
                 HttpBuilder::http2_prior_knowledge",
                service.version()
            )));
        }

        let timeout = request.timeout_mut().take();
        let url = request.url().clone();
        let mut request = http::Request::try_from(request)?;
        request.extensions_mut().extend(extensions.clone());
        let uri = request.uri().clone();

        // The timeout covers the request and all of its redirects.
        let timeout = match timeout {
            Some(timeout) => Some(timeout),
            None => service.timeout(&uri)?,
        };
        let started = Instant::now();
        let send_once = service_fn(|request: http::Request<Body>| {
            let remaining = timeout.map(|timeout| timeout.saturating_sub(started.elapsed()));
            service.send(request.map(tonic::body::Body::new), remaining)
        });

        let policy = SameServicePolicy::new(&request, self.follows_redirects);
        let response = FollowRedirect::with_policy(send_once, policy).oneshot(request);
        to_reqwest(response.await?, &uri, url)
    }
}

/// Converts a response. `uri` and `url` are those of the original request, before any redirect.
fn to_reqwest(
    response: http::Response<ResponseBody>,
    uri: &Uri,
    mut url: Url,
) -> Result<Response, RequestError> {
    let (mut head, body) = response.into_parts();
    if let Some(RequestUri(last)) = head.extensions.remove()
        && last != *uri
    {
        url = Url::parse(&to_service_uri(uri, &last).to_string()).map_err(RequestError::invalid)?;
    }

    // A response's URL can only be set through a builder.
    let mut builder = http::Response::builder()
        .status(head.status)
        .version(head.version);
    if let Some(extensions) = builder.extensions_mut() {
        *extensions = head.extensions;
    }
    let body = Body::wrap(body.map_err(to_body_error));
    let mut response = builder.url(url).body(body).map_err(RequestError::invalid)?;
    *response.headers_mut() = head.headers;

    Ok(response.into())
}

/// Wraps a timeout in an I/O error, which is how `reqwest::Error::is_timeout` recognizes it.
fn to_body_error(error: RequestError) -> BoxError {
    if error.is_timeout() {
        io::Error::new(io::ErrorKind::TimedOut, error).into()
    } else {
        error.into()
    }
}

/// Converts a timeout into a `reqwest::Error`, so that `is_timeout` recognizes it.
///
/// `is_timeout` is always false for a middleware error, which would silently break existing error
/// handling. `reqwest::Error` has no public constructor, so we get one by reading a failing body.
async fn to_reqwest_timeout(error: RequestError, url: Url) -> reqwest_middleware::Error {
    let frame: Result<Frame<Bytes>, _> = Err(to_body_error(error));
    let body = Body::wrap(StreamBody::new(stream::once(ready(frame))));

    match body.collect().await {
        Err(error) => error.with_url(url).into(),
        Ok(_) => reqwest_middleware::Error::middleware(io::Error::from(io::ErrorKind::TimedOut)),
    }
}
