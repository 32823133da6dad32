//! Renders `trimtab cluster status`: alarms, followed by each replica's role, storage and load.

use trimtab_proto::v1::{ReplicaRole, ReplicaStatus, StatusResponse};

use crate::output::alarm;
use crate::output::format::{format_age, format_count, format_duration, format_size};
use crate::output::table::{BAD, Cell, GOOD, NOTICE, PLACEHOLDER, PLAIN, Table};

/// Lag, in log entries, above which a replica is highlighted. Some lag is normal because entries
/// are always in flight.
const LAG_WARNING_THRESHOLD: u64 = 100;

pub(super) fn render(status: &StatusResponse) -> String {
    let leader = match status.leader_id {
        0 => "no leader".to_owned(),
        id => format!("replica {id} is the leader"),
    };
    let quorum = if status.has_quorum {
        "quorum"
    } else {
        "NO QUORUM"
    };
    format!(
        "{leader}, {quorum}, cluster version {}\n{}{}\n{}\n{}",
        status.cluster_version,
        alarm::list(&status.alarms),
        role_table(&status.replicas),
        storage_table(&status.replicas),
        load_table(&status.replicas)
    )
}

/// Renders each replica's address, role and version.
fn role_table(replicas: &[ReplicaStatus]) -> String {
    let mut table = Table::new(&[">ID", "ADDRESS", "ROLE", ">TERM", ">LAG", ">UP", "VERSION"]);
    for replica in replicas {
        let mut row: Vec<Cell> = vec![
            replica.id.to_string().into(),
            replica.address.clone().into(),
            role_cell(replica),
        ];
        // Leave the remaining columns blank for an unreachable replica. The alarms explain why it
        // didn't respond.
        if replica.reachable {
            row.extend([
                replica.term.to_string().into(),
                match replica.lag {
                    lag if lag > LAG_WARNING_THRESHOLD => Cell::styled(format_count(lag), NOTICE),
                    lag => format_count(lag).into(),
                },
                replica
                    .uptime()
                    .map_or(PLACEHOLDER.to_owned(), format_duration)
                    .into(),
                replica.version.clone().into(),
            ]);
        }
        table.row_from_vec(row);
    }
    table.fit(1, 12);
    table.render()
}

fn role_cell(replica: &ReplicaStatus) -> Cell {
    let name = if replica.is_learner {
        "learner".to_owned()
    } else {
        replica.role().to_string()
    };
    match replica.role() {
        _ if !replica.reachable => Cell::styled("unreachable", BAD),
        _ if !replica.halted.is_empty() => Cell::styled("halted", BAD),
        _ if !replica.error.is_empty() => Cell::styled("stopped", BAD),
        _ if !replica.caught_up => Cell::styled(format!("{name}, catching up"), NOTICE),
        ReplicaRole::Leader => Cell::styled(name, GOOD),
        ReplicaRole::Follower | ReplicaRole::Candidate => Cell::styled(name, PLAIN),
        ReplicaRole::Unspecified => Cell::styled(name, NOTICE),
    }
}

/// Renders each reachable replica's log positions and disk usage.
fn storage_table(replicas: &[ReplicaStatus]) -> String {
    let mut table = Table::new(&[
        ">ID",
        ">COMMITTED",
        ">APPLIED",
        ">SNAPSHOT",
        ">TAKEN",
        ">DATA",
        ">DISK FREE",
    ]);
    for replica in replicas.iter().filter(|replica| replica.reachable) {
        let free = replica.disk_free_bytes.map(format_size);
        table.row([
            replica.id.to_string().into(),
            replica.commit_index.to_string().into(),
            replica.applied_index.to_string().into(),
            replica.snapshot_index.to_string().into(),
            format_age(replica.snapshot_time()).into(),
            format_size(replica.data_bytes).into(),
            free.unwrap_or(PLACEHOLDER.to_owned()).into(),
        ]);
    }
    table.render()
}

/// Renders each reachable replica's service, instance, lease and connection counts.
fn load_table(replicas: &[ReplicaStatus]) -> String {
    let mut table = Table::new(&[
        ">ID",
        ">SERVICES",
        ">INSTANCES",
        ">LEASES",
        ">SUSPECT",
        ">DELAYED",
        ">RENEWING",
        ">CALLERS",
    ]);

    for replica in replicas.iter().filter(|replica| replica.reachable) {
        let delayed: u64 = replica
            .mass_expiries
            .iter()
            .map(|mass_expiry| u64::from(mass_expiry.delayed))
            .sum();
        let count_cell = |number: u64| match number {
            0 => Cell::from("0"),
            number => Cell::styled(format_count(number), NOTICE),
        };

        table.row([
            replica.id.to_string().into(),
            format_count(replica.services.into()).into(),
            format_count(replica.instances.into()).into(),
            format_count(replica.leases).into(),
            count_cell(replica.suspect),
            count_cell(delayed),
            format_count(replica.keepalive_streams.into()).into(),
            format_count(replica.callers.into()).into(),
        ]);
    }
    table.render()
}
