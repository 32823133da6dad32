//! Checks the addresses of the replicas: `--peers`, `--advertise` and `--join`.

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
    let number = id
        .parse::<ReplicaId>()
        .ok()
        .filter(|id| *id > ReplicaId::NONE)
        .ok_or_else(|| invalid("--peers", id, "replica ids are whole numbers from 1"))?;
    check_address("--peers", address)?;

    if let Some((other, _)) = peers.iter().find(|(_, known)| known.as_str() == address) {
        return Err(invalid(
            "--peers",
            address,
            format!("replica {other} has this address already"),
        ));
    }
    if peers.insert(number, address.to_owned()).is_some() {
        return Err(invalid("--peers", id, "each replica once"));
    }
    Ok(())
}

/// Checks that an address has the form HOST:PORT, and names one host. `setting` names it in the
/// error.
pub fn check_address(setting: &'static str, address: &str) -> Result<(), ConfigError> {
    let numeric = address.parse::<SocketAddr>();
    if numeric.is_ok_and(|numeric| numeric.ip().to_canonical().is_unspecified()) {
        let rule = "others cannot connect to this address; name one address of the machine, or its host name";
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

/// The advertised address: the flag, or this replica's entry in `--peers`. Both must agree.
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
            format!("--peers has {listed} for replica {id}; both must be the same"),
        )),
        (None, None) if !peers.is_empty() => Err(invalid(
            "--peers",
            peers
                .keys()
                .map(ReplicaId::to_string)
                .collect::<Vec<_>>()
                .join(","),
            format!("must list all replicas, and replica {id} is missing"),
        )),
        (flag, listed) => Ok(flag.or_else(|| listed.cloned())),
    }
}

/// The addresses of `--join`. Not allowed together with `--peers`.
pub(super) fn parse_join(
    join: Option<Vec<String>>,
    peers: &BTreeMap<ReplicaId, String>,
) -> Result<Vec<String>, ConfigError> {
    // An empty variable of the environment counts as not set.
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
