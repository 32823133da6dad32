//! Formats an instance's status for tables.

use trimtab_proto::v1::InstanceStatus;

use crate::output::table::{BAD, Cell, DIM, GOOD, NOTICE};

/// Returns a cell showing `status`, colored by severity.
pub(crate) fn status_cell(status: InstanceStatus) -> Cell {
    let style = match status {
        InstanceStatus::Ready => GOOD,
        InstanceStatus::Suspect => BAD,
        InstanceStatus::Draining | InstanceStatus::Unspecified => NOTICE,
        InstanceStatus::Starting => DIM,
    };
    Cell::styled(status.to_string(), style)
}
