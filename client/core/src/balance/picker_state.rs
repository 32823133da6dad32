//! State carried over from one picker to the next.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::balance::maglev::Table;
use crate::balance::weighted_round_robin::WeightedRoundRobin;

/// A service's round-robin schedules and hash tables.
#[derive(Debug, Default)]
pub(crate) struct PickerState {
    /// Splits traffic across groups.
    pub(crate) groups: Option<Arc<WeightedRoundRobin>>,
    /// The state for balancing within each group, keyed by group name.
    pub(crate) endpoints: BTreeMap<Arc<str>, EndpointGroupState>,
}

/// A group's round-robin schedules and hash table.
#[derive(Debug, Default)]
pub(crate) struct EndpointGroupState {
    pub(crate) local: Option<Arc<WeightedRoundRobin>>,
    pub(crate) spillover: Option<Arc<WeightedRoundRobin>>,
    pub(crate) table: Option<Arc<Table>>,
}
