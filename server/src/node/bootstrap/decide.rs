//! Decides whether to create or join a cluster, based on peers' `Identify` responses (pure).

use std::collections::BTreeMap;

use trimtab_proto::internal::v1::{IdentifyResponse, Voter};
use trimtab_registry::replica::ReplicaId;

use super::error::BootstrapError;
use crate::auth::tls_settings::Dialer;
use crate::raft::membership::{Contact, cluster_id};
use crate::raft::other_clusters::OtherMember;

/// The local replica, before it belongs to a cluster.
#[derive(Clone, Debug)]
pub(super) struct NewReplica {
    pub(super) id: ReplicaId,
    pub(super) disk_id: u64,
    pub(super) address: String,
    pub(super) dialer: Dialer,
}

/// A peer's `Identify` response, or the error message if the request failed.
pub(super) type IdentifyResult = Result<IdentifyResponse, String>;

/// The outcome of one polling round.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Decision {
    /// Poll again. The string completes the phrase "waiting for".
    Wait(String),
    /// Like `Wait`, but a cluster already exists and this replica isn't a member.
    WaitForAdmission(String),
    /// The cluster with this ID lists this replica as a member. Join it with an empty log.
    Join(u64),
    /// All initial members responded, so create the cluster.
    Create(BTreeMap<ReplicaId, Contact>),
}

/// Decides what an initial member should do, given all initial members' `addresses` and its peers'
/// `responses`.
///
/// A cluster is only created once every initial member has responded. Otherwise, a member that lost
/// its disk could start over and vote twice in one term. If a peer already belongs to a cluster,
/// this replica can only join that cluster.
pub(super) fn decide_new_cluster(
    replica: &NewReplica,
    addresses: &BTreeMap<ReplicaId, String>,
    responses: &BTreeMap<ReplicaId, IdentifyResult>,
) -> Result<Decision, BootstrapError> {
    let mut initial_members = BTreeMap::from([(
        replica.id,
        Contact {
            address: replica.address.clone(),
            disk_id: replica.disk_id,
        },
    )]);
    let mut unresponsive = Vec::new();
    let mut reasons_to_wait = Vec::new();
    // Responses from initial members that already belong to a cluster.
    let mut member_responses = Vec::new();

    for (id, response) in responses {
        let Ok(response) = response else {
            unresponsive.push(*id);
            continue;
        };
        if let Some(problem) = initial_member_mismatch(*id, response, addresses) {
            reasons_to_wait.push(problem);
            continue;
        }

        if response.cluster_id != 0 {
            member_responses.push(Ok(response.clone()));
        }
        let member = Contact {
            address: response.address.clone(),
            disk_id: response.disk_id,
        };
        initial_members.insert(*id, member);
    }

    // Create the cluster once every peer has responded. A peer may have created it a moment ago,
    // which is fine if it used the same members and disk IDs: this replica will then write an
    // identical initial state.
    let all_responded = unresponsive.is_empty() && reasons_to_wait.is_empty();
    let has_same_initial_members = |member: &IdentifyResponse| {
        member.cluster_id == cluster_id(&initial_members) && member.known_disk == replica.disk_id
    };
    if all_responded
        && member_responses
            .iter()
            .flatten()
            .all(has_same_initial_members)
    {
        return Ok(Decision::Create(initial_members));
    }

    if !member_responses.is_empty() {
        return Ok(match decide_join(replica, &member_responses)? {
            Decision::Wait(waiting_for) => Decision::WaitForAdmission(waiting_for),
            decision => decision,
        });
    }

    if !unresponsive.is_empty() {
        reasons_to_wait.push(format!("{} to respond", format_replicas(&unresponsive)));
    }
    Ok(Decision::Wait(reasons_to_wait.join("; ")))
}

/// Returns the addresses of `member` and the other voters, excluding this replica.
pub(super) fn member_addresses(member: &OtherMember, voters: Vec<Voter>) -> Vec<String> {
    let is_other =
        |voter: &Voter| ![member.id, member.receiver].contains(&ReplicaId(voter.replica_id));
    let others = voters
        .into_iter()
        .filter(is_other)
        .map(|voter| voter.address);
    std::iter::once(member.address.clone())
        .chain(others)
        .collect()
}

/// Describes what to wait for if a peer's response conflicts with the local configuration.
fn initial_member_mismatch(
    id: ReplicaId,
    response: &IdentifyResponse,
    addresses: &BTreeMap<ReplicaId, String>,
) -> Option<String> {
    if response.replica_id != id.0 {
        let address = addresses.get(&id).map_or("", String::as_str);
        let found = response.replica_id;
        return Some(format!(
            "replica {id} at {address}, but found replica {found} there: check --id and --peers \
             on both"
        ));
    }
    // The initial member list no longer matters once a replica belongs to a cluster.
    if response.cluster_id != 0 {
        return None;
    }

    let initial_members: Vec<_> = response
        .initial_members
        .iter()
        .copied()
        .map(ReplicaId)
        .collect();
    if initial_members.iter().eq(addresses.keys()) {
        return None;
    }
    if initial_members.is_empty() {
        return Some(format!(
            "replica {id}, which was started with --join: restart it with the same --peers instead"
        ));
    }
    Some(format!(
        "replica {id} to be restarted with the same --peers: it currently lists {}",
        format_replicas(&initial_members)
    ))
}

/// Decides what a joining replica should do. It joins as soon as any member recognizes its disk ID.
pub(super) fn decide_join(
    replica: &NewReplica,
    responses: &[IdentifyResult],
) -> Result<Decision, BootstrapError> {
    let members = responses
        .iter()
        .flatten()
        .filter(|response| response.cluster_id != 0);

    // Wait until all responding members agree on the cluster ID and on whether this replica was
    // removed. A single response can't be trusted, because it could come from a removed replica or
    // an attacker with that replica's key.
    let disagree = |a: &IdentifyResponse, b: &IdentifyResponse| {
        a.cluster_id != b.cluster_id || a.removed != b.removed
    };
    if let Some(first) = members.clone().next()
        && let Some(dissenter) = members.clone().find(|member| disagree(first, member))
    {
        return Ok(Decision::Wait(format!(
            "the replicas at {} and {} to agree on cluster membership. If one of them was \
             removed, drop its address from --join or --peers",
            first.address, dissenter.address
        )));
    }

    if members.clone().any(|response| response.removed) {
        return Err(BootstrapError::Removed { id: replica.id });
    }
    if let Some(member) = members
        .clone()
        .find(|response| response.known_disk == replica.disk_id)
    {
        return Ok(Decision::Join(member.cluster_id));
    }

    Ok(Decision::Wait(reason_to_wait(replica, responses)))
}

/// Describes what the replica is waiting for when no member recognizes its disk ID.
fn reason_to_wait(replica: &NewReplica, responses: &[IdentifyResult]) -> String {
    let mut members = responses
        .iter()
        .flatten()
        .filter(|response| response.cluster_id != 0);
    let member_with_old_disk = members.clone().find(|response| response.known_disk != 0);
    let NewReplica { id, address, .. } = replica;
    match (member_with_old_disk, members.next()) {
        (Some(member), _) => format!(
            "`trimtab cluster readmit {id}`: the cluster at {} has a different data directory on \
             record for replica {id}. If that directory still exists, restart the replica with it \
             instead",
            member.address
        ),
        (None, Some(member)) => format!(
            "the cluster at {} to add this replica: run `trimtab cluster add {address}`, or \
             `trimtab cluster readmit {id}` if it was previously a member",
            member.address
        ),
        (None, None) => {
            let problems: Vec<String> = responses
                .iter()
                .map(|response| match response {
                    Ok(response) => {
                        format!(
                            "the replica at {} has not joined a cluster either",
                            response.address
                        )
                    }
                    Err(error) => error.clone(),
                })
                .collect();
            format!("a member to respond: {}", problems.join("; "))
        }
    }
}

fn format_replicas(ids: &[ReplicaId]) -> String {
    let ids: Vec<String> = ids.iter().map(ReplicaId::to_string).collect();
    match ids.len() {
        1 => format!("replica {}", ids.concat()),
        _ => format!("replicas {}", ids.join(", ")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn local_replica() -> NewReplica {
        NewReplica {
            id: ReplicaId(1),
            disk_id: 11,
            address: "a:1".to_owned(),
            dialer: Dialer::default(),
        }
    }

    fn addresses() -> BTreeMap<ReplicaId, String> {
        (1..=3)
            .map(|id| (ReplicaId(id), format!("a:{id}")))
            .collect()
    }

    fn fresh(id: u64) -> IdentifyResponse {
        IdentifyResponse {
            replica_id: id,
            disk_id: 10 + id,
            address: format!("a:{id}"),
            initial_members: vec![1, 2, 3],
            ..IdentifyResponse::default()
        }
    }

    fn bootstrapped(id: u64, known_disk: u64) -> IdentifyResponse {
        IdentifyResponse {
            cluster_id: cluster_id(&all()),
            initial_members: Vec::new(),
            known_disk,
            ..fresh(id)
        }
    }

    fn all() -> BTreeMap<ReplicaId, Contact> {
        let member = |id| Contact {
            address: format!("a:{id}"),
            disk_id: 10 + id,
        };
        (1..=3).map(|id| (ReplicaId(id), member(id))).collect()
    }

    fn decide(second: IdentifyResult, third: IdentifyResult) -> Result<Decision, BootstrapError> {
        let responses = BTreeMap::from([(ReplicaId(2), second), (ReplicaId(3), third)]);
        decide_new_cluster(&local_replica(), &addresses(), &responses)
    }

    fn wait_reason(decision: Result<Decision, BootstrapError>) -> String {
        match decision {
            Ok(Decision::Wait(reason)) => reason,
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn cluster_is_created_once_all_initial_members_respond() {
        let down = || Err("is down".to_owned());
        assert_eq!(
            decide(Ok(fresh(2)), Ok(fresh(3))),
            Ok(Decision::Create(all()))
        );
        assert!(wait_reason(decide(down(), down())).contains("replicas 2, 3"));
        assert!(wait_reason(decide(Ok(fresh(2)), down())).contains("replica 3"));
        // A peer has already created the cluster with the same initial members.
        let already_created = decide(Ok(bootstrapped(2, 11)), Ok(fresh(3)));
        assert_eq!(already_created, Ok(Decision::Create(all())));
    }

    #[test]
    fn initial_member_known_to_an_existing_cluster_joins_it() {
        let cluster = cluster_id(&all());
        let unresponsive = decide(Ok(bootstrapped(2, 11)), Err("is down".to_owned()));
        assert_eq!(unresponsive, Ok(Decision::Join(cluster)));
        let mut other = fresh(3);
        other.disk_id = 99;
        let wiped = decide(Ok(bootstrapped(2, 11)), Ok(other));
        assert_eq!(wiped, Ok(Decision::Join(cluster)));
    }

    #[test]
    fn initial_member_that_lost_its_disk_or_membership_waits_for_readmission() {
        for known_disk in [99, 0] {
            let decision = decide(Ok(bootstrapped(2, known_disk)), Ok(fresh(3)));
            let Ok(Decision::WaitForAdmission(reason)) = decision else {
                panic!("{decision:?}");
            };
            assert!(reason.contains("`trimtab cluster readmit 1`"), "{reason}");
        }
        // One member has not applied the readmission yet.
        let mut responses = [bootstrapped(2, 99), bootstrapped(3, 11)];
        responses
            .iter_mut()
            .for_each(|response| response.cluster_id = 7);
        let [second, third] = responses;
        assert_eq!(decide(Ok(second), Ok(third)), Ok(Decision::Join(7)));
        let mut removed = bootstrapped(2, 0);
        removed.removed = true;
        let removed = decide(Ok(removed), Ok(fresh(3)));
        assert_eq!(removed, Err(BootstrapError::Removed { id: ReplicaId(1) }));
    }

    #[test]
    fn inconsistent_responses_are_reported_and_retried() {
        let mut pair = fresh(2);
        pair.initial_members = vec![1, 2];
        assert!(wait_reason(decide(Ok(pair), Ok(fresh(3)))).contains("lists replicas 1, 2"));
        let mut joins = fresh(2);
        joins.initial_members.clear();
        assert!(wait_reason(decide(Ok(joins), Ok(fresh(3)))).contains("--join"));
        assert!(wait_reason(decide(Ok(fresh(3)), Ok(fresh(3)))).contains("found replica 3"));
    }

    #[test]
    fn replica_joins_as_soon_as_one_member_knows_it() {
        let down = || Err("a:9 is down".to_owned());
        let joins = decide_join(&local_replica(), &[down(), Ok(bootstrapped(2, 11))]);
        assert_eq!(joins, Ok(Decision::Join(cluster_id(&all()))));
        assert!(wait_reason(decide_join(&local_replica(), &[down()])).contains("a:9 is down"));
        let reason = wait_reason(decide_join(
            &local_replica(),
            &[down(), Ok(bootstrapped(2, 0))],
        ));
        assert!(reason.contains("trimtab cluster add a:1"), "{reason}");
        let other = wait_reason(decide_join(&local_replica(), &[Ok(bootstrapped(2, 99))]));
        assert!(other.contains("readmit 1"), "{other}");
    }
}
