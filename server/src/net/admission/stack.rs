//! The admission middleware stack shared by gRPC, xDS, Eureka and the HTTP API.

use std::convert::Infallible;
use std::sync::Arc;

use http::{Request, Response};
use hyper::body::Incoming;
use tonic::Status;
use tonic::service::Routes;
use tower::{Service, ServiceBuilder};

use crate::auth::client_connection::ClientConnection;
use crate::net::admission::connection::Connection;
use crate::net::admission::filter::Filter;
use crate::net::admission::memory_overload::shed_new_callers;
use crate::net::admission::methods::Method;
use crate::net::admission::request_body::LimitBody;
use crate::net::admission::respond::{Protocols, Respond};
use crate::net::admission::response_body::ResponseBody;
use crate::net::admission::throttle_identity::ThrottleIdentity;

/// Builds the service that handles a connection's requests.
pub(crate) fn stack(
    connection: Arc<Connection>,
    protocols: Protocols,
    routes: Routes,
) -> impl Service<
    Request<Incoming>,
    Response = Response<ResponseBody>,
    Error = Infallible,
    Future: Send + 'static,
> + Clone
+ Send
+ Sync
+ 'static {
    ServiceBuilder::new()
        // Classifies, traces and counts requests, and converts errors into responses.
        .layer_fn(|inner| Respond::new(inner, Arc::clone(&connection), protocols))
        // Authorize first, so that unauthorized request bodies are never read.
        .layer_fn(|inner| Filter::new(inner, authorize))
        .layer_fn(|inner| Filter::new(inner, shed_new_callers))
        // Each of these layers charges the quota: one while the body arrives, and one from then on.
        .layer_fn(LimitBody)
        .layer_fn(ThrottleIdentity)
        .service(routes)
}

/// Checks that the client's role has permission to call `method`.
fn authorize(_: &Connection, method: &Method, extensions: &http::Extensions) -> Result<(), Status> {
    let client = ClientConnection::from_extensions(extensions)?;
    client.require(method.access, method.name(), method.action)
}
