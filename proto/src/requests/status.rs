//! The classification of request outcomes shared by every kind of load report.

use std::fmt;

/// gRPC status names, indexed by code.
const GRPC_NAMES: [&str; 17] = [
    "OK",
    "CANCELLED",
    "UNKNOWN",
    "INVALID_ARGUMENT",
    "DEADLINE_EXCEEDED",
    "NOT_FOUND",
    "ALREADY_EXISTS",
    "PERMISSION_DENIED",
    "RESOURCE_EXHAUSTED",
    "FAILED_PRECONDITION",
    "ABORTED",
    "OUT_OF_RANGE",
    "UNIMPLEMENTED",
    "INTERNAL",
    "UNAVAILABLE",
    "DATA_LOSS",
    "UNAUTHENTICATED",
];

const GRPC_UNKNOWN: u16 = 2;
const GRPC_DEADLINE_EXCEEDED: u16 = 4;
const GRPC_RESOURCE_EXHAUSTED: u16 = 8;
const GRPC_UNIMPLEMENTED: u16 = 12;
const GRPC_INTERNAL: u16 = 13;
const GRPC_UNAVAILABLE: u16 = 14;
const GRPC_DATA_LOSS: u16 = 15;

/// A gRPC status, an HTTP status, or the reason a request got neither. Limited to about 60 distinct
/// values.
///
/// Numbers 0 to 16 are gRPC codes, 300 to 599 are HTTP codes, and 600 to 606 are defined below.
#[derive(Clone, Copy, Debug, Default, Eq, Hash, Ord, PartialEq, PartialOrd)]
pub struct Status(u16);

/// The broad category of a [`Status`].
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Outcome {
    /// OK, 1xx, 2xx and 304.
    Success,
    /// Any 3xx except 304.
    Redirect,
    /// A client error, such as 404.
    ClientError,
    /// A server error, a missing or incomplete response, 429 or RESOURCE_EXHAUSTED.
    Failure,
    /// The caller canceled the request. This excludes requests that had already been pending
    /// unusually long.
    Canceled,
}

impl Status {
    /// gRPC OK or HTTP 2xx. Response sizes are only compared for this status.
    pub const OK: Status = Status(0);
    /// Any 3xx that isn't tracked individually.
    pub const REDIRECT: Status = Status(399);
    /// Any client error that isn't tracked individually.
    pub const CLIENT_ERROR: Status = Status(499);
    /// Any failure that isn't tracked individually.
    pub const ERROR: Status = Status(600);
    /// The connection or stream failed before the response headers arrived.
    pub const RESET: Status = Status(601);
    /// The response was interrupted after its headers.
    pub const BROKEN: Status = Status(602);
    /// The request timed out, or has been pending far longer than usual.
    pub const TIMEOUT: Status = Status(603);
    /// No instance accepted the request.
    pub const NO_INSTANCE: Status = Status(604);
    /// The caller canceled the request before the response headers arrived.
    pub const CANCELED: Status = Status(605);
    /// A WebSocket, or a response that the caller stopped reading early. Counts as a success.
    pub const STREAM_CLOSED: Status = Status(606);

    /// Converts an HTTP status code, collapsing uncommon codes into one value per class.
    pub fn http(code: u16) -> Status {
        match code {
            101 => Status::STREAM_CLOSED,
            100..300 => Status::OK,
            301..=304 | 307 | 308 | 400..=416 | 422 | 429 | 431 | 500..=504 | 507 => Status(code),
            // A code ending in 99 represents its whole class, such as 499 for 4xx.
            300..600 => Status(code / 100 * 100 + 99),
            _ => Status::ERROR,
        }
    }

    /// Converts a gRPC status code, treating codes above 16 as UNKNOWN.
    pub fn grpc(code: u16) -> Status {
        if usize::from(code) < GRPC_NAMES.len() {
            Status(code)
        } else {
            Status(GRPC_UNKNOWN)
        }
    }

    /// Parses a metric label value such as `404`, `4xx`, `NOT_FOUND` or `NotFound`.
    pub fn from_label(label: &str) -> Option<Status> {
        if label.starts_with(|first: char| first.is_ascii_digit()) {
            return label
                .replace(['x', 'X'], "9")
                .parse()
                .ok()
                .map(Status::http);
        }

        // Some libraries spell this status with one L, which wouldn't match `GRPC_NAMES`.
        let label = if label == "Canceled" {
            "CANCELLED"
        } else {
            label
        };
        (0..)
            .zip(GRPC_NAMES)
            .find(|(_, name)| normalize(name).eq(normalize(label)))
            .map(|(code, _)| Status(code))
    }

    /// Decodes the `status` of a [`RequestCount`](crate::v1::RequestCount), treating unknown values
    /// as failures.
    pub fn from_number(number: u32) -> Status {
        match u16::try_from(number) {
            Ok(code @ (..=16 | 600..=606)) => Status(code),
            code => code.map_or(Status::ERROR, Status::http),
        }
    }

    /// Returns the wire value used in a [`RequestCount`](crate::v1::RequestCount).
    #[inline]
    pub fn number(self) -> u32 {
        self.0.into()
    }

    /// Returns the category that this status belongs to.
    #[inline]
    pub fn outcome(self) -> Outcome {
        match self {
            Status::OK | Status::STREAM_CLOSED | Status(304) => Outcome::Success,
            Status::CANCELED => Outcome::Canceled,
            Status(
                GRPC_UNKNOWN
                | GRPC_DEADLINE_EXCEEDED
                | GRPC_RESOURCE_EXHAUSTED
                | GRPC_INTERNAL
                | GRPC_UNAVAILABLE
                | GRPC_DATA_LOSS,
            ) => Outcome::Failure,
            Status(429 | 500..) => Outcome::Failure,
            Status(300..400) => Outcome::Redirect,
            _ => Outcome::ClientError,
        }
    }

    /// Returns the catch-all status for this category. Successes and cancellations are returned
    /// unchanged.
    #[must_use]
    pub fn class(self) -> Status {
        match self.outcome() {
            Outcome::Success | Outcome::Canceled => self,
            Outcome::Redirect => Status::REDIRECT,
            Outcome::ClientError => Status::CLIENT_ERROR,
            Outcome::Failure => Status::ERROR,
        }
    }

    /// Returns whether this is 429 or RESOURCE_EXHAUSTED, which may reflect a per-caller limit.
    pub fn is_overload(self) -> bool {
        matches!(self.0, GRPC_RESOURCE_EXHAUSTED | 429)
    }

    /// Returns whether this is 404 or UNIMPLEMENTED, meaning that the method may not exist.
    pub fn is_unknown_method(self) -> bool {
        matches!(self.0, GRPC_UNIMPLEMENTED | 404)
    }
}

/// Uppercases `name` and drops underscores, so that `NotFound` matches `NOT_FOUND`.
fn normalize(name: &str) -> impl Iterator<Item = u8> {
    name.bytes()
        .filter(|byte| *byte != b'_')
        .map(|byte| byte.to_ascii_uppercase())
}

impl fmt::Display for Status {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match *self {
            Status::ERROR => "error",
            Status::RESET => "reset",
            Status::BROKEN => "broken response",
            Status::TIMEOUT => "timeout",
            Status::NO_INSTANCE => "no instance",
            Status::CANCELED => "cancelled",
            Status::STREAM_CLOSED => "stream closed",
            Status(code @ ..=16) => GRPC_NAMES[usize::from(code)],
            Status(code) if code % 100 == 99 => return write!(f, "{}xx", code / 100),
            Status(code) => return code.fmt(f),
        })
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn statuses_are_bounded_and_uniquely_named() {
        let all: BTreeSet<Status> = (0..70_000).map(Status::from_number).collect();
        let names: BTreeSet<String> = all.iter().map(Status::to_string).collect();
        assert_eq!((all.len(), names.len()), (59, 59));
        for status in all {
            assert_eq!(Status::from_number(status.number()), status);
            assert_eq!(status.class().outcome(), status.outcome());
        }
    }
}
