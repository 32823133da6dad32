//! Attempt outcomes, and how each one is counted.
//!
//! Outlier detection asks whether another endpoint would have done better, while load reports ask
//! whether the release served the request. They therefore count some outcomes differently:
//!
//! | Outcome | Outlier detection | Load reports |
//! |---|---|---|
//! | `Success` | success | success |
//! | `ClientError` | success | client error |
//! | `Failure`, `Reset` | failure | failure |
//! | `ConnectionLost`, `Overloaded` | ignored | failure |
//! | `Superseded` | failure | canceled, unless hung |
//! | `Canceled` | failure after a long wait | canceled, unless hung |
//! | `Abandoned` | ignored | canceled, unless hung |
//! | `UploadFailed` | ignored | canceled |
//! | `NotSent` | ignored | ignored |
//!
//! A hung request, meaning one that waited far longer than usual for a response, is reported as a
//! failure.

/// The result of one attempt.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Outcome {
    /// The endpoint handled the request successfully.
    Success,
    /// The response indicates a problem with the request, such as 404 or `UNIMPLEMENTED`.
    ClientError,
    /// The endpoint didn't respond, or returned a server error.
    Failure,
    /// A connection carrying only this request was lost. The endpoint remains in rotation.
    Reset,
    /// The shared connection was lost. There's no need to eject the endpoint, since it's out of
    /// rotation while disconnected.
    ConnectionLost,
    /// The endpoint reported that it is overloaded.
    Overloaded,
    /// A later attempt for the same request got a response first.
    Superseded,
    /// The caller dropped the request.
    Canceled,
    /// The attempt was stopped for a reason that may not be the endpoint's fault, such as an
    /// earlier attempt getting a response first.
    Abandoned,
    /// The request body stalled or returned an error, which says nothing about the endpoint.
    UploadFailed,
    /// The request never reached the endpoint, so it isn't counted.
    NotSent,
}

impl Outcome {
    /// Returns `true` if the endpoint responded with a success or a client error.
    pub fn is_healthy_response(self) -> bool {
        matches!(self, Self::Success | Self::ClientError)
    }
}
