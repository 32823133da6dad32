//! Alarms for high error rates, high latency and traffic that doesn't match the weights (pure).
//!
//! `trimtab_load::findings` detects error and latency problems, and this module adds the advice.

use std::time::Duration;

use trimtab_load::findings::{Finding, FindingKind, FiringAlarm, Subject};
use trimtab_load::load::{LOAD_WINDOW, Load};
use trimtab_load::rate::{is_within_noise, misses_share};
use trimtab_load::service_load::ServiceLoad;
use trimtab_proto::v1::{Alarm, AlarmKind};
use trimtab_registry::name::ServiceName;
use trimtab_registry::notice::Verb;
use trimtab_registry::route::WHOLE;
use trimtab_registry::view::ServiceView;

use super::{action, alarm};

/// Margin for deciding that a group receives too much traffic. The group's observed share must
/// exceed `2 * weight + SHARE_TOLERANCE`, where all values are fractions of the total traffic.
const SHARE_TOLERANCE: f64 = 0.01;

/// Converts an error rate or latency finding to an alarm. If the alarm suggests a rollback that
/// wouldn't help, `deploy_advice` replaces the suggestion later.
pub(crate) fn from_finding(service: &ServiceName, finding: Finding) -> Alarm {
    // Findings from longer windows already say which period they cover.
    let message = if finding.is_recent {
        format!("{} (last {} s)", finding.message, LOAD_WINDOW.as_secs())
    } else {
        finding.message
    };

    let group = finding.subject.group().or(finding.only_release.as_ref());
    let mut raised = Alarm {
        group: group.map(ToString::to_string).unwrap_or_default(),
        details: finding.details,
        affects_every_release: finding.affects_every_release,
        ..alarm(alarm_kind(finding.subject.kind()), message)
    };

    if finding.is_secondary {
        raised.advice = "It doesn't explain the service's other errors, so start there".to_owned();
    } else if let Subject::Instance(_, id, _) = &finding.subject {
        raised.advice = "The other instances are healthier, so drain this one".to_owned();
        raised.action = action(Verb::Drain, service, id.as_str());
    } else if let Some(suspect) = &finding.suspect {
        raised.advice = format!("If {suspect} is the cause");
        raised.action = action(Verb::Rollback, service, suspect.as_str());
    }
    raised
}

/// Converts an alarm back to the form that `findings` tracks. Returns `None` unless it is an error
/// rate or latency alarm.
pub(in crate::monitor) fn to_firing(alarm: &Alarm, age: Duration) -> Option<FiringAlarm> {
    let kinds = [
        FindingKind::ServiceHighErrorRate,
        FindingKind::ReleaseHighErrorRate,
        FindingKind::ReleaseHighLatency,
        FindingKind::InstanceHighErrorRate,
    ];
    Some(FiringAlarm {
        kind: kinds
            .into_iter()
            .find(|kind| alarm_kind(*kind) == alarm.kind())?,
        group: alarm.group.parse().ok(),
        age,
    })
}

fn alarm_kind(kind: FindingKind) -> AlarmKind {
    match kind {
        FindingKind::ServiceHighErrorRate => AlarmKind::HighErrorRate,
        FindingKind::ReleaseHighErrorRate => AlarmKind::ReleaseHighErrorRate,
        FindingKind::ReleaseHighLatency => AlarmKind::ReleaseHighLatency,
        FindingKind::InstanceHighErrorRate => AlarmKind::InstanceHighErrorRate,
    }
}

/// Returns alarms for groups whose observed share of traffic is far from their weight.
///
/// `load` must not include requests from before the latest route change.
pub(super) fn split_mismatch_alarms(view: &ServiceView, load: &ServiceLoad) -> Vec<Alarm> {
    let total = load
        .groups
        .keys()
        .filter(|group| group.is_some())
        .map(|group| load.count_routed_by_weight(group, Load::independent_requests))
        .fold(0, u64::saturating_add);
    if total == 0 {
        return Vec::new();
    }

    let alarms = view.groups.iter().filter_map(|(group, _)| {
        let requests =
            load.count_routed_by_weight(&Some(group.clone()), Load::independent_requests);
        let intended = f64::from(view.route.weights.get(group)) / f64::from(WHOLE);
        let observed = requests as f64 / total as f64;
        let has_too_many = observed > 2.0 * intended + SHARE_TOLERANCE
            && !is_within_noise(requests, total, intended);
        if !has_too_many && !misses_share(requests, total, intended) {
            return None;
        }

        let message = format!(
            "{group} is receiving {} of traffic but has a weight of {}",
            percent(observed),
            percent(intended)
        );
        Some(Alarm {
            group: group.to_string(),
            advice: "Check for unreachable instances or callers with an outdated route".to_owned(),
            ..alarm(AlarmKind::TrafficSplitMismatch, message)
        })
    });
    alarms.collect()
}

fn percent(ratio: f64) -> String {
    format!("{:.1}%", ratio * 100.0)
}

#[cfg(test)]
mod tests;
