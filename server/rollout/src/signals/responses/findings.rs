//! Builds the findings that explain a `responses` verdict.

use super::{Feature, Responses, StepTotals, is_field};
use crate::assessment::{Assessment, Classification};
use crate::finding::{Finding, NoData, Response};
use crate::sides::Sides;
use crate::signals::RESPONSES;

impl Responses {
    pub(super) fn report_missing_feature(
        &self,
        classification: Classification,
        missing_feature: Feature<'_>,
    ) -> Assessment {
        let Feature { method, name, .. } = missing_feature;
        let step = &missing_feature.count.step;
        let missing = Sides::new(step.canary.all.mean(), step.control.mean());
        let finding = Response::MissingFeature {
            method: method.to_owned(),
            feature: name.to_owned(),
            missing: missing.both(),
            samples: missing_feature.count.all_steps.requests,
            status: missing_feature.status,
        };
        let mut assessment = Assessment::new(classification, finding);

        let also_missing: Vec<String> = self
            .ranked_features()
            .into_iter()
            .filter(|feature| {
                (feature.method, feature.status) == (method, missing_feature.status)
                    && feature.name != name
                    && feature.count.step.excess() > 0.0
            })
            .map(|feature| feature.name.to_owned())
            .collect();
        let scope_to_ignore = if also_missing.is_empty() {
            name
        } else {
            method
        };
        if !also_missing.is_empty() {
            assessment.add_finding(Response::AlsoMissing(also_missing));
            if is_field(name) {
                assessment.add_finding(Response::MayBeErrors);
            }
        }

        assessment.add_finding(match classification {
            Classification::WorseCount => Finding::SuggestIgnore {
                signal: RESPONSES,
                detail: Some(scope_to_ignore.to_owned()),
            },
            _ => Finding::NotSignificant,
        });
        assessment
            .metrics
            .push(step.metric(&format!("missing {name}")));
        assessment
    }

    /// Describes what was checked when no feature is missing.
    pub(super) fn report_samples(&self) -> Assessment {
        let StepTotals {
            samples,
            with_fields,
            ..
        } = self.step;
        if samples == 0 {
            return Assessment::new(Classification::Skipped, NoData::NoSamples);
        }

        let finding = Response::Compared {
            samples,
            with_fields,
        };
        let mut assessment = Assessment::new(Classification::Pass, finding);

        let unsampled_methods: Vec<String> = self
            .is_sampled_by_method
            .iter()
            .filter(|(_, has_sample)| !**has_sample)
            .map(|(name, _)| name.clone())
            .collect();
        if !unsampled_methods.is_empty() {
            assessment.add_finding(Response::NotSampled(unsampled_methods));
        }
        assessment
    }

    /// Reports a canary instance that omits features significantly more often than its peers.
    pub(super) fn report_faulty_instance(&self) -> Option<Assessment> {
        let (id, comparison) = self.outliers.first()?;
        let ranked = self.ranked_features().into_iter();
        let worst_feature =
            ranked.max_by(|a, b| a.count.step.excess().total_cmp(&b.count.step.excess()))?;

        let finding = Response::MissingOnInstance {
            instance: id.clone(),
            method: worst_feature.method.to_owned(),
            feature: worst_feature.name.to_owned(),
            instance_rate: comparison.instance.fraction(),
            peer_rate: comparison.peers.fraction(),
        };
        let mut assessment = Assessment::new(Classification::Suspected, finding);
        assessment.add_finding(Finding::SuggestDrain(id.clone()));
        Some(assessment)
    }
}
