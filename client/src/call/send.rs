//! Builds each attempt's request and sends it to the chosen endpoint.

use std::sync::Arc;

use http::uri::PathAndQuery;
use http::{Request, Uri};

use crate::call::Call;
use crate::call::request_body::RequestBody;
use crate::endpoint::InFlight;
use crate::endpoint::failure::PendingResponse;

impl Call {
    /// Sends an attempt, or returns `None` if the address is invalid or the body was already
    /// consumed.
    pub(super) fn send(&mut self, in_flight: &mut InFlight) -> Option<PendingResponse> {
        let uri = self.attempt_uri(in_flight)?;
        let mut request = Request::new(self.body.take()?);
        *request.uri_mut() = uri;
        *request.method_mut() = self.head.method.clone();
        *request.version_mut() = self.head.version;

        // Copy the headers but not the extensions, which only this crate reads.
        let headers = request.headers_mut();
        headers.clone_from(&self.head.headers);
        let context = in_flight.context();
        if let Some(deadline) = &self.deadline {
            deadline.write(headers, context.started.into());
        }
        if let Some(bucket) = context.bucket {
            bucket.write_to(headers);
        }

        if let RequestBody::Stream { upload, .. } = &self.body {
            in_flight.track_upload(Arc::clone(upload));
        }
        Some(in_flight.send(request))
    }

    fn attempt_uri(&self, in_flight: &InFlight) -> Option<Uri> {
        let mut uri = self.head.uri.clone().into_parts();
        let connection = &in_flight.endpoint().connection;
        uri.scheme = Some(connection.scheme().clone());
        if uri.authority.is_none() {
            uri.authority = Some(connection.authority()?.clone());
        }
        uri.path_and_query
            .get_or_insert(PathAndQuery::from_static("/"));
        Uri::from_parts(uri).ok()
    }
}
