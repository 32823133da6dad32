//! Reports active mass-expiry protection to operators.

use trimtab_proto::duration;
use trimtab_proto::v1::{Alarm, AlarmKind, MassExpiry, ReplicaStatus};
use trimtab_registry::name::{ServiceName, Zone};
use trimtab_registry::timestamp::Timestamp;

use super::{alarm, command, since};
use crate::convert;
use crate::instances::lease::mass_expiry_guard;
use crate::monitor::Monitor;

/// Maximum number of protections reported per replica, since a network failure can affect many
/// services and zones.
const REPORTED_MAX: usize = 100;

/// At most this many mass expiries get their own alarm. The rest are summarized in one more alarm.
const LISTED_MAX: usize = 10;

/// Returns the mass expiries for which this replica is delaying removals, largest first.
pub(crate) fn delayed_removals(monitor: &Monitor) -> Vec<MassExpiry> {
    let mass_expiries = monitor.instances.lessor.mass_expiries();
    mass_expiries
        .iter()
        .take(REPORTED_MAX)
        .map(to_wire)
        .collect()
}

/// Returns the mass expiries in `services` for which this replica is delaying removals.
pub(crate) fn delayed_removals_in(monitor: &Monitor, services: &[ServiceName]) -> Vec<MassExpiry> {
    let mass_expiries = monitor.instances.lessor.mass_expiries();
    let requested = mass_expiries
        .iter()
        .filter(|mass_expiry| services.contains(&mass_expiry.service));
    requested.take(REPORTED_MAX).map(to_wire).collect()
}

/// Converts a protection to its protobuf representation.
fn to_wire(mass_expiry: &mass_expiry_guard::MassExpiry) -> MassExpiry {
    MassExpiry {
        service: mass_expiry.service.to_string(),
        zone: mass_expiry.zone().map(Zone::to_string).unwrap_or_default(),
        via_replica: mass_expiry.via_replica().unwrap_or_default().0,
        delayed: u32::try_from(mass_expiry.delayed).unwrap_or(u32::MAX),
        suspect: mass_expiry.stale,
        leases: mass_expiry.leases,
        age: Some(convert::duration(mass_expiry.age)),
        ends_in: Some(convert::duration(mass_expiry.ends_in)),
        reason: mass_expiry.reason(),
    }
}

/// Builds the alarm shown in the affected service's status.
pub(super) fn service_alarm(mass_expiry: &MassExpiry, now: Timestamp) -> Alarm {
    let age = mass_expiry.age.as_ref().and_then(duration::parse);
    Alarm {
        service: mass_expiry.service.clone(),
        since: age.and_then(|age| since(now, age)),
        ..alarm(AlarmKind::MassExpiry, &mass_expiry.reason)
    }
}

/// Returns alarms for the mass expiries reported by any replica.
pub(super) fn cluster_alarms(replicas: &[ReplicaStatus], now: Timestamp) -> Vec<Alarm> {
    let mass_expiries = || replicas.iter().flat_map(|replica| &replica.mass_expiries);
    let listed = mass_expiries().take(LISTED_MAX).map(|mass_expiry| Alarm {
        message: format!("service {}: {}", mass_expiry.service, mass_expiry.reason),
        ..service_alarm(mass_expiry, now)
    });
    let mut alarms: Vec<Alarm> = listed.collect();

    let omitted = mass_expiries().count() - alarms.len();
    if omitted > 0 {
        let message = format!("mass-expiry alarms not shown: {omitted}");
        alarms.push(Alarm {
            action: command("trimtab cluster status --output json"),
            ..alarm(AlarmKind::MassExpiry, message)
        });
    }
    alarms
}
