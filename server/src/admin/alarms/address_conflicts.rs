//! Alarms for addresses that several processes have registered (pure).

use trimtab_registry::address_index::{AddressConflict, UnprovenClaim};

/// Maximum number of conflicts described for a service.
const DESCRIBED_MAX: usize = 3;

/// Returns an alarm for each address that two processes registered, if the registry cannot decide
/// which one has it.
pub(crate) fn alarms(conflicts: &[AddressConflict], claims: &[UnprovenClaim]) -> Vec<String> {
    let all = (claims.iter().map(claim_alarm)).chain(conflicts.iter().filter_map(alarm));
    let mut alarms: Vec<String> = all.take(DESCRIBED_MAX).collect();
    let more = (conflicts.len() + claims.len()).saturating_sub(DESCRIBED_MAX);
    if more > 0 {
        alarms.push(format!(
            "several processes registered {more} more addresses of this service"
        ));
    }
    alarms
}

/// Otherwise a service could make operators drain instances of others, by registering their
/// addresses.
fn alarm(conflict: &AddressConflict) -> Option<String> {
    let (correct_service, correct) = conflict.holder()?;
    let mut others = conflict.instances.iter();
    let (service, other) = others.find(|(_, instance)| !instance.has_process_of(correct))?;
    let (address, id) = (&conflict.address, other.id());
    // Only a client on the host of the address proves that its process may be the one there.
    let drain = if correct.may_take_address() {
        format!(", or: trimtab instance drain {service} {id}")
    } else {
        String::new()
    };
    Some(format!(
        "several processes registered address {address}: instance {id} of {service} {} and instance {} of {correct_service} {}. Calls to {id} may reach the other one. Stop the process that does not listen there{drain}",
        other.group(),
        correct.id(),
        correct.group(),
    ))
}

/// The claim may be false. So the alarm names its identity, and advises the drain of a live
/// instance only after a check.
fn claim_alarm(claim: &UnprovenClaim) -> String {
    let ((service, earlier), (later_service, later)) = (&claim.earlier, &claim.later);
    let (id, later_id) = (earlier.id(), later.id());
    let advice = if earlier.suspect_since().is_some() {
        // The lease ends within its TTL. A drain without an end would stay when the process starts
        // again.
        let seconds = earlier.ttl().as_millis().div_ceil(1_000);
        format!(
            "{id} sends no keepalives. If its process has ended: trimtab instance drain {service} {id} --for {seconds}s"
        )
    } else {
        format!(
            "Check which process listens there, and stop the other one. Or drain it: trimtab instance drain {service} {id}, or: trimtab instance drain {later_service} {later_id}"
        )
    };
    format!(
        "{} registered instance {later_id} of {later_service} {} at {}, the address of instance {id} of {service} {}. Nothing proves that it has this address now, for example because of NAT. Calls to one may reach the other. {advice}",
        later.registered_by(),
        later.group(),
        later.address(),
        earlier.group(),
    )
}
