//! How idempotent calls are retried.

use std::sync::Arc;
use std::time::Duration;

use http::{Response, StatusCode};
use tonic::Code;
use tower::retry::budget::{Budget, TpsBudget};

use crate::call::classify::grpc_code;

/// How idempotent calls are retried. Calls are marked as idempotent by
/// [`BalancerBuilder::idempotent`](crate::BalancerBuilder::idempotent) or
/// [`Idempotent`](crate::call::Idempotent).
///
/// As in gRPC (proposal A6), a call is retried if its connection breaks or the instance answers
/// with one of the [`codes`](Self::codes). After the headers of a response have arrived, there are
/// no more retries. Each retry goes to another instance if possible.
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
    /// The maximum number of attempts of a call, including the first and the hedges. The default is
    /// 3; 0 and 1 mean no retries. Attempts that an instance has certainly not processed do not
    /// count.
    #[must_use]
    pub fn max_attempts(self, max_attempts: usize) -> Self {
        Self {
            max_attempts,
            ..self
        }
    }

    /// How many times to retry a GET, HEAD, OPTIONS or TRACE request that isn't marked idempotent,
    /// if its connection breaks before the response. [`max_attempts`](Self::max_attempts) still
    /// applies.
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

    /// The status codes to retry. The default is `UNAVAILABLE`, `INTERNAL`, `UNKNOWN` and
    /// `DATA_LOSS`. Without gRPC, the HTTP status codes 502, 503 and 504 count as `UNAVAILABLE`,
    /// and 500 counts as `INTERNAL`.
    #[must_use]
    pub fn codes(self, codes: impl IntoIterator<Item = Code>) -> Self {
        Self {
            codes: codes.into_iter().collect(),
            ..self
        }
    }

    /// Ends an attempt that has no response after this time. Default: no limit. To keep the first
    /// attempt, use [`hedge_after`](crate::BalancerBuilder::hedge_after).
    #[must_use]
    pub fn attempt_timeout(self, timeout: Duration) -> Self {
        Self {
            attempt_timeout: Some(timeout),
            ..self
        }
    }

    /// Limits retries and hedges to this percentage of all calls, plus this number per second. Both
    /// are measured over the last 10 seconds. The default is 20 percent and 10 per second.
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

    /// Adds a call to the budget.
    pub(crate) fn deposit(&self) {
        self.budget.deposit();
    }

    /// Takes one attempt from the budget. Returns whether the budget allows it.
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
