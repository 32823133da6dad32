//! Wire format for rollouts and rollout commands.

use prost::bytes::Bytes;

use super::{DecodeError, Field, Message, Wire, enumeration, message, required_message, unknown};
use crate::model::command::{
    Change, ConfirmNotification, MoveRollout, NewCanary, StartRollout, UpdateRollout,
};
use crate::model::rollout::{
    Action, Canary, Cause, Exit, Finding, IfHeld, IfNoData, Move, Notification, NotificationKind,
    Plan, Restart, Rollout, State,
};
use crate::model::text::Author;

message!(StartRollout {
    1 canaries: Vec<Wire<NewCanary>> = [message, repeated],
    2 plan: Option<Wire<Plan>> = [message, optional],
    3 restart: bool = [bool],
    4 change: Option<Wire<Change>> = [message, optional],
});

message!(NewCanary {
    1 service: String = [string],
    2 group: String = [string],
});

message!(UpdateRollout {
    1 service: String = [string],
    2 action: u32 = [uint32],
    3 expected_id: Option<u64> = [uint64, optional],
    4 checked_step: Option<u32> = [uint32, optional],
    5 change: Option<Wire<Change>> = [message, optional],
    6 group: Option<String> = [string, optional],
});

enumeration!(Action {
    1 Pause,
    2 Resume,
    3 Promote,
    4 PromoteAll,
    5 Abort,
});

message!(MoveRollout {
    1 term: u64 = [uint64],
    2 id: u64 = [uint64],
    3 from: u64 = [uint64],
    4 to: u32 = [uint32],
    5 finding: Option<Wire<Finding>> = [message, optional],
    6 checkpoint: Bytes = [bytes = "bytes"],
    7 at: u64 = [uint64],
});

enumeration!(Move {
    0 Stay,
    1 Hold,
    2 Continue,
    3 Pause,
    4 Advance,
    5 RollBack,
    6 EndTeardown,
    7 StepBack,
    8 Finalize,
    9 Return,
    10 Warn,
    11 TryRollBack,
});

message!(Rollout {
    1 id: u64 = [uint64],
    2 revision: u64 = [uint64],
    3 canaries: Vec<Wire<Canary>> = [message, repeated],
    4 plan: Option<Wire<Plan>> = [message, optional],
    5 author: Option<Wire<Author>> = [message, optional],
    6 reason: String = [string],
    7 started_at: u64 = [uint64],
    8 changed_at: u64 = [uint64],
    9 state: u32 = [uint32],
    10 finding: Option<Wire<Finding>> = [message, optional],
    11 step: Option<u32> = [uint32, optional],
    12 resumed_from: u32 = [uint32],
    13 route_revision: u64 = [uint64],
    14 awaits_teardown: bool = [bool],
    15 checkpoint: Bytes = [bytes = "bytes"],
    16 can_step_back: bool = [bool],
    17 step_started_at: u64 = [uint64],
    19 notifications: Vec<Wire<Notification>> = [message, repeated],
    20 stepped_back_from: Option<u32> = [uint32, optional],
    21 has_shipped: bool = [bool],
    22 is_service_hold_overridden: bool = [bool],
    23 is_suspicion_overridden: bool = [bool],
});

message!(Notification {
    1 revision: u64 = [uint64],
    2 at: u64 = [uint64],
    3 kind: u32 = [uint32],
    4 share: u32 = [uint32],
    5 message: String = [string],
});

enumeration!(NotificationKind {
    0 Started,
    1 SteppedBack,
    2 Held,
    3 RolledBack,
    4 Completed,
    5 ControlDegraded,
    6 Paused,
    7 TakenOver,
    8 CanaryDegraded,
    9 Passed,
});

message!(ConfirmNotification {
    1 id: u64 = [uint64],
    2 revision: u64 = [uint64],
});

message!(Canary {
    1 service: String = [string],
    2 group: String = [string],
    3 controls: Vec<String> = [string, repeated],
    4 control_capacity: u64 = [uint64],
    5 restarts: Vec<Wire<Restart>> = [message, repeated],
    6 baseline_until: u64 = [uint64],
});

message!(Restart {
    1 instance: String = [string],
    2 is_canary: bool = [bool],
    3 exit: Option<Wire<Exit>> = [message, optional],
});

message!(Exit {
    1 at: u64 = [uint64],
    2 code: Option<u32> = [uint32, optional],
});

message!(Plan {
    1 steps: Vec<u32> = [uint32, repeated],
    2 step_seconds: u32 = [uint32],
    3 bake_seconds: u32 = [uint32],
    4 pause_at: Vec<u32> = [uint32, repeated],
    5 pause_for_checks: bool = [bool],
    6 thresholds: Vec<String> = [string, repeated],
    7 if_held: u32 = [uint32],
    8 if_no_data: u32 = [uint32],
    9 report_only: bool = [bool],
    10 ignore: Vec<String> = [string, repeated],
    11 teardown_after_seconds: Option<u32> = [uint32, optional],
    12 check_timeout_seconds: u32 = [uint32],
    14 allow_bypass: bool = [bool],
    15 queries: Vec<String> = [string, repeated],
    16 is_bake: bool = [bool],
});

enumeration!(IfHeld {
    0 Hold,
    1 RollBack,
});

enumeration!(IfNoData {
    0 Hold,
    1 Continue,
});

enumeration!(State {
    0 Starting,
    1 Progressing,
    2 Paused,
    3 Held,
    4 Completed,
    5 RolledBack,
    6 TakenOver,
    7 Passed,
    8 NotAnalyzed,
});

message!(Finding {
    1 cause: u32 = [uint32],
    2 message: String = [string],
});

enumeration!(Cause {
    0 None,
    1 Operator,
    2 Check,
    3 PauseAt,
    4 Analysis,
    5 CanaryTooSmall,
    6 ControlTooSmall,
    7 CanaryGone,
    8 Restored,
    9 ControlWorse,
    10 ServiceWorse,
    11 CanarySuspected,
    12 NoData,
});
