//! Fisher's exact test (1935): whether one of two rates is too high for chance.

/// The most terms of a sum, which bounds the time for huge counts. For any real count, that many
/// terms cover many standard deviations.
const TERMS_MAX: usize = 100_000;

/// The one-sided probability that the first row has at least so many of the faults of both, if
/// their true rates are equal. Each row has the calls with a fault, and those without one.
pub(crate) fn p_value(table: [[u64; 2]; 2]) -> f64 {
    let [[a, b], [c, d]] = table.map(|row| row.map(|count| count as f64));
    // All probabilities are relative to that of the observed table, which is therefore 1. The
    // result is the weight of the tables that are at least as bad, divided by the weight of all
    // tables.
    let as_extreme = 1.0 + tail([a, d], [b, c]);
    as_extreme / (as_extreme + tail([b, c], [a, d]))
}

/// The probability of all tables in which two cells are higher and two lower, relative to that of
/// this table. It can be infinite.
fn tail([a, d]: [f64; 2], [b, c]: [f64; 2]) -> f64 {
    let mut term = 1.0;
    let mut sum = 0.0_f64;
    for moved in (0..TERMS_MAX).map(|moved| moved as f64) {
        term *= (b - moved) * (c - moved) / ((a + moved + 1.0) * (d + moved + 1.0));
        sum += term;
        if term <= sum * 1e-9 {
            break;
        }
    }
    sum
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn critical_values_are_those_of_the_hypergeometric_distribution() {
        let is_worse = |rates: [(u64, u64); 2]| {
            p_value(rates.map(|(faults, requests)| [faults, requests - faults])) < 0.001
        };
        // 1/924 and 1/1716; about 2^-9 and 2^-10.
        assert!(!is_worse([(6, 6), (0, 6)]) && is_worse([(7, 7), (0, 6)]));
        assert!(!is_worse([(9, 9_000), (0, 9_000)]) && is_worse([(10, 9_000), (0, 9_000)]));
        assert!(is_worse([(1 << 39, 1 << 40), (1 << 38, 1 << 40)]));
    }
}
