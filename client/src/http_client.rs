//! An HTTP client that routes `http://prices.trimtab/…` to an instance of `prices`.
//!
//! HTTP requests are handled just like a [`Balancer`](crate::Balancer)'s: they follow weights and
//! rules, avoid failing instances and feed into canary analysis. Always use `http://` in the URL.
//! If an instance serves TLS, the client uses it automatically and verifies the instance's
//! identity.
//!
//! [`HttpBuilder::build_service`] returns a tower service that works with hyper's types. With the
//! `reqwest` feature, `build_reqwest` returns a ready-made client, and `build_middleware` returns a
//! middleware for your own `reqwest-middleware` stack.
//!
//! ```no_run
//! use std::time::Duration;
//! use tower::ServiceExt;
//!
//! # async fn caller(client: trimtab_client::Client) -> Result<(), tower::BoxError> {
//! let http = client.http().timeout(Duration::from_secs(2)).build_service()?;
//! let request = http::Request::get("http://prices.trimtab/items/7").body(String::new())?;
//! let response = http.oneshot(request).await?;
//! # Ok(())
//! # }
//! ```
//!
//! # Retries
//!
//! | Failure | Retried on another instance |
//! |---|---|
//! | Unable to connect | All requests |
//! | Connection lost before the response | Idempotent requests, and safe methods like GET (once) |
//! | Status 500, 502, 503 or 504 | Idempotent requests |
//!
//! Mark a single request with [`Idempotent`](crate::Idempotent), or every request to a service with
//! [`idempotent`](crate::BalancerBuilder::idempotent). A streamed body is never sent twice.
//!
//! # Versions and WebSockets
//!
//! Requests use HTTP/1.1 unless you set [`HttpBuilder::http2_prior_knowledge`]. HTTP/1.1 can't
//! distinguish a hung server from a slow one, so set a [`timeout`](HttpBuilder::timeout).
//!
//! An upgraded connection, such as a WebSocket, counts as an in-flight request until it closes, so
//! a teardown waits for it. Timeouts only apply until the upgrade completes.
//!
//! ```no_run
//! # use trimtab_client::{RequestError, http_client::ClientWithMiddleware};
//! # async fn open(http: ClientWithMiddleware, key: String) -> Result<(), RequestError> {
//! let request = http
//!     .get("http://chat.trimtab/ws")
//!     .header("connection", "upgrade")
//!     .header("upgrade", "websocket")
//!     .header("sec-websocket-version", "13")
//!     .header("sec-websocket-key", key);
//! // Pass this socket to tokio-tungstenite's `WebSocketStream::from_raw_socket`.
//! let socket = request.send().await?.upgrade().await?;
//! # Ok(())
//! # }
//! ```

mod builder;
#[cfg(feature = "reqwest")]
mod middleware;
#[cfg(feature = "reqwest")]
mod redirect;
mod service;

#[cfg(feature = "reqwest")]
pub use reqwest_middleware::ClientWithMiddleware;

pub use self::builder::HttpBuilder;
#[cfg(feature = "reqwest")]
pub use self::middleware::HttpMiddleware;
pub use self::service::HttpService;
pub use crate::call::response_body::ResponseBody;
