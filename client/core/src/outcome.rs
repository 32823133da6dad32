//! How an attempt of a call ends, and what that counts for.
//!
//! Ejection asks whether another endpoint would do better. A load report asks whether the release
//! served the call. So they count the same outcome differently:
//!
//! | outcome | for ejection | in load reports |
//! |---|---|---|
//! | `Success` | success | call |
//! | `ClientError` | success | client error |
//! | `Failure`, `Reset` | failure | failed call |
//! | `ConnectionLost`, `Overloaded` | nothing | failed call |
//! | `Superseded` | failure | given up |
//! | `Canceled` | failure, if it waited long | given up |
//! | `Abandoned` | nothing | given up |
//! | `UploadFailed` | nothing | cancelled |
//! | `NotSent` | nothing | nothing |
//!
//! A call that is given up is a failed call if it waited far longer than usual for its response.
//! Otherwise it is reported as cancelled.

/// How an attempt of a call ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Outcome {
    /// The endpoint served the call.
    Success,
    /// The response blames the request, such as 404 or `UNIMPLEMENTED`.
    ClientError,
    /// The endpoint did not answer, or the response is a failure of the endpoint.
    Failure,
    /// A connection broke that carried only this call. The endpoint still gets other calls.
    Reset,
    /// The connection of all calls broke. The endpoint needs no ejection: it takes no calls while
    /// it is disconnected.
    ConnectionLost,
    /// The endpoint reported that it is overloaded.
    Overloaded,
    /// A later attempt of the same call got its response first.
    Superseded,
    /// The caller dropped the call.
    Canceled,
    /// The call ended without a result, and the cause may be in the caller. For example, an earlier
    /// attempt got its response.
    Abandoned,
    /// The request body stalled or returned an error, which says nothing about the endpoint.
    UploadFailed,
    /// The endpoint did not receive the call. The call is not counted.
    NotSent,
}

impl Outcome {
    /// Whether the endpoint answered, and the response is not a failure.
    pub fn is_healthy_response(self) -> bool {
        matches!(self, Self::Success | Self::ClientError)
    }
}
