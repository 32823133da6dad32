//! Charges a stream's receive buffer to the client's quota.
//!
//! tonic allocates a message's declared length as soon as it sees the frame header, and keeps that
//! buffer for the life of the stream. A stream is therefore charged for its largest message, before
//! the header reaches the decoder.

use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use http_body::{Body as HttpBody, Frame};
use tonic::Status;
use tonic::body::Body;

use crate::convert::FRAME_HEADER_BYTES;
use crate::net::admission::limits::{REQUEST_BYTES_MAX, STREAM_SUBSCRIPTIONS, SUBSCRIPTION_BYTES};
use crate::net::admission::quota::Permit;
use crate::net::admission::rejection::AdmissionError;

/// A request stream that fails once its messages no longer fit in the quota.
pub(super) struct ChargedBody {
    body: Body,
    lengths: Lengths,
    permit: Permit,
}

/// Finds the gRPC frame headers in a stream of bytes, however it's split into chunks.
#[derive(Default)]
struct Lengths {
    /// The header being read, as a big-endian number.
    header: u64,
    header_bytes: usize,
    /// Bytes left in the current message.
    remaining: usize,
    largest: usize,
}

impl ChargedBody {
    pub(super) fn new(body: Body, permit: Permit) -> ChargedBody {
        ChargedBody {
            body,
            lengths: Lengths::default(),
            permit,
        }
    }

    fn charge(&mut self, data: &[u8]) -> Result<(), AdmissionError> {
        self.lengths.read(data);

        // The decoder rejects a longer message without allocating, and with a clearer error.
        let bytes = self.lengths.largest.min(REQUEST_BYTES_MAX);
        // Small messages are covered by the cost of opening the stream.
        let subscriptions = (bytes / SUBSCRIPTION_BYTES).saturating_sub(STREAM_SUBSCRIPTIONS);
        self.permit
            .resize(subscriptions)
            .map_err(|_| AdmissionError::MessageQuota(bytes))
    }
}

impl HttpBody for ChargedBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let frame = ready!(Pin::new(&mut self.body).poll_frame(context));
        if let Some(Ok(frame)) = &frame
            && let Some(data) = frame.data_ref()
            && let Err(rejection) = self.charge(data)
        {
            return Poll::Ready(Some(Err(rejection.into())));
        }
        Poll::Ready(frame)
    }
}

impl Lengths {
    fn read(&mut self, mut data: &[u8]) {
        loop {
            let skipped = self.remaining.min(data.len());
            self.remaining -= skipped;
            let Some((byte, rest)) = data[skipped..].split_first() else {
                return;
            };
            data = rest;

            self.header = self.header << 8 | u64::from(*byte);
            self.header_bytes += 1;
            if self.header_bytes == FRAME_HEADER_BYTES {
                // The length is the last four bytes, after the compression flag.
                self.remaining = self.header as u32 as usize;
                self.largest = self.largest.max(self.remaining);
                self.header_bytes = 0;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finds_the_largest_message_wherever_the_chunks_end() {
        let frame = |length: u32| {
            [
                &[0],
                &length.to_be_bytes()[..],
                &vec![0xff; length as usize],
            ]
            .concat()
        };
        let unfinished = [0, 0, 0, 2, 0];
        let stream = [frame(0), frame(300), frame(7), unfinished.to_vec()].concat();

        for chunk_bytes in 1..=stream.len() {
            let mut lengths = Lengths::default();
            for chunk in stream.chunks(chunk_bytes) {
                lengths.read(chunk);
            }
            assert_eq!(lengths.largest, 512, "chunks of {chunk_bytes}");
        }
    }
}
