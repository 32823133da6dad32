//! Decides how long commands wait for callers that lost their replica, and explains the wait.
//!
//! A lost caller keeps using its last route until it reconnects. The client crate reconnects within
//! seconds, so commands wait a fixed time. xDS callers can take minutes, so commands stop waiting
//! as soon as each origin's caller count has recovered.

use std::collections::BTreeMap;
use std::time::Duration;

use trimtab_proto::internal::v1;
use trimtab_registry::printable::quoted;
use trimtab_registry::replica::ReplicaId;

use crate::callers::counts::{CallerCounts, Origin};
use crate::convert::duration;

pub use trimtab_proto::internal::v1::LossCause as Cause;

/// Maximum time for the client crate to reconnect: 4 seconds to detect a dead connection
/// (`client/src/registry/replica.rs`), and 4 more to find another replica.
pub const CLIENT_RECONNECT_WINDOW: Duration = Duration::from_secs(8);

/// Maximum time for an xDS caller to reconnect after its connection closes. gRPC backs off for up
/// to 120 seconds, plus 20% jitter.
pub const XDS_RECONNECT_WINDOW: Duration = Duration::from_secs(150);

/// Maximum time for an xDS caller to reconnect if its replica hangs or the host disappears.
///
/// gRPC pings after 5 minutes, waits 20 seconds for a response, and may then retry the same
/// replica. The measured total is 350 seconds.
pub const XDS_HANG_DETECTION_WINDOW: Duration = Duration::from_secs(420);

/// Maximum origins to list in a message.
const LISTED_MAX: usize = 5;

/// An event that disconnected callers from a replica or prevented them from connecting.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Loss {
    pub replica: ReplicaId,
    pub cause: Cause,
    /// Whether `replica` is still unreachable from the replica reporting this event.
    pub is_outage: bool,
    /// How long the callers have had to reconnect.
    pub age: Duration,
    /// Caller counts from before the callers were disconnected. The counts are cluster-wide because
    /// callers may reconnect to any replica.
    pub expected: CallerCounts,
}

/// How to decide that lost xDS callers have reconnected.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum ReconnectCheck {
    /// Assume that they've reconnected once the caller count has recovered. This can mistake a new
    /// process with the same origin for a returning caller.
    ByCount,
    /// Assume that they've reconnected only after the full reconnect window. Used for irreversible
    /// changes.
    ByTime,
}

impl Loss {
    /// Returns how much longer commands must wait regardless of caller counts.
    fn unconditional_wait(&self) -> Duration {
        let window = match self.cause {
            Cause::XdsPortClosed => Duration::ZERO,
            Cause::Hung | Cause::Stopped | Cause::Shed | Cause::Unspecified => {
                CLIENT_RECONNECT_WINDOW
            }
            // A stream rejected under overload never subscribed, so its caller isn't in any count.
            // There's no way to see that caller return, so wait for the full window.
            Cause::ShedXds => XDS_RECONNECT_WINDOW,
        };
        window.saturating_sub(self.age)
    }

    /// Returns how much longer commands must wait if xDS callers are missing.
    fn conditional_wait(&self) -> Duration {
        let window = match self.cause {
            Cause::Shed => CLIENT_RECONNECT_WINDOW,
            Cause::Stopped | Cause::XdsPortClosed | Cause::ShedXds => XDS_RECONNECT_WINDOW,
            Cause::Hung | Cause::Unspecified => XDS_HANG_DETECTION_WINDOW,
        };
        window.saturating_sub(self.age)
    }

    pub fn is_expired(&self) -> bool {
        self.conditional_wait().is_zero()
    }

    /// Returns the callers that are still expected but aren't `connected`.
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

    /// Returns the time left for callers from `origin` to reconnect.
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

    /// Returns how much longer polling callers may take to reconnect.
    ///
    /// Commands always wait for this entire time, because a returning caller is indistinguishable
    /// from a new caller.
    pub fn next_poll_within(&self) -> Duration {
        let origins = self.expected.iter().map(|(_, origin, _)| origin);
        origins
            .filter(|origin| matches!(origin, Origin::AtNextPoll { .. }))
            .map(|origin| self.time_left(origin))
            .max()
            .unwrap_or_default()
    }

    /// Explains why callers may still be using an old route because of this loss, or returns `None`
    /// if the wait is over.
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
            Cause::Hung | Cause::Unspecified => "is not responding",
            Cause::Stopped => "has stopped or restarted",
            Cause::XdsPortClosed => "closed its xDS port",
            Cause::Shed | Cause::ShedXds => "was overloaded and rejected callers",
        };
        let details = match describe_callers(&absent) {
            Some(names) => format!(". Not yet reconnected: {names}"),
            None if count_is_ambiguous || waits_for_poll => {
                ". Reconnected callers cannot always be distinguished from new ones".to_owned()
            }
            None => String::new(),
        };

        let seconds = remaining.as_secs_f64().ceil();
        let mut reason_to_wait = format!(
            "replica {replica} {event}; its callers may use an older route for up to another \
             {seconds}s{details}"
        );
        if self.cause == Cause::Hung && waits_for_xds {
            reason_to_wait += &format!(
                ". gRPC clients stay connected to a hung replica; kill replica {replica} to make \
                 them reconnect"
            );
        }
        Some(reason_to_wait)
    }
}

/// Formats callers as, for example, `1 × client crate, 2 × "shop (gRPC Go 1.80) at
/// 10.0.0.7"`. Returns `None` if there are none.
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
