//! The xDS addresses of the replicas, for the configuration of clients.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use tokio::net::lookup_host;

use crate::context::Context;
use crate::error::{CliError, ErrorReason};

/// Hosts and ports. IPv6 hosts have no brackets.
#[derive(Debug, Eq, PartialEq)]
pub(super) struct Servers(pub(super) Vec<(String, u16)>);

impl Servers {
    /// Reads the addresses that the replicas report.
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
            let message = "no replica answers xDS";
            let hint = "start them with `trimtab serve --xds IP:PORT`, or name them with --servers";
            return Err(CliError::new(ErrorReason::Rejected, message).hint(hint));
        }
        if !without_xds.is_empty() {
            context.output.warn(&format!(
                "not in the bootstrap, as it cannot be reached or runs without --xds: replica {}",
                without_xds.join(", ")
            ));
        }
        Servers::parse(&addresses)
    }

    /// Parses addresses of the form `host:port`.
    pub(super) fn parse(addresses: &[String]) -> Result<Servers, CliError> {
        let parse = |address: &String| {
            let (host, port) = address.trim().rsplit_once(':')?;
            let host = host.trim_matches(['[', ']']);
            let port = port.parse().ok().filter(|port| *port > 0)?;
            (!host.is_empty()).then(|| (host.to_owned(), port))
        };
        let servers = addresses.iter().map(|address| {
            parse(address).ok_or_else(|| {
                let message = format!("--servers is {address:?}: expected HOST:PORT");
                CliError::new(ErrorReason::InvalidArgument, message)
            })
        });
        Ok(Servers(servers.collect::<Result<_, _>>()?))
    }

    /// Returns one URI for all replicas. With it, a gRPC client fails over from one replica to the
    /// next. A second entry in its list of servers does not have this effect.
    ///
    /// The URI has one name, or addresses of one family. gRPC for Go and Java supports only `dns`,
    /// and no list of addresses. For the other clients, several names are resolved here.
    pub(super) async fn target(&self) -> Result<String, CliError> {
        if let [(host, port)] = self.0.as_slice() {
            return Ok(if host.contains(':') {
                format!("dns:///[{host}]:{port}")
            } else {
                format!("dns:///{host}:{port}")
            });
        }

        let mut found = BTreeSet::new();
        for (host, port) in &self.0 {
            let addresses = lookup_host((host.as_str(), *port)).await.map_err(|error| {
                let message = format!("cannot resolve {host}: {error}");
                CliError::new(ErrorReason::Failed, message)
                    .hint("name the replicas by addresses, or all by one name, with --servers")
            })?;
            found.extend(addresses);
        }
        Ok(uri(&found))
    }
}

fn uri(addresses: &BTreeSet<SocketAddr>) -> String {
    // A URI can have addresses of only one family. IPv4 addresses sort first, so IPv4 is used if
    // there is any such address.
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
        let of = async |addresses: &[&str]| servers(addresses).target().await.expect("found");
        let several = of(&["127.0.0.1:7081", "127.0.0.1:7082"]).await;
        assert_eq!(several, "ipv4:127.0.0.1:7081,127.0.0.1:7082");
        let v6 = of(&["[::1]:7081", "[::1]:7082"]).await;
        assert_eq!(v6, "ipv6:[::1]:7081,[::1]:7082");
        assert_eq!(of(&["[::1]:7081"]).await, "dns:///[::1]:7081");
        assert_eq!(of(&["127.0.0.1:7081"]).await, "dns:///127.0.0.1:7081");
        let both = of(&["[::1]:7081", "127.0.0.1:7082"]).await;
        assert_eq!(both, "ipv4:127.0.0.1:7082");
        assert_eq!(of(&["registry:7080"]).await, "dns:///registry:7080");
    }
}
