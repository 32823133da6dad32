//! Builds the findings that explain an `error-rate` or `success-rate` verdict.

use trimtab_load::rate::significantly_exceeds;
use trimtab_proto::requests::method;

use super::{Counts, StoredState};
use crate::assessment::{Assessment, Classification, Context};
use crate::finding::{Errors, Finding, MethodError, Rates};
use crate::statistics::tally::Tally;

/// Requests that an outlier's peers must have served before they can be considered healthy.
const PEER_REQUESTS_MIN: f64 = 30.0;

/// Errors added to the peers' count, to make up for any that were excluded as cold-start errors.
const PEER_COLD_START_ERRORS: f64 = 2.0;

/// Maximum number of error statuses listed in a finding.
const LISTED_STATUSES_MAX: usize = 2;

impl Counts {
    /// Returns the method that is mainly responsible for the excess faults, if any. It must account
    /// for over half of those faults while receiving under half of the traffic.
    pub(super) fn responsible_method(&self) -> Option<&str> {
        let StoredState { all, methods, .. } = &self.state;
        let mut named_methods = methods.iter().filter(|(name, _)| *name != method::OTHER);
        let (name, _) = named_methods.find(|(_, count)| {
            let has_minority_of_traffic =
                count.step.canary.all.requests < all.step.canary.all.requests / 2.0;
            has_minority_of_traffic && count.step.excess() > all.step.excess().max(0.0) / 2.0
        })?;
        Some(name)
    }

    /// Builds an assessment that leads with the rates for `method`, or the overall rates if `None`.
    pub(super) fn report(
        &self,
        classification: Classification,
        method: Option<&str>,
    ) -> Assessment {
        let all = &self.state.all.step;
        let last_minute = self.last_minute_totals();
        let method_entry = method.and_then(|method| self.state.methods.get_key_value(method));
        let (totals, is_last_minute) = match method_entry {
            Some((_, count)) => (&count.step, false),
            None if all.is_significantly_above_threshold() || last_minute.excess() <= 0.0 => {
                (all, false)
            }
            None => (&last_minute, true),
        };

        let mut metrics = vec![totals.metric(method.unwrap_or(self.fault.noun()))];
        let rates = Rates {
            canary: totals.canary.all,
            control: totals.control.mean(),
        };

        let mut findings = Vec::new();
        if let Some(method) = method {
            let most_common = self
                .statuses
                .rows_for(method)
                .iter()
                .max_by_key(|row| row.sums.requests);
            findings.push(Finding::Errors(Errors::InMethod {
                method: method.to_owned(),
                status: most_common.map(|row| row.status),
                rates,
            }));
            metrics.push(all.metric(self.fault.noun()));
        } else {
            findings.push(Finding::Errors(Errors::Overall {
                fault: self.fault,
                rates,
                is_last_minute,
            }));
            findings.extend(self.frequent_statuses_finding());
        }
        Assessment {
            classification,
            findings,
            metrics,
            ..Assessment::default()
        }
    }

    /// Returns the step's most common error statuses.
    ///
    /// Counts are omitted because the verdict may cover only part of the step.
    fn frequent_statuses_finding(&self) -> Option<Finding> {
        let statuses = self
            .statuses
            .statuses(|_| true)
            .into_iter()
            .take(LISTED_STATUSES_MAX);
        let most_common: Vec<_> = statuses
            .map(|entry| MethodError {
                status: entry.status,
                method: entry.method,
            })
            .collect();
        (!most_common.is_empty()).then(|| Errors::MostFrequent(most_common).into())
    }

    /// Reports a canary instance that is an outlier.
    pub(super) fn report_faulty_instance(&self, context: &Context<'_>) -> Option<Assessment> {
        let (id, comparison) = self.outliers.canary.first()?;
        let finding = self.outliers.canary.finding(context)?;
        let mut assessment = Assessment::new(Classification::Suspected, finding);

        let peers = Tally::from(comparison.peers);
        let tolerated_faults = self.state.all.step.threshold().unwrap_or(0.0) * peers.requests;
        // Only suggest a drain if the other instances have enough traffic and look healthy.
        if peers.requests >= PEER_REQUESTS_MIN
            && !significantly_exceeds(peers.total + PEER_COLD_START_ERRORS, tolerated_faults)
        {
            assessment.add_finding(Finding::SuggestDrain(id.clone()));
        }
        Some(assessment)
    }
}
