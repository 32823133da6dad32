//! How a call ended. All sources of reports use this one classification.

use std::fmt;

/// The names of the gRPC statuses, by their numbers.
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

/// The number of the gRPC status UNKNOWN.
const GRPC_UNKNOWN: u16 = 2;

/// A gRPC status, an HTTP status, or the reason why a call has neither. It has about 60 values.
#[derive(Clone, Copy, Debug, Default, Eq, Hash, Ord, PartialEq, PartialOrd)]
pub struct Status(u16);

/// The class of a status.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Outcome {
    /// OK, 1xx, 2xx and 304.
    Success,
    /// The other 3xx.
    Redirect,
    /// The response blames the request, as 404 does.
    ClientError,
    /// No complete response, or one that blames the server. Also 429 and RESOURCE_EXHAUSTED.
    Failure,
    /// The caller gave up after a usual wait.
    Canceled,
}

impl Status {
    /// OK in gRPC, or 2xx. Only the bytes of these responses are compared.
    pub const OK: Status = Status(0);
    /// A 3xx without a status of its own.
    pub const REDIRECT: Status = Status(399);
    /// A client error without a status of its own.
    pub const CLIENT_ERROR: Status = Status(499);
    /// A failure without a status of its own.
    pub const ERROR: Status = Status(600);
    /// The connection or the stream broke before the response headers.
    pub const RESET: Status = Status(601);
    /// The response broke after its headers.
    pub const BROKEN: Status = Status(602);
    /// A time limit ended the call, or it waits far longer than usual.
    pub const TIMEOUT: Status = Status(603);
    /// No instance accepted the call.
    pub const NO_INSTANCE: Status = Status(604);
    /// The caller gave up before the response headers.
    pub const CANCELED: Status = Status(605);
    /// A WebSocket, or a response that the caller did not read to its end. It is a success.
    pub const STREAM_CLOSED: Status = Status(606);

    /// Converts an HTTP status. The rare ones of a class share one value.
    pub fn http(code: u16) -> Status {
        match code {
            101 => Status::STREAM_CLOSED,
            100..300 => Status::OK,
            301..=304 | 307 | 308 | 400..=416 | 422 | 429 | 431 | 500..=504 | 507 => Status(code),
            // The code that ends in 99 stands for its whole class, such as 499 for 4xx.
            300..600 => Status(code / 100 * 100 + 99),
            _ => Status::ERROR,
        }
    }

    /// Converts a gRPC status. A number above 16 is UNKNOWN.
    pub fn grpc(code: u16) -> Status {
        if usize::from(code) < GRPC_NAMES.len() {
            Status(code)
        } else {
            Status(GRPC_UNKNOWN)
        }
    }

    /// Reads the label of a metric: `404`, `4xx`, `NOT_FOUND` or `NotFound`.
    pub fn from_label(label: &str) -> Option<Status> {
        if label.starts_with(|first: char| first.is_ascii_digit()) {
            return label
                .replace(['x', 'X'], "9")
                .parse()
                .ok()
                .map(Status::http);
        }

        // Some labels spell this status with one L, so the comparison below would not find it.
        let label = if label == "Canceled" {
            "CANCELLED"
        } else {
            label
        };
        (0..)
            .zip(GRPC_NAMES)
            .find_map(|(code, name)| normalize(name).eq(normalize(label)).then_some(Status(code)))
    }

    /// Reads `status` of a [`RequestCount`](crate::v1::RequestCount). An unknown number is a failure.
    pub fn from_number(number: u32) -> Status {
        match u16::try_from(number) {
            Ok(code @ (..=16 | 600..=606)) => Status(code),
            code => code.map_or(Status::ERROR, Status::http),
        }
    }

    /// The number for a [`RequestCount`](crate::v1::RequestCount).
    #[inline]
    pub fn number(self) -> u32 {
        self.0.into()
    }

    /// The class.
    #[inline]
    pub fn outcome(self) -> Outcome {
        match self.0 {
            0 | 304 | 606 => Outcome::Success,
            605 => Outcome::Canceled,
            // The gRPC statuses are UNKNOWN, DEADLINE_EXCEEDED, RESOURCE_EXHAUSTED, INTERNAL,
            // UNAVAILABLE and DATA_LOSS.
            2 | 4 | 8 | 13..=15 | 429 | 500.. => Outcome::Failure,
            300..400 => Outcome::Redirect,
            _ => Outcome::ClientError,
        }
    }

    /// The status that stands for all of its class. Successes stay apart.
    #[must_use]
    pub fn class(self) -> Status {
        match self.outcome() {
            Outcome::Success | Outcome::Canceled => self,
            Outcome::Redirect => Status::REDIRECT,
            Outcome::ClientError => Status::CLIENT_ERROR,
            Outcome::Failure => Status::ERROR,
        }
    }

    /// Whether the status is 429 or RESOURCE_EXHAUSTED. The limit may apply only to one caller.
    pub fn is_overload(self) -> bool {
        matches!(self.0, 8 | 429)
    }

    /// Whether the status is 404 or UNIMPLEMENTED. Such a call does not show that its method
    /// exists.
    pub fn is_unknown_method(self) -> bool {
        matches!(self.0, 12 | 404)
    }
}

/// The letters of a name in upper case, so that `NotFound` equals `NOT_FOUND`.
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
    fn any_number_is_one_of_few_statuses_with_different_names() {
        let all: BTreeSet<Status> = (0..70_000).map(Status::from_number).collect();
        let names: BTreeSet<String> = all.iter().map(Status::to_string).collect();
        assert_eq!((all.len(), names.len()), (59, 59));
        for status in all {
            assert_eq!(Status::from_number(status.number()), status);
            assert_eq!(status.class().outcome(), status.outcome());
        }
    }
}
