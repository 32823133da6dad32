//! Discovers and formats the replicas' xDS addresses for bootstrap files.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use tokio::net::lookup_host;

use crate::context::Context;
use crate::error::{CliError, ErrorReason};

/// The xDS servers that a client connects to.
#[derive(Debug, Eq, PartialEq)]
pub(super) struct Servers {
    pub(super) addresses: Vec<ServerAddress>,
}

#[derive(Debug, Eq, PartialEq)]
pub(super) struct ServerAddress {
    /// A DNS name or IP address. IPv6 addresses are stored without brackets.
    pub(super) host: String,
    pub(super) port: u16,
}

impl Servers {
    /// Fetches the xDS addresses that the replicas advertise.
    pub(super) async fn from_replicas(context: &Context) -> Result<Servers, CliError> {
        let status = context.admin.cluster_status().await?;
        let replicas = status.replicas.iter();
        let without_xds: Vec<String> = replicas
            .clone()
            .filter(|replica| replica.xds_address.is_empty())
            .map(|replica| replica.id.to_string())
            .collect();
        let addresses: Vec<String> = replicas
            .map(|replica| replica.xds_address.clone())
            .filter(|address| !address.is_empty())
            .collect();

        if addresses.is_empty() {
            let message = "no replica serves xDS";
            let hint = "start the replicas with `trimtab serve --xds IP:PORT`, or specify their \
                 addresses with --servers";
            return Err(CliError::new(ErrorReason::Rejected, message).hint(hint));
        }
        if !without_xds.is_empty() {
            context.output.warn(&format!(
                "omitted replicas that are unreachable or running without --xds: {}",
                without_xds.join(", ")
            ));
        }
        Servers::parse(&addresses)
    }

    /// Parses addresses of the form `host:port`.
    pub(super) fn parse(addresses: &[String]) -> Result<Servers, CliError> {
        let servers = addresses.iter().map(|address| {
            ServerAddress::parse(address).ok_or_else(|| {
                let message = format!("invalid --servers value {address:?}: expected HOST:PORT");
                CliError::new(ErrorReason::InvalidArgument, message)
            })
        });
        Ok(Servers {
            addresses: servers.collect::<Result<_, _>>()?,
        })
    }

    /// Returns a single gRPC target URI that covers all replicas.
    ///
    /// gRPC fails over between the addresses in one target, but not between `xds_servers` entries.
    ///
    /// One server yields a `dns:` URI, the only kind that Go and Java support. Multiple servers are
    /// resolved now and yield an `ipv4:` or `ipv6:` address list.
    pub(super) async fn target(&self) -> Result<String, CliError> {
        if let [ServerAddress { host, port }] = self.addresses.as_slice() {
            return Ok(if host.contains(':') {
                format!("dns:///[{host}]:{port}")
            } else {
                format!("dns:///{host}:{port}")
            });
        }

        let mut resolved_addresses = BTreeSet::new();
        for ServerAddress { host, port } in &self.addresses {
            let addresses = lookup_host((host.as_str(), *port)).await.map_err(|error| {
                let message = format!("failed to resolve {host}: {error}");
                CliError::new(ErrorReason::Failed, message).hint(
                    "set --servers to the replicas' IP addresses, or to one DNS name for all \
                         of them",
                )
            })?;
            resolved_addresses.extend(addresses);
        }
        Ok(address_list_uri(&resolved_addresses))
    }
}

impl ServerAddress {
    fn parse(address: &str) -> Option<Self> {
        let (host, port) = address.trim().rsplit_once(':')?;
        let host = host.trim_matches(['[', ']']);
        let port: u16 = port.parse().ok()?;
        if host.is_empty() || port == 0 {
            return None;
        }

        Some(Self {
            host: host.to_owned(),
            port,
        })
    }
}

fn address_list_uri(addresses: &BTreeSet<SocketAddr>) -> String {
    // A URI can't mix address families. IPv4 sorts first, so it's preferred when available.
    let is_v4 = addresses.first().is_some_and(SocketAddr::is_ipv4);
    let same_family = addresses
        .iter()
        .filter(|address| address.is_ipv4() == is_v4);
    let listed: Vec<String> = same_family.map(ToString::to_string).collect();
    format!("ipv{}:{}", if is_v4 { 4 } else { 6 }, listed.join(","))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn servers(addresses: &[&str]) -> Servers {
        let addresses: Vec<String> = addresses
            .iter()
            .map(|address| (*address).to_owned())
            .collect();
        Servers::parse(&addresses).expect("valid")
    }

    #[tokio::test]
    async fn all_replicas_are_one_target() {
        let target = async |addresses: &[&str]| servers(addresses).target().await.expect("found");
        let several = target(&["127.0.0.1:7081", "127.0.0.1:7082"]).await;
        assert_eq!(several, "ipv4:127.0.0.1:7081,127.0.0.1:7082");
        let v6 = target(&["[::1]:7081", "[::1]:7082"]).await;
        assert_eq!(v6, "ipv6:[::1]:7081,[::1]:7082");
        assert_eq!(target(&["[::1]:7081"]).await, "dns:///[::1]:7081");
        assert_eq!(target(&["127.0.0.1:7081"]).await, "dns:///127.0.0.1:7081");
        let both = target(&["[::1]:7081", "127.0.0.1:7082"]).await;
        assert_eq!(both, "ipv4:127.0.0.1:7082");
        assert_eq!(target(&["registry:7080"]).await, "dns:///registry:7080");
    }
}
