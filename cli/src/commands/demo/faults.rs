//! Fault injection for `trimtab demo server`.

use std::str::FromStr;
use std::time::Duration;

use clap::{Args, Parser};
use trimtab_admin::percent::{Percent, TOTAL_BASIS_POINTS};

/// The stride used to choose which requests get a fault.
///
/// Each request advances this far around a ring of `TOTAL_BASIS_POINTS` points, and each fault
/// covers part of the ring. The stride is coprime with the ring size, so a full cycle visits each
/// point exactly once. The stride is also close to the ring size divided by the golden ratio, so
/// faults are spread evenly even over a few requests.
const STRIDE: u64 = 6_181;

/// The largest factor that `--slow` accepts.
const SLOW_MAX: f64 = 10_000.0;

#[derive(Debug, Clone, Copy, Args)]
#[command(next_help_heading = "Faults")]
pub(super) struct Faults {
    /// Percentage of requests that fail with INTERNAL or 500
    #[arg(long, default_value = "0%", value_name = "PERCENT")]
    fail: Percent,

    /// Percentage of requests that never get a response
    #[arg(long, default_value = "0%", value_name = "PERCENT")]
    hang: Percent,

    /// Percentage of requests that get a client error (NOT_FOUND or 404)
    #[arg(long, default_value = "0%", value_name = "PERCENT", hide = true)]
    not_found: Percent,

    /// Percentage of requests that succeed but omit the title from the gRPC response
    #[arg(long, default_value = "0%", value_name = "PERCENT", hide = true)]
    no_title: Percent,

    /// Multiply the latency by this factor
    #[arg(long, default_value_t = 1.0, value_name = "FACTOR", value_parser = parse_factor)]
    slow: f64,
}

/// A fault injected into a single request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Fault {
    Fail,
    Hang,
    NotFound,
    NoTitle,
}

#[derive(Debug, Parser)]
#[command(name = "stdin:", no_binary_name = true)]
struct Line {
    #[command(flatten)]
    faults: Faults,
}

impl Faults {
    /// Returns the fault to inject into request `number` (counting from 0), if any.
    ///
    /// Over consecutive requests, each fault occurs at roughly its configured rate.
    pub(super) fn for_request(&self, number: u64) -> Option<Fault> {
        let ring_size = u64::from(TOTAL_BASIS_POINTS);
        // Add 1 so that request 0 doesn't land on point 0. The faults' ranges start at that point,
        // so the first request would always get a fault, however low the fault rate.
        let point = (number % ring_size + 1) * STRIDE % ring_size;
        let shares = [
            (self.fail, Fault::Fail),
            (self.hang, Fault::Hang),
            (self.not_found, Fault::NotFound),
            (self.no_title, Fault::NoTitle),
        ];

        // Each fault covers a range of points proportional to its rate.
        let mut end = 0;
        for (share, fault) in shares {
            end += u64::from(share.basis_points());
            if point < end {
                return Some(fault);
            }
        }
        None
    }

    /// Returns `latency` multiplied by the `--slow` factor.
    pub(super) fn scale_latency(&self, latency: Duration) -> Duration {
        Duration::try_from_secs_f64(latency.as_secs_f64() * self.slow).unwrap_or(Duration::MAX)
    }
}

impl FromStr for Faults {
    type Err = clap::Error;

    /// Parses flags such as `--fail 2% --slow 1.5`. An empty line means no faults.
    fn from_str(line: &str) -> Result<Self, Self::Err> {
        Line::try_parse_from(line.split_whitespace()).map(|line| line.faults)
    }
}

fn parse_factor(text: &str) -> Result<f64, String> {
    match text.parse::<f64>() {
        Ok(factor) if (1.0..=SLOW_MAX).contains(&factor) => Ok(factor),
        _ => Err(format!(
            "expected a number from 1 to {SLOW_MAX}, such as 1.5"
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fault_rates_are_accurate_over_short_runs() {
        let faults: Faults = "--fail 20% --hang 2% --not-found 10%".parse().unwrap();
        for (fault, expected) in [(Fault::Fail, 40), (Fault::Hang, 4), (Fault::NotFound, 20)] {
            let hits = (0..200).filter(|number| faults.for_request(*number) == Some(fault));
            assert!(hits.count().abs_diff(expected) <= 1, "{fault:?}");
        }
    }

    #[test]
    fn empty_line_means_no_faults() {
        let (faults, latency) = ("".parse::<Faults>().unwrap(), Duration::from_secs(2));
        assert!((0..10_000).all(|number| faults.for_request(number).is_none()));
        assert_eq!(faults.scale_latency(latency), latency);
    }

    #[test]
    fn factor_must_be_a_number_of_at_least_one() {
        for line in ["--slow 0.5", "--slow NaN", "--slow inf", "--slow much"] {
            assert!(line.parse::<Faults>().is_err(), "{line}");
        }
    }
}
