//! The status of an instance in a table.

use trimtab_proto::v1::InstanceStatus;

use crate::output::table::{BAD, Cell, DIM, GOOD, NOTICE};

/// Returns a cell with the status. The colour shows how urgent it is.
pub(crate) fn status_cell(status: InstanceStatus) -> Cell {
    let style = match status {
        InstanceStatus::Ready => GOOD,
        InstanceStatus::Suspect => BAD,
        InstanceStatus::Draining | InstanceStatus::Unspecified => NOTICE,
        InstanceStatus::Starting => DIM,
    };
    Cell::styled(status.to_string(), style)
}
