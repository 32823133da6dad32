//! Decides for which release the calls of this process count.

use std::collections::BTreeSet;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::watch;
use trimtab_client_core::caller_info::CallerInfo;

/// Describes this process as a caller, and updates its release when it starts an instance.
#[derive(Debug)]
pub(crate) struct LocalRelease {
    caller: watch::Sender<Arc<CallerInfo>>,
    /// The release from the settings or the environment. It may be empty.
    configured: String,
    /// Whether the program has named its release, so that its instances do not change it.
    is_fixed: bool,
    /// `SERVICE/GROUP` of the instances that this client has started. It keeps at most two.
    started: Mutex<BTreeSet<String>>,
}

impl LocalRelease {
    pub(crate) fn new(caller: Arc<CallerInfo>, is_fixed: bool) -> Self {
        Self {
            configured: caller.part_of.clone(),
            caller: watch::Sender::new(caller),
            is_fixed,
            started: Mutex::default(),
        }
    }

    pub(crate) fn subscribe(&self) -> watch::Receiver<Arc<CallerInfo>> {
        self.caller.subscribe()
    }

    /// Records an instance of this client. With instances of several releases, it is not known
    /// which of them makes a call, so the configured release applies again.
    pub(crate) fn instance_started(&self, service: &str, group: &str) {
        let release = format!("{service}/{group}");
        let mut started = self.started.lock();
        if self.is_fixed || started.len() > 1 || !started.insert(release.clone()) {
            return;
        }

        let part_of = if started.len() == 1 {
            release
        } else {
            self.configured.clone()
        };
        if self.caller.borrow().part_of != part_of {
            self.caller
                .send_modify(|caller| Arc::make_mut(caller).part_of = part_of);
        }
    }
}
