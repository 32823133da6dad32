//! Percentages with up to two decimal places, stored exactly as basis points.

use std::fmt;
use std::str::FromStr;

/// 100 percent in basis points.
pub const TOTAL_BASIS_POINTS: u32 = 10_000;

/// A share of a service's traffic, from 0% to 100%.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Percent {
    basis_points: u32,
}

impl Percent {
    /// Creates a share from basis points, without checking it against [`TOTAL_BASIS_POINTS`].
    pub fn from_basis_points(basis_points: u32) -> Self {
        Self { basis_points }
    }

    /// Returns the share in basis points (parts per 10,000).
    pub fn basis_points(self) -> u32 {
        self.basis_points
    }
}

/// An error from parsing a [`Percent`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ParsePercentError {
    /// A number below 1 without `%`, which could be meant as a fraction.
    #[error("{text:?} is ambiguous; use {percent} or {fraction}")]
    #[non_exhaustive]
    Ambiguous {
        /// The input.
        text: String,
        /// Its value as a percentage.
        percent: Percent,
        /// Its value as a fraction of 1.
        fraction: Percent,
    },
    /// This input isn't a number from 0 to 100 with at most two decimals.
    #[error(
        "invalid percentage {0:?}: expected 0 to 100 with at most two decimal places, such as \
         12.5 or 12.5%"
    )]
    Invalid(String),
}

impl FromStr for Percent {
    type Err = ParsePercentError;

    /// Parses a number from 0 to 100 with at most two decimal places, such as `12.5` or `12.5%`.
    ///
    /// # Errors
    /// Fails on any other input. Numbers between 0 and 1 require a `%`, because a bare `0.5`
    /// could mean either 0.5% or 50%.
    fn from_str(text: &str) -> Result<Self, Self::Err> {
        match parse_basis_points(text) {
            Some(basis_points @ 1..100) if !text.ends_with('%') => {
                let percent = Self { basis_points };
                let fraction = Self::from_basis_points(basis_points * 100);
                Err(ParsePercentError::Ambiguous {
                    text: text.to_owned(),
                    percent,
                    fraction,
                })
            }
            Some(basis_points @ 0..=TOTAL_BASIS_POINTS) => Ok(Self { basis_points }),
            _ => Err(ParsePercentError::Invalid(text.to_owned())),
        }
    }
}

/// Parses a percentage using integer arithmetic, so that 0.07% is exactly 7 basis points.
fn parse_basis_points(text: &str) -> Option<u32> {
    let number = text.strip_suffix('%').unwrap_or(text).trim();
    let (whole, decimals) = number.split_once('.').unwrap_or((number, "0"));
    let all_digits = |part: &str| !part.is_empty() && part.bytes().all(|b| b.is_ascii_digit());
    if !all_digits(whole) || !all_digits(decimals) || decimals.len() > 2 {
        return None;
    }

    let hundredths: u32 = format!("{decimals:0<2}").parse().ok()?;
    whole
        .parse::<u32>()
        .ok()?
        .checked_mul(100)?
        .checked_add(hundredths)
}

impl fmt::Display for Percent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let whole = self.basis_points / 100;
        let hundredths = self.basis_points % 100;
        let text = match (hundredths, hundredths % 10) {
            (0, _) => format!("{whole}%"),
            (_, 0) => format!("{whole}.{}%", hundredths / 10),
            _ => format!("{whole}.{hundredths:02}%"),
        };
        f.pad(&text)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_share_round_trips() {
        for basis_points in 0..=TOTAL_BASIS_POINTS {
            let percent = Percent::from_basis_points(basis_points);
            assert_eq!(percent.to_string().parse(), Ok(percent));
        }
    }

    #[test]
    fn parses_common_formats() {
        for (text, basis_points) in [
            ("5", 500),
            ("5%", 500),
            ("5 %", 500),
            ("12.5%", 1_250),
            ("0.01%", 1),
            ("0.07%", 7),
            ("1", 100),
            ("1.05", 105),
            ("100", 10_000),
            ("100.00%", 10_000),
            ("0", 0),
        ] {
            let percent: Percent = text.parse().unwrap();
            assert_eq!(percent.basis_points(), basis_points, "{text}");
        }
    }

    #[test]
    fn number_below_one_needs_a_percent_sign() {
        let message = "\"0.05\" is ambiguous; use 0.05% or 5%";
        assert_eq!("0.05".parse::<Percent>().unwrap_err().to_string(), message);
        assert!("0.99".parse::<Percent>().is_err());
        assert!("0.00".parse::<Percent>().is_ok());
    }

    #[test]
    fn invalid_share_is_rejected_and_quoted() {
        for text in [
            "",
            "%",
            "-1",
            "+5",
            "101",
            "100.01",
            "0.001",
            "5.",
            ".5",
            "1e1",
            "five",
            "5%%",
            "99999999999",
        ] {
            let error = text.parse::<Percent>().unwrap_err().to_string();
            assert!(error.contains(&format!("{text:?}")), "{text}");
        }
    }
}
