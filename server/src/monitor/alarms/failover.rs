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

    // A link that reports a problem is running, and its last imports may be serving traffic.
    if let Some(problem) = status
        .map(|source| &source.problem)
        .filter(|problem| !problem.is_empty())
    {
        let message = format!(
            "{service} may be unable to fail over because the other region's registry is unavailable"
        );
        return Some(Alarm {
            group: link.to_string(),
            details: vec![format!(
                "{link} is running, and reports {}",
                quoted(problem)
            )],
            advice: "Check that registry, and the network between the regions".to_owned(),
            ..alarm(AlarmKind::FailoverUnavailable, message)
        });
    }

    let message = match status {
        _ if !has_ready_instance => {
            format!("{service} cannot fail over because {link} has imported no ready instances")
        }
        Some(_) => {
            format!("{service} may be unable to fail over because {link} has stopped syncing")
        }
        None => return None,
    };

    let (details, advice) = match status {
        Some(_) => (
            vec!["No link process is connected".to_owned()],
            "Start `trimtab link`".to_owned(),
        ),
        None => (
            Vec::new(),
            format!(
                "Check that {service} has ready instances in the other region's registry, and that `trimtab link` is running"
            ),
        ),
    };
    Some(Alarm {
        group: link.to_string(),
        details,
        advice: format!("{advice}. If you no longer need the link"),
        action: action(Verb::DenySource, service, link.as_str()),
        ..alarm(AlarmKind::FailoverUnavailable, message)
    })
}
