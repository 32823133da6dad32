//! Mass-expiry protection: delays removals when most instances of a service, zone or replica expire
//! together.

use std::fmt;
use std::time::Duration;

use trimtab_registry::name::{ServiceName, Zone};
use trimtab_registry::replica::ReplicaId;

use super::LeaseSettings;

/// One replica's leases are protected only if at least 1 / `REPLICA_SCOPE_DIVISOR` of the
/// service's leases are silent among them. A replica may have only a few leases of a large service.
const REPLICA_SCOPE_DIVISOR: u64 = 4;

/// A set of instances that may be lost together.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Scope {
    /// All instances of the service.
    Service,
    /// The instances of a zone.
    Zone(Zone),
    /// The instances whose last keepalive came through one replica.
    Replica(ReplicaId),
    /// The instances without a keepalive since this leader was elected.
    NoKeepaliveInTerm,
}

/// Numbers of leases in a scope.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Tally {
    /// All leases, without those of draining instances.
    pub(crate) leases: u32,
    /// Leases whose keepalives stopped.
    pub(crate) stale: u32,
}

impl Tally {
    /// Whether the number of silent leases suggests a network fault. `service` has the numbers of
    /// the whole service.
    pub(crate) fn is_mass_loss(
        self,
        scope: &Scope,
        service: Tally,
        settings: &LeaseSettings,
    ) -> bool {
        let stale = u64::from(self.stale);
        let leases = u64::from(self.leases);
        let by_replica = matches!(scope, Scope::Replica(_) | Scope::NoKeepaliveInTerm);
        self.stale >= settings.mass_expiry_min
            && stale * 100 > leases * u64::from(settings.mass_expiry_percent)
            && (!by_replica || stale * REPLICA_SCOPE_DIVISOR >= u64::from(service.leases))
    }
}

/// An active mass-expiry protection.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MassExpiry {
    pub service: ServiceName,
    /// The affected part of the service.
    pub scope: Scope,
    /// Leases whose removal is delayed.
    pub delayed: usize,
    /// Leases whose keepalives stopped.
    pub stale: u32,
    /// All leases in the scope, without those of draining instances.
    pub leases: u32,
    /// Other scopes that all delayed leases share.
    pub common: Vec<Scope>,
    pub age: Duration,
    /// Maximum time until the protection ends.
    pub ends_in: Duration,
    /// Whether enough instances send keepalives again. The others have one more TTL to do so.
    pub is_recovering: bool,
}

impl MassExpiry {
    /// The zone, if all delayed leases are in one.
    pub fn zone(&self) -> Option<&Zone> {
        let scopes = std::iter::once(&self.scope).chain(&self.common);
        scopes.into_iter().find_map(|scope| match scope {
            Scope::Zone(zone) => Some(zone),
            _ => None,
        })
    }

    /// The replica, if all last keepalives came through one.
    pub fn via_replica(&self) -> Option<ReplicaId> {
        let scopes = std::iter::once(&self.scope).chain(&self.common);
        scopes.into_iter().find_map(|scope| match scope {
            Scope::Replica(replica) => Some(*replica),
            _ => None,
        })
    }

    /// The reason and the next step, for operators.
    pub fn reason(&self) -> String {
        let mut reason = format!(
            "{} of {} instances{} stopped sending keepalives at once",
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
            reason.push_str("; some send keepalives again, and the others get more time");
        }

        let delayed = self.delayed;
        let seconds = self.ends_in.as_secs_f64().ceil();
        reason.push_str(&format!(
            "; the removal of {delayed} is delayed for {seconds} s at most, or until they send keepalives"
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
        Scope::Replica(replica) => format!(" whose last keepalives came through replica {replica}"),
        Scope::NoKeepaliveInTerm => {
            " without a keepalive since the last change of the leader".to_owned()
        }
    }
}
