//! A fixture that runs test programs under `trimtab run` against a single-replica registry.

use tokio::process::Command;
use trimtab_client::Error;
use trimtab_proto::v1::{InstanceDetail, InstanceStatus};
use trimtab_tests::address::unused_address;
use trimtab_tests::cluster::Cluster;
use trimtab_tests::eventually::eventually;

use crate::supervisor::{Supervisor, trimtab};
use crate::test_program::{self, Control, TestProgram};

/// The service that test programs register under by default.
pub(crate) const SERVICE: &str = "catalog";

/// Flags passed to every `trimtab run`.
const FLAGS: [&str; 4] = ["--check-interval", "50ms", "--output", "json"];
/// Default flags that a test can override. The long TTL keeps leases from expiring mid-test.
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
    /// The test program's listen address.
    pub(crate) address: String,
    /// An optional wrapper command that launches the test program.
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

    /// Builds a `trimtab run` command for the test program, with `flags` overriding the defaults.
    pub(crate) fn command(&self, flags: &[&str]) -> Command {
        let mut command = trimtab();
        self.arguments(&mut command, flags);
        command
    }

    /// Appends the arguments from [`Fixture::command`] to a custom command that launches `trimtab`.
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

    /// Like [`Fixture::start`], but also starts serving and waits for registration.
    pub(crate) async fn start_registered(&self, flags: &[&str]) -> (Supervisor, TestProgram) {
        let (mut supervisor, mut program) = self.start(flags).await;
        program.send("serve").await;
        supervisor.event("registered").await;
        (supervisor, program)
    }

    /// Returns the service's instances and their leases.
    pub(crate) async fn instances(&self) -> Vec<InstanceDetail> {
        match self.cluster.operator().describe(SERVICE).await {
            Ok(status) => status.instances,
            Err(Error::NotFound(_)) => Vec::new(),
            Err(error) => panic!("{error}"),
        }
    }

    /// Waits for any instance to reach the `expected` status, and returns the first instance's
    /// lease.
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

    /// Waits until the service has no instances.
    pub(crate) async fn wait_until_gone(&self) {
        eventually(
            "no instance",
            async || self.instances().await,
            Vec::is_empty,
        )
        .await;
    }
}
