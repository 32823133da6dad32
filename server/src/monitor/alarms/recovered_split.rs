//! The alarm about a canary whose rollout may have been lost with the data of the registry (pure).

use trimtab_proto::v1::{Alarm, AlarmKind};
use trimtab_registry::notice::Verb;
use trimtab_registry::rejection::percent;
use trimtab_registry::view::ServiceView;

use super::{action, alarm};

pub(super) fn split_alarm(view: &ServiceView) -> Option<Alarm> {
    let service = &view.service;
    let newest = view.release_order.last()?;

    let message = format!(
        "the route was recovered after a loss of data, and is split: {newest} has {}% of the \
         calls, and no rollout judges it",
        percent(view.route.weights.get(newest))
    );
    Some(Alarm {
        group: newest.to_string(),
        advice: format!(
            "Judge it with `trimtab rollout start {service} {newest}`, or confirm the weights with \
             `trimtab shift`. To take it back"
        ),
        action: action(Verb::Rollback, service, newest.as_str()),
        ..alarm(AlarmKind::RouteUnconfirmed, message)
    })
}
