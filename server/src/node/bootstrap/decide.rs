//! Decides whether to create or join a cluster, from the answers of the other replicas (pure).

use std::collections::BTreeMap;

use trimtab_proto::internal::v1::{IdentifyResponse, Voter};

use super::error::BootstrapError;
use crate::auth::tls_settings::Dialer;
use crate::raft::membership::{Member, cluster_id};
use crate::raft::other_clusters::OtherMember;

/// This replica, before it has a cluster.
#[derive(Clone, Debug)]
pub(super) struct NewReplica {
    pub(super) id: u64,
    pub(super) disk_id: u64,
    pub(super) address: String,
    pub(super) dialer: Dialer,
}

/// Answer of a replica to `Identify`, or the error.
pub(super) type IdentifyResult = Result<IdentifyResponse, String>;

/// The result of a round of answers.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Decision {
    /// Ask again. The text says what the replica waits for.
    Wait(String),
    /// A cluster exists, and does not have this replica as a member. Ask again, as after `Wait`.
    WaitForAdmission(String),
    /// A cluster has this replica as a member. Join it with an empty log.
    Join(u64),
    /// All founders answered. Create the cluster.
    Found(BTreeMap<u64, Member>),
}

/// Decides for a founder. `addresses` has all founders. `answers` has the answers of the others.
///
/// A cluster is created by all founders or by none. Otherwise a founder that lost its disk could
/// vote twice in one term. If a founder has a cluster already, this replica can only join that.
pub(super) fn decide_new_cluster(
    replica: &NewReplica,
    addresses: &BTreeMap<u64, String>,
    answers: &BTreeMap<u64, IdentifyResult>,
) -> Result<Decision, BootstrapError> {
    let mut founders = BTreeMap::from([(
        replica.id,
        Member {
            address: replica.address.clone(),
            disk_id: replica.disk_id,
        },
    )]);
    let mut silent = Vec::new();
    let mut reasons_to_wait = Vec::new();
    // The answers of founders that belong to a cluster already.
    let mut members = Vec::new();

    for (id, answer) in answers {
        let Ok(answer) = answer else {
            silent.push(*id);
            continue;
        };
        if let Some(problem) = founder_problem(*id, answer, addresses) {
            reasons_to_wait.push(problem);
            continue;
        }

        if answer.cluster_id != 0 {
            members.push(Ok(answer.clone()));
        }
        let member = Member {
            address: answer.address.clone(),
            disk_id: answer.disk_id,
        };
        founders.insert(*id, member);
    }

    // Another founder may have created the cluster a moment earlier. If it did so from the same
    // founders and disks, this replica writes the same first state.
    let all_answered = silent.is_empty() && reasons_to_wait.is_empty();
    let has_same_founders = |member: &IdentifyResponse| {
        member.cluster_id == cluster_id(&founders) && member.known_disk == replica.disk_id
    };
    if all_answered && members.iter().flatten().all(has_same_founders) {
        return Ok(Decision::Found(founders));
    }

    if !members.is_empty() {
        return Ok(match decide_join(replica, &members)? {
            Decision::Wait(waiting_for) => Decision::WaitForAdmission(waiting_for),
            decision => decision,
        });
    }

    if !silent.is_empty() {
        reasons_to_wait.push(format!("{} to answer", list(&silent)));
    }
    Ok(Decision::Wait(reasons_to_wait.join("; ")))
}

/// The addresses of a member and of the other voters, without this replica.
pub(super) fn members_of(member: &OtherMember, voters: Vec<Voter>) -> Vec<String> {
    let is_other = |voter: &Voter| ![member.id, member.receiver].contains(&voter.replica_id);
    let others = voters
        .into_iter()
        .filter(is_other)
        .map(|voter| voter.address);
    std::iter::once(member.address.clone())
        .chain(others)
        .collect()
}

/// Why this founder's answer cannot be used yet.
fn founder_problem(
    id: u64,
    answer: &IdentifyResponse,
    addresses: &BTreeMap<u64, String>,
) -> Option<String> {
    if answer.replica_id != id {
        let address = addresses.get(&id).map_or("", String::as_str);
        let found = answer.replica_id;
        return Some(format!(
            "replica {id} at {address}, but replica {found} answers there: compare --id and --peers of both"
        ));
    }
    // A replica that has a cluster is judged by that cluster, not by its list of founders.
    if answer.cluster_id != 0 {
        return None;
    }

    let founders = &answer.founders;
    if founders.iter().eq(addresses.keys()) {
        return None;
    }
    if founders.is_empty() {
        return Some(format!(
            "replica {id}, which was started with --join: start it with the same --peers instead"
        ));
    }
    Some(format!(
        "replica {id} to be started with the same --peers: it names {}",
        list(founders)
    ))
}

/// Decides for a replica that creates no cluster: it joins as soon as a member knows it.
pub(super) fn decide_join(
    replica: &NewReplica,
    answers: &[IdentifyResult],
) -> Result<Decision, BootstrapError> {
    let members = answers
        .iter()
        .flatten()
        .filter(|answer| answer.cluster_id != 0);

    // A replica that was removed may still answer, even if its key was stolen. So all members must
    // agree.
    let mut others = members.clone();
    if let Some(first) = others.next()
        && let Some(other) = others
            .find(|answer| (answer.cluster_id, answer.removed) != (first.cluster_id, first.removed))
    {
        return Ok(Decision::Wait(format!(
            "the replicas at {} and {} to agree on the cluster and its members. If one of them was removed, take its address out of --join or --peers",
            first.address, other.address
        )));
    }

    if members.clone().any(|answer| answer.removed) {
        return Err(BootstrapError::Removed { id: replica.id });
    }
    if let Some(member) = members
        .clone()
        .find(|answer| answer.known_disk == replica.disk_id)
    {
        return Ok(Decision::Join(member.cluster_id));
    }

    Ok(Decision::Wait(reason_to_wait(replica, answers)))
}

/// What a replica waits for while no member knows it with its current disk.
fn reason_to_wait(replica: &NewReplica, answers: &[IdentifyResult]) -> String {
    let mut members = answers
        .iter()
        .flatten()
        .filter(|answer| answer.cluster_id != 0);
    let knows_other_disk = members.clone().find(|answer| answer.known_disk != 0);
    let NewReplica { id, address, .. } = replica;
    match (knows_other_disk, members.next()) {
        (Some(member), _) => format!(
            "`trimtab cluster readmit {id}`: the cluster at {} knows replica {id} with another \
             data directory. If that one is not lost, start the replica with it instead",
            member.address
        ),
        (None, Some(member)) => format!(
            "the cluster at {} to add it: `trimtab cluster add {address}`, or `trimtab cluster \
             readmit {id}` if it was a member before",
            member.address
        ),
        (None, None) => {
            let problems: Vec<String> = answers
                .iter()
                .map(|answer| match answer {
                    Ok(answer) => {
                        format!("the replica at {} has no cluster either", answer.address)
                    }
                    Err(error) => error.clone(),
                })
                .collect();
            format!("a member to answer: {}", problems.join("; "))
        }
    }
}

fn list(ids: &[u64]) -> String {
    let ids: Vec<String> = ids.iter().map(u64::to_string).collect();
    match ids.len() {
        1 => format!("replica {}", ids.concat()),
        _ => format!("replicas {}", ids.join(", ")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn own() -> NewReplica {
        NewReplica {
            id: 1,
            disk_id: 11,
            address: "a:1".to_owned(),
            dialer: Dialer::default(),
        }
    }

    fn addresses() -> BTreeMap<u64, String> {
        (1..=3).map(|id| (id, format!("a:{id}"))).collect()
    }

    fn fresh(id: u64) -> IdentifyResponse {
        IdentifyResponse {
            replica_id: id,
            disk_id: 10 + id,
            address: format!("a:{id}"),
            founders: vec![1, 2, 3],
            ..IdentifyResponse::default()
        }
    }

    fn founded(id: u64, known_disk: u64) -> IdentifyResponse {
        IdentifyResponse {
            cluster_id: cluster_id(&all()),
            founders: Vec::new(),
            known_disk,
            ..fresh(id)
        }
    }

    fn all() -> BTreeMap<u64, Member> {
        let member = |id| Member {
            address: format!("a:{id}"),
            disk_id: 10 + id,
        };
        (1..=3).map(|id| (id, member(id))).collect()
    }

    fn judged(second: IdentifyResult, third: IdentifyResult) -> Result<Decision, BootstrapError> {
        let answers = BTreeMap::from([(2, second), (3, third)]);
        decide_new_cluster(&own(), &addresses(), &answers)
    }

    fn waits(decision: Result<Decision, BootstrapError>) -> String {
        match decision {
            Ok(Decision::Wait(words)) => words,
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn cluster_is_founded_when_all_founders_have_answered() {
        let down = || Err("is down".to_owned());
        assert_eq!(
            judged(Ok(fresh(2)), Ok(fresh(3))),
            Ok(Decision::Found(all()))
        );
        assert!(waits(judged(down(), down())).contains("replicas 2, 3"));
        assert!(waits(judged(Ok(fresh(2)), down())).contains("replica 3"));
        // Another founder has created the cluster already, with the same founders.
        let quicker = judged(Ok(founded(2, 11)), Ok(fresh(3)));
        assert_eq!(quicker, Ok(Decision::Found(all())));
    }

    #[test]
    fn founder_known_to_an_existing_cluster_joins_it() {
        let cluster = cluster_id(&all());
        let silent = judged(Ok(founded(2, 11)), Err("is down".to_owned()));
        assert_eq!(silent, Ok(Decision::Join(cluster)));
        let mut other = fresh(3);
        other.disk_id = 99;
        let wiped = judged(Ok(founded(2, 11)), Ok(other));
        assert_eq!(wiped, Ok(Decision::Join(cluster)));
    }

    #[test]
    fn founder_that_lost_its_disk_or_membership_waits_for_readmission() {
        for known_disk in [99, 0] {
            let decision = judged(Ok(founded(2, known_disk)), Ok(fresh(3)));
            let Ok(Decision::WaitForAdmission(words)) = decision else {
                panic!("{decision:?}");
            };
            assert!(words.contains("`trimtab cluster readmit 1`"), "{words}");
        }
        // One member has not applied the readmission yet.
        let mut answers = [founded(2, 99), founded(3, 11)];
        answers.iter_mut().for_each(|answer| answer.cluster_id = 7);
        let [second, third] = answers;
        assert_eq!(judged(Ok(second), Ok(third)), Ok(Decision::Join(7)));
        let mut removed = founded(2, 0);
        removed.removed = true;
        let removed = judged(Ok(removed), Ok(fresh(3)));
        assert_eq!(removed, Err(BootstrapError::Removed { id: 1 }));
    }

    #[test]
    fn inconsistent_answers_are_reported_and_retried() {
        let mut pair = fresh(2);
        pair.founders = vec![1, 2];
        assert!(waits(judged(Ok(pair), Ok(fresh(3)))).contains("names replicas 1, 2"));
        let mut joins = fresh(2);
        joins.founders.clear();
        assert!(waits(judged(Ok(joins), Ok(fresh(3)))).contains("--join"));
        assert!(waits(judged(Ok(fresh(3)), Ok(fresh(3)))).contains("replica 3 answers"));
    }

    #[test]
    fn replica_joins_as_soon_as_one_member_knows_it() {
        let down = || Err("a:9 is down".to_owned());
        let joins = decide_join(&own(), &[down(), Ok(founded(2, 11))]);
        assert_eq!(joins, Ok(Decision::Join(cluster_id(&all()))));
        assert!(waits(decide_join(&own(), &[down()])).contains("a:9 is down"));
        let asks = waits(decide_join(&own(), &[down(), Ok(founded(2, 0))]));
        assert!(asks.contains("trimtab cluster add a:1"), "{asks}");
        let other = waits(decide_join(&own(), &[Ok(founded(2, 99))]));
        assert!(other.contains("readmit 1"), "{other}");
    }
}
