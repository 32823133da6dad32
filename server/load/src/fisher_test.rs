//! Fisher's exact test (1935), which checks whether one rate is significantly higher than another.

/// Maximum number of terms to sum. This bounds the running time for huge counts, and still covers
/// many standard deviations for realistic ones.
const TERMS_MAX: usize = 100_000;

/// Summation stops once a term is at most this fraction of the sum.
const RELATIVE_TOLERANCE: f64 = 1e-9;

/// Returns the one-sided p-value for the first row having a higher fault rate than the second.
///
/// Each row holds the number of requests with and without a fault.
pub(crate) fn p_value(table: [[u64; 2]; 2]) -> f64 {
    let [[a, b], [c, d]] = table.map(|row| row.map(|count| count as f64));
    // Probabilities are scaled so that the observed table has weight 1. The p-value is the weight
    // of the tables at least as extreme, divided by the total weight.
    let extreme_weight = 1.0 + sum_tail([a, d], [b, c]);
    extreme_weight / (extreme_weight + sum_tail([b, c], [a, d]))
}

/// Sums the probabilities of all tables with larger `a` and `d` and smaller `b` and `c`.
///
/// `[a, d]` and `[b, c]` are the observed table's diagonals.
///
/// The result is relative to the observed table's probability, and may be infinite.
fn sum_tail([a, d]: [f64; 2], [b, c]: [f64; 2]) -> f64 {
    let mut term = 1.0;
    let mut sum = 0.0_f64;
    for moved in (0..TERMS_MAX).map(|moved| moved as f64) {
        term *= (b - moved) * (c - moved) / ((a + moved + 1.0) * (d + moved + 1.0));
        sum += term;
        if term <= sum * RELATIVE_TOLERANCE {
            break;
        }
    }
    sum
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn critical_values_match_the_hypergeometric_distribution() {
        let is_worse = |rates: [(u64, u64); 2]| {
            p_value(rates.map(|(faults, requests)| [faults, requests - faults])) < 0.001
        };
        // The p-values are 1/924 and 1/1716 on the first line, and about 2^-9 and 2^-10 on the
        // second.
        assert!(!is_worse([(6, 6), (0, 6)]) && is_worse([(7, 7), (0, 6)]));
        assert!(!is_worse([(9, 9_000), (0, 9_000)]) && is_worse([(10, 9_000), (0, 9_000)]));
        assert!(is_worse([(1 << 39, 1 << 40), (1 << 38, 1 << 40)]));
    }
}
