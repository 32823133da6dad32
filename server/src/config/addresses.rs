//! Validates the replica addresses in `--peers`, `--advertise` and `--join`.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use trimtab_registry::replica::ReplicaId;

use crate::config::error::{ConfigError, invalid};

pub(super) fn parse_peers(flags: &[String]) -> Result<BTreeMap<ReplicaId, String>, ConfigError> {
    let mut peers = BTreeMap::new();
    for flag in flags.iter().filter(|flag| !flag.trim().is_empty()) {
        let Some((id, address)) = flag.trim().split_once('=') else {
            return Err(invalid(
                "--peers",
                flag.clone(),
                "expected ID=HOST:PORT, for example 1=127.0.0.1:7071",
            ));
        };
        insert_peer(&mut peers, id, address)?;
    }
    Ok(peers)
}

fn insert_peer(
    peers: &mut BTreeMap<ReplicaId, String>,
    id: &str,
    address: &str,
) -> Result<(), ConfigError> {
    let replica_id = id
        .parse::<ReplicaId>()
        .ok()
        .filter(|id| *id > ReplicaId::NONE)
        .ok_or_else(|| invalid("--peers", id, "replica IDs must be positive integers"))?;
    check_address("--peers", address)?;

    if let Some((other_id, _)) = peers
        .iter()
        .find(|(_, peer_address)| peer_address.as_str() == address)
    {
        return Err(invalid(
            "--peers",
            address,
            format!("already used by replica {other_id}"),
        ));
    }
    if peers.insert(replica_id, address.to_owned()).is_some() {
        return Err(invalid("--peers", id, "duplicate replica ID"));
    }
    Ok(())
}

/// Checks that `address` is a `HOST:PORT` pair and not a wildcard address. Errors are attributed to
/// `setting`.
pub fn check_address(setting: &'static str, address: &str) -> Result<(), ConfigError> {
    let numeric = address.parse::<SocketAddr>();
    if numeric.is_ok_and(|numeric| numeric.ip().to_canonical().is_unspecified()) {
        let rule =
            "clients cannot connect to a wildcard address; use a specific IP address or hostname";
        return Err(invalid(setting, address, rule));
    }

    let valid = address
        .rsplit_once(':')
        .is_some_and(|(host, port)| !host.is_empty() && port.parse::<u16>().is_ok_and(|p| p > 0));
    if valid {
        return Ok(());
    }
    Err(invalid(
        setting,
        address,
        "expected HOST:PORT with a port from 1 to 65535",
    ))
}

/// Returns the advertised address from `--advertise` or this replica's `--peers` entry, which must
/// match if both are set.
pub(super) fn advertise_address(
    id: ReplicaId,
    flag: Option<String>,
    peers: &BTreeMap<ReplicaId, String>,
) -> Result<Option<String>, ConfigError> {
    if let Some(address) = &flag {
        check_address("--advertise", address)?;
    }

    match (flag, peers.get(&id)) {
        (Some(flag), Some(listed)) if flag != *listed => Err(invalid(
            "--advertise",
            flag,
            format!("must match replica {id}'s address in --peers ({listed})"),
        )),
        (None, None) if !peers.is_empty() => Err(invalid(
            "--peers",
            peers
                .keys()
                .map(ReplicaId::to_string)
                .collect::<Vec<_>>()
                .join(","),
            format!("must list every replica, but replica {id} is missing"),
        )),
        (flag, listed) => Ok(flag.or_else(|| listed.cloned())),
    }
}

/// Parses `--join`, which is mutually exclusive with `--peers`.
pub(super) fn parse_join(
    join: Option<Vec<String>>,
    peers: &BTreeMap<ReplicaId, String>,
) -> Result<Vec<String>, ConfigError> {
    // Treat an empty environment variable as unset.
    let join: Vec<String> = join
        .unwrap_or_default()
        .iter()
        .map(|address| address.trim().to_owned())
        .filter(|address| !address.is_empty())
        .collect();
    for address in &join {
        check_address("--join", address)?;
    }

    if join.is_empty() || peers.is_empty() {
        Ok(join)
    } else {
        Err(invalid(
            "--join",
            join.join(","),
            "use --peers to create a cluster, or --join to join one, not both",
        ))
    }
}
