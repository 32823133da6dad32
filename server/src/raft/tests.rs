//! Single-replica tests with a real Raft thread. See `tests/scenarios` for multi-replica tests.

mod overload;
mod recorder;
mod single_replica;
