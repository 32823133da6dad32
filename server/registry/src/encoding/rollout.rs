//! Wire format for rollouts and rollout commands.

use prost::bytes::Bytes;

use super::{
    DecodeError, Field, Message, Wire, enumeration, message, oneof, required_message, scalar,
    unknown,
};
use crate::model::command::{
    Change, ConfirmNotification, MoveRollout, NewCanary, StartRollout, UpdateRollout,
};
use crate::model::rollout::{
    Action, Canary, Cause, Climb, Detour, Ending, Exit, Finding, Halt, IfHeld, IfNoData,
    IgnoreRule, Limit, LimitKind, Move, Notification, NotificationKind, Phase, Plan, Restart,
    Rollout, SignalThreshold, Verdict,
};
use crate::model::text::Author;
use crate::model::validation_error::Invalid;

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
    9 phase: Option<Wire<Phase>> = [message, optional],
    10 halt: Option<u32> = [uint32, optional],
    11 finding: Option<Wire<Finding>> = [message, optional],
    12 route_revision: u64 = [uint64],
    13 awaits_teardown: bool = [bool],
    14 has_shipped: bool = [bool],
    15 steps_back: u32 = [uint32],
    16 overruled: Vec<u32> = [uint32, repeated],
    17 step_started_at: u64 = [uint64],
    18 notifications: Vec<Wire<Notification>> = [message, repeated],
    19 checkpoint: Bytes = [bytes = "bytes"],
    20 driver: Option<u32> = [uint32, optional],
});

oneof!(Phase {
    1 Climbing: Wire<Climb> = [message],
    2 SteppedBack: Wire<Detour> = [message],
    3 OnTrial: Wire<Detour> = [message],
    4 Returning: Wire<Detour> = [message],
    5 Ended: Wire<Ending> = [message],
    ;
    6 Starting,
    7 Baking,
    8 Monitoring,
});

message!(Climb {
    1 step: u32 = [uint32],
    2 resumed_from: u32 = [uint32],
});

message!(Detour {
    1 step: u32 = [uint32],
    2 origin: u32 = [uint32],
});

message!(Ending {
    1 verdict: u32 = [uint32],
    2 step: Option<u32> = [uint32, optional],
    3 origin: Option<u32> = [uint32, optional],
});

enumeration!(Verdict {
    0 Completed,
    1 RolledBack,
    2 TakenOver,
    3 Passed,
    4 NotAnalyzed,
});

enumeration!(Halt {
    0 Paused,
    1 Held,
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
    7 if_held: u32 = [uint32],
    8 if_no_data: u32 = [uint32],
    9 report_only: bool = [bool],
    11 teardown_after_seconds: Option<u32> = [uint32, optional],
    12 check_timeout_seconds: u32 = [uint32],
    14 allow_bypass: bool = [bool],
    15 queries: Vec<String> = [string, repeated],
    16 is_bake: bool = [bool],
    17 thresholds: Vec<Wire<SignalThreshold>> = [message, repeated],
    18 ignore: Vec<Wire<IgnoreRule>> = [message, repeated],
    19 is_revert: bool = [bool],
});

message!(SignalThreshold {
    1 signal: String = [string],
    2 kind: u32 = [uint32],
    3 limit: f64 = [double],
});

enumeration!(LimitKind {
    0 Ratio,
    1 MarginPercent,
    2 MarginMs,
    3 Margin,
});

scalar! {
    f64 { Limit: |limit| limit.get(), Self::new; }
}

message!(IgnoreRule {
    1 signal: String = [string],
    2 scope: Option<String> = [string, optional],
});

enumeration!(IfHeld {
    0 Hold,
    1 RollBack,
});

enumeration!(IfNoData {
    0 Hold,
    1 Continue,
});

message!(Finding {
    1 cause: u32 = [uint32],
    2 sentences: Vec<String> = [string, repeated],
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
    13 WorseForCaller,
});
