//! The faults that can be planted in `trimtab demo server`, and what they do to a call.

use std::str::FromStr;
use std::time::Duration;

use clap::{Args, Parser};
use trimtab_admin::percent::{Percent, TOTAL_BASIS_POINTS};

/// The distance between the points of two consecutive calls, on a circle of `TOTAL_BASIS_POINTS` points. The
/// stride has no common divisor with `TOTAL_BASIS_POINTS`, so `TOTAL_BASIS_POINTS` calls hit each point once. It is near
/// `TOTAL_BASIS_POINTS` divided by the golden ratio, so even a few calls are spread evenly.
const STRIDE: u64 = 6_181;

/// The largest factor that `--slow` accepts.
const SLOW_MAX: f64 = 10_000.0;

#[derive(Debug, Clone, Copy, Args)]
#[command(next_help_heading = "Faults")]
pub(super) struct Faults {
    /// The share of calls that fail, with INTERNAL or 500
    #[arg(long, default_value = "0%", value_name = "PERCENT")]
    fail: Percent,

    /// The share of calls that get no response
    #[arg(long, default_value = "0%", value_name = "PERCENT")]
    hang: Percent,

    /// The share of calls that get a client error, NOT_FOUND or 404
    #[arg(long, default_value = "0%", value_name = "PERCENT")]
    not_found: Percent,

    /// The share of calls that succeed, but whose gRPC response has no title
    #[arg(long, default_value = "0%", value_name = "PERCENT")]
    no_title: Percent,

    /// Multiply the latency by this factor
    #[arg(long, default_value_t = 1.0, value_name = "FACTOR", value_parser = factor)]
    slow: f64,
}

/// What a fault does to one call.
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
    /// Returns the fault of a call, if it has one. Calls are numbered from 0. In a run of
    /// consecutive numbers, each fault occurs with about its configured share.
    pub(super) fn for_request(&self, number: u64) -> Option<Fault> {
        let whole = u64::from(TOTAL_BASIS_POINTS);
        // Without the `+ 1`, the first call would have point 0, and would get a fault however small
        // the share of that fault is.
        let point = (number % whole + 1) * STRIDE % whole;
        let shares = [
            (self.fail, Fault::Fail),
            (self.hang, Fault::Hang),
            (self.not_found, Fault::NotFound),
            (self.no_title, Fault::NoTitle),
        ];

        // Each fault covers a range of points that is as long as its share.
        let mut end = 0;
        for (share, fault) in shares {
            end += u64::from(share.basis_points());
            if point < end {
                return Some(fault);
            }
        }
        None
    }

    /// The time of a call that takes `latency` without faults.
    pub(super) fn scale_latency(&self, latency: Duration) -> Duration {
        Duration::try_from_secs_f64(latency.as_secs_f64() * self.slow).unwrap_or(Duration::MAX)
    }
}

impl FromStr for Faults {
    type Err = clap::Error;

    /// Reads flags such as `--fail 2% --slow 1.5`. An empty line means no faults.
    fn from_str(line: &str) -> Result<Self, Self::Err> {
        Line::try_parse_from(line.split_whitespace()).map(|line| line.faults)
    }
}

fn factor(text: &str) -> Result<f64, String> {
    match text.parse::<f64>() {
        Ok(factor) if (1.0..=SLOW_MAX).contains(&factor) => Ok(factor),
        _ => Err(format!(
            "write a number from 1 to {SLOW_MAX}, for example 1.5"
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_fault_has_its_share_of_a_short_run() {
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
