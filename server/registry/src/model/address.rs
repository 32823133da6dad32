//! Addresses of instances.

use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};

use crate::model::text::checked_text;

/// The longest address, in bytes.
pub const ADDRESS_BYTES_MAX: usize = 255;

const UNSPECIFIED: &str = "must be an address of this machine that callers can connect to";

checked_text!(
    /// The address that callers connect to, as "host:port".
    Address,
    "address",
    check
);

impl Address {
    /// The IP address and port, unless the host is a name. An IPv4-mapped IPv6
    /// address (`::ffff:10.0.0.7`) is returned as IPv4.
    pub fn numeric(&self) -> Option<SocketAddr> {
        let parsed: SocketAddr = self.as_str().parse().ok()?;
        Some(SocketAddr::new(parsed.ip().to_canonical(), parsed.port()))
    }
}

pub(crate) fn check(value: &str) -> Result<(), &'static str> {
    if value.len() > ADDRESS_BYTES_MAX {
        return Err("must be at most 255 bytes");
    }
    let Some((host, port)) = value.rsplit_once(':') else {
        return Err("must be host:port");
    };

    let digits = (1..=5).contains(&port.len()) && port.bytes().all(|byte| byte.is_ascii_digit());
    if !digits || !port.parse::<u16>().is_ok_and(|port| port > 0) {
        return Err("must end with a port from 1 to 65535");
    }

    if let Some(v6) = host.strip_prefix('[') {
        return match v6.strip_suffix(']').map(str::parse::<Ipv6Addr>) {
            Some(Ok(ip)) if ip.to_canonical().is_unspecified() => Err(UNSPECIFIED),
            Some(Ok(_)) => Ok(()),
            _ => Err("must have an IPv6 address between the brackets"),
        };
    }
    if host.contains(':') {
        return Err("must have brackets around an IPv6 address, as in [::1]:80");
    }
    check_host(host)
}

/// Checks an IPv4 address or a host name. A host of only digits and dots must
/// be an IPv4 address, so that "10.0.0.256" is an error.
fn check_host(host: &str) -> Result<(), &'static str> {
    const RULE: &str = "must start with an IP address or a host name";

    let is_numeric = host
        .bytes()
        .all(|byte| byte.is_ascii_digit() || byte == b'.');
    if is_numeric {
        return match host.parse::<Ipv4Addr>() {
            Ok(ip) if ip.is_unspecified() => Err(UNSPECIFIED),
            Ok(_) => Ok(()),
            Err(_) => Err(RULE),
        };
    }

    let name = host.strip_suffix('.').unwrap_or(host);
    let is_valid = name.split('.').all(is_valid_label);
    if is_valid { Ok(()) } else { Err(RULE) }
}

/// Checks one label of a host name. Allows underscores: they are not in the
/// standard, but are in use.
fn is_valid_label(label: &str) -> bool {
    (1..=63).contains(&label.len())
        && !label.starts_with('-')
        && !label.ends_with('-')
        && label
            .bytes()
            .all(|b| b.is_ascii_alphanumeric() || b == b'-' || b == b'_')
}
