//! Converts balancing policies.

use prost_types::Duration;
use trimtab_proto::v1;
use trimtab_registry::policy::{
    Balancing, BaseEjection, ConsecutiveFailures, Count, EjectedPercent, FallbackPolicy,
    OutlierPolicy, RoutePolicy, Span,
};
use trimtab_registry::rejection::Invalid;

use crate::convert::duration;

pub(super) fn policy(policy: &RoutePolicy) -> v1::RoutePolicy {
    let outliers = policy.outliers;
    v1::RoutePolicy {
        fallback: fallback(policy.fallback).into(),
        balancing: balancing(policy.balancing).into(),
        prefer_zone: policy.prefer_zone,
        subset_size: policy.subset_size.get(),
        slow_start: (policy.slow_start.as_millis() > 0).then(|| span(policy.slow_start)),
        outliers: Some(v1::OutlierPolicy {
            disabled: outliers.disabled,
            consecutive_failures: outliers.consecutive_failures.get(),
            max_ejected_percent: outliers.max_ejected_percent.get(),
            base_ejection: Some(span(outliers.base_ejection)),
        }),
    }
}

fn fallback(fallback: FallbackPolicy) -> v1::FallbackPolicy {
    match fallback {
        FallbackPolicy::None => v1::FallbackPolicy::None,
        FallbackPolicy::Standby => v1::FallbackPolicy::Standby,
        FallbackPolicy::Dark => v1::FallbackPolicy::Dark,
    }
}

fn balancing(balancing: Balancing) -> v1::Balancing {
    match balancing {
        Balancing::LeastLoaded => v1::Balancing::LeastLoaded,
        Balancing::RoundRobin => v1::Balancing::RoundRobin,
        Balancing::ConsistentHash => v1::Balancing::ConsistentHash,
    }
}

fn span<const MIN: u32, const MAX: u32>(span: Span<MIN, MAX>) -> Duration {
    duration(std::time::Duration::from_millis(span.as_millis()))
}

/// Converts a requested policy and fills in defaults.
pub(super) fn parse(policy: v1::RoutePolicy) -> Result<RoutePolicy, Invalid> {
    Ok(RoutePolicy {
        fallback: parse_fallback(policy.fallback)?,
        balancing: parse_balancing(policy.balancing)?,
        prefer_zone: policy.prefer_zone,
        subset_size: Count::new("policy.subset_size", policy.subset_size)?,
        slow_start: Span::from_millis(
            "policy.slow_start",
            parse_millis("policy.slow_start", policy.slow_start)?,
        )?,
        outliers: parse_outliers(policy.outliers.unwrap_or_default())?,
    })
}

fn parse_fallback(number: i32) -> Result<FallbackPolicy, Invalid> {
    match v1::FallbackPolicy::try_from(number) {
        Ok(v1::FallbackPolicy::None) => Ok(FallbackPolicy::None),
        Ok(v1::FallbackPolicy::Standby) => Ok(FallbackPolicy::Standby),
        Ok(v1::FallbackPolicy::Unspecified | v1::FallbackPolicy::Dark) => Ok(FallbackPolicy::Dark),
        Err(_) => Err(Invalid::new(
            "policy.fallback",
            number,
            "must be NONE, STANDBY or DARK",
        )),
    }
}

fn parse_balancing(number: i32) -> Result<Balancing, Invalid> {
    match v1::Balancing::try_from(number) {
        Ok(v1::Balancing::Unspecified | v1::Balancing::LeastLoaded) => Ok(Balancing::LeastLoaded),
        Ok(v1::Balancing::RoundRobin) => Ok(Balancing::RoundRobin),
        Ok(v1::Balancing::ConsistentHash) => Ok(Balancing::ConsistentHash),
        Err(_) => Err(Invalid::new(
            "policy.balancing",
            number,
            "must be LEAST_LOADED, ROUND_ROBIN or CONSISTENT_HASH",
        )),
    }
}

fn parse_outliers(wire: v1::OutlierPolicy) -> Result<OutlierPolicy, Invalid> {
    let default = OutlierPolicy::default();
    let consecutive_failures = match wire.consecutive_failures {
        0 => default.consecutive_failures,
        count => ConsecutiveFailures::new("policy.outliers.consecutive_failures", count)?,
    };
    let max_ejected_percent = match wire.max_ejected_percent {
        0 => default.max_ejected_percent,
        percent => EjectedPercent::new("policy.outliers.max_ejected_percent", percent)?,
    };

    let field = "policy.outliers.base_ejection";
    let base_ejection = match parse_millis(field, wire.base_ejection)? {
        0 => default.base_ejection,
        millis => BaseEjection::from_millis(field, millis)?,
    };

    Ok(OutlierPolicy {
        disabled: wire.disabled,
        consecutive_failures,
        max_ejected_percent,
        base_ejection,
    })
}

/// Converts a duration to milliseconds, rounding up so that only an unset or zero duration
/// becomes 0.
fn parse_millis(field: &str, wire: Option<Duration>) -> Result<u64, Invalid> {
    let Some(wire) = wire else {
        return Ok(0);
    };
    let span = trimtab_proto::duration::parse(&wire).ok_or_else(|| {
        let seconds = format_args!("{} s", wire.seconds);
        Invalid::new(field, seconds, "must not be negative")
    })?;
    Ok(u64::try_from(span.as_nanos().div_ceil(1_000_000)).unwrap_or(u64::MAX))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn seconds(seconds: i64) -> Option<Duration> {
        Some(Duration { seconds, nanos: 0 })
    }

    fn full_policy() -> v1::RoutePolicy {
        v1::RoutePolicy {
            fallback: v1::FallbackPolicy::None.into(),
            balancing: v1::Balancing::ConsistentHash.into(),
            prefer_zone: true,
            subset_size: 50,
            slow_start: seconds(20),
            outliers: Some(v1::OutlierPolicy {
                disabled: true,
                consecutive_failures: 3,
                max_ejected_percent: 100,
                base_ejection: seconds(10),
            }),
        }
    }

    #[test]
    fn policy_round_trip() {
        assert_eq!(policy(&parse(full_policy()).unwrap()), full_policy());
    }

    #[test]
    fn omitted_fields_get_the_documented_defaults() {
        let filled = policy(&parse(v1::RoutePolicy::default()).unwrap());
        assert_eq!(filled.fallback(), v1::FallbackPolicy::Dark);
        assert_eq!(filled.balancing(), v1::Balancing::LeastLoaded);
        let outliers = filled.outliers.unwrap();
        assert_eq!(outliers.consecutive_failures, 5);
        assert_eq!(outliers.max_ejected_percent, 10);
        assert_eq!(outliers.base_ejection, seconds(30));
        assert_eq!(policy(&RoutePolicy::default()), filled);
    }

    #[test]
    fn value_out_of_range_is_rejected_with_field_value_and_rule() {
        type Mutation = fn(&mut v1::RoutePolicy);
        let cases: [(Mutation, &str); 9] = [
            (
                |policy| policy.balancing = 7,
                "policy.balancing must be LEAST_LOADED, ROUND_ROBIN or CONSISTENT_HASH (got \"7\")",
            ),
            (
                |policy| policy.subset_size = 10_001,
                "policy.subset_size must be between 0 and 10000 (got \"10001\")",
            ),
            (
                |policy| policy.slow_start = seconds(3_601),
                "policy.slow_start must be between 0 ms and 1 h (got \"3601 s\")",
            ),
            (
                |policy| policy.slow_start = seconds(i64::MAX),
                "policy.slow_start must be between 0 ms and 1 h",
            ),
            (
                |policy| policy.slow_start = seconds(-1),
                "policy.slow_start must not be negative (got \"-1 s\")",
            ),
            (
                |policy| policy.outliers.as_mut().unwrap().consecutive_failures = 1_001,
                "policy.outliers.consecutive_failures must be between 1 and 1000 (got \"1001\")",
            ),
            (
                |policy| policy.outliers.as_mut().unwrap().max_ejected_percent = 101,
                "policy.outliers.max_ejected_percent must be between 1 and 100 (got \"101\")",
            ),
            (
                |policy| policy.outliers.as_mut().unwrap().base_ejection = seconds(7_200),
                "policy.outliers.base_ejection must be between 1 ms and 1 h (got \"2 h\")",
            ),
            (
                |policy| policy.outliers.as_mut().unwrap().base_ejection = seconds(-5),
                "policy.outliers.base_ejection must not be negative",
            ),
        ];
        for (mutate, expected) in cases {
            let mut policy = full_policy();
            mutate(&mut policy);
            let error = parse(policy).unwrap_err().to_string();
            assert!(error.starts_with(expected), "{error}");
        }
    }

    #[test]
    fn duration_below_a_millisecond_is_rounded_up() {
        let mut policy = full_policy();
        policy.slow_start = Some(Duration {
            seconds: 0,
            nanos: 1,
        });
        assert_eq!(parse(policy).unwrap().slow_start.as_millis(), 1);
    }
}
