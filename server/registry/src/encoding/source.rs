//! Wire format for source commands and state.

use std::collections::BTreeMap;

use super::{DecodeError, Field, Message, Wire, enumeration, message, required_message, unknown};
use crate::model::command::{
    AllowSource, Change, KnownRoute, KnownService, RemoveSource, SyncInstances, SyncedInstance,
};
use crate::model::instance::Status;
use crate::model::rollout::Exit;
use crate::model::source::{AllowedNamespaces, Origin, SourceNamespace};

message!(SyncInstances {
    1 term: u64 = [uint64],
    2 source: String = [string],
    3 service: String = [string],
    4 put: Vec<Wire<SyncedInstance>> = [message, repeated],
    5 remove: Vec<String> = [string, repeated],
    6 known: Option<Wire<KnownService>> = [message, optional],
    7 identity: String = [string],
    8 at: u64 = [uint64],
});

message!(SyncedInstance {
    1 id: String = [string],
    2 group: String = [string],
    3 address: String = [string],
    4 zone: String = [string],
    5 capacity: u32 = [uint32],
    6 metadata: BTreeMap<String, String> = [btree_map = "string, string"],
    7 status: u32 = [uint32],
    8 tls_identity: Option<String> = [string, optional],
    9 namespace: String = [string],
    10 workload: String = [string],
    11 last_exit: Option<Wire<Exit>> = [message, optional],
    12 reason: String = [string],
});

enumeration!(Status {
    0 Starting,
    1 Ready,
    2 Draining,
    3 Suspect,
});

message!(KnownService {
    1 route: Option<Wire<KnownRoute>> = [message, optional],
    2 namespaces: Vec<String> = [string, repeated],
    3 retiring: Vec<String> = [string, repeated],
});

message!(AllowSource {
    1 service: String = [string],
    2 from: Option<Wire<SourceNamespace>> = [message, optional],
    3 deny: bool = [bool],
    4 change: Option<Wire<Change>> = [message, optional],
});

message!(RemoveSource {
    1 source: String = [string],
    2 change: Option<Wire<Change>> = [message, optional],
    3 namespace: Option<String> = [string, optional],
});

message!(SourceNamespace {
    1 source: String = [string],
    2 namespace: String = [string],
});

message!(Origin {
    1 from: Option<Wire<SourceNamespace>> = [message, optional],
    2 workload: String = [string],
});

message!(AllowedNamespaces {
    1 namespaces: Vec<Wire<SourceNamespace>> = [message, repeated],
    2 is_confirmed: bool = [bool],
});
