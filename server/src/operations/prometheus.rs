//! A Prometheus client for rollouts' instant queries, with time and size limits.

use std::time::Duration;

use http::header::{CONTENT_TYPE, USER_AGENT};
use http::{Request, StatusCode, Uri};
use http_body_util::{BodyExt as _, Limited};
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::Value;
use tokio::sync::Semaphore;
use tokio::time::timeout;
use trimtab_registry::printable::is_printable;
use trimtab_registry::timestamp::Timestamp;
use trimtab_rollout::QueryTarget;

use crate::net::http_client::{SendError, error_chain, send};

/// Combined timeout for the canary and control queries, including time spent queued.
const TIMEOUT: Duration = Duration::from_secs(10);

/// Response size limit. A single-value response is only a few hundred bytes.
const RESPONSE_BYTES_MAX: usize = 64 << 10;

/// Maximum number of characters of a Prometheus error to include in a verdict.
const ERROR_LENGTH_MAX: usize = 200;

/// Maximum number of concurrent requests. Each uses one of the replica's reserved file descriptors.
const REQUESTS_MAX: usize = 4;

/// Why a query failed.
#[derive(Debug, thiserror::Error)]
pub(super) enum QueryError {
    #[error("Prometheus did not respond within {TIMEOUT:?}")]
    Timeout,
    #[error("{}", error_chain(.0))]
    Request(#[from] http::Error),
    #[error("{}", error_chain(.0))]
    Send(#[from] SendError),
    #[error("failed to read response (limit {RESPONSE_BYTES_MAX} bytes): {0}")]
    Body(#[source] Box<dyn std::error::Error + Send + Sync>),
    /// Prometheus's own message, sanitized and truncated.
    #[error("{0}")]
    Rejected(String),
    #[error("expected a single value; wrap the query in sum()")]
    MultipleValues,
    #[error("not a Prometheus API response (status {status})")]
    UnexpectedResponse { status: StatusCode },
    #[error("expected a non-negative number")]
    InvalidValue,
}

#[derive(Debug)]
pub(super) struct Prometheus {
    url: Uri,
    requests: Semaphore,
}

impl Prometheus {
    pub(super) fn new(url: Uri) -> Self {
        let requests = Semaphore::new(REQUESTS_MAX);
        Self { url, requests }
    }

    /// Returns the `[canary, control]` values. A value is `None` if the result was empty or not
    /// finite.
    pub(super) async fn query_groups(
        &self,
        target: &QueryTarget,
    ) -> Result<[Option<f64>; 2], QueryError> {
        let [(_, canary), (_, control)] = &target.requests;
        let both = async {
            let at = target.at;
            Ok([
                self.query(canary, at).await?,
                self.query(control, at).await?,
            ])
        };

        timeout(TIMEOUT, both)
            .await
            .unwrap_or(Err(QueryError::Timeout))
    }

    /// Evaluates `promql` at time `at`. The caller is responsible for applying a timeout.
    pub(super) async fn query(
        &self,
        promql: &str,
        at: Timestamp,
    ) -> Result<Option<f64>, QueryError> {
        let _permit = self.requests.acquire().await;

        let form = format!(
            "query={}&time={}.{:03}&timeout={}",
            utf8_percent_encode(promql, NON_ALPHANUMERIC),
            at.as_secs(),
            at.subsec_millis(),
            TIMEOUT.as_secs(),
        );
        let request = Request::post(&self.url)
            .header(CONTENT_TYPE, "application/x-www-form-urlencoded")
            .header(USER_AGENT, "trimtab");

        let (head, body) = send(request.body(form)?).await?.into_parts();

        let body = Limited::new(body, RESPONSE_BYTES_MAX)
            .collect()
            .await
            .map_err(QueryError::Body)?;
        parse_value(head.status, &body.to_bytes())
    }
}

/// Extracts the single value from a Prometheus response.
fn parse_value(status: StatusCode, body: &[u8]) -> Result<Option<f64>, QueryError> {
    let response: Value = serde_json::from_slice(body).unwrap_or_default();
    if let Some(error) = response["error"].as_str() {
        let printable = error.chars().filter(|character| is_printable(*character));
        return Err(QueryError::Rejected(
            printable.take(ERROR_LENGTH_MAX).collect(),
        ));
    }

    let result = &response["data"]["result"];
    let series = result.as_array().map_or(&[][..], Vec::as_slice);
    let sample = match (response["data"]["resultType"].as_str(), series) {
        (Some("scalar"), _) => result,
        (Some("vector"), []) => return Ok(None),
        (Some("vector"), [only]) => &only["value"],
        (Some(_), _) => return Err(QueryError::MultipleValues),
        (None, _) => {
            return Err(QueryError::UnexpectedResponse { status });
        }
    };

    // A sample is a `[timestamp, "value"]` array.
    match sample[1].as_str().and_then(|text| text.parse::<f64>().ok()) {
        // A window with no traffic divides by zero, which yields NaN or occasionally infinity.
        Some(value) if !value.is_finite() => Ok(None),
        Some(value @ 0.0..) => Ok(Some(value)),
        _ => Err(QueryError::InvalidValue),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn accepts_only_a_single_finite_number() {
        let read = |kind: &str, result: &str| {
            let body = format!(r#"{{"data":{{"resultType":"{kind}","result":{result}}}}}"#);
            parse_value(StatusCode::OK, body.as_bytes()).map_err(drop)
        };
        assert_eq!(read("vector", r#"[{"value":[1,"0.5"]}]"#), Ok(Some(0.5)));
        assert_eq!(read("scalar", r#"[1,"2"]"#), Ok(Some(2.0)));
        assert_eq!(read("vector", "[]"), Ok(None));
        assert_eq!(read("scalar", r#"[1,"NaN"]"#), Ok(None));
        assert_eq!(read("scalar", r#"[1,"+Inf"]"#), Ok(None));
        assert_eq!(read("scalar", r#"[1,"-1"]"#), Err(()));
        assert_eq!(read("vector", "[{},{}]"), Err(()));
        assert_eq!(read("matrix", "[]"), Err(()));
        assert!(parse_value(StatusCode::OK, b"<html>").is_err());
    }
}
