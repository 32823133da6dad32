//! Reads a whole unary request before it is decoded.
//!
//! tonic decodes the message and then waits for the end of the stream. A client could keep
//! thousands of decoded messages in memory that way, each up to 200 times as large as its bytes.

use std::time::Duration;

use bytes::Bytes;
use http_body::Body;
use http_body_util::BodyExt as _;
use tokio::time::timeout;
use tonic::Status;
use tonic::codegen::StdError;

use crate::admission::decoded_size::{self, Shape};
use crate::convert::FRAME_HEAD_BYTES;

/// Time in which a request must arrive completely.
const TIMEOUT: Duration = Duration::from_secs(10);

/// Allows 8,192 fields. The largest valid request has 1,000.
static REQUEST: Shape = Shape {
    field_bytes: 1_024,
    nested: &[],
};

/// Returns the message of a request, in its gRPC frame.
pub(crate) async fn read<B>(mut body: B, bytes_max: usize) -> Result<Bytes, Status>
where
    B: Body<Data = Bytes, Error = StdError> + Unpin,
{
    let mut received = Vec::new();
    let read_all = async {
        while let Some(frame) = body.frame().await {
            let data = frame.map_err(Status::from_error)?.into_data();
            received.extend_from_slice(&data.unwrap_or_default());
            if received.len() > FRAME_HEAD_BYTES + bytes_max {
                let message = format!("the request has more than {bytes_max} bytes");
                return Err(Status::out_of_range(message));
            }
            check_one_message(&received)?;
        }
        Ok(())
    };
    timeout(TIMEOUT, read_all).await.map_err(|_| {
        let seconds = TIMEOUT.as_secs();
        Status::unavailable(format!(
            "the request did not end within {seconds} s; try again"
        ))
    })??;
    // The first byte marks a compressed message, which tonic refuses.
    if let Some(([0, ..], message)) = received.split_first_chunk::<FRAME_HEAD_BYTES>() {
        decoded_size::check(message, &REQUEST)?;
    }
    Ok(received.into())
}

fn check_one_message(received: &[u8]) -> Result<(), Status> {
    match received.split_first_chunk::<FRAME_HEAD_BYTES>() {
        Some(([_, length @ ..], rest)) if rest.len() > u32::from_be_bytes(*length) as usize => Err(
            Status::invalid_argument("the request has more than one message"),
        ),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use futures_util::{StreamExt, stream};
    use http_body::Frame;
    use http_body_util::StreamBody;
    use tonic::Code;

    use super::*;

    /// A gRPC frame with this number of empty fields.
    fn frame(fields: usize) -> Vec<u8> {
        let length = u32::try_from(2 * fields).expect("small").to_be_bytes();
        [&[0][..], &length, &b"\x0a\x00".repeat(fields)].concat()
    }

    async fn code(sent: Vec<u8>, ends: bool, bytes_max: usize) -> Code {
        let frames = stream::iter([Ok(Frame::data(Bytes::from(sent)))]);
        let frames = frames.chain(stream::pending().take(usize::from(!ends)));
        let read = read(StreamBody::new(frames), bytes_max).await;
        read.map_or_else(|status| status.code(), |_| Code::Ok)
    }

    #[tokio::test(start_paused = true)]
    async fn request_must_be_one_small_message_and_end() {
        assert_eq!(code(frame(5), true, 10).await, Code::Ok);
        assert_eq!(code(frame(5), false, 10).await, Code::Unavailable);
        assert_eq!(code(frame(5), true, 9).await, Code::OutOfRange);
        let two = frame(0).repeat(2);
        assert_eq!(code(two, true, 10).await, Code::InvalidArgument);
    }

    #[tokio::test]
    async fn request_with_too_many_fields_is_refused_before_it_is_decoded() {
        assert_eq!(code(frame(1_000), true, 1 << 20).await, Code::Ok);
        let refused = code(frame(10_000), true, 1 << 20).await;
        assert_eq!(refused, Code::ResourceExhausted);
    }
}
