//! Sends the instant queries of rollouts to Prometheus's HTTP API, within limits on time and size.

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

/// The time limit of both queries of a window, with the wait for their turn.
const TIMEOUT: Duration = Duration::from_secs(10);

/// An answer with one value has some hundred bytes.
const RESPONSE_BYTES_MAX: usize = 64 << 10;

/// The most characters of an error of Prometheus that get into a verdict.
const ERROR_LENGTH_MAX: usize = 200;

/// The most requests at once. Each takes one of the files that the replica keeps for itself.
const REQUESTS_MAX: usize = 4;

/// Why a query failed.
#[derive(Debug, thiserror::Error)]
pub(super) enum QueryError {
    #[error("Prometheus has not answered within {TIMEOUT:?}")]
    Timeout,
    #[error("{}", error_chain(.0))]
    Request(#[from] http::Error),
    #[error("{}", error_chain(.0))]
    Send(#[from] SendError),
    #[error("its answer cannot be read, or has over {RESPONSE_BYTES_MAX} bytes: {0}")]
    Body(#[source] Box<dyn std::error::Error + Send + Sync>),
    /// Prometheus's own message, sanitized and truncated.
    #[error("{0}")]
    Rejected(String),
    #[error("it must return one value. Put sum() around it")]
    MultipleValues,
    #[error("the answer with the status {status} is not one of Prometheus's API")]
    UnexpectedResponse { status: StatusCode },
    #[error("its value must be a number of at least 0")]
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

    /// The values of the canary and its control. `None`: the query has returned nothing, or NaN.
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

    /// The value of one query at a time. The caller sets the time limit.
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

/// Reads the single value of an answer of Prometheus.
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
    let pair = match (response["data"]["resultType"].as_str(), series) {
        (Some("scalar"), _) => result,
        (Some("vector"), []) => return Ok(None),
        (Some("vector"), [only]) => &only["value"],
        (Some(_), _) => return Err(QueryError::MultipleValues),
        (None, _) => {
            return Err(QueryError::UnexpectedResponse { status });
        }
    };

    match pair[1].as_str().and_then(|text| text.parse::<f64>().ok()) {
        // A window without calls gives 0 / 0, or rarely another number divided by 0.
        Some(value) if !value.is_finite() => Ok(None),
        Some(value @ 0.0..) => Ok(Some(value)),
        _ => Err(QueryError::InvalidValue),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_one_finite_number_is_a_value() {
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
