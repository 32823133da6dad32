//! The layers that each request passes, in their order. gRPC, xDS and HTTP use the same stack.

use std::convert::Infallible;
use std::sync::Arc;

use http::{Request, Response};
use hyper::body::Incoming;
use tonic::Status;
use tonic::service::Routes;
use tower::{Service, ServiceBuilder};

use crate::admission::connection::Connection;
use crate::admission::filter::Filter;
use crate::admission::memory_overload::refuse_new_callers;
use crate::admission::methods::Method;
use crate::admission::request_body::LimitBody;
use crate::admission::respond::{Protocols, Respond};
use crate::admission::response_body::ResponseBody;
use crate::admission::throttle_identity::ThrottleIdentity;
use crate::auth::client_connection::ClientConnection;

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
        .layer_fn(|inner| Filter::new(inner, refuse_new_callers))
        // Before the quota, because the weight of a request depends on its size.
        .layer_fn(LimitBody)
        .layer_fn(ThrottleIdentity)
        .service(routes)
}

/// Checks that the role of a client allows its request.
fn authorize(_: &Connection, method: &Method, extensions: &http::Extensions) -> Result<(), Status> {
    let client = ClientConnection::of(extensions)?;
    client.require(method.access, method.name(), method.action)
}
