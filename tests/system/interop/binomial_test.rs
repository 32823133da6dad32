//! Tests whether an observed share can be chance. Some clients pick a release at random for each
//! call.

/// A deviation counts if its probability is below this. A run compares about fifty shares, so a
/// correct build fails less than once in 100,000 runs.
pub(crate) const ALPHA: f64 = 1e-7;

/// Whether `hits` of `requests` can come from a client that sends each call there with probability
/// `share`. Uses Chernoff's bound.
pub(crate) fn is_plausible(hits: u64, requests: u64, share: f64) -> bool {
    let seen = hits as f64 / requests.max(1) as f64;
    let part = |seen: f64, expected: f64| match seen {
        0.0 => 0.0,
        seen => seen * (seen / expected).ln(),
    };
    let divergence = part(seen, share) + part(1.0 - seen, 1.0 - share);
    requests as f64 * divergence <= -(ALPHA / 2.0).ln()
}
