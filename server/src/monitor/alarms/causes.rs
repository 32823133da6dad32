//! Correlates alarms across services into incidents, each with a cause and its symptoms (pure).
//!
//! Advice about a service only appears in that service's own alarms. A symptom just points to its
//! likely cause.

use std::collections::{BTreeMap, BTreeSet};

use trimtab_load::causes::{
    AlarmSummary, AlarmsByService, FailedRequests, LikelyCause, RecentChange,
};
use trimtab_proto::v1::{Alarm, AlarmKind, DescribeResponse};
use trimtab_registry::name::ServiceName;
use trimtab_registry::state::Registry;
use trimtab_registry::timestamp::Timestamp;

/// Maximum number of affected services listed in an alarm.
const AFFECTED_MAX: usize = 20;

/// Maximum number of recent changes listed in an alarm.
const CHANGES_MAX: usize = 5;

/// The incidents found in a set of services.
pub(in crate::monitor) struct Incidents {
    degraded: AlarmsByService,
    /// The likely cause for each service whose errors are only a symptom of another service's
    /// problem.
    causes: BTreeMap<ServiceName, LikelyCause>,
}

/// Returns the services that have an alarm about their requests or instances.
///
/// If a service appears twice, the last description wins. Alarms without a start time are treated
/// as starting at `now`.
pub(in crate::monitor) fn degraded<'a>(
    services: impl IntoIterator<Item = &'a DescribeResponse>,
    now: Timestamp,
) -> AlarmsByService {
    let mut degraded = AlarmsByService::new();
    for service in services {
        let Ok(name) = ServiceName::parse(&service.service) else {
            continue;
        };
        match degradation(service, now) {
            Some(degradation) => degraded.insert(name, degradation),
            None => degraded.remove(&name),
        };
    }
    degraded
}

fn degradation(service: &DescribeResponse, now: Timestamp) -> Option<AlarmSummary> {
    let start = |alarm: &Alarm| {
        let seconds = alarm
            .since
            .and_then(|since| u64::try_from(since.seconds).ok());
        seconds.map_or(now, Timestamp::from_secs)
    };
    let since = service
        .alarms
        .iter()
        .filter(|alarm| is_health_alarm(alarm))
        .map(start)
        .min()?;

    // Decide whether the problem lies in this service rather than in a dependency.
    //
    // If traffic is split and only one release is failing, that release is probably at fault,
    // because all releases share the same dependencies. Without a split, the alarm is weaker
    // evidence: it compares error rates before and after the switch, and a dependency may have
    // started failing in between.
    let is_split = service.route().weights.len() > 1;
    let has_own_cause = service.alarms.iter().any(|alarm| match alarm.kind() {
        AlarmKind::ReleaseHighErrorRate => is_split,
        kind => kind == AlarmKind::ServiceDown,
    });
    Some(AlarmSummary {
        since,
        errors: service.totals.unwrap_or_default().errors,
        has_own_cause,
    })
}

pub(in crate::monitor) fn is_health_alarm(alarm: &Alarm) -> bool {
    matches!(
        alarm.kind(),
        AlarmKind::ServiceDown
            | AlarmKind::GroupDown
            | AlarmKind::FailedOver
            | AlarmKind::TooFewInstances
            | AlarmKind::InstancesSuspect
            | AlarmKind::HighErrorRate
            | AlarmKind::ReleaseHighErrorRate
            | AlarmKind::InstanceHighErrorRate
    )
}

impl Incidents {
    /// Finds the incidents among `services`. If a service appears twice, the last description wins.
    pub(in crate::monitor) fn find<'a>(
        services: impl Iterator<Item = &'a DescribeResponse> + Clone,
        failed_requests: &FailedRequests,
        now: Timestamp,
    ) -> Self {
        let degraded = degraded(services.clone(), now);
        let failing: BTreeSet<&str> = services
            .filter(|service| {
                service
                    .alarms
                    .iter()
                    .any(|alarm| alarm.kind() == AlarmKind::HighErrorRate)
            })
            .map(|service| service.service.as_str())
            .collect();

        let mut causes = BTreeMap::new();
        for (name, degradation) in &degraded {
            if failing.contains(name.as_str())
                && !degradation.has_own_cause
                && let Some(cause) = failed_requests.cause_of(name, degradation.errors, &degraded)
            {
                causes.insert(name.clone(), cause);
            }
        }
        Self { degraded, causes }
    }

    /// Annotates a service's alarms with its role in an incident.
    ///
    /// If the service's errors are a symptom of another service's problem, its error rate alarms
    /// name the likely cause. Otherwise, its first health alarm lists the affected services, plus
    /// recent changes to this service and the affected services.
    pub(in crate::monitor) fn explain(
        &self,
        service: &mut DescribeResponse,
        registry: &Registry,
        now: Timestamp,
    ) {
        let name = ServiceName::parse(&service.service).ok();
        let Some((name, degradation)) = name.and_then(|name| self.degraded.get_key_value(&name))
        else {
            return;
        };

        if let Some(cause) = self.causes.get(name) {
            for alarm in &mut service.alarms {
                if matches!(
                    alarm.kind(),
                    AlarmKind::HighErrorRate | AlarmKind::ReleaseHighErrorRate
                ) {
                    set_likely_cause(cause, alarm);
                }
            }
            return;
        }

        let affected: Vec<&ServiceName> = self
            .causes
            .iter()
            .filter(|(_, cause)| cause.service == *name)
            .map(|(symptom, _)| symptom)
            .collect();
        let changes = std::iter::once(name)
            .chain(affected.iter().copied())
            .filter_map(|changed| RecentChange::find(registry, changed, degradation.since, now))
            .take(CHANGES_MAX);

        if let Some(first) = service
            .alarms
            .iter_mut()
            .find(|alarm| is_health_alarm(alarm))
        {
            add_affected(&affected, first);
            first
                .details
                .extend(changes.map(|change| change.to_string()));
        }
    }
}

fn set_likely_cause(cause: &LikelyCause, symptom: &mut Alarm) {
    symptom.likely_cause = cause.service.to_string();
    symptom.details = vec![cause.to_string()];
    symptom.advice.clear();
    symptom.action = None;
}

fn add_affected(affected: &[&ServiceName], alarm: &mut Alarm) {
    if affected.is_empty() {
        return;
    }
    alarm.affected = affected
        .iter()
        .take(AFFECTED_MAX)
        .map(ToString::to_string)
        .collect();

    let mut sentence = format!("Also affects {}", alarm.affected.join(", "));
    if affected.len() > AFFECTED_MAX {
        sentence += &format!(" and {} more", affected.len() - AFFECTED_MAX);
    }
    alarm.details.push(sentence);
}
