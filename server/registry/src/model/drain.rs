//! Instance drain records.

use crate::model::name::GroupName;
use crate::model::text::{Author, Reason};
use crate::model::timestamp::Timestamp;

/// An override that keeps new requests away from an instance, regardless of its reported status.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Drain {
    /// The instance's group.
    pub group: GroupName,
    /// When the request was received.
    pub at: Timestamp,
    /// The client that requested the drain.
    pub author: Author,
    /// The reason for the drain.
    pub reason: Reason,
    /// When the drain expires, or `None` if it lasts until an explicit undrain.
    pub until: Option<Timestamp>,
    /// The process that drained itself, or `None` if an operator requested the drain.
    pub process: Option<i64>,
}
