//! How long commands wait for callers that lost their replica, and what they say (pure).
//!
//! A lost caller uses its last route until it has reconnected. Callers with the client crate are
//! back within seconds, so commands simply wait that long. xDS callers can take minutes, so
//! commands wait until as many of each origin are connected as before.

use std::collections::BTreeMap;
use std::time::Duration;

use trimtab_proto::internal::v1;
use trimtab_registry::printable::quoted;
use trimtab_registry::replica::ReplicaId;

use crate::callers::counts::{CallerCounts, Origin};
use crate::convert::duration;

pub use trimtab_proto::internal::v1::LossCause as Cause;

/// Maximum time for a caller with the client crate to reconnect. Such a caller finds a dead
/// connection within 4 seconds (`client/src/registry/replica.rs`), and needs as long to find
/// another replica.
pub const CLIENT_RECONNECT_WINDOW: Duration = Duration::from_secs(8);

/// Maximum time for an xDS caller to reconnect after its connection was closed. gRPC waits up to
/// 120 seconds between two attempts, plus up to 20 %.
pub const XDS_RECONNECT_WINDOW: Duration = Duration::from_secs(150);

/// Maximum time for an xDS caller to reconnect if its replica hangs, or the machine of the replica
/// is gone. gRPC sends a ping after 5 minutes, and waits 20 seconds for the answer. Then it may try
/// the same replica again. Measured: 350 seconds.
pub const XDS_HANG_DETECTION_WINDOW: Duration = Duration::from_secs(420);

/// Maximum number of origins that one message names.
const LISTED_MAX: usize = 5;

/// An event at which callers lost their connection to a replica, or got none.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Loss {
    pub replica: ReplicaId,
    pub cause: Cause,
    /// Whether the replica still does not answer the replica that reports this.
    pub is_outage: bool,
    pub age: Duration,
    /// The counts of the whole cluster before the loss, because callers return to any replica.
    pub expected: CallerCounts,
}

/// When lost xDS callers count as returned.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum ReconnectCheck {
    /// When their number is back. A new process with the same origin can stand in for a lost one.
    ByCount,
    /// Only when their time is over. For changes that cannot be taken back.
    ByTime,
}

impl Loss {
    /// The remaining time in which callers of any service may be lost, whatever the counts say.
    fn unconditional_wait(&self) -> Duration {
        let time = match self.cause {
            Cause::XdsPortClosed => Duration::ZERO,
            Cause::Hung | Cause::Stopped | Cause::Shed | Cause::Unspecified => {
                CLIENT_RECONNECT_WINDOW
            }
            // A refused stream names no service, so its caller is in no count. Only waiting for the
            // whole time covers that caller.
            Cause::ShedXds => XDS_RECONNECT_WINDOW,
        };
        time.saturating_sub(self.age)
    }

    /// The remaining time in which xDS callers may be lost.
    fn conditional_wait(&self) -> Duration {
        let time = match self.cause {
            Cause::Shed => CLIENT_RECONNECT_WINDOW,
            Cause::Stopped | Cause::XdsPortClosed | Cause::ShedXds => XDS_RECONNECT_WINDOW,
            Cause::Hung | Cause::Unspecified => XDS_HANG_DETECTION_WINDOW,
        };
        time.saturating_sub(self.age)
    }

    pub fn is_expired(&self) -> bool {
        self.conditional_wait().is_zero()
    }

    /// The callers that are still expected, and are not `connected`.
    pub fn absent(&self, connected: &CallerCounts) -> CallerCounts {
        let mut absent = CallerCounts::default();
        for (service, origin, expected) in self.expected.iter() {
            if !self.time_left(origin).is_zero() {
                let count = expected.saturating_sub(connected.get(service, origin));
                absent.update(service, origin, |_| count);
            }
        }
        absent
    }

    /// The remaining time in which callers of this origin may be lost.
    fn time_left(&self, origin: &Origin) -> Duration {
        match origin {
            Origin::Immediately => self.unconditional_wait(),
            Origin::WithBackoff(_) => self.conditional_wait(),
            Origin::AtNextPoll { within_seconds, .. } => match self.cause {
                Cause::Hung | Cause::Stopped | Cause::Unspecified => {
                    Duration::from_secs((*within_seconds).into()).saturating_sub(self.age)
                }
                Cause::XdsPortClosed | Cause::Shed | Cause::ShedXds => Duration::ZERO,
            },
        }
    }

    /// The remaining time in which callers that poll may be lost. Counts cannot show that these
    /// callers are back, because any new caller would count for a lost one. So commands wait for
    /// the whole time.
    pub fn next_poll_within(&self) -> Duration {
        let origins = self.expected.iter().map(|(_, origin, _)| origin);
        origins
            .filter(|origin| matches!(origin, Origin::AtNextPoll { .. }))
            .map(|origin| self.time_left(origin))
            .max()
            .unwrap_or_default()
    }

    /// Why a caller may use an older route because of this loss. `None` if none can.
    pub fn reason_to_wait(
        &self,
        connected: &CallerCounts,
        reconnect_check: ReconnectCheck,
    ) -> Option<String> {
        let absent = self.absent(connected);
        let count_is_ambiguous = reconnect_check == ReconnectCheck::ByTime
            && self.expected.has_callers_with_backoff()
            && !self.is_expired();
        let waits_for_xds = count_is_ambiguous || absent.has_callers_with_backoff();
        let waits_for_poll = !self.next_poll_within().is_zero();

        let remaining = if waits_for_xds {
            self.conditional_wait()
        } else if waits_for_poll {
            self.next_poll_within()
        } else {
            self.unconditional_wait()
        };
        if remaining.is_zero() {
            return None;
        }

        let replica = self.replica;
        let event = match self.cause {
            Cause::Hung | Cause::Unspecified => "does not answer",
            Cause::Stopped => "has stopped or restarted",
            Cause::XdsPortClosed => "closed its xDS port",
            Cause::Shed | Cause::ShedXds => "was overloaded and refused callers",
        };
        let callers = match describe_callers(&absent) {
            Some(names) => format!("Not connected again: {names}. They"),
            None if count_is_ambiguous || waits_for_poll => {
                "Some of its callers cannot be told from new ones. They".to_owned()
            }
            None => "Its callers".to_owned(),
        };

        let seconds = remaining.as_secs_f64().ceil();
        let mut reason_to_wait = format!(
            "replica {replica} {event}. {callers} may use an older route for at most {seconds} s more"
        );
        if self.cause == Cause::Hung && waits_for_xds {
            reason_to_wait += &format!(
                ". A gRPC client stays on a replica that hangs. To end this, kill the process of replica {replica}"
            );
        }
        Some(reason_to_wait)
    }
}

/// A text such as `1 × client crate, 2 × "shop (gRPC Go 1.80) at 10.0.0.7"`. `None` without
/// callers.
fn describe_callers(callers: &CallerCounts) -> Option<String> {
    let mut origins: BTreeMap<&Origin, u64> = BTreeMap::new();
    for (_, origin, count) in callers.iter() {
        *origins.entry(origin).or_default() += u64::from(count);
    }

    let name = |(origin, count): (&&Origin, &u64)| match origin {
        Origin::Immediately => format!("{count} × client crate"),
        Origin::WithBackoff(name) => format!("{count} × {}", quoted(name)),
        Origin::AtNextPoll { kind, .. } => format!("{count} × {kind}"),
    };
    let mut names: Vec<String> = origins.iter().take(LISTED_MAX).map(name).collect();
    if origins.len() > LISTED_MAX {
        names.push("others".to_owned());
    }
    (!names.is_empty()).then(|| names.join(", "))
}

impl From<&Loss> for v1::Loss {
    fn from(loss: &Loss) -> v1::Loss {
        v1::Loss {
            replica: loss.replica.0,
            cause: loss.cause.into(),
            is_outage: loss.is_outage,
            age: Some(duration(loss.age)),
            expected: loss.expected.to_messages(),
        }
    }
}

impl From<v1::Loss> for Loss {
    fn from(message: v1::Loss) -> Loss {
        let age = message.age.as_ref();
        Loss {
            replica: ReplicaId(message.replica),
            cause: message.cause(),
            is_outage: message.is_outage,
            age: age
                .and_then(trimtab_proto::duration::parse)
                .unwrap_or_default(),
            expected: CallerCounts::from_messages(message.expected),
        }
    }
}
