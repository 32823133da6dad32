//! The history of a service.

use std::ops::Deref;

use crate::change::RouteChange;

/// The changes of a service, newest first.
#[derive(Debug, Clone, PartialEq)]
pub struct History {
    /// The changes.
    pub changes: Vec<RouteChange>,
    /// Whether the replica that answered has no leader. Newer changes may then be missing.
    pub possibly_stale: bool,
}

impl Deref for History {
    type Target = [RouteChange];

    fn deref(&self) -> &[RouteChange] {
        &self.changes
    }
}
