//! Checks each request before it reaches a service. Refuses requests that it does not know.

use http::request::Parts;
use tonic::Status;

use crate::auth::access::needed_access;
use crate::auth::client_connection::ClientConnection;

/// Maximum number of headers of a request. A client can repeat a header with one byte.
const HEADERS_MAX: usize = 64;

pub(crate) fn check(request: &Parts, client: &ClientConnection) -> Result<(), Status> {
    if request.headers.len() > HEADERS_MAX {
        let message = format!("the request has more than {HEADERS_MAX} headers");
        return Err(Status::resource_exhausted(message));
    }
    let path = request.uri.path();
    let Some(access) = needed_access(path) else {
        // Without the path: a client can repeat a long one with a few bytes.
        return Err(Status::unimplemented("there is no such request"));
    };
    let name = path.rsplit('/').next().unwrap_or_default();
    client.require(access, name)
}

#[cfg(test)]
mod tests {
    use http::Request;

    use super::*;

    #[test]
    fn request_with_many_headers_is_refused() {
        let with_headers = |count: usize| {
            let headers = (0..count).map(|number| format!("x-{number}"));
            let request = headers.fold(Request::builder(), |builder, name| {
                builder.header(name, "1")
            });
            let client = ClientConnection::plain_text(([127, 0, 0, 1], 1).into());
            let (head, ()) = request.body(()).expect("a request").into_parts();
            check(&head, &client).expect_err("unknown path")
        };
        assert_eq!(with_headers(HEADERS_MAX).code(), tonic::Code::Unimplemented);
        let refused = with_headers(HEADERS_MAX + 1);
        assert_eq!(refused.code(), tonic::Code::ResourceExhausted);
    }
}
