//! Runs one seed from start to end, and checks the final state.

use trimtab_registry::instance::Status;

use crate::checker::{Verdict, check};
use crate::counts::Counts;
use crate::fleet::Lifecycle;
use crate::history::{Model, Operation};
use crate::packet::Node;
use crate::planted::PlantedBug;
use crate::world::{DRIFT_MAX, Event, World};

/// Fault-free period at the start of a run, during which the first instances register.
const WARMUP_MS: u64 = 2_500;
/// Maximum instance TTL.
const TTL_MAX_MS: u64 = 9_000;
/// Time allowed for recovery after the last fault, on top of the TTL and mass-expiry delay. Covers
/// an election, an expiry proposal and one retry.
const SETTLE_MS: u64 = 9_000;
/// How long callers keep a lost registry's views after finding its replacement. Their addresses may
/// have been reused in the meantime.
const LOST_VIEWS_MS: u64 = 10_000;

/// Runs one seed. See [`World::new`] for `target_bug` and `planted`.
///
/// # Errors
///
/// Returns a description of the first failed check.
pub(crate) fn run(
    seed: u64,
    target_bug: Option<PlantedBug>,
    planted: Option<PlantedBug>,
) -> Result<Counts, String> {
    let mut world = World::new(seed, target_bug, planted);
    world.run_until(WARMUP_MS)?;
    if !world.has_all_services() {
        return Err("services failed to register during the fault-free warmup".to_owned());
    }
    world.check_recovered()?;
    let start = world.begin();
    world.healed = false;
    world.at(world.now, Event::Fault);
    world.at(world.now, Event::Actor(Node::Reader));
    world.start_rolling_updates();
    // Stepping back requires a baseline followed by 12 seconds of degradation.
    let more = if world.ledger.rollouts.has_incidents {
        crate::rollouts::BASELINE_MS + 30_000
    } else {
        0
    };
    let fault_duration = world.rng.between(8_000, 30_000) + more;
    world.run_until(WARMUP_MS + fault_duration)?;
    world.heal();
    world.run_until(world.now + 4_000)?;
    for script in &mut world.scripts {
        script.is_over = true;
    }
    world.finish_rollouts()?;
    let gone_within =
        TTL_MAX_MS * (1_000 + DRIFT_MAX) / 1_000 + world.mass_expiry_hold() + SETTLE_MS;
    let has_lost_views = world.ledger.former.is_some();
    let views_replaced_within = if has_lost_views { LOST_VIEWS_MS } else { 0 };
    world.run_until(world.now + gone_within + views_replaced_within)?;
    check_end(&world)?;
    let undecided = check_history(&world, &start)?;
    let mut counts = world.counts.clone();
    counts.add(&world.ledger.rollouts.counts);
    counts.trace = world.trace_checksum();
    counts.undecided = undecided;
    counts.applied = world.ledger.registry().applied().index;
    counts.expired = world.ledger.expired;
    let operations = || world.scripts.iter().flat_map(|script| &script.operations);
    counts.operations = operations().count() as u64;
    counts.unanswered = operations()
        .filter(|operation| operation.response.is_none())
        .count() as u64;

    if target_bug.is_none() {
        world.check_delayed_commands()?;
    }
    Ok(counts)
}

fn check_end(world: &World) -> Result<(), String> {
    let last = world.ledger.registry().applied().index;
    world.check_members()?;
    for machine in world
        .machines
        .iter()
        .filter(|machine| !machine.is_out_of_service)
    {
        let applied = machine.host.as_ref().map(|host| host.replica().applied());
        if world.is_removed(machine.id) {
            continue;
        }
        if applied != Some(last) {
            return Err(format!(
                "replica {} is at {applied:?}, not at {last}",
                machine.id
            ));
        }
    }
    for instance in &world.fleet {
        let service = world.ledger.registry().service(&instance.service);
        let found = service.and_then(|service| service.instance(&instance.id));
        let is_healthy = found.is_some_and(|registered| {
            let holds = instance.lease.as_ref().map(|key| key.lease) == Some(registered.lease);
            holds && registered.status() == Status::Ready
        });
        match instance.life {
            Lifecycle::Alive if !is_healthy => {
                return Err(format!("{instance:?} is alive but registered as {found:?}"));
            }
            Lifecycle::Gone if found.is_some() => {
                return Err(format!(
                    "{instance:?} exited but is still registered: {found:?}"
                ));
            }
            _ => {}
        }
    }
    check_callers(world)
}

/// Checks that every caller has converged on the latest views and that every request is accounted
/// for.
fn check_callers(world: &World) -> Result<(), String> {
    for caller in &world.callers {
        let number = caller.number;
        for service in world.ledger.registry().services() {
            let newest = world.ledger.newest(service.name());
            let (revision, digest) = caller.core.received(service.name().as_ref());
            let used = caller.core.used(service.name().as_ref());
            let converged =
                newest == digest.map(|digest| (revision, digest)) || world.tampers_with_views();
            if !converged || used != revision {
                return Err(format!(
                    "caller {number} received revision {revision} of {} and uses {used}, so it \
                     did not converge to {newest:?}",
                    service.name()
                ));
            }
        }
        let (waiting, in_flight) = caller.in_flight();
        let stuck = caller.stuck_requests();
        if stuck > 0 {
            return Err(format!("caller {number} has {stuck} stuck requests"));
        }
        if caller.made != caller.ended + (waiting + in_flight) as u64 {
            return Err(format!(
                "caller {number} sent {} requests but completed {}",
                caller.made, caller.ended
            ));
        }
        if caller.last_failure + SETTLE_MS > world.now {
            return Err(format!(
                "caller {number}'s requests were still failing at {} ms",
                caller.last_failure
            ));
        }
    }
    Ok(())
}

/// Checks that the scripts' combined history is linearizable. Returns 1 if the checker was
/// inconclusive and 0 if it passed.
fn check_history(world: &World, start: &Model) -> Result<u64, String> {
    let scripts = world.scripts.iter();
    let mut operations: Vec<Operation> = scripts
        .flat_map(|script| script.operations.clone())
        .collect();
    operations.sort_by_key(|operation| operation.called);
    match check(start, &operations) {
        Verdict::Linearizable => Ok(0),
        Verdict::Undecided => Ok(1),
        Verdict::NotLinearizable => Err(format!(
            "the history of {} operations is not linearizable",
            operations.len()
        )),
    }
}
