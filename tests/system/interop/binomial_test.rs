//! A significance test for traffic splits, needed because some clients pick releases at random.

/// Significance level. A run checks about 50 splits, so fewer than 1 in 100,000 runs fail
/// spuriously.
pub(crate) const ALPHA: f64 = 1e-7;

/// Returns whether `hits` out of `requests` is consistent with a hit probability of `share`, using
/// the Chernoff bound.
pub(crate) fn is_plausible(hits: u64, requests: u64, share: f64) -> bool {
    let seen = hits as f64 / requests.max(1) as f64;
    let part = |seen: f64, expected: f64| match seen {
        0.0 => 0.0,
        seen => seen * (seen / expected).ln(),
    };
    let divergence = part(seen, share) + part(1.0 - seen, 1.0 - share);
    requests as f64 * divergence <= -(ALPHA / 2.0).ln()
}
