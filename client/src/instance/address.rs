//! Determines the address that an instance advertises.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use http::uri::Authority;

use crate::error::Error;

/// Returns the `host:port` that callers should use to reach `listener`.
///
/// `host` is the configured override, which may include a port.
pub(super) fn advertised_address(
    listener: SocketAddr,
    host: Option<&str>,
    is_registry_on_loopback: bool,
) -> Result<String, Error> {
    let port = listener.port();
    let ip = match host {
        None => listener.ip(),
        Some(host) => match host.trim_matches(['[', ']']).parse::<IpAddr>() {
            Ok(ip) => ip,
            Err(_) => return address_from_name(listener, host),
        },
    };

    // Callers can't connect to a wildcard address. If the registry is on loopback, assume that
    // they're on this machine too.
    let ip = match ip {
        _ if !ip.is_unspecified() => ip,
        IpAddr::V4(_) if is_registry_on_loopback => Ipv4Addr::LOCALHOST.into(),
        IpAddr::V6(_) if is_registry_on_loopback => Ipv6Addr::LOCALHOST.into(),
        _ => {
            return Err(Error::invalid(format!(
                "callers cannot connect to {ip}; set TRIMTAB_HOST or InstanceBuilder::host to \
                 this machine's hostname or IP address"
            )));
        }
    };

    if listener.ip().is_loopback() && !ip.is_loopback() {
        return Err(Error::invalid(format!(
            "callers would connect to {ip}, but the instance listens only on {listener}; bind it \
             to 0.0.0.0:{port}"
        )));
    }
    if ip.is_loopback() && !is_registry_on_loopback {
        tracing::warn!(%listener, "only callers on this machine can reach the instance");
    }
    Ok(SocketAddr::new(ip, port).to_string())
}

/// Returns the advertised address when `host` is a hostname or includes a port.
fn address_from_name(listener: SocketAddr, host: &str) -> Result<String, Error> {
    let authority: Authority = host.parse().map_err(|_| {
        Error::invalid(format!(
            "invalid host {host:?} in TRIMTAB_HOST or InstanceBuilder::host; use HOST or HOST:PORT"
        ))
    })?;

    // Callers probably can't reach a loopback listener under another name. This is only a warning,
    // since the name may resolve to loopback or the port may belong to a proxy.
    if listener.ip().is_loopback() && authority.host() != "localhost" {
        tracing::warn!(%listener, host, "the instance listens only on loopback, so callers may be unable to reach it");
    }
    Ok(match authority.port() {
        Some(_) => host.to_owned(),
        None => format!("{host}:{}", listener.port()),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn address_is_one_that_callers_can_reach() {
        for (listener, host, is_local, expected) in [
            ("0.0.0.0:80", None, true, Some("127.0.0.1:80")),
            ("[::]:80", None, true, Some("[::1]:80")),
            ("0.0.0.0:80", None, false, None),
            ("0.0.0.0:80", Some("0.0.0.0"), false, None),
            ("192.0.2.1:80", None, false, Some("192.0.2.1:80")),
            ("0.0.0.0:80", Some("web-1"), false, Some("web-1:80")),
            ("0.0.0.0:80", Some("web-1:81"), false, Some("web-1:81")),
            ("[::]:80", Some("fd00::1"), false, Some("[fd00::1]:80")),
            ("[::]:80", Some("[fd00::1]:81"), false, Some("[fd00::1]:81")),
            ("0.0.0.0:80", Some("http://web-1"), false, None),
            ("127.0.0.1:80", Some("192.0.2.1"), true, None),
        ] {
            let found = advertised_address(listener.parse().unwrap(), host, is_local);
            assert_eq!(found.ok().as_deref(), expected, "{listener} {host:?}");
        }
    }
}
