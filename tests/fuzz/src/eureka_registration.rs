//! Fuzzes Eureka registration bodies, which may come from unauthenticated clients.

use trimtab_registry::command::Command;
use trimtab_registry::revision::Position;
use trimtab_registry::state::Registry;
use trimtab_server::adapters::eureka::instance_info::InstanceInfo;
use trimtab_server::adapters::eureka::mapping::{to_command, to_info};

use crate::Target;

/// Checks that every valid instance registers and is listed with the same ID, address and group.
pub const TARGET: Target = Target {
    name: "eureka_registration",
    run,
    seeds: || vec![include_bytes!("eureka_registration.json").to_vec()],
};

fn run(input: &[u8]) -> Option<()> {
    let request = to_command(&InstanceInfo::parse(input).ok()?).ok()?;
    let (service, sent) = (request.service.clone(), request.instance.clone());
    let mut registry = Registry::new();
    let _outcome = registry.apply(Position { index: 1, term: 1 }, &Command::Register(request));
    let stored = registry
        .service(&service)
        .and_then(|found| found.instance(&sent.id))
        .expect("registered");
    // Listings omit Trimtab metadata set by the client, so the size may not round-trip.
    let listed = to_command(&to_info(&service, stored)).ok()?.instance;
    assert_eq!(
        (listed.id, listed.address, listed.group),
        (sent.id, sent.address, sent.group)
    );
    Some(())
}
