//! The alarm about a failover to another region that would not work (pure).

use trimtab_proto::v1::{Alarm, AlarmKind, SourceStatus};
use trimtab_registry::instance::Status;
use trimtab_registry::notice::Verb;
use trimtab_registry::printable::quoted;
use trimtab_registry::source::SourceName;
use trimtab_registry::view::ServiceView;

use super::{action, alarm};

/// The alarm for a `link` that the service allows. `stale_sources` has the sources that are silent.
///
/// A link that stays silent loses its instances after some time. Both states have the same alarm,
/// so it lasts until the link works again or is denied.
pub(in crate::monitor) fn broken(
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
            format!("{service} cannot fail over, because {link} has no ready instance")
        }
        Some(_) => format!("a failover of {service} may not work, because {link} is silent"),
        None => return None,
    };
    let details = status.map(|source| match source.problem.as_str() {
        "" => "No process of the link is connected".to_owned(),
        problem => format!("The link reports {}", quoted(problem)),
    });

    Some(Alarm {
        group: link.to_string(),
        details: details.into_iter().collect(),
        advice:
            "See that `trimtab link` runs, and read its log. If the link is not needed any more"
                .to_owned(),
        action: action(Verb::DenySource, service, link.as_str()),
        ..alarm(AlarmKind::FailoverUnavailable, message)
    })
}
