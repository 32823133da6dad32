//! Tests of a single replica with its Raft thread. `tests/scenarios` has those of several replicas.

mod overload;
mod recorder;
mod single_replica;
