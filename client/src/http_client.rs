//! Calls services by HTTP: `http://prices.trimtab/…` goes to an instance of `prices`.
//!
//! The calls take the same path as those of a [`Balancer`](crate::Balancer). So they follow the
//! weights and rules, avoid instances that fail, count for rollouts, and verify the identity of an
//! instance that serves TLS. The URL begins with `http://` also then.
//!
//! [`HttpBuilder::build_service`] returns a tower service for the types of hyper. With the feature
//! `reqwest`, `build_reqwest` returns a ready-made client, and `build_middleware` a middleware for
//! your own `reqwest-middleware` stack.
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
//! | what happened | which requests go to another instance |
//! |---|---|
//! | no connection could be made | all |
//! | the connection broke before the response | idempotent ones; safe methods such as GET once |
//! | the status is 500, 502, 503 or 504 | idempotent ones |
//!
//! Mark one request with [`Idempotent`](crate::Idempotent), or all requests of a service with
//! [`idempotent`](crate::BalancerBuilder::idempotent). A streamed body is never sent twice.
//!
//! # Versions and WebSockets
//!
//! Requests use HTTP/1.1, unless [`HttpBuilder::http2_prior_knowledge`] is set. HTTP/1.1 cannot
//! tell a frozen process from a slow one, so set a [`timeout`](HttpBuilder::timeout).
//!
//! An upgraded connection, such as a WebSocket, is a call in flight until it is closed, and a
//! teardown waits for it. A time limit applies only until the upgrade.
//!
//! ```no_run
//! # use trimtab_client::{Error, http_client::ClientWithMiddleware};
//! # async fn open(http: ClientWithMiddleware, key: String) -> Result<(), Error> {
//! let request = http
//!     .get("http://chat.trimtab/ws")
//!     .header("connection", "upgrade")
//!     .header("upgrade", "websocket")
//!     .header("sec-websocket-version", "13")
//!     .header("sec-websocket-key", key);
//! // Pass it to `WebSocketStream::from_raw_socket` of tokio-tungstenite.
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
