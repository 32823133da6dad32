//! Runs `trimtab demo server` instances, which serve gRPC and HTTP/1.1 and report their release and
//! instance ID in response headers.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use rustix::process::Signal;
use trimtab_proto::v1::{InstanceDetail, InstanceStatus};
use trimtab_tests::address::unused_address;
use trimtab_tests::eventually::wait_until;
use trimtab_tests::process::{Process, command};
use trimtab_tests::registry::Registry;

use crate::TRIMTAB;
use crate::admin::Admin;

pub(crate) const SERVICE: &str = "catalog";

/// The service's running instances. A records don't carry a port, so all instances use the same
/// port on different loopback addresses.
#[derive(Debug)]
pub(crate) struct Instances {
    endpoints: String,
    directory: PathBuf,
    running: BTreeMap<String, Process>,
}

impl Instances {
    pub(crate) fn new(registry: &Registry, directory: &Path) -> Self {
        Instances {
            endpoints: registry.endpoints(),
            directory: directory.to_owned(),
            running: BTreeMap::new(),
        }
    }

    /// Starts an instance and waits until it's ready. Passes `arguments` to `trimtab demo server`.
    pub(crate) fn start(&mut self, admin: &Admin, group: &str, id: &str, arguments: &[&str]) {
        let listen = unused_address().to_string();
        let mut instance = command(TRIMTAB);
        instance.args(["demo", "server", SERVICE, group, id, "--listen", &listen]);
        instance.args(arguments);
        instance.args(["--endpoints", &self.endpoints]);
        let process = Process::start(id, instance, &self.directory, |_| {});
        self.running.insert(id.to_owned(), process);
        wait_until(&format!("{id} to be ready"), || {
            let mut instances = admin.status()?.instances.into_iter();
            let is_ready = |detail: InstanceDetail| {
                detail.instance().id == id && detail.instance().status() == InstanceStatus::Ready
            };
            instances.any(is_ready).then_some(())
        });
    }

    /// Replaces an instance's injected faults (such as `--fail 100%`). Takes effect asynchronously.
    pub(crate) fn set_faults(&self, id: &str, flags: &str) {
        self.running[id].send_line(flags);
    }

    /// Sends SIGTERM to an instance and waits for it to drain and exit.
    pub(crate) fn stop(&mut self, id: &str) {
        assert_eq!(
            self.running
                .remove(id)
                .expect("a running instance")
                .terminate(),
            Some(0)
        );
    }

    /// Sends SIGSTOP to an instance. Its connections stay open, as if its machine had lost power.
    pub(crate) fn freeze(&self, id: &str) {
        self.running[id].signal(Signal::STOP);
    }

    /// Kills an instance (SIGKILL).
    pub(crate) fn kill(&mut self, id: &str) {
        self.running.remove(id).expect("a running instance").kill();
    }

    /// Waits for an instance to drain and exit after its group is torn down.
    pub(crate) fn wait_for_exit(&mut self, id: &str) {
        let mut process = self.running.remove(id).expect("a running instance");
        let ended = wait_until(&format!("{id} to exit"), || process.status());
        assert!(ended.success(), "{id} exited with {ended}");
    }
}
