//! Reports active mass-expiry protection to operators.

use trimtab_proto::v1::{MassExpiry, ReplicaStatus};
use trimtab_registry::name::{ServiceName, Zone};

use crate::convert;
use crate::lease::mass_expiry_guard;
use crate::replica::context::Context;

/// Maximum number of entries per replica. A network failure can affect many services and zones.
const TOLD_MAX: usize = 100;

/// Maximum number of alarms with full text.
const IN_WORDS_MAX: usize = 10;

/// Removals that this replica delays, largest first.
pub(crate) fn own(context: &Context) -> Vec<MassExpiry> {
    let mass_expiries = context.lessor.mass_expiries();
    mass_expiries.iter().take(TOLD_MAX).map(message).collect()
}

/// Removals that this replica delays in these services.
pub(crate) fn own_of(context: &Context, services: &[ServiceName]) -> Vec<MassExpiry> {
    let mass_expiries = context.lessor.mass_expiries();
    let asked = mass_expiries
        .iter()
        .filter(|mass_expiry| services.contains(&mass_expiry.service));
    asked.take(TOLD_MAX).map(message).collect()
}

/// Converts the state of mass-expiry protection.
fn message(mass_expiry: &mass_expiry_guard::MassExpiry) -> MassExpiry {
    MassExpiry {
        service: mass_expiry.service.to_string(),
        zone: mass_expiry.zone().map(Zone::to_string).unwrap_or_default(),
        via_replica: mass_expiry.via_replica().unwrap_or_default(),
        delayed: u32::try_from(mass_expiry.delayed).unwrap_or(u32::MAX),
        suspect: mass_expiry.silent,
        leases: mass_expiry.leases,
        age: Some(convert::duration(mass_expiry.age)),
        ends_in: Some(convert::duration(mass_expiry.ends_in)),
        reason: mass_expiry.reason(),
    }
}

/// Alarms about delayed removals of all replicas.
pub(crate) fn alarms_of(replicas: &[ReplicaStatus]) -> Vec<String> {
    let mass_expiries = || replicas.iter().flat_map(|replica| &replica.mass_expiries);
    let mut words: Vec<String> = mass_expiries()
        .take(IN_WORDS_MAX)
        .map(|mass_expiry| format!("service {}: {}", mass_expiry.service, mass_expiry.reason))
        .collect();
    let more = mass_expiries().count() - words.len();
    if more > 0 {
        words.push(format!(
            "removals are delayed for {more} more groups of instances: trimtab cluster status \
             --output json"
        ));
    }
    words
}
