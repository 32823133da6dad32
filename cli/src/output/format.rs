//! Human-readable formatting for numbers, sizes and times.

use std::time::{Duration, SystemTime};

use trimtab_tls::roles::TRUST_DOMAIN;

use crate::output::table::PLACEHOLDER;
use trimtab_registry::text::Identity;

pub(crate) use trimtab_registry::plural::format_count;

/// The last second of the year 9999, as a Unix timestamp.
const TIMESTAMP_SECONDS_MAX: u64 = 253_402_300_799;

/// Formats a duration, for example "14 ms", "3.2 s" or "4 min".
pub(crate) fn format_duration(duration: Duration) -> String {
    match duration.as_millis() {
        0..10 => format!("{:.1} ms", duration.as_secs_f64() * 1_000.0),
        millis @ 10..1_000 => format!("{millis} ms"),
        1_000..120_000 => format!("{:.1} s", duration.as_secs_f64()),
        120_000..7_200_000 => format!("{} min", duration.as_secs() / 60),
        7_200_000..172_800_000 => format!("{} h", duration.as_secs() / 3_600),
        _ => format!("{} d", duration.as_secs() / 86_400),
    }
}

/// Like [`format_duration`], but truncated to whole seconds, such as "18 s".
pub(crate) fn format_seconds(duration: Duration) -> String {
    match duration.as_secs() {
        seconds @ 0..120 => format!("{seconds} s"),
        _ => format_duration(duration),
    }
}

/// Formats a Unix timestamp, such as "2026-12-24T13:05:00Z", clamping it to the year 9999.
pub(crate) fn format_time(seconds: u64) -> String {
    let time = SystemTime::UNIX_EPOCH + Duration::from_secs(seconds.min(TIMESTAMP_SECONDS_MAX));
    humantime::format_rfc3339_seconds(time).to_string()
}

/// Formats an age, for example "4 min ago". A time ahead of this machine's clock is "0 s ago".
pub(crate) fn format_age(at: Option<SystemTime>) -> String {
    let Some(at) = at else {
        return PLACEHOLDER.to_owned();
    };
    let age = SystemTime::now().duration_since(at).unwrap_or_default();
    format!("{} ago", format_seconds(age))
}

/// Formats a change's author and reason, such as " by operator/ann: release 42".
///
/// The actor is self-reported, so it's marked as a claim when it differs from the authenticated
/// identity: " by operator/ci (claims to be deploy-17)". If `uses_tls` is set, unauthenticated
/// authors are flagged too.
pub(crate) fn author(uses_tls: bool, identity: &str, actor: &str, reason: &str) -> String {
    let by = match (short_identity(identity), actor) {
        ("", "") => String::new(),
        ("", actor) if uses_tls => format!(" by a plaintext client (claims to be {actor})"),
        ("" | Identity::REGISTRY, actor) => format!(" by {actor}"),
        (identity, actor) => {
            let name = identity.rsplit('/').next().unwrap_or_default();
            // The default actor is user@host.
            let user = actor.split('@').next().unwrap_or_default();
            if actor.is_empty() || user == name {
                format!(" by {identity}")
            } else {
                format!(" by {identity} (claims to be {actor})")
            }
        }
    };
    match reason {
        "" => by,
        reason => format!("{by}: {reason}"),
    }
}

/// Shortens an identity issued by `trimtab cert` to its role, leaving other identities unchanged.
fn short_identity(identity: &str) -> &str {
    identity
        .strip_prefix("spiffe://")
        .and_then(|rest| rest.strip_prefix(TRUST_DOMAIN))
        .and_then(|path| path.strip_prefix('/'))
        .unwrap_or(identity)
}

/// Formats a request rate, such as "0.3/s" or "1,200/s".
pub(crate) fn format_rate(per_second: f64) -> String {
    // The cutoff is 9.95 because anything higher would round to "10.0".
    if per_second < 9.95 {
        format!("{per_second:.1}/s")
    } else {
        format!("{}/s", format_count(per_second.round() as u64))
    }
}

/// Formats a byte count in binary units, such as "4.9 KiB".
pub(crate) fn format_size(bytes: u64) -> String {
    let mut rest = bytes as f64;
    for unit in ["B", "KiB", "MiB", "GiB"] {
        if rest < 1024.0 {
            let digits = usize::from(rest < 10.0 && unit != "B");
            return format!("{rest:.digits$} {unit}");
        }
        rest /= 1024.0;
    }
    format!("{rest:.1} TiB")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_have_one_unit() {
        let millis = [2, 14, 999, 3_200, 240_000, 10_800_000, 259_200_000];
        let shown = millis.map(|millis| format_duration(Duration::from_millis(millis)));
        let expected = ["2.0 ms", "14 ms", "999 ms", "3.2 s", "4 min", "3 h", "3 d"];
        assert_eq!(shown, expected);
    }

    #[test]
    fn author_distinguishes_authenticated_identity_from_claimed_actor() {
        let ann = "spiffe://trimtab/operator/ann";
        let plain = |uses_tls| author(uses_tls, "", "operator/ann", "why");
        assert_eq!(plain(false), " by operator/ann: why");
        assert_eq!(
            plain(true),
            " by a plaintext client (claims to be operator/ann): why"
        );
        assert_eq!(
            author(true, Identity::REGISTRY, "rollout 7", ""),
            " by rollout 7"
        );
        assert_eq!(
            author(true, "", "rollout 7", ""),
            " by a plaintext client (claims to be rollout 7)"
        );
        let author = |identity, actor, reason| author(true, identity, actor, reason);
        assert_eq!(author(ann, "ann@laptop", "why"), " by operator/ann: why");
        assert_eq!(
            author(ann, "bob", ""),
            " by operator/ann (claims to be bob)"
        );
        let other = "spiffe://corp/operator/ann";
        assert_eq!(author(other, "", ""), format!(" by {other}"));
    }

    #[test]
    fn sizes_use_binary_units() {
        let shown = [0, 1_023, 5_000, 20_000, 1 << 20, 50 << 30, 1 << 41].map(format_size);
        let expected = [
            "0 B", "1023 B", "4.9 KiB", "20 KiB", "1.0 MiB", "50 GiB", "2.0 TiB",
        ];
        assert_eq!(shown, expected);
    }
}
