//! The default author recorded for a change, `user@host`.

use std::env;
use std::fs;

/// Longest actor name that the registry accepts, in bytes.
const ACTOR_BYTES_MAX: usize = 128;

/// Returns `user@host`, omitting whichever part is unknown.
pub(crate) fn default_actor() -> String {
    let user = ["USER", "LOGNAME", "USERNAME"]
        .into_iter()
        .find_map(|name| non_empty(env::var(name).ok()?));
    format_actor(user.as_deref(), host().as_deref())
}

fn format_actor(user: Option<&str>, host: Option<&str>) -> String {
    let actor = match (user, host) {
        (Some(user), Some(host)) => format!("{user}@{host}"),
        (Some(name), None) | (None, Some(name)) => name.to_owned(),
        (None, None) => "unknown".to_owned(),
    };

    let end = (0..=ACTOR_BYTES_MAX.min(actor.len()))
        .rev()
        .find(|end| actor.is_char_boundary(*end));
    actor[..end.unwrap_or(0)].to_owned()
}

/// Returns this machine's hostname.
pub(crate) fn host() -> Option<String> {
    let from_file = |path: &str| non_empty(fs::read_to_string(path).ok()?);
    from_file("/proc/sys/kernel/hostname")
        .or_else(|| from_file("/etc/hostname"))
        .or_else(|| non_empty(env::var("HOSTNAME").ok()?))
}

fn non_empty(text: String) -> Option<String> {
    let text = text.trim();
    (!text.is_empty()).then(|| text.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_actor_is_truncated_at_a_char_boundary() {
        let cut = format_actor(Some(&"ä".repeat(100)), Some("host"));
        assert_eq!(cut.len(), ACTOR_BYTES_MAX);
        let odd = format_actor(Some(&format!("x{}", "ä".repeat(100))), None);
        assert_eq!(odd.len(), ACTOR_BYTES_MAX - 1);
    }
}
