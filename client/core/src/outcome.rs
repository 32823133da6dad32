//! How calls end.

/// How a call ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Outcome {
    /// The endpoint answered, and the response is not a failure of the endpoint.
    Success,
    /// The endpoint did not answer, or the response is a failure of the endpoint.
    Failure,
    /// The connection broke. The endpoint needs no ejection: it takes no calls while it is
    /// disconnected.
    ConnectionLost,
    /// The endpoint reported that it is overloaded.
    Overloaded,
    /// Another attempt of the same call got its response first.
    Superseded,
    /// The caller dropped the call.
    Cancelled,
    /// The endpoint did not receive the call. The call is not counted.
    NotSent,
}
