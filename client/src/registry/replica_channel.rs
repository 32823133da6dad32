//! A gRPC channel to one replica.

use http::Response;
use http_body_util::BodyExt;
use tonic::body::Body;
use tonic::transport::Channel;
use tower::util::MapResponse;

use crate::call::status_details::strip_invalid_details;

/// A channel to one replica, for generated gRPC clients.
///
/// Strips malformed `grpc-status-details-bin` headers, which would make tonic panic.
pub type ReplicaChannel = MapResponse<Channel, fn(Response<Body>) -> Response<Body>>;

pub(super) fn replica_channel(channel: Channel) -> ReplicaChannel {
    MapResponse::new(channel, sanitize_response)
}

fn sanitize_response(mut response: Response<Body>) -> Response<Body> {
    strip_invalid_details(response.headers_mut());
    response.map(|body| {
        Body::new(body.map_frame(|mut frame| {
            if let Some(trailers) = frame.trailers_mut() {
                strip_invalid_details(trailers);
            }
            frame
        }))
    })
}
