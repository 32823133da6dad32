//! Mass-expiry protection, which delays removals when most of the leases in a service, zone or
//! replica expire together.

use std::fmt;
use std::time::Duration;

use trimtab_registry::name::{ServiceName, Zone};
use trimtab_registry::replica::ReplicaId;

/// Minimum number of stale leases in a mass expiry, since one or two instances may simply have
/// crashed.
const STALE_MIN: u32 = 3;

/// Sets the minimum size of a mass expiry that's confined to one replica: its stale leases must
/// make up at least `1 / REPLICA_SCOPE_DIVISOR` of the service's leases.
///
/// A replica may receive keepalives from just a few instances of a large service, and losing those
/// few shouldn't trigger protection.
const REPLICA_SCOPE_DIVISOR: u64 = 4;

/// A set of instances that could become unreachable together.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Scope {
    /// All instances of the service.
    Service,
    /// The instances in one zone.
    Zone(Zone),
    /// The instances that were last renewed through one replica.
    Replica(ReplicaId),
    /// The instances that haven't been renewed since this leader was elected.
    NoKeepaliveInTerm,
}

/// Lease counts for one scope.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Tally {
    /// Total number of leases, excluding draining instances.
    pub(crate) leases: u32,
    /// Number of leases that are no longer receiving keepalives.
    pub(crate) stale: u32,
}

impl Tally {
    /// Returns `true` if enough leases are stale to suggest a network failure. `service` is the
    /// tally for the whole service.
    pub(crate) fn is_mass_loss(self, scope: &Scope, service: Tally) -> bool {
        let stale = u64::from(self.stale);
        let leases = u64::from(self.leases);
        let by_replica = matches!(scope, Scope::Replica(_) | Scope::NoKeepaliveInTerm);

        let reaches_minimum = self.stale >= STALE_MIN;
        let is_majority = stale * 2 > leases;
        let is_significant =
            !by_replica || stale * REPLICA_SCOPE_DIVISOR >= u64::from(service.leases);
        reaches_minimum && is_majority && is_significant
    }
}

/// An active mass-expiry protection.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MassExpiry {
    pub service: ServiceName,
    /// The affected part of the service.
    pub scope: Scope,
    /// Number of leases whose removal is delayed.
    pub delayed: usize,
    /// Number of leases that are no longer receiving keepalives.
    pub stale: u32,
    /// Total number of leases in the scope, excluding draining instances.
    pub leases: u32,
    /// Scopes other than `scope` that also contain every delayed lease.
    pub common: Vec<Scope>,
    pub age: Duration,
    /// Maximum time until the protection ends.
    pub ends_in: Duration,
    /// Whether the number of stale leases is back below the threshold. If so, the remaining
    /// instances get one more TTL to send a keepalive.
    pub is_recovering: bool,
}

impl MassExpiry {
    /// Returns the scopes that contain all the delayed leases.
    fn scopes(&self) -> impl Iterator<Item = &Scope> {
        std::iter::once(&self.scope).chain(&self.common)
    }

    /// Returns the zone that contains all the delayed leases, if there is one.
    pub fn zone(&self) -> Option<&Zone> {
        self.scopes().find_map(|scope| match scope {
            Scope::Zone(zone) => Some(zone),
            _ => None,
        })
    }

    /// Returns the replica through which all the delayed leases were last renewed, if there is one.
    pub fn via_replica(&self) -> Option<ReplicaId> {
        self.scopes().find_map(|scope| match scope {
            Scope::Replica(replica) => Some(*replica),
            _ => None,
        })
    }

    /// Returns an operator-facing explanation of why removals are delayed, and for how long.
    pub fn reason(&self) -> String {
        let mut reason = format!(
            "{} of {} instances{} stopped sending keepalives at the same time",
            self.stale,
            self.leases,
            scope_text(&self.scope)
        );
        for scope in &self.common {
            reason.push_str(match scope {
                Scope::Zone(_) => ", all",
                _ => ", all of them",
            });
            reason.push_str(&scope_text(scope));
        }
        if self.is_recovering {
            reason.push_str("; others have recovered");
        }

        let delayed = self.delayed;
        let seconds = self.ends_in.as_secs_f64().ceil();
        reason.push_str(&format!(
            "; delaying removal of {delayed} for up to {seconds} s"
        ));
        reason
    }
}

impl fmt::Display for MassExpiry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "service {}: {}", self.service, self.reason())
    }
}

fn scope_text(scope: &Scope) -> String {
    match scope {
        Scope::Service => String::new(),
        Scope::Zone(zone) => format!(" in zone {zone}"),
        Scope::Replica(replica) => format!(" last seen on replica {replica}"),
        Scope::NoKeepaliveInTerm => " last seen before the leader election".to_owned(),
    }
}
