//! The checks that prove a finding within one window.

use trimtab_registry::instance::Status;
use trimtab_registry::name::GroupName;

use super::requests::{RequestWindow, ServiceRates, client_faults};
use super::{Finding, Subject};
use crate::load::Load;
use crate::outliers::OutlierAnalysis;
use crate::rate::{
    ALPHA, FAILURES_MIN, Fault, Rate, is_within_noise, median_if_much_faster, slow_estimate,
};

/// A service that fails at least this part of its calls has a finding, also without another release
/// to compare with.
pub(super) const ERROR_RATE_THRESHOLD: f64 = 0.05;

/// The level at which an outlier gets a finding. It is stricter than [`ALPHA`], because each
/// instance of each release is another chance for a false alarm. An outlier between the two levels
/// already does not count against its release.
const OUTLIER_ALPHA: f64 = 2e-7;

/// Failures above this part of the calls are never normal for a service.
pub(super) const NORMAL_ERROR_RATE_MAX: f64 = 0.5;

/// A service that fails this part of its calls must not reach a finding by chance.
const HEALTHY_ERROR_RATE: f64 = 0.01;

impl RequestWindow<'_> {
    /// All findings of this window. The whole service is checked even if a release already has a
    /// finding. Otherwise more harm could give a less severe alarm.
    pub(super) fn findings(&self) -> Vec<Finding> {
        let mut findings = self.comparisons();
        findings.extend(self.by_identity(Fault::Failure, |requests| {
            requests.service_error_finding().into_iter().collect()
        }));
        findings
    }

    /// The findings about releases and instances.
    pub(super) fn comparisons(&self) -> Vec<Finding> {
        let mut findings = Vec::new();
        for fault in Fault::ALL {
            let outlier_analysis = self.outlier_analysis(fault);
            findings.extend(self.by_identity(fault, |requests| {
                requests
                    .evaluated()
                    .filter_map(|release| requests.fault_rate_finding(release, &outlier_analysis))
                    .collect()
            }));
            findings.extend(self.outliers(&outlier_analysis));
        }

        if self.is_settled {
            for (group, load) in self
                .evaluated()
                .filter(|(group, _)| self.serves_all_paths(group))
            {
                findings.extend(self.success_rate_finding(group, load));
                findings.extend(self.latency_finding(group, load));
            }
        }
        findings
    }

    /// Runs a check so that the false reports of one identity change no finding of another one.
    fn by_identity(
        &self,
        fault: Fault,
        check: impl Fn(RequestWindow<'_>) -> Vec<Finding>,
    ) -> Vec<Finding> {
        self.service.findings(
            fault,
            |loads| check(RequestWindow { loads, ..*self }),
            |finding| &mut finding.details,
        )
    }

    /// A release that clearly has more faults than another one, also without its outliers.
    fn fault_rate_finding(
        &self,
        (group, load): (&GroupName, &Load),
        outlier_analysis: &OutlierAnalysis<'_>,
    ) -> Option<Finding> {
        let fault = outlier_analysis.fault;
        let is_compared =
            |group: &GroupName| fault == Fault::Failure || self.serves_all_paths(group);
        // A group without a ready instance has an alarm of its own.
        if !is_compared(group) || load.unreachable > 0 && !self.has_ready_instance(group) {
            return None;
        }

        let others = self.others(group).filter(|(other, _)| is_compared(other));
        let (better, lower) = outlier_analysis.significantly_better((group, load), others)?;
        let rate = outlier_analysis.rate(group, load);
        let mut message = format!(
            "{group} {} {} of its {} calls, {better} {}",
            fault.verb(),
            rate.percent(),
            rate.requests,
            lower.percent(),
        );
        if fault == Fault::Failure && load.unreachable > 0 {
            message += &format!("; {} found it unreachable", load.unreachable);
        }

        // Any visitor can ask for a missing page, so faults that one sticky user may have caused
        // give no finding. Failures are the exception, and always give one.
        let table = self.service.tables.get(&Some(group.clone()));
        let is_from_one_user = table
            .is_some_and(|table| table.is_dominated_by_one_set(|status| fault.includes(status)));
        let may_be_from_one_user = self.is_long && load.sticky_requests > 0;
        if fault != Fault::Failure && (is_from_one_user || may_be_from_one_user) {
            return None;
        }

        let mut details = Vec::new();
        if is_from_one_user {
            details.push("One sticky user can be the cause".to_owned());
        }

        Some(Finding {
            details,
            better: Some(better.clone()),
            suspect: Some(group.clone()),
            ..Finding::new(Subject::Faults(group.clone(), fault), message)
        })
    }

    fn has_ready_instance(&self, group: &GroupName) -> bool {
        let mut instances = self.view.instances.iter();
        instances.any(|instance| instance.group() == group && instance.status() == Status::Ready)
    }

    /// The outliers that are proven, and still ready.
    fn outliers(&self, outlier_analysis: &OutlierAnalysis<'_>) -> Vec<Finding> {
        let ready = outlier_analysis.outliers.iter().filter(|outlier| {
            let instance = self.view.instances.get(&outlier.id);
            let is_ready = instance.is_some_and(|instance| instance.status() == Status::Ready);
            is_ready && outlier.p_value < OUTLIER_ALPHA
        });
        // A long window still has the calls of a release that was rolled back. So its outliers
        // count only if their release is still judged.
        let current =
            ready.filter(|outlier| !self.is_long || self.scope.evaluated.contains(outlier.group));

        let findings = current.map(|outlier| {
            let message = format!(
                "instance {} has {} of the {} {} of {}",
                outlier.id,
                outlier.faults,
                outlier.group_faults,
                outlier_analysis.fault.noun(),
                outlier.group
            );
            let subject = Subject::Instance(
                outlier.group.clone(),
                outlier.id.clone(),
                outlier_analysis.fault,
            );
            Finding::new(subject, message)
        });
        findings.collect()
    }

    /// A release whose successes have halved since the switch to it. A scanner that asks for
    /// missing pages lowers their part too, so their number in each second must have halved as
    /// well.
    fn success_rate_finding(&self, group: &GroupName, load: &Load) -> Option<Finding> {
        let before = self.before_switch_to(group)?;
        let now = client_faults(load);
        let baseline = client_faults(&before.load);
        let [success_rate, baseline_success_rate] =
            [now, baseline].map(|rate| 1.0 - rate.fraction());
        let expected_successes = baseline_success_rate * before.rate * self.length.as_secs_f64();

        let has_collapsed = now.faults >= FAILURES_MIN
            && success_rate < baseline_success_rate / 2.0
            && (load.successes() as f64) < expected_successes / 2.0
            && now.p_value_above(baseline) < ALPHA;
        has_collapsed.then(|| {
            let message = format!(
                "{group} has no success in {} of its {} calls, {} before the switch {}",
                now.percent(),
                now.requests,
                before.group,
                baseline.percent(),
            );
            Finding {
                suspect: Some(group.clone()),
                ..Finding::new(Subject::Successes(group.clone()), message)
            }
        })
    }

    /// A release that is clearly slower than another one, or than the time before the switch to it.
    fn latency_finding(&self, group: &GroupName, load: &Load) -> Option<Finding> {
        let finding = |message| Finding::new(Subject::Latency(group.clone()), message);

        for (other, baseline) in self
            .others(group)
            .filter(|(other, _)| self.serves_all_paths(other))
        {
            if let Some(message) = self.slower_than(group, load, other.as_str(), baseline) {
                return Some(Finding {
                    better: Some(other.clone()),
                    ..finding(message)
                });
            }
        }

        let before = self.before_switch_to(group)?;
        let other = format!("{} before the switch", before.group);
        let message = self.slower_than(group, load, &other, &before.load)?;
        Some(Finding {
            suspect: Some(group.clone()),
            ..finding(message)
        })
    }

    fn slower_than(
        &self,
        group: &GroupName,
        load: &Load,
        other: &str,
        baseline: &Load,
    ) -> Option<String> {
        if let Some(median) = median_if_much_faster(load, baseline) {
            let slow_median = load.latencies.quantile(0.5)?;
            return Some(format!(
                "{group} is slow: half of its calls take more than {slow_median:.0?} ({other}: {median:.0?})"
            ));
        }

        // The estimate from the calls in flight is used only for the newest release. An older
        // release keeps its open streams when its share falls, and they would make it look slow.
        let is_newest = self.view.route.bucket_order.first() == Some(group);
        if !is_newest {
            return None;
        }

        let estimate = slow_estimate(load, baseline)?;
        Some(format!(
            "{group} is slow, or has many open streams: by the calls in flight, a call takes about \
             {estimate:.1?}. That is over 10 times as long as with {other}"
        ))
    }

    /// A service that fails many of its requests.
    pub(super) fn service_error_finding(&self) -> Option<Finding> {
        let ServiceRates {
            all,
            unambiguous,
            no_instance,
        } = self.service_rates();
        let is_high = |rate: Rate| {
            rate.faults >= FAILURES_MIN
                && rate.fraction() >= ERROR_RATE_THRESHOLD
                && !is_within_noise(rate.faults, rate.requests, HEALTHY_ERROR_RATE)
        };
        let is_unusual = all.fraction() > NORMAL_ERROR_RATE_MAX
            || all.is_significantly_above(self.service.earlier);
        if !(is_high(unambiguous) || is_high(all) && is_unusual) {
            return None;
        }

        let amount = if all.faults == all.requests {
            format!("all {} calls", all.requests)
        } else {
            format!("{} of the {} calls", all.percent(), all.requests)
        };
        let mut message = format!("{amount} to {} fail", self.view.service);
        if no_instance > 0 {
            message += &format!("; {no_instance} found no instance that callers reach");
        }

        Some(Finding {
            only_release: self.only_release(),
            ..Finding::new(Subject::Service, message)
        })
    }

    /// The release that has all weight, if it has had all calls.
    pub(super) fn only_release(&self) -> Option<GroupName> {
        let only = self.view.route.weights.only()?;
        let target_groups: Vec<_> = self.routed_groups().map(|(group, _)| group).collect();
        (target_groups == [only] && self.service_rates().no_instance == 0).then(|| only.clone())
    }
}

impl Finding {
    pub(super) fn new(subject: Subject, message: String) -> Self {
        Self {
            subject,
            message,
            details: Vec::new(),
            only_release: None,
            better: None,
            suspect: None,
            is_recent: true,
        }
    }
}
