//! A registry with one replica, an address for a program, and the status of its instance.

use tokio::process::Command;
use trimtab_client::Error;
use trimtab_proto::v1::{InstanceDetail, InstanceStatus};
use trimtab_tests::address::unused_address;
use trimtab_tests::cluster::Cluster;
use trimtab_tests::eventually::eventually;

use crate::supervisor::{Supervisor, trimtab};
use crate::test_program::{self, Control, TestProgram};

/// The service of all programs in these tests.
pub(crate) const SERVICE: &str = "catalog";

/// The flags of each `trimtab run`.
const FLAGS: [&str; 4] = ["--check-interval", "50ms", "--output", "json"];
/// Flags with these values, unless a test sets them. The TTL is long, so that no lease expires
/// during a test.
const DEFAULTS: [[&str; 2]; 5] = [
    ["--drain-delay", "0s"],
    ["--service", SERVICE],
    ["--group", "v1"],
    ["--id", "a"],
    ["--ttl", "10m"],
];

pub(crate) struct Fixture {
    pub(crate) cluster: Cluster,
    pub(crate) control: Control,
    /// The address on which the program must listen.
    pub(crate) address: String,
    /// The command that starts the test program, if `trimtab run` does not start it directly.
    pub(crate) launcher: &'static [&'static str],
}

impl Fixture {
    pub(crate) async fn new() -> Self {
        Self::with_cluster(Cluster::start(1).await).await
    }

    pub(crate) async fn with_cluster(cluster: Cluster) -> Self {
        Self {
            cluster,
            launcher: &[],
            control: Control::open().await,
            address: unused_address().to_string(),
        }
    }

    /// Returns the command `trimtab run` with a test program. `flags` overrule the defaults.
    pub(crate) fn command(&self, flags: &[&str]) -> Command {
        let mut command = trimtab();
        self.arguments(&mut command, flags);
        command
    }

    /// Adds the arguments of [`Fixture::command`] to another command, which must start `trimtab`.
    pub(crate) fn arguments(&self, command: &mut Command, flags: &[&str]) {
        let (variable, value) = self.control.environment();
        command.arg("run").args(FLAGS);
        for default in DEFAULTS {
            if !flags.contains(&default[0]) {
                command.args(default);
            }
        }
        if !flags.contains(&"--address") {
            command.args(["--address", &self.address]);
        }
        command
            .args(["--endpoints", &self.cluster.endpoints()])
            .args(flags)
            .arg("--")
            .args(self.launcher)
            .args(test_program::command())
            .env(variable, value);
    }

    pub(crate) async fn start(&self, flags: &[&str]) -> (Supervisor, TestProgram) {
        let supervisor = Supervisor::start(self.command(flags));
        (supervisor, self.control.program().await)
    }

    /// As [`Fixture::start`]. Also lets the program serve, and waits until it is registered.
    pub(crate) async fn start_registered(&self, flags: &[&str]) -> (Supervisor, TestProgram) {
        let (mut supervisor, mut program) = self.start(flags).await;
        program.send("serve").await;
        supervisor.event("registered").await;
        (supervisor, program)
    }

    /// The instances of the service, with their leases.
    pub(crate) async fn instances(&self) -> Vec<InstanceDetail> {
        match self.cluster.operator().describe(SERVICE).await {
            Ok(status) => status.instances,
            Err(Error::NotFound(_)) => Vec::new(),
            Err(error) => panic!("{error}"),
        }
    }

    /// Waits until an instance has this status. Returns the lease of the first instance.
    pub(crate) async fn wait_for_status(&self, expected: InstanceStatus) -> u64 {
        let has_status = |instances: &Vec<InstanceDetail>| {
            instances
                .iter()
                .any(|detail| detail.instance().status() == expected)
        };
        let what = format!("{expected}");
        let instances = eventually(&what, async || self.instances().await, has_status).await;
        instances[0].lease
    }

    /// Waits until the service has no instance.
    pub(crate) async fn wait_until_gone(&self) {
        eventually(
            "no instance",
            async || self.instances().await,
            Vec::is_empty,
        )
        .await;
    }
}
