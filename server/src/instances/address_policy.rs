//! Decides which instance addresses callers may be sent to (pure).
//!
//! An instance chooses its own address. Without this check, it could point a public Envoy, or a
//! replica's scraper, at something that only that machine is meant to reach.

use std::net::{IpAddr, Ipv4Addr};

use trimtab_proto::address::is_link_local_or_metadata;
use trimtab_registry::name::Address;
use trimtab_registry::rejection::Invalid;

const METADATA_RULE: &str = "must not be a link-local or cloud metadata address";

/// The rules for registered addresses, and for those that their hostnames resolve to.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct AddressPolicy {
    pub allows_loopback: bool,
}

impl AddressPolicy {
    /// Checks a registered address. Most hostnames can only be checked once they're resolved.
    pub(crate) fn check(self, address: &Address) -> Result<(), Invalid> {
        let result = match address.socket_addr() {
            Some(numeric) => self.check_ip(numeric.ip()),
            None => self.check_name(address.host()),
        };
        result.map_err(|rule| Invalid::new("address", address, rule))
    }

    /// Checks the names whose meaning is fixed, since some callers resolve names themselves.
    fn check_name(self, host: &str) -> Result<(), &'static str> {
        let name = host.trim_end_matches('.').to_ascii_lowercase();
        let last_label = name.rsplit('.').next().unwrap_or_default();

        // `getaddrinfo` reads a name such as `0xa9fea9fe` as an IPv4 address.
        let is_number = |label: &str| match label.strip_prefix("0x") {
            Some(digits) => digits.bytes().all(|byte| byte.is_ascii_hexdigit()),
            None => label.bytes().all(|byte| byte.is_ascii_digit()),
        };
        if name.split('.').all(is_number) {
            Err("must write an IPv4 address as four decimal numbers")
        } else if name == "metadata.google.internal" {
            Err(METADATA_RULE)
        } else if last_label == "localhost" {
            self.check_ip(Ipv4Addr::LOCALHOST.into())
        } else {
            Ok(())
        }
    }

    pub(crate) fn allows(self, ip: IpAddr) -> bool {
        self.check_ip(ip).is_ok()
    }

    fn check_ip(self, ip: IpAddr) -> Result<(), &'static str> {
        if is_link_local_or_metadata(ip) {
            return Err(METADATA_RULE);
        }

        // Connecting to the unspecified address also reaches the local machine.
        let ip = ip.to_canonical();
        if (ip.is_loopback() || ip.is_unspecified()) && !self.allows_loopback {
            return Err(
                "must not be loopback, which would send each caller to its own machine. Set \
                 TRIMTAB_HOST or --host to an address that callers can reach. If they all run on \
                 one machine, start the replicas with --allow-loopback-instances",
            );
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn metadata_is_always_rejected_and_loopback_unless_allowed() {
        let ordinary = "10.0.0.7 [fd00::7] web-1 localhost.corp";
        let loopback = "127.0.0.9 [::1] [::ffff:127.0.0.1] localhost App.LocalHost.";
        let metadata = "169.254.169.254 [::ffff:169.254.169.254] [fe80::1] [fd00:ec2::254] \
                        100.100.100.200 [64:ff9b::a9fe:a9fe] 0xa9fea9fe 169.254.0xa9.254 \
                        Metadata.Google.Internal.";

        for (hosts, expected) in [
            (ordinary, [true, true]),
            (loopback, [false, true]),
            (metadata, [false, false]),
        ] {
            for host in hosts.split(' ') {
                let address = Address::parse(&format!("{host}:80")).expect("valid");
                let is_allowed =
                    |allows_loopback| AddressPolicy { allows_loopback }.check(&address).is_ok();
                assert_eq!([false, true].map(is_allowed), expected, "{host}");
            }
        }
    }

    #[test]
    fn unspecified_address_counts_as_loopback() {
        for ip in ["0.0.0.0", "::"] {
            let is_allowed =
                |allows_loopback| AddressPolicy { allows_loopback }.allows(ip.parse().unwrap());
            assert_eq!([false, true].map(is_allowed), [false, true], "{ip}");
        }
    }
}
