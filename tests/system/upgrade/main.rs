//! Tests rolling upgrades and downgrades under load.

#![allow(
    clippy::expect_used,
    clippy::panic,
    reason = "tests and their fixtures fail by panicking"
)]

mod changed_guard;
mod load;
mod next_release;
mod replicas;

use std::path::Path;

use trimtab_admin::change::{ChangeOptions, ServiceShift, ShiftTarget};
use trimtab_client::Error;
use trimtab_proto::v1::StatusResponse;
use trimtab_tests::eventually::eventually;

use load::Load;
use replicas::{IDS, Replicas};

const CURRENT: &str = env!("CARGO_BIN_EXE_trimtab");

/// Value for the next release's new `ticket` field.
const TICKET: &str = "OPS-7";

#[tokio::test(flavor = "multi_thread")]
async fn rolling_upgrade_and_downgrade_under_load() {
    let next = next_release::build();
    let (current, next) = (Path::new(CURRENT), next.as_path());
    changed_guard::check(current, next).await;

    let mut replicas = Replicas::start(current).await;
    let load = Load::start(&replicas).await;
    load.check(&replicas).await;

    // Upgrade two of the three replicas, then test with a leader on each version.
    for id in [1, 2] {
        replicas.restart(id, next).await;
        load.check(&replicas).await;
    }
    for leader in [1, 3] {
        replicas.lead(leader).await;
        check_gated(&replicas, &[1, 2]).await;
        load.check(&replicas).await;
    }

    let early = replicas.operator().finalize_upgrade().await;
    assert!(matches!(early, Err(Error::Rejected(_))), "{early:?}");

    // Downgrade both replicas, one at a time.
    for id in [2, 1] {
        replicas.restart(id, current).await;
        load.check(&replicas).await;
    }

    // Upgrade all replicas.
    for id in IDS {
        let version = replicas.operator().cluster_status().await;
        assert_eq!(version.expect("a status").cluster_version, 1);
        replicas.restart(id, next).await;
    }

    // Until the upgrade is finalized, a downgrade is still possible.
    load.check(&replicas).await;
    check_gated(&replicas, &IDS).await;
    replicas.restart(3, current).await;
    replicas.restart(3, next).await;

    let finalize = async || replicas.operator().finalize_upgrade().await;
    let finalized = eventually("heartbeats from all replicas", finalize, Result::is_ok).await;
    assert!(finalized.expect("finalized").changed);

    let is_upgraded = |status: &StatusResponse| {
        let mut releases = status.replicas.iter().map(|replica| &replica.version);
        status.cluster_version == 2 && releases.all(|release| release == next_release::VERSION)
    };
    replicas.status("cluster version 2", is_upgraded).await;
    let mut newest = 0;
    for id in IDS {
        use_command(&replicas, id, false).await.expect("supported");
        newest = use_field(&replicas, id, false).await.expect("supported");
    }
    load.check(&replicas).await;
    check_tickets(&replicas).await;

    // Restart each replica from a snapshot that contains the new field.
    let is_in_snapshots = |status: &StatusResponse| {
        let mut snapshots = status.replicas.iter().map(|replica| replica.snapshot_index);
        snapshots.all(|index| index >= newest)
    };
    replicas
        .status("snapshots of the new field", is_in_snapshots)
        .await;
    for id in IDS {
        replicas.restart(id, next).await;
    }
    load.check(&replicas).await;
    check_tickets(&replicas).await;

    // Downgrades must fail after finalizing, without disrupting the cluster.
    replicas.stop(3);
    let output = replicas.start_expecting_rejection(3, current);
    assert!(
        output.contains("run the same release as the other replicas"),
        "{output}"
    );
    replicas.start_stopped(3, next).await;
    let output = replicas.join_expecting_rejection(4, current).await;
    assert!(
        output.contains("supports cluster versions up to 1"),
        "{output}"
    );
    load.check(&replicas).await;
    load.end().await;
}

/// Checks that the replicas reject the new command and field, even in a dry run, with an error that
/// explains what to do.
async fn check_gated(replicas: &Replicas, ids: &[u64]) {
    for id in ids {
        for dry_run in [true, false] {
            let command = use_command(replicas, *id, dry_run).await;
            let field = use_field(replicas, *id, dry_run).await;
            for rejected in [command, field] {
                let reason = rejected.expect_err("unsupported by replica 3").to_string();
                let expected = "requires cluster version 2, but the cluster is at version 1; upgrade all \
                     replicas";
                assert!(reason.contains(expected), "{reason}");
            }
        }
    }
}

/// Checks that every replica's history contains all the ticketed changes.
async fn check_tickets(replicas: &Replicas) {
    for id in IDS {
        let history = replicas.operator_for(id).history(load::IDLE, None).await;
        let history = history.expect("a history").changes;
        let tickets = history.iter().filter(|change| change.subject == TICKET);
        assert_eq!(tickets.count(), IDS.len(), "replica {id}: {history:#?}");
    }
}

/// Exercises the new command on an upgraded replica. Only `ForceShift` can give weight to an
/// unready group without the `force` option.
async fn use_command(replicas: &Replicas, id: u64, dry_run: bool) -> Result<u64, Error> {
    let mut options = ChangeOptions::default();
    options.reason = "force".to_owned();
    options.dry_run = dry_run;
    shift(replicas, id, 100 * id as u32, &options).await
}

/// Exercises the new field on an upgraded replica.
async fn use_field(replicas: &Replicas, id: u64, dry_run: bool) -> Result<u64, Error> {
    let mut options = ChangeOptions::default();
    options.reason = format!("ticket {TICKET}");
    options.force = true;
    options.dry_run = dry_run;
    shift(replicas, id, 100 * id as u32 + 50, &options).await
}

async fn shift(
    replicas: &Replicas,
    id: u64,
    weight: u32,
    options: &ChangeOptions,
) -> Result<u64, Error> {
    let weights = [
        ("v1".to_owned(), 10_000 - weight),
        ("v2".to_owned(), weight),
    ];
    let shift = ServiceShift::new(load::IDLE, ShiftTarget::Weights(weights.into()));
    let shifted = replicas.operator_for(id).shift(&[shift], options).await?;
    Ok(shifted.revision)
}
