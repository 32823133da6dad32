//! The instances of the service: `trimtab demo server` processes, which serve gRPC and HTTP/1.1.
//! The headers of each response name the release and the instance.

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

/// The name of the service.
pub(crate) const SERVICE: &str = "catalog";

/// The instances of the service. All use the same port, because A records contain no port. So each
/// instance has its own loopback address.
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

    /// Starts an instance, and waits until it is READY. `arguments` are further flags of
    /// `trimtab demo server`.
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

    /// Replaces the faults of an instance, for example by `--fail 100%`. Does not wait for it.
    pub(crate) fn set_faults(&self, id: &str, flags: &str) {
        self.running[id].send_line(flags);
    }

    /// Stops an instance (SIGTERM), and waits until it has drained and ended.
    pub(crate) fn stop(&mut self, id: &str) {
        assert_eq!(
            self.running
                .remove(id)
                .expect("a running instance")
                .terminate(),
            Some(0)
        );
    }

    /// Freezes an instance (SIGSTOP). Its connections stay open, as those of a machine that is
    /// gone.
    pub(crate) fn freeze(&self, id: &str) {
        self.running[id].signal(Signal::STOP);
    }

    /// Kills an instance (SIGKILL).
    pub(crate) fn kill(&mut self, id: &str) {
        self.running.remove(id).expect("a running instance").kill();
    }

    /// Waits until an instance has drained and ended, after the teardown of its group.
    pub(crate) fn wait_for_exit(&mut self, id: &str) {
        let mut process = self.running.remove(id).expect("a running instance");
        let ended = wait_until(&format!("{id} to leave"), || process.status());
        assert!(ended.success(), "{id} ended with {ended}");
    }
}
