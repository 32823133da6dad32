//! The retry policy and retry budget.

use std::sync::Arc;
use std::time::Duration;

use http::{Response, StatusCode};
use tonic::Code;
use tower::retry::budget::{Budget, TpsBudget};

use crate::call::classify::grpc_code;

/// Controls how idempotent requests are retried.
///
/// Mark requests as idempotent with
/// [`BalancerBuilder::idempotent`](crate::BalancerBuilder::idempotent) or
/// [`Idempotent`](crate::call::Idempotent).
///
/// As in gRPC (proposal A6), a request is retried if its connection fails or the instance responds
/// with one of the retryable [`codes`](Self::codes). Failures that occur after the response headers
/// are never retried. Each retry goes to a different instance if possible.
///
/// A balancer and its clones share one retry budget.
#[derive(Debug, Clone)]
pub struct RetryPolicy {
    pub(crate) max_attempts: usize,
    pub(crate) safe_method_retries: usize,
    pub(crate) attempt_timeout: Option<Duration>,
    codes: Arc<[Code]>,
    budget: Arc<TpsBudget>,
}

impl Default for RetryPolicy {
    fn default() -> Self {
        Self {
            max_attempts: 3,
            safe_method_retries: 1,
            attempt_timeout: None,
            codes: [
                Code::Unavailable,
                Code::Internal,
                Code::Unknown,
                Code::DataLoss,
            ]
            .into(),
            budget: Arc::default(),
        }
    }
}

impl RetryPolicy {
    /// Sets the maximum attempts per request, including the first attempt and any hedges.
    ///
    /// Defaults to 3. Use 0 or 1 to disable retries. Attempts that an instance definitely didn't
    /// process don't count toward the limit.
    #[must_use]
    pub fn max_attempts(self, max_attempts: usize) -> Self {
        Self {
            max_attempts,
            ..self
        }
    }

    /// Sets how many times to retry a safe request whose connection fails before the response.
    ///
    /// This applies to GET, HEAD, OPTIONS and TRACE requests that aren't marked idempotent, and is
    /// still subject to [`max_attempts`](Self::max_attempts).
    ///
    /// The default of 1 hides an instance crash from callers, but a request that causes a crash
    /// takes down two instances. Use 0 to match reqwest.
    #[must_use]
    pub fn safe_method_retries(self, retries: usize) -> Self {
        Self {
            safe_method_retries: retries,
            ..self
        }
    }

    /// Sets the retryable status codes.
    ///
    /// Defaults to `UNAVAILABLE`, `INTERNAL`, `UNKNOWN` and `DATA_LOSS`. For plain HTTP, 502, 503
    /// and 504 map to `UNAVAILABLE`, and 500 maps to `INTERNAL`.
    #[must_use]
    pub fn codes(self, codes: impl IntoIterator<Item = Code>) -> Self {
        Self {
            codes: codes.into_iter().collect(),
            ..self
        }
    }

    /// Sets how long each attempt waits for a response before it's canceled. Unlimited by default.
    ///
    /// To start another attempt without canceling the first, use
    /// [`hedge_after`](crate::BalancerBuilder::hedge_after).
    #[must_use]
    pub fn attempt_timeout(self, timeout: Duration) -> Self {
        Self {
            attempt_timeout: Some(timeout),
            ..self
        }
    }

    /// Limits retries and hedges to `percent` of all requests, plus `per_second` extra each second.
    ///
    /// The budget is measured over a 10-second window. Defaults to 20% plus 10 per second.
    #[must_use]
    pub fn budget(self, percent: u16, per_second: u16) -> Self {
        let ratio = f32::from(percent) / 100.0;
        let budget = TpsBudget::new(Duration::from_secs(10), u32::from(per_second), ratio);
        Self {
            budget: Arc::new(budget),
            ..self
        }
    }

    pub(crate) fn is_retryable<B>(&self, response: &Response<B>) -> bool {
        let code = grpc_code(response.headers()).unwrap_or(match response.status() {
            StatusCode::INTERNAL_SERVER_ERROR => Code::Internal,
            StatusCode::BAD_GATEWAY
            | StatusCode::SERVICE_UNAVAILABLE
            | StatusCode::GATEWAY_TIMEOUT => Code::Unavailable,
            _ => Code::Ok,
        });
        self.codes.contains(&code)
    }

    /// Credits the retry budget for a new request.
    pub(crate) fn deposit(&self) {
        self.budget.deposit();
    }

    /// Withdraws one retry from the budget, returning `false` if it's exhausted.
    pub(crate) fn withdraw(&self) -> bool {
        self.budget.withdraw()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn response(status: u16, code: Option<Code>) -> Response<()> {
        let mut response = Response::builder().status(status);
        if let Some(code) = code {
            response = response.header("grpc-status", code as i32);
        }
        response.body(()).unwrap()
    }

    #[test]
    fn responses_that_blame_the_instance_are_retried_by_default() {
        let policy = RetryPolicy::default();
        for code in [Code::Unavailable, Code::Internal, Code::Unknown] {
            assert!(policy.is_retryable(&response(200, Some(code))), "{code:?}");
        }
        for code in [Code::Ok, Code::ResourceExhausted, Code::InvalidArgument] {
            assert!(!policy.is_retryable(&response(200, Some(code))), "{code:?}");
        }
        for status in 200..600 {
            let expected = [500, 502, 503, 504].contains(&status);
            assert_eq!(policy.is_retryable(&response(status, None)), expected);
        }
    }

    #[tokio::test]
    async fn budget_bounds_retries() {
        let policy = RetryPolicy::default().budget(50, 0);
        assert!(!policy.withdraw());
        (0..10).for_each(|_| policy.deposit());
        assert_eq!((0..10).filter(|_| policy.withdraw()).count(), 5);
    }
}
