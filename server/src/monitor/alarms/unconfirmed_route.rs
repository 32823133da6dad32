//! Alarms for routes that the registry guessed or recovered, and no operator has confirmed (pure).

use trimtab_proto::v1::{Alarm, AlarmKind};
use trimtab_registry::notice::Verb;
use trimtab_registry::rejection::percent;
use trimtab_registry::view::ServiceView;

use super::{action, alarm};

pub(super) fn guess_alarm(view: &ServiceView) -> Option<Alarm> {
    let group = view.route.weights.only()?;
    let message = format!(
        "the route was chosen automatically: {group} receives all traffic because it has the \
         oldest ready instance"
    );
    Some(Alarm {
        group: group.to_string(),
        advice: format!(
            "Several groups registered at the same time. Switch to the intended one, or confirm \
             {group}"
        ),
        action: action(Verb::Switch, &view.service, group.as_str()),
        ..alarm(AlarmKind::RouteUnconfirmed, message)
    })
}

/// Warns about a recovered traffic split, which may belong to a canary whose rollout was lost.
pub(super) fn split_alarm(view: &ServiceView) -> Option<Alarm> {
    let service = &view.service;
    let newest = match &view.deploy {
        Some(deploy) => &deploy.release,
        None => view.route.bucket_order.first()?,
    };
    if view.route.weights.get(newest) == 0 {
        // The deploy had already ended, so the split is deliberate.
        return None;
    }

    let message = format!(
        "the route recovered after data loss sends {}% of traffic to {newest} without a rollout",
        percent(view.route.weights.get(newest))
    );
    Some(Alarm {
        group: newest.to_string(),
        advice: format!(
            "Analyze it with `trimtab rollout start {service} {newest}`, confirm the weights \
             with `trimtab shift`, or roll it back"
        ),
        action: action(Verb::Rollback, service, newest.as_str()),
        ..alarm(AlarmKind::RouteUnconfirmed, message)
    })
}
