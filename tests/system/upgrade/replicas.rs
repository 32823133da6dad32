//! Three replica processes, each running either the current or the next release.

use std::path::Path;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use tokio::task::block_in_place;
use trimtab_admin::AdminClient;
use trimtab_client::Error;
use trimtab_client::registry::Replicas as Addresses;
use trimtab_proto::v1::StatusResponse;
use trimtab_server::raft::backup::format;
use trimtab_tests::address::unused_address;
use trimtab_tests::eventually::eventually;
use trimtab_tests::harness::Harness;
use trimtab_tests::process::command;
use trimtab_tests::registry::Registry;

pub(crate) const IDS: [u64; 3] = [1, 2, 3];

/// Set low so that replicas exercise both loading and transferring snapshots.
const ENTRIES_PER_SNAPSHOT: &str = "100";

/// Timeout for requests to a single replica, long enough to outlast an election.
const DEADLINE: Duration = Duration::from_secs(5);

pub(crate) struct Replicas {
    registry: Registry,
}

impl Replicas {
    /// Starts all replicas with the same binary.
    pub(crate) async fn start(binary: &Path) -> Self {
        let harness = Harness::replicas(3).flags(&["--snapshot-count", ENTRIES_PER_SNAPSHOT]);
        let registry = block_in_place(|| harness.spawn(binary));
        Self { registry }
    }

    /// Restarts a replica with `binary`, which may be a different release.
    pub(crate) async fn restart(&mut self, id: u64, binary: &Path) {
        self.stop(id);
        self.start_stopped(id, binary).await;
    }

    /// Restarts a replica with an empty data directory, and readmits it.
    pub(crate) async fn rebuild(&mut self, id: u64, binary: &Path) {
        self.stop(id);
        std::fs::remove_dir_all(self.registry.data_dir(id)).expect("removed");
        self.serve(id, binary);

        let readmit = async || self.operator().readmit_replica(id, None).await;
        eventually("a readmission", readmit, Result::is_ok)
            .await
            .expect("readmitted");
    }

    pub(crate) async fn start_stopped(&mut self, id: u64, binary: &Path) {
        self.serve(id, binary);
        block_in_place(|| self.registry.wait_until_ready(&[id]));
    }

    /// Stops a replica gracefully.
    pub(crate) fn stop(&mut self, id: u64) {
        let code = block_in_place(|| self.registry.stop(id));
        assert_eq!(code, Some(0), "replica {id}");
    }

    /// Starts a stopped replica with a binary that should reject its data, and returns the log.
    pub(crate) fn start_expecting_rejection(&mut self, id: u64, binary: &Path) -> String {
        self.serve(id, binary);
        let status = block_in_place(|| self.registry.wait(id));
        let output = self.registry.log(id);
        assert!(!status.success(), "replica {id} accepts the data: {output}");
        output
    }

    /// Starts a new replica that the cluster should refuse to add, and returns the error.
    pub(crate) async fn join_expecting_rejection(&mut self, id: u64, binary: &Path) -> String {
        self.registry.add(id, unused_address());
        let own = self.registry.address(id);
        self.serve(id, binary);
        let operator = self.operator();
        let add = async || {
            operator
                .add_replica(&own)
                .await
                .map_err(|error| error.to_string())
        };
        // Retry until the new replica is listening.
        let is_answered = |added: &Result<_, String>| match added {
            Ok(_) => true,
            Err(error) => !error.contains("failed to reach a replica at"),
        };
        let rejected = eventually("the answer to a new replica", add, is_answered).await;
        self.registry.forget(id);
        rejected.expect_err("it must not become a member")
    }

    fn serve(&mut self, id: u64, binary: &Path) {
        self.registry.launch_with(id, command(binary), &[]);
    }

    /// Returns the three replicas' addresses, formatted for `--endpoints`.
    pub(crate) fn endpoints(&self) -> String {
        self.registry.endpoints_for(&IDS)
    }

    /// Creates an admin client for the cluster.
    pub(crate) fn operator(&self) -> AdminClient {
        AdminClient::new(Addresses::parse(&self.endpoints()).expect("valid addresses"))
    }

    /// Creates an admin client that connects only to this replica.
    pub(crate) fn operator_for(&self, id: u64) -> AdminClient {
        let address = Addresses::parse(&self.registry.address(id));
        AdminClient::new(address.expect("a valid address")).with_timeout(DEADLINE)
    }

    /// Waits until the cluster status satisfies `is_done`, and returns it.
    pub(crate) async fn status(
        &self,
        what: &str,
        is_done: impl Fn(&StatusResponse) -> bool,
    ) -> StatusResponse {
        let operator = self.operator();
        let query = async || operator.cluster_status().await;
        let is_done = |status: &Result<StatusResponse, Error>| status.as_ref().is_ok_and(&is_done);
        let status = eventually(what, query, is_done).await;
        status.expect("it satisfies the condition")
    }

    /// Transfers leadership to a replica.
    pub(crate) async fn lead(&self, id: u64) {
        let operator = self.operator();
        let transfer = async || {
            let led = operator.transfer_leadership(Some(id)).await;
            led.map(|led| led.leader_id)
                .map_err(|error| error.to_string())
        };
        let led = eventually("a new leader", transfer, |leader| *leader == Ok(id)).await;
        assert_eq!(led, Ok(id));
    }

    /// Checks that the replicas' state is byte-for-byte identical. Writes must be paused.
    pub(crate) async fn check_equal(&self) {
        let checksums = async || {
            let mut checksums = Vec::new();
            for id in IDS {
                let state = download(&self.operator_for(id)).await;
                let state = state.map_err(|error| error.to_string())?;
                checksums.push(trimtab_proto::checksum(&state));
            }
            Ok(checksums)
        };
        let are_equal = |checksums: &Result<Vec<u64>, String>| {
            let checksums = checksums.as_deref().unwrap_or_default();
            !checksums.is_empty() && checksums.iter().all(|checksum| *checksum == checksums[0])
        };
        let equal = eventually("equal states of all replicas", checksums, are_equal).await;
        assert!(are_equal(&equal), "{equal:?}");
    }
}

/// Downloads a replica's encoded state, which includes its last applied index.
async fn download(operator: &AdminClient) -> Result<Bytes, Error> {
    let mut download = operator.save_snapshot(false).await?;
    let mut file = BytesMut::new();
    while let Some(chunk) = download.next().await? {
        file.extend_from_slice(&chunk);
    }
    let (_, state) = format::decode(&file.freeze()).expect("a snapshot file");
    Ok(state)
}
