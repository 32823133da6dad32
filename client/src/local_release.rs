//! Determines which release this process's outgoing requests are attributed to.

use std::collections::BTreeSet;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::watch;
use trimtab_client_core::caller_info::CallerInfo;

/// Publishes this process's caller info, updating its release as instances start.
#[derive(Debug)]
pub(crate) struct LocalRelease {
    /// The caller info, whose `part_of` field holds the release as `SERVICE/GROUP`.
    caller: watch::Sender<Arc<CallerInfo>>,
    /// The release from the builder or the environment, or empty if neither sets one.
    configured_release: String,
    /// Whether the release was set explicitly, in which case instances don't override it.
    is_fixed: bool,
    /// The distinct `SERVICE/GROUP` values of the started instances. Holds at most two, since it
    /// only matters whether the instances all belong to the same release.
    instance_releases: Mutex<BTreeSet<String>>,
}

impl LocalRelease {
    pub(crate) fn new(caller: Arc<CallerInfo>, is_fixed: bool) -> Self {
        Self {
            configured_release: caller.part_of.clone(),
            caller: watch::Sender::new(caller),
            is_fixed,
            instance_releases: Mutex::default(),
        }
    }

    pub(crate) fn subscribe(&self) -> watch::Receiver<Arc<CallerInfo>> {
        self.caller.subscribe()
    }

    /// Attributes outgoing requests to the release of an instance that this client has started.
    ///
    /// If the client's instances belong to different releases, the attribution would be ambiguous,
    /// so the configured release is used instead.
    pub(crate) fn record_instance_start(&self, service: &str, group: &str) {
        let instance_release = format!("{service}/{group}");
        let mut instance_releases = self.instance_releases.lock();
        let is_ambiguous = instance_releases.len() > 1;
        if self.is_fixed || is_ambiguous {
            return;
        }

        let is_new = instance_releases.insert(instance_release.clone());
        if !is_new {
            return;
        }

        let caller_release = if instance_releases.len() == 1 {
            instance_release
        } else {
            self.configured_release.clone()
        };
        if self.caller.borrow().part_of != caller_release {
            self.caller
                .send_modify(|caller| Arc::make_mut(caller).part_of = caller_release);
        }
    }
}
