//! The layers that each request passes, in their order. gRPC, xDS and HTTP use the same stack.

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

/// The service for the requests of one connection.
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
        // Finds the method and opens the span. Turns errors into responses, and counts requests.
        .layer_fn(|inner| Respond::new(inner, Arc::clone(&connection), protocols))
        // Nothing is read for a client that may not send the request.
        .layer_fn(|inner| Filter::new(inner, authorize))
        .layer_fn(|inner| Filter::new(inner, shed_new_callers))
        // The body is read before the quota is charged, because the weight of a request depends on
        // its size.
        .layer_fn(LimitBody)
        .layer_fn(ThrottleIdentity)
        .service(routes)
}

/// Checks that the role of a client allows its request.
fn authorize(_: &Connection, method: &Method, extensions: &http::Extensions) -> Result<(), Status> {
    let client = ClientConnection::from_extensions(extensions)?;
    client.require(method.access, method.name(), method.action)
}
