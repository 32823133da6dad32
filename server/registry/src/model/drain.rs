//! An operator's drain of an instance.

use crate::model::name::GroupName;
use crate::model::text::{Author, Reason};
use crate::model::timestamp::Timestamp;

/// An operator's drain of an instance. The instance gets no new calls, whatever status it reports.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Drain {
    /// The group of the instance.
    pub group: GroupName,
    /// The time of the request.
    pub at: Timestamp,
    /// The client that requested the drain.
    pub author: Author,
    /// The reason for the drain.
    pub reason: Reason,
    /// The end of the drain. `None`: the drain lasts until an
    /// undrain.
    pub until: Option<Timestamp>,
    /// The process that has asked for its own drain. `None`: an operator has asked for it.
    pub process: Option<i64>,
}
