//! Strips malformed `grpc-status-details-bin` headers, which would make tonic panic.

use http::{HeaderMap, HeaderName};
use tonic::metadata::MetadataMap;

/// Carries base64-encoded gRPC status details.
const DETAILS: HeaderName = HeaderName::from_static("grpc-status-details-bin");

/// Removes status details that tonic can't decode, leaving the status itself intact.
///
/// tonic 0.14 would otherwise panic in the task awaiting the response (grpc/grpc-rust pull request
/// 2618).
pub(crate) fn strip_invalid_details(headers: &mut HeaderMap) {
    if headers.contains_key(&DETAILS) && !has_valid_details(headers) {
        headers.remove(&DETAILS);
    }
}

/// Returns `true` if the header's first value, the only one that tonic reads, is valid.
fn has_valid_details(headers: &HeaderMap) -> bool {
    let mut details = HeaderMap::new();
    details.extend(headers.get(&DETAILS).cloned().map(|first| (DETAILS, first)));
    let details = MetadataMap::from_headers(details);
    let first = details.get_bin(DETAILS.as_str());
    first.is_none_or(|first| first.to_bytes().is_ok())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns `true` if the details survive sanitizing.
    fn is_preserved(details: &[&str]) -> bool {
        let mut headers = HeaderMap::new();
        for one in details {
            headers.append(DETAILS, one.parse().unwrap());
        }
        headers.append("grpc-status", "14".parse().unwrap());
        strip_invalid_details(&mut headers);
        // This must not panic.
        let status = tonic::Status::from_header_map(&headers).unwrap();
        assert_eq!(status.code(), tonic::Code::Unavailable);
        headers.contains_key(&DETAILS)
    }

    #[test]
    fn valid_status_details_are_kept_and_others_removed() {
        assert!(!is_preserved(&[]));
        for good in ["", "AAEC", "AAE", "AAE=", "AA", "AA=="] {
            assert!(is_preserved(&[good]), "{good:?}");
        }
        for bad in [
            "!",
            "A",
            "AB",
            "AAEC!",
            "AAEC AAEC",
            "AAEC,AAEC",
            "=",
            "A===",
            "-_-_",
        ] {
            assert!(!is_preserved(&[bad]), "{bad:?}");
        }
        assert!(!is_preserved(&["!", "AAEC"]));
        assert!(is_preserved(&["AAEC", "!"]));
    }
}
