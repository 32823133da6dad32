//! Checks that produce findings from a single window.

use trimtab_registry::instance::Status;
use trimtab_registry::name::GroupName;

use super::remainders::Remainders;
use super::requests::{RequestWindow, client_fault_rate};
use super::{Finding, Subject};
use crate::load::Load;
use crate::outliers::Outlier;
use crate::rate::{
    ALPHA, FAILURES_MIN, Fault, Rate, estimate_if_much_slower, median_if_much_faster,
};
use crate::service_rates::{ERROR_RATE_THRESHOLD, ServiceRates, is_significantly_high};

impl RequestWindow<'_> {
    /// Returns all findings for this window.
    ///
    /// The service-wide check runs even if a release already has a finding. Otherwise the release's
    /// alarm could hide a more severe service-wide alarm as an outage got worse.
    pub(super) fn findings(&self) -> Vec<Finding> {
        let mut findings = self.comparison_findings();
        findings.extend(self.check_per_identity(Fault::Failure, |window| {
            window.service_error_finding().into_iter().collect()
        }));
        findings
    }

    /// Returns the findings about individual releases.
    pub(super) fn comparison_findings(&self) -> Vec<Finding> {
        let mut findings = Vec::new();
        for fault in Fault::ALL {
            let remainders = self.remainders(fault);
            findings.extend(self.check_per_identity(fault, |window| {
                window
                    .evaluated_releases()
                    .filter_map(|(group, load)| window.fault_rate_finding(group, load, &remainders))
                    .collect()
            }));
        }

        if self.is_settled {
            for (group, load) in self
                .evaluated_releases()
                .filter(|(group, _)| self.serves_all_paths(group))
            {
                findings.extend(self.success_rate_finding(group, load));
                findings.extend(self.latency_finding(group, load));
            }
        }
        findings
    }

    /// Runs `check` per caller identity, so that one caller's false reports can't alter another's
    /// findings.
    fn check_per_identity(
        &self,
        fault: Fault,
        check: impl Fn(RequestWindow<'_>) -> Vec<Finding>,
    ) -> Vec<Finding> {
        self.service.check_per_identity(
            fault,
            |loads| check(RequestWindow { loads, ..*self }),
            |finding| &mut finding.details,
        )
    }

    /// Reports a release whose fault rate, excluding outliers, is significantly above another's.
    fn fault_rate_finding(
        &self,
        group: &GroupName,
        load: &Load,
        remainders: &Remainders<'_>,
    ) -> Option<Finding> {
        let fault = remainders.fault;
        let is_compared =
            |group: &GroupName| fault == Fault::Failure || self.serves_all_paths(group);
        // Groups with no ready instances are covered by a separate alarm.
        let is_down = load.unreachable > 0 && !self.has_ready_instance(group);
        if !is_compared(group) || is_down {
            return None;
        }

        let others = self
            .other_releases(group)
            .filter(|(other, _)| is_compared(other));
        let (better, better_rate) = remainders.significantly_better(group, load, others)?;
        let rate = remainders.rate(group, load);
        let mut message = format!(
            "{group} has {} of {} across {} requests, compared with {} for {better}",
            fault.rate_phrase(),
            rate.percent(),
            rate.requests,
            better_rate.percent(),
        );
        if fault == Fault::Failure && load.unreachable > 0 {
            message += &format!("; {} couldn't reach {group}", load.unreachable);
        }

        // Any end user can request a missing page, so ignore unsuccessful requests that a single
        // sticky user may have caused. Errors are reported regardless.
        let table = self.service.method_tables.get(&Some(group.clone()));
        let is_from_one_user = table
            .is_some_and(|table| table.is_dominated_by_one_set(|status| fault.includes(status)));
        let may_be_from_one_user = self.is_long && load.sticky_requests > 0;
        if fault != Fault::Failure && (is_from_one_user || may_be_from_one_user) {
            return None;
        }

        let mut details = Vec::new();
        if is_from_one_user {
            details.push("A single sticky user may be the cause".to_owned());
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

    /// Returns whether the service would have an acceptable error rate, or less than half its
    /// current one, without `outliers`.
    pub(super) fn is_explained_by(&self, outliers: &[Outlier]) -> bool {
        let remainders = Remainders::new(self.service, Fault::Failure, outliers);
        let remaining: Rate = self
            .routed_groups()
            .map(|(group, load)| remainders.rate(group, load))
            .sum();
        let all = self.service_rates().all;
        remaining.fraction() < ERROR_RATE_THRESHOLD.max(all.fraction() / 2.0)
    }

    /// Reports a release whose success rate has halved since the switch.
    ///
    /// Successes per second must have halved too. This rules out a scanner requesting missing
    /// pages, which lowers the success rate without reducing the number of successes.
    fn success_rate_finding(&self, group: &GroupName, load: &Load) -> Option<Finding> {
        let before = self.before_switch_to(group)?;
        let current = client_fault_rate(load);
        let baseline = client_fault_rate(&before.load);
        let success_rate = 1.0 - current.fraction();
        let baseline_success_rate = 1.0 - baseline.fraction();
        let expected_successes =
            baseline_success_rate * before.requests_per_second * self.length.as_secs_f64();

        let has_rate_halved = success_rate < baseline_success_rate / 2.0;
        let has_count_halved = (load.successes() as f64) < expected_successes / 2.0;
        let has_collapsed = current.faults >= FAILURES_MIN
            && has_rate_halved
            && has_count_halved
            && current.p_value_above(baseline) < ALPHA;
        if !has_collapsed {
            return None;
        }

        let message = format!(
            "{group} returned client errors or redirects for {} of {} requests, compared \
                 with {} for {} before the switch",
            current.percent(),
            current.requests,
            baseline.percent(),
            before.group,
        );
        Some(Finding {
            suspect: Some(group.clone()),
            ..Finding::new(Subject::Successes(group.clone()), message)
        })
    }

    /// Reports a release that is much slower than another release, or much slower than the service
    /// was before the switch.
    fn latency_finding(&self, group: &GroupName, load: &Load) -> Option<Finding> {
        let finding = |message| Finding::new(Subject::Latency(group.clone()), message);

        for (other, baseline) in self
            .other_releases(group)
            .filter(|(other, _)| self.serves_all_paths(other))
        {
            if let Some(message) = self.describe_slowdown(group, load, other.as_str(), baseline) {
                return Some(Finding {
                    better: Some(other.clone()),
                    ..finding(message)
                });
            }
        }

        let before = self.before_switch_to(group)?;
        let baseline_name = format!("{} before the switch", before.group);
        let message = self.describe_slowdown(group, load, &baseline_name, &before.load)?;
        Some(Finding {
            suspect: Some(group.clone()),
            ..finding(message)
        })
    }

    fn describe_slowdown(
        &self,
        group: &GroupName,
        load: &Load,
        baseline_name: &str,
        baseline: &Load,
    ) -> Option<String> {
        if let Some(median) = median_if_much_faster(load, baseline) {
            let slow_median = load.latencies.quantile(0.5)?;
            return Some(format!(
                "{group} has a median latency of {slow_median:.0?}, compared with {median:.0?} \
                 for {baseline_name}"
            ));
        }

        // Only estimate latency from in-flight requests for the newest release. An older release
        // keeps its open streams as its share drops, which would make it look slow.
        let is_newest = self.view.route.bucket_order.first() == Some(group);
        if !is_newest {
            return None;
        }

        let estimate = estimate_if_much_slower(load, baseline)?;
        Some(format!(
            "{group} is slow or has many open streams: in-flight requests suggest a latency of \
             {estimate:.1?}, over 10 times that of {baseline_name}"
        ))
    }

    /// Reports a high service-wide error rate.
    pub(super) fn service_error_finding(&self) -> Option<Finding> {
        let service_rates = self.service_rates();
        if !service_rates.is_outage(self.service.prior_error_rate) {
            return None;
        }

        let ServiceRates {
            all, no_instance, ..
        } = service_rates;
        let amount = if all.faults == all.requests {
            format!("all {} requests", all.requests)
        } else {
            format!("{} of {} requests", all.percent(), all.requests)
        };
        let mut message = format!("{amount} to {} failed", self.view.service);
        if no_instance > 0 {
            message += &format!("; {no_instance} couldn't reach any instance");
        }

        let rates = Vec::from_iter(
            self.routed_groups()
                .map(|(_, load)| Rate::from_requests(load)),
        );
        let fails_like_the_others = |rate: &Rate| {
            // A small canary has too few requests for the usual minimum number of errors.
            is_significantly_high(*rate)
                && !rates
                    .iter()
                    .any(|other| rate.is_significantly_above(*other))
        };
        let mut details = Vec::new();
        let affects_every_release = rates.len() > 1 && rates.iter().all(fails_like_the_others);
        if affects_every_release {
            message.insert_str(0, "every release is failing: ");
            details.push(
                "Look for a shared dependency that's down, or that a new release is overloading"
                    .to_owned(),
            );
        }

        Some(Finding {
            details,
            only_release: self.only_release(),
            affects_every_release,
            ..Finding::new(Subject::Service, message)
        })
    }

    /// Returns the release with 100% of the weight, provided it served all traffic in this window.
    pub(super) fn only_release(&self) -> Option<GroupName> {
        let release = self.view.route.weights.only()?;
        let target_groups: Vec<_> = self.routed_groups().map(|(group, _)| group).collect();
        let served_all_traffic =
            target_groups == [release] && self.service_rates().no_instance == 0;
        served_all_traffic.then(|| release.clone())
    }
}

impl Finding {
    pub(super) fn new(subject: Subject, message: String) -> Self {
        Self {
            subject,
            message,
            details: Vec::new(),
            only_release: None,
            affects_every_release: false,
            better: None,
            suspect: None,
            is_secondary: false,
            is_recent: true,
        }
    }
}
