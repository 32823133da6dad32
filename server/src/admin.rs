//! What operators can do and see, independent of the protocol.

pub(crate) mod acks;
pub(crate) mod alarms;
pub(crate) mod callers_behind;
pub(crate) mod clients;
pub(crate) mod describe;
pub(crate) mod describe_all;
pub(crate) mod error_rate_guard;
pub(crate) mod members;
pub(crate) mod revocation;
pub(crate) mod save_snapshot;
pub(crate) mod stored_state;
pub(crate) mod teardown_guard;
