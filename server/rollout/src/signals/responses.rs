//! The `responses` signal, which catches incorrect responses that have a success status.
//!
//! Callers learn which features, such as headers and body fields, almost always appear in the
//! control's responses. They then sample responses and report missing features. Each combination of
//! method, status and feature goes through the same sequential test as the error rate.

mod findings;

use std::collections::{BTreeMap, BTreeSet};

use prost::Message;
use trimtab_load::methods::{COMBINED_METHODS_MAX, METHODS_MAX};
use trimtab_load::rate::Fault;
use trimtab_load::samples::{SampleKey, Samples};
use trimtab_load::table::{Row, Sums};
use trimtab_load::threshold::Threshold;
use trimtab_proto::requests::Status;
use trimtab_proto::requests::method::OTHER;

use super::count::FaultTracker;
use super::{Comparison, EVIDENCE_THRESHOLD};
use crate::assessment::{Assessment, Classification, Context, ControlFeatureLoss};
use crate::finding::Control;
use crate::interval::{Interval, ReleaseTraffic};
use crate::outliers::ReleaseOutliers;
use crate::settings::Settings;
use crate::sides::{Side, Sides};
use crate::statistics::tally::{Breakdown, Tally, instance_segment};
use crate::step::{INTERVALS_PER_MINUTE, Stage};

/// Maximum number of tracked response classes.
const CLASSES_MAX: usize = COMBINED_METHODS_MAX;

/// Maximum number of features tracked for each response class.
const FEATURES_MAX: usize = 32;

/// Maximum number of sample rows buffered for one release while the other release has no samples.
const PENDING_ROWS_MAX: usize = 256;

/// Maximum number of features in a checkpoint. Checkpoints are written often, so must stay small.
const STORED_FEATURES_MAX: usize = 3;

/// Maximum number of segments that a checkpoint stores for each feature.
const STORED_SEGMENTS_MAX: usize = 3;

/// The prefix of features that are body fields. Callers include a feature's category in its name,
/// as in `field price` or `header etag`.
const FIELD_PREFIX: &str = "field ";

/// Once the evidence exceeds this level, every further increase is checkpointed immediately.
const STORED_EVIDENCE_MIN: f64 = 0.5;

/// Threshold for how much more often the control may omit a feature than the canary.
///
/// The margin is wide because a healthy control may sometimes omit what the canary always sends.
const CONTROL_MISSING_THRESHOLD: Threshold = Threshold::new(1.5, 0.25);

/// A feature must be missing from at least this many samples to count as mostly missing. Fewer
/// omissions may just mean that the feature is optional.
const OMISSIONS_MIN: f64 = 4.0;

/// Per-interval decay factor. A sum that decays at this rate mostly reflects the last minute.
const RECENT_DECAY: f64 = 1.0 - 1.0 / INTERVALS_PER_MINUTE as f64;

#[derive(Debug)]
pub(super) struct Responses {
    /// This signal's share of the false rollback budget.
    weight: f64,
    settings: Settings,
    classes: BTreeMap<(String, Status), ResponseClass>,
    outliers: ReleaseOutliers,
    step: StepTotals,
    /// Methods that the canary served in this step, and whether each was sampled.
    is_sampled_by_method: BTreeMap<String, bool>,
}

/// State for the responses that share a method and status.
#[derive(Debug)]
struct ResponseClass {
    /// Samples buffered until both releases have at least one.
    pending: Sides<Samples>,
    /// The starting state for a newly tracked header, with every sample so far recorded as having
    /// the header. Headers are only tracked once they first go missing, so cloning this accounts
    /// for the earlier samples.
    header_template: FaultTracker,
    /// Like `header_template`, but for body fields.
    field_template: FaultTracker,
    features: BTreeMap<String, FaultTracker>,
    /// How often each feature was missing from recent samples.
    recent_omissions: BTreeMap<String, Sides<Tally>>,
    /// This method's recent share of the control's traffic.
    traffic_fraction: Tally,
}

/// The canary's sample totals for this step.
#[derive(Clone, PartialEq, Message)]
struct StepTotals {
    #[prost(uint64, tag = "1")]
    samples: u64,
    /// Samples whose body fields were checked.
    #[prost(uint64, tag = "2")]
    with_fields: u64,
    /// Estimated number of responses that were missing a feature.
    #[prost(message, required, tag = "3")]
    bad_responses: Tally,
}

/// The part of the signal that is checkpointed, and so survives a leader change.
#[derive(Clone, PartialEq, Message)]
struct StoredState {
    #[prost(message, required, tag = "1")]
    step: StepTotals,
    #[prost(message, repeated, tag = "2")]
    features: Vec<StoredFeature>,
    /// Features missing from the control's responses. A new leader has no samples yet, and needs
    /// this list to avoid rolling back to a broken control.
    ///
    /// The list is normally empty. It's never truncated, because the decision depends on the total
    /// traffic affected.
    #[prost(message, repeated, tag = "3")]
    missing_in_control: Vec<ControlOmission>,
}

/// A feature that is missing from the control's responses but not from the canary's.
#[derive(Clone, PartialEq, Message)]
struct ControlOmission {
    #[prost(string, tag = "1")]
    method: String,
    #[prost(uint32, tag = "2")]
    status: u32,
    #[prost(string, tag = "3")]
    name: String,
    /// How often the feature was missing from each release's recent samples.
    #[prost(message, required, tag = "4")]
    canary: Tally,
    #[prost(message, required, tag = "5")]
    control: Tally,
    #[prost(message, required, tag = "6")]
    traffic_fraction: Tally,
}

#[derive(Clone, PartialEq, Message)]
struct StoredFeature {
    #[prost(string, tag = "1")]
    method: String,
    #[prost(uint32, tag = "2")]
    status: u32,
    #[prost(string, tag = "3")]
    name: String,
    #[prost(message, required, tag = "4")]
    count: FaultTracker,
}

/// Where in a response a feature appears.
#[derive(Clone, Copy, PartialEq)]
enum FeatureLocation {
    Headers,
    Body,
}

/// A response feature for a specific method and status.
#[derive(Clone, Copy)]
struct Feature<'a> {
    method: &'a str,
    status: Status,
    name: &'a str,
    count: &'a FaultTracker,
}

impl Comparison for Responses {
    fn start_step(&mut self) {
        for class in self.classes.values_mut() {
            for count in class.features.values_mut() {
                count.start_step();
            }
            class.header_template.start_step();
            class.field_template.start_step();
            class.pending = Sides::default();
        }
        self.step = StepTotals::default();
        self.is_sampled_by_method.clear();
    }

    fn record(&mut self, context: &Context<'_>, interval: &Interval) -> Assessment {
        let evidence_before = self.evidence(context);
        self.add_samples(context, interval);

        let evidence = self.evidence(context);
        let ranked = self.ranked_features();
        let find = |predicate: &dyn Fn(&FaultTracker) -> bool| {
            ranked.iter().find(|feature| predicate(feature.count))
        };
        let failing_feature = match ranked.first() {
            Some(first) if evidence >= EVIDENCE_THRESHOLD => Some(first),
            _ => find(&|count| count.is_rare_and_worse(context)),
        };
        let assessment = if let Some(failing_feature) = failing_feature {
            self.report_missing_feature(Classification::WorseCount, *failing_feature)
        } else if let Some(suspicion) = self.report_faulty_instance() {
            suspicion
        } else if let Some(feature) = find(&|count| may_be_missing(context, count)) {
            self.report_missing_feature(Classification::Inconclusive, *feature)
        } else {
            self.report_samples()
        };

        Assessment {
            needs_checkpoint: evidence > evidence_before.max(STORED_EVIDENCE_MIN),
            bad_response_rate: self.step.bad_responses.mean().unwrap_or(0.0),
            control_loss: self.control_loss(),
            ..assessment
        }
    }

    fn state(&self) -> Vec<u8> {
        let features = self
            .ranked_features()
            .into_iter()
            .take(STORED_FEATURES_MAX)
            .map(|feature| {
                let mut count = feature.count.clone();
                count.keep_worst(STORED_SEGMENTS_MAX);
                StoredFeature {
                    method: feature.method.to_owned(),
                    status: feature.status.number(),
                    name: feature.name.to_owned(),
                    count,
                }
            });
        let state = StoredState {
            step: self.step.clone(),
            features: features.collect(),
            missing_in_control: self.missing_in_control().collect(),
        };
        state.encode_to_vec()
    }
}

impl Responses {
    pub(super) fn new(weight: f64, settings: Settings, state: &[u8]) -> Self {
        let state = StoredState::decode(state).unwrap_or_default();

        let mut classes = BTreeMap::new();
        for stored in state.features {
            let key = (stored.method, Status::from_number(stored.status));
            let class = classes.entry(key).or_insert_with(ResponseClass::new);
            class.features.insert(stored.name, stored.count);
        }
        for omission in state.missing_in_control {
            let key = (omission.method, Status::from_number(omission.status));
            let class = classes.entry(key).or_insert_with(ResponseClass::new);
            // Only entries in `features` are reevaluated. Add one, or the feature would count as
            // missing from the control forever.
            let count = class.features.entry(omission.name.clone());
            count.or_insert_with(|| class.header_template.clone());
            class
                .recent_omissions
                .insert(omission.name, Sides::new(omission.canary, omission.control));
            class.traffic_fraction = omission.traffic_fraction;
        }

        Self {
            weight,
            settings,
            classes,
            // Like a client error, a missing feature can be down to the request.
            outliers: ReleaseOutliers::new(Side::Canary, Fault::Unsuccessful),
            step: state.step,
            is_sampled_by_method: BTreeMap::new(),
        }
    }

    fn add_samples(&mut self, context: &Context<'_>, interval: &Interval) {
        let canary_samples = self.add_pending(context, interval);

        let control = &interval.sides.control;
        for ((method, _), class) in &mut self.classes {
            class.compare_pending(&self.settings);

            let sums: Sums = control.table.rows_for(method).iter().sum();
            let fraction = Tally::new(sums.requests as f64, control.load.requests as f64);
            class.traffic_fraction = class.traffic_fraction * RECENT_DECAY + fraction;
        }

        let missing = tally_missing(canary_samples.rows(), |sample_key| {
            !sample_key.missing_features.is_empty()
        });
        self.outliers.record_samples(context, &missing);
        self.step.record(&canary_samples, &interval.sides.canary);
        self.record_methods(&canary_samples, &interval.sides.canary);
    }

    /// Buffers an interval's samples by method and status, and returns the canary's samples.
    fn add_pending(&mut self, context: &Context<'_>, interval: &Interval) -> Samples {
        let mut canary_samples = Samples::default();
        for side in Side::BOTH {
            for (sample_key, responses) in interval.sides[side].samples.rows() {
                let key = (sample_key.method.clone(), sample_key.status);
                let has_capacity =
                    self.classes.len() < CLASSES_MAX || self.classes.contains_key(&key);
                if !has_capacity || self.settings.ignores(&sample_key.method) {
                    continue;
                }

                let mut sample_key = sample_key.clone();
                sample_key
                    .missing_features
                    .retain(|name| !self.settings.ignores(name));
                // Never exclude a release's only instance as an outlier.
                if context.ready[side].len() <= 1 {
                    sample_key.instance = None;
                }

                if side == Side::Canary {
                    canary_samples.add(sample_key.clone(), responses);
                }
                let class = self.classes.entry(key).or_insert_with(ResponseClass::new);
                class.pending[side].add(sample_key, responses);
            }
        }
        canary_samples
    }

    /// Records which methods the canary served, and whether each was sampled.
    fn record_methods(&mut self, samples: &Samples, traffic: &ReleaseTraffic) {
        let with_successes = traffic
            .table
            .methods()
            .filter(|(name, rows)| ***name != *OTHER && rows.iter().any(Row::is_success))
            .map(|(name, _)| (&**name, false));
        let with_samples = samples
            .rows()
            .map(|(sample_key, _)| (&*sample_key.method, true));

        for (name, has_sample) in with_successes.chain(with_samples) {
            let has_capacity = self.is_sampled_by_method.len() < COMBINED_METHODS_MAX
                || self.is_sampled_by_method.contains_key(name);
            if has_capacity && !self.settings.ignores(name) {
                *self
                    .is_sampled_by_method
                    .entry(name.to_owned())
                    .or_default() |= has_sample;
            }
        }
    }

    /// Estimates how much of the control's traffic is affected by missing features.
    fn control_loss(&self) -> Option<ControlFeatureLoss> {
        let first = self.missing_in_control().next()?;
        let fractions = self.missing_in_control().filter_map(|omission| {
            Some(omission.control.mean()? * omission.traffic_fraction.mean()?)
        });
        Some(ControlFeatureLoss {
            fraction: fractions.sum(),
            finding: Control::MissingFeature {
                method: first.method,
                feature: first.name,
            },
        })
    }

    /// Returns the features missing from the control, at most one per method and status to avoid
    /// double counting.
    fn missing_in_control(&self) -> impl Iterator<Item = ControlOmission> {
        self.classes.iter().filter_map(|((method, status), class)| {
            let (name, missing) = class.recent_omissions.iter().find(|(_, missing)| {
                let Sides { canary, control } = missing.map(Tally::to_rate);
                control.is_worse(canary, CONTROL_MISSING_THRESHOLD)
            })?;
            Some(ControlOmission {
                method: method.clone(),
                status: status.number(),
                name: name.clone(),
                canary: missing.canary,
                control: missing.control,
                traffic_fraction: class.traffic_fraction,
            })
        })
    }

    /// Returns every feature that was missing from a sample, strongest evidence first.
    fn ranked_features(&self) -> Vec<Feature<'_>> {
        let features = self.classes.iter().flat_map(|((method, status), class)| {
            class.features.iter().map(|(name, count)| Feature {
                method,
                status: *status,
                name,
                count,
            })
        });
        let mut ranked: Vec<_> = features.collect();
        ranked.sort_by(|a, b| b.count.test.evidence().total_cmp(&a.count.test.evidence()));
        ranked
    }

    fn evidence(&self, context: &Context<'_>) -> f64 {
        let counts = self
            .classes
            .values()
            .flat_map(|class| class.features.values());
        let strongest = counts
            .map(|count| count.test.evidence())
            .fold(0.0, f64::max);
        // Apply a Bonferroni correction, since each method of each service is another opportunity
        // for a false rollback.
        self.weight * strongest / (METHODS_MAX * context.rollout.canaries.len()) as f64
    }
}

/// Returns whether the step should wait for more samples of a feature.
fn may_be_missing(context: &Context<'_>, count: &FaultTracker) -> bool {
    // A bake must not pass while most canary samples lack the feature, even if there are too few
    // samples for statistical significance.
    let canary = count.step.canary.without_outlier();
    let is_mostly_missing = canary.total >= OMISSIONS_MIN
        && count
            .step
            .threshold()
            .is_some_and(|threshold| canary.mean() > Some(threshold.max(0.5)));

    count.step.is_significantly_above_threshold()
        || (context.step.stage == Stage::Bake && is_mostly_missing)
}

impl ResponseClass {
    fn new() -> Self {
        let mut header_template = FaultTracker::default();
        header_template.start_step();
        Self {
            pending: Sides::default(),
            field_template: header_template.clone(),
            header_template,
            features: BTreeMap::new(),
            recent_omissions: BTreeMap::new(),
            traffic_fraction: Tally::default(),
        }
    }

    /// Adds the buffered samples to each feature's count, once both releases have some.
    fn compare_pending(&mut self, settings: &Settings) {
        let Sides { canary, control } = self.pending.as_ref().map(|samples| samples.rows().len());
        if canary == 0 || control == 0 {
            if canary.max(control) > PENDING_ROWS_MAX {
                self.pending = Sides::default();
            }
            return;
        }

        let samples = std::mem::take(&mut self.pending);
        self.track_new_features(&samples);

        // For body fields, only count samples whose body was inspected.
        let record =
            |feature_count: &mut FaultTracker, location: FeatureLocation, name: Option<&String>| {
                let missing = samples.as_ref().map(|side| {
                    let rows = side.rows().filter(|(sample_key, _)| {
                        sample_key.has_fields || location == FeatureLocation::Headers
                    });
                    tally_missing(rows, |sample_key| {
                        name.is_some_and(|name| sample_key.missing_features.contains(name))
                    })
                });

                let totals = missing.as_ref().map(|side| side.all);
                if totals.canary.requests > 0.0 && totals.control.requests > 0.0 {
                    feature_count.record(
                        settings.threshold,
                        missing.canary,
                        totals.control,
                        Some(totals.map(|side| side.requests)),
                    );
                }
                totals
            };

        record(&mut self.header_template, FeatureLocation::Headers, None);
        record(&mut self.field_template, FeatureLocation::Body, None);
        for (name, feature_count) in &mut self.features {
            let location = if is_field(name) {
                FeatureLocation::Body
            } else {
                FeatureLocation::Headers
            };
            let totals = record(feature_count, location, Some(name));
            let recent_omissions = self.recent_omissions.entry(name.clone()).or_default();
            *recent_omissions =
                Sides::from_fn(|side| recent_omissions[side] * RECENT_DECAY + totals[side]);
        }
    }

    /// Starts tracking the features that are missing for the first time in `samples`.
    fn track_new_features(&mut self, samples: &Sides<Samples>) {
        let rows = samples.canary.rows().chain(samples.control.rows());
        let missing_names: BTreeSet<_> = rows
            .flat_map(|(sample_key, _)| &sample_key.missing_features)
            .collect();
        for name in missing_names {
            if self.features.len() < FEATURES_MAX && !self.features.contains_key(name) {
                let template = if is_field(name) {
                    &self.field_template
                } else {
                    &self.header_template
                };
                self.features.insert(name.clone(), template.clone());
            }
        }
    }
}

impl StepTotals {
    fn record(&mut self, samples: &Samples, traffic: &ReleaseTraffic) {
        let mut by_method = BTreeMap::<&str, Tally>::new();
        for (sample_key, responses) in samples.rows() {
            self.samples += responses;
            self.with_fields += responses * u64::from(sample_key.has_fields);
            let tally = Tally::new((!sample_key.missing_features.is_empty()).into(), 1.0)
                * responses as f64;
            *by_method.entry(&sample_key.method).or_default() += tally;
        }

        // Busy methods aren't sampled more often than rare ones, so weight each method by its
        // traffic.
        for (method, missing) in by_method {
            let sums: Sums = traffic.table.rows_for(method).iter().sum();
            self.bad_responses += missing.scaled_to(sums.requests as f64);
        }
    }
}

fn is_field(name: &str) -> bool {
    name.starts_with(FIELD_PREFIX)
}

/// Tallies the samples that match `is_missing`, segmented by instance and bucket set.
fn tally_missing<'a>(
    samples: impl Iterator<Item = (&'a SampleKey, u64)>,
    is_missing: impl Fn(&SampleKey) -> bool,
) -> Breakdown {
    let mut missing = Breakdown::default();
    for (sample_key, responses) in samples {
        let tally = Tally::new(is_missing(sample_key).into(), 1.0) * responses as f64;
        missing.add(sample_key.set, tally);
        if let Some(id) = &sample_key.instance {
            *missing.segments.entry(instance_segment(id)).or_default() += tally;
        }
    }
    missing
}
