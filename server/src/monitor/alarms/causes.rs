//! Adds the likely cause to the alarms about failed calls (pure).

use trimtab_load::causes::FailingDependencies;
use trimtab_proto::v1::{AlarmKind, DescribeResponse};
use trimtab_registry::notice::Verb;
use trimtab_registry::state::Registry;

use super::action;

/// If the cause is a release, its rollback replaces the advice about the service itself,
/// unless a change of that service is the better suspect.
pub(in crate::monitor) fn add(
    described: &mut DescribeResponse,
    failing: &FailingDependencies,
    registry: &Registry,
    now_ms: u64,
) {
    let has = |kind| described.alarms.iter().any(|alarm| alarm.kind() == kind);
    // Releases share their dependencies. So if only one release fails, it is the better suspect.
    if !has(AlarmKind::CallsFail) || has(AlarmKind::ReleaseFails) {
        return;
    }
    let errors = described.totals.unwrap_or_default().errors;
    let service = described.service.parse().ok();
    let Some(cause) =
        service.and_then(|service| failing.cause_of(registry, &service, errors, now_ms))
    else {
        return;
    };
    let revocable = registry.revocable_groups(&cause.service);
    let suspect = cause
        .change
        .as_ref()
        .filter(|change| change.weight.is_some() && revocable.contains(&change.group));
    for alarm in described
        .alarms
        .iter_mut()
        .filter(|alarm| alarm.kind() == AlarmKind::CallsFail)
    {
        alarm.message = format!("{}. {cause}", alarm.message);
        alarm.likely_cause = cause.service.to_string();
        if cause.follows_own_change && alarm.action.is_some() {
            continue;
        }
        if let Some(change) = suspect {
            alarm.advice = format!("To take {} {} back", cause.service, change.group);
            alarm.action = action(Verb::Rollback, &cause.service, change.group.as_str());
        } else if cause.change.is_some() || alarm.action.is_none() {
            alarm.advice = format!("To look at {}", cause.service);
            alarm.action = action(Verb::Status, &cause.service, "");
        }
    }
}
