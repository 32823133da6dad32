//! Alarms for addresses that several processes have registered (pure).

use trimtab_proto::v1::{Alarm, AlarmKind};
use trimtab_registry::address_index::{AddressConflict, UnprovenClaim};
use trimtab_registry::notice::Verb;

use super::{action, alarm, command};

/// Maximum number of conflicts described for a service.
const LISTED_MAX: usize = 3;

/// Returns an alarm for each address that two processes registered, if the registry cannot decide
/// which one has it.
pub(super) fn alarms(conflicts: &[AddressConflict], claims: &[UnprovenClaim]) -> Vec<Alarm> {
    let mut all = claims
        .iter()
        .map(claim_alarm)
        .chain(conflicts.iter().filter_map(conflict_alarm));
    let mut alarms: Vec<Alarm> = all.by_ref().take(LISTED_MAX).collect();

    let more = all.count();
    if more > 0 {
        let message = format!("several processes registered {more} more addresses of this service");
        alarms.push(alarm(AlarmKind::InstanceConflict, message));
    }
    alarms
}

fn conflict_alarm(conflict: &AddressConflict) -> Option<Alarm> {
    let (holder_service, holder) = conflict.holder()?;
    let mut others = conflict.instances.iter();
    let (service, other) = others.find(|(_, instance)| !instance.is_same_process_as(holder))?;

    let address = &conflict.address;
    let id = other.id();
    let message = format!(
        "several processes registered address {address}: instance {id} of {service} {} and \
         instance {} of {holder_service} {}",
        other.group(),
        holder.id(),
        holder.group(),
    );

    // Only a client on the host of the address proves that its process may be the one there.
    // Otherwise a service could make operators drain instances of others, by registering their
    // addresses.
    let action = if holder.may_take_address() {
        action(Verb::Drain, service, id.as_str())
    } else {
        None
    };
    let or = if action.is_some() { ", or" } else { "" };
    Some(Alarm {
        details: vec![format!("Calls to {id} may reach the other one")],
        advice: format!("Stop the process that does not listen there{or}"),
        action,
        ..alarm(AlarmKind::InstanceConflict, message)
    })
}

/// The claim may be false. So the alarm names its identity, and advises the drain of a live
/// instance only after a check.
fn claim_alarm(claim: &UnprovenClaim) -> Alarm {
    let (service, earlier) = &claim.earlier;
    let (later_service, later) = &claim.later;
    let id = earlier.id();
    let later_id = later.id();
    let message = format!(
        "{} registered instance {later_id} of {later_service} {} at {}, the address of instance \
         {id} of {service} {}",
        later.registered_by(),
        later.group(),
        later.address(),
        earlier.group(),
    );

    let drain = format!("trimtab instance drain {service} {id}");
    let (advice, next_step) = if earlier.suspect_since().is_some() {
        // The lease ends within its TTL. A drain without an end would stay when the process starts
        // again.
        let seconds = earlier.ttl().as_millis().div_ceil(1_000);
        (
            format!("{id} sends no keepalives. If its process has ended"),
            command(format!("{drain} --for {seconds}s")),
        )
    } else {
        (
            format!(
                "Check which process listens there, and stop the other one. Or drain it: `{drain}`, or"
            ),
            action(Verb::Drain, later_service, later_id.as_str()),
        )
    };

    Alarm {
        details: vec![
            "Nothing proves that it has this address now, for example because of NAT".to_owned(),
            "Calls to one may reach the other".to_owned(),
        ],
        advice,
        action: next_step,
        ..alarm(AlarmKind::InstanceConflict, message)
    }
}
