//! An HTTP client with the methods and the responses of reqwest.
//!
//! reqwest has no way to replace its connections. So it builds the requests and reads the
//! responses, and this crate sends them. The types here offer only settings that take effect.

use std::fmt::Display;
use std::io;
use std::time::Duration;

use http::{Extensions, HeaderMap, HeaderName, HeaderValue, Method, Uri, Version};
use http_body_util::BodyExt;
use reqwest::{Body, IntoUrl, Request, Response, ResponseBuilderExt, Url};
use serde::Serialize;
use tokio::time::Instant;
use tower::{BoxError, ServiceExt, service_fn};
use tower_http::follow_redirect::policy::{Action, Attempt, Policy};
use tower_http::follow_redirect::{FollowRedirect, RequestUri};

use crate::call::response_body::ResponseBody;
use crate::error::Error;
use crate::http_client::service::HttpService;

/// The number of redirects that a request follows, as in reqwest.
const REDIRECTS_MAX: usize = 10;

/// Calls services as a `reqwest::Client` calls hosts. Cheap to clone. Created by
/// [`HttpBuilder::build_reqwest`](crate::http_client::HttpBuilder::build_reqwest).
///
/// ```no_run
/// # async fn price(client: trimtab_client::Client) -> Result<u64, trimtab_client::Error> {
/// let http = client.http().build_reqwest()?;
/// let cents: u64 = http.get("http://prices.trimtab/items/7").send().await?.json().await?;
/// # Ok(cents)
/// # }
/// ```
///
/// It calls only `http://SERVICE.trimtab/…`, so keep your own client for other hosts. It follows
/// up to 10 redirects within one service, and returns any other redirect as the response. It uses
/// no proxy, stores no cookies, and asks for no compression.
#[derive(Debug, Clone)]
pub struct HttpClient {
    service: HttpService,
    /// A client of reqwest that only creates request builders, and sends nothing.
    requests: reqwest::Client,
}

/// A request of an [`HttpClient`]. The methods are those of [`reqwest::RequestBuilder`].
#[derive(Debug)]
#[must_use = "call send() to send the request"]
pub struct RequestBuilder {
    service: HttpService,
    request: reqwest::RequestBuilder,
    extensions: Extensions,
}

/// Follows redirects within one service, so the credentials of a request reach no other one.
#[derive(Clone, Default)]
struct WithinService {
    followed: usize,
}

// === impl HttpClient ===

impl HttpClient {
    pub(super) fn new(service: HttpService) -> Result<Self, Error> {
        let requests = reqwest::Client::builder().no_proxy().build()?;
        Ok(Self { service, requests })
    }

    /// Starts a GET request.
    pub fn get(&self, url: impl IntoUrl) -> RequestBuilder {
        self.request(Method::GET, url)
    }

    /// Starts a POST request.
    pub fn post(&self, url: impl IntoUrl) -> RequestBuilder {
        self.request(Method::POST, url)
    }

    /// Starts a PUT request.
    pub fn put(&self, url: impl IntoUrl) -> RequestBuilder {
        self.request(Method::PUT, url)
    }

    /// Starts a PATCH request.
    pub fn patch(&self, url: impl IntoUrl) -> RequestBuilder {
        self.request(Method::PATCH, url)
    }

    /// Starts a DELETE request.
    pub fn delete(&self, url: impl IntoUrl) -> RequestBuilder {
        self.request(Method::DELETE, url)
    }

    /// Starts a HEAD request.
    pub fn head(&self, url: impl IntoUrl) -> RequestBuilder {
        self.request(Method::HEAD, url)
    }

    /// Starts a request with any method.
    pub fn request(&self, method: Method, url: impl IntoUrl) -> RequestBuilder {
        RequestBuilder {
            service: self.service.clone(),
            request: self.requests.request(method, url),
            extensions: Extensions::new(),
        }
    }

    /// Sends a request that is already built.
    ///
    /// # Errors
    /// The errors are those of [`RequestBuilder::send`].
    pub async fn execute(&self, request: Request) -> Result<Response, Error> {
        send(&self.service, request, Extensions::new()).await
    }
}

// === impl RequestBuilder ===

impl RequestBuilder {
    /// Adds a header.
    pub fn header<K, V>(self, name: K, value: V) -> Self
    where
        HeaderName: TryFrom<K, Error: Into<http::Error>>,
        HeaderValue: TryFrom<V, Error: Into<http::Error>>,
    {
        self.map(|request| request.header(name, value))
    }

    /// Sets these headers.
    pub fn headers(self, headers: HeaderMap) -> Self {
        self.map(|request| request.headers(headers))
    }

    /// Sets the header `authorization` to a user and a password.
    pub fn basic_auth(self, user: impl Display, password: Option<impl Display>) -> Self {
        self.map(|request| request.basic_auth(user, password))
    }

    /// Sets the header `authorization` to a bearer token.
    pub fn bearer_auth(self, token: impl Display) -> Self {
        self.map(|request| request.bearer_auth(token))
    }

    /// Appends parameters to the query of the URL.
    pub fn query(self, query: &(impl Serialize + ?Sized)) -> Self {
        self.map(|request| request.query(query))
    }

    /// Sets the body.
    pub fn body(self, body: impl Into<Body>) -> Self {
        self.map(|request| request.body(body))
    }

    /// Sets a JSON body and its content type.
    pub fn json(self, json: &(impl Serialize + ?Sized)) -> Self {
        self.map(|request| request.json(json))
    }

    /// Sets a URL-encoded body and its content type.
    pub fn form(self, form: &(impl Serialize + ?Sized)) -> Self {
        self.map(|request| request.form(form))
    }

    /// Replaces the time limit of the client for this request, also by a longer one.
    pub fn timeout(self, timeout: Duration) -> Self {
        self.map(|request| request.timeout(timeout))
    }

    /// Adds a [`Deadline`](crate::Deadline), [`Idempotent`](crate::Idempotent), a
    /// [`StickyKey`](crate::sticky::StickyKey) or a [`Bucket`](crate::sticky::Bucket).
    pub fn extension(mut self, extension: impl Clone + Send + Sync + 'static) -> Self {
        self.extensions.insert(extension);
        self
    }

    /// Applies any other method of reqwest, as in `.map(|request| request.multipart(form))`.
    pub fn map(
        mut self,
        change: impl FnOnce(reqwest::RequestBuilder) -> reqwest::RequestBuilder,
    ) -> Self {
        self.request = change(self.request);
        self
    }

    /// Sends the request, and returns when the headers of the response have arrived. As in reqwest,
    /// a status such as 500 is no error.
    ///
    /// # Errors
    /// [`Error::NoInstance`], [`Error::Broken`] and [`Error::Deadline`], as for a gRPC call.
    /// [`Error::Invalid`]: the URL names no service, or the request asks for another version of
    /// HTTP than that of the client, or it was redirected more than 10 times. [`Error::Reqwest`]: a
    /// part of the request is not valid.
    pub async fn send(self) -> Result<Response, Error> {
        send(&self.service, self.request.build()?, self.extensions).await
    }
}

async fn send(
    service: &HttpService,
    mut request: Request,
    extensions: Extensions,
) -> Result<Response, Error> {
    let version = request.version();
    if version != Version::default() && version != service.version() {
        return Err(Error::invalid(format!(
            "the request asks for {version:?}, but this client uses {:?}; see \
             HttpBuilder::http2_prior_knowledge",
            service.version()
        )));
    }

    let timeout = request.timeout_mut().take();
    let url = request.url().clone();
    let mut request = http::Request::try_from(request)?;
    request.extensions_mut().extend(extensions);
    let uri = request.uri().clone();

    // The time limit is for the request with all its redirects.
    let timeout = match timeout {
        Some(timeout) => Some(timeout),
        None => service.timeout(&uri)?,
    };
    let started = Instant::now();
    let send_once = service_fn(|request: http::Request<Body>| {
        let left = timeout.map(|timeout| timeout.saturating_sub(started.elapsed()));
        service.send(request.map(tonic::body::Body::new), left)
    });
    let response = FollowRedirect::with_policy(send_once, WithinService::default())
        .oneshot(request)
        .await?;

    to_reqwest(response, &uri, url)
}

/// Converts a response. `uri` and `url` are those of the request before any redirect.
fn to_reqwest(
    response: http::Response<ResponseBody>,
    uri: &Uri,
    mut url: Url,
) -> Result<Response, Error> {
    let (mut head, body) = response.into_parts();
    if let Some(RequestUri(last)) = head.extensions.remove()
        && last != *uri
    {
        url = Url::parse(&last.to_string()).map_err(Error::invalid)?;
    }

    // reqwest takes the URL of a response only from a builder.
    let mut builder = http::Response::builder()
        .status(head.status)
        .version(head.version);
    if let Some(extensions) = builder.extensions_mut() {
        *extensions = head.extensions;
    }
    let body = Body::wrap(body.map_err(to_body_error));
    let mut response = builder.url(url).body(body).map_err(Error::invalid)?;
    *response.headers_mut() = head.headers;

    Ok(response.into())
}

/// Converts an error of the response body. A timeout is wrapped in an I/O error, because that is
/// how `reqwest::Error::is_timeout` recognizes it.
fn to_body_error(error: Error) -> BoxError {
    if error.is_timeout() {
        io::Error::new(io::ErrorKind::TimedOut, error).into()
    } else {
        error.into()
    }
}

// === impl WithinService ===

impl Policy<Body, Error> for WithinService {
    fn redirect(&mut self, attempt: &Attempt<'_>) -> Result<Action, Error> {
        let from = attempt.previous();
        let to = attempt.location();
        if to.scheme() != from.scheme() || to.authority() != from.authority() {
            return Ok(Action::Stop);
        }

        self.followed += 1;
        if self.followed > REDIRECTS_MAX {
            return Err(Error::invalid(format!(
                "the request was redirected more than {REDIRECTS_MAX} times, last to {}",
                to.path()
            )));
        }
        Ok(Action::Follow)
    }

    fn clone_body(&self, body: &Body) -> Option<Body> {
        body.as_bytes().map(|bytes| bytes.to_vec().into())
    }
}
