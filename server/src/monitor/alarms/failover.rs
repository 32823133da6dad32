//! The alarm for a service that can't fail over to another region (pure).

use trimtab_proto::v1::{Alarm, AlarmKind, SourceStatus};
use trimtab_registry::instance::Status;
use trimtab_registry::notice::Verb;
use trimtab_registry::printable::quoted;
use trimtab_registry::source::SourceName;
use trimtab_registry::view::ServiceView;

use super::{action, alarm};

/// Returns an alarm if `link` is in `stale_sources` or has no ready instances.
///
/// A stale link eventually has its instances removed. Using one alarm for both conditions keeps the
/// alarm firing until the link recovers or an operator denies the link.
pub(in crate::monitor) fn unavailable_alarm(
    view: &ServiceView,
    link: &SourceName,
    stale_sources: &[SourceStatus],
) -> Option<Alarm> {
    let service = &view.service;
    let status = stale_sources
        .iter()
        .find(|source| source.name == link.as_str());
    let has_ready_instance = view.instances.iter().any(|instance| {
        instance.group().as_str() == link.as_str() && instance.status() == Status::Ready
    });

    let message = match status {
        _ if !has_ready_instance => {
            format!("{service} cannot fail over because {link} has no ready instances")
        }
        Some(_) => {
            format!("{service} may be unable to fail over because {link} has stopped syncing")
        }
        None => return None,
    };
    let details = status.map(|source| match source.problem.as_str() {
        "" => "No link process is connected".to_owned(),
        problem => format!("The link reports {}", quoted(problem)),
    });

    Some(Alarm {
        group: link.to_string(),
        details: details.into_iter().collect(),
        advice: "Check that `trimtab link` is running, and review its logs. If you no longer need \
             the link"
            .to_owned(),
        action: action(Verb::DenySource, service, link.as_str()),
        ..alarm(AlarmKind::FailoverUnavailable, message)
    })
}
