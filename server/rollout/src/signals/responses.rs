//! The `responses` signal, which catches incorrect responses that have a success status.
//!
//! Callers learn which features, such as headers and body fields, almost always appear in the
//! control's responses. They then sample responses and report missing features. Each combination of
//! method, status and feature goes through the same sequential test as the error rate.

mod findings;

use std::collections::{BTreeMap, BTreeSet};

use prost::Message;
use trimtab_load::methods::{COMBINED_METHODS_MAX, METHODS_MAX};
use trimtab_load::samples::{SampleKey, Samples};
use trimtab_load::table::{Row, Sums};
use trimtab_load::threshold::Threshold;
use trimtab_proto::requests::Status;
use trimtab_proto::requests::method::OTHER;

use super::count::Count;
use super::{Comparison, EVIDENCE_THRESHOLD};
use crate::assessment::{Assessment, Classification, Context, ControlFeatureLoss};
use crate::finding::Control;
use crate::interval::{Interval, Sample};
use crate::settings::Settings;
use crate::sides::{Side, Sides};
use crate::statistics::outliers::Outliers;
use crate::statistics::tally::{Breakdown, Tally, instance_segment};
use crate::step::{MINUTE, Phase};

/// Limits on the number of `(method, status)` pairs, and on the features tracked for each.
const KINDS_MAX: usize = COMBINED_METHODS_MAX;
const FEATURES_MAX: usize = 32;

/// Maximum number of sample rows buffered for one release while the other release has no samples.
const PENDING_MAX: usize = 256;

/// Maximum number of features, and of segments per feature, in a checkpoint. Checkpoints are
/// written often, so they must stay small.
const STORED_MAX: usize = 3;

/// Once the evidence exceeds this level, every further increase is checkpointed immediately.
const STORED_EVIDENCE_MIN: f64 = 0.5;

/// Threshold for how much more often the control may omit a feature than the canary.
///
/// The margin is wide because a healthy control may sometimes omit what the canary always sends.
const CONTROL_MISSING_THRESHOLD: Threshold = Threshold::new(1.5, 0.25);

/// A feature must be missing from at least this many samples to count as mostly missing. Fewer
/// omissions may just mean that the feature is optional.
const MISSING_MIN: f64 = 4.0;

/// Per-interval decay factor. A sum that decays at this rate mostly reflects the last minute.
const RECENT_DECAY: f64 = 1.0 - 1.0 / MINUTE as f64;

#[derive(Debug)]
pub(super) struct Responses {
    /// This signal's share of the false rollback budget.
    weight: f64,
    settings: Settings,
    kinds: BTreeMap<(String, Status), Kind>,
    outliers: Outliers,
    step: StepTotals,
    /// Methods that the canary served in this step, and whether each was sampled.
    methods: BTreeMap<String, bool>,
}

/// State for the responses that share a method and status.
#[derive(Debug)]
struct Kind {
    /// Samples buffered until both releases have at least one.
    pending: Sides<Samples>,
    /// The starting state for a newly tracked header, with every sample so far recorded as having
    /// the header. Headers are only tracked once they first go missing, so cloning this accounts
    /// for the earlier samples.
    never_missing: Count,
    /// Like `never_missing`, but for body fields.
    never_missing_field: Count,
    features: BTreeMap<String, Count>,
    /// How often each feature was missing from recent samples.
    recent: BTreeMap<String, Sides<Tally>>,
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

#[derive(Clone, PartialEq, Message)]
struct State {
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
    missing_in_control: Vec<MissingFeature>,
}

/// A feature that is missing from the control's responses but not from the canary's.
#[derive(Clone, PartialEq, Message)]
struct MissingFeature {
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
    count: Count,
}

/// Where in a response a feature appears.
#[derive(Clone, Copy, PartialEq)]
enum Part {
    Headers,
    Body,
}

/// A response feature for a specific method and status.
#[derive(Clone, Copy)]
struct Feature<'a> {
    method: &'a str,
    status: Status,
    name: &'a str,
    count: &'a Count,
}

impl Comparison for Responses {
    fn start_step(&mut self) {
        for kind in self.kinds.values_mut() {
            for count in kind.features.values_mut() {
                count.start_step();
            }
            kind.never_missing.start_step();
            kind.never_missing_field.start_step();
            kind.pending = Sides::default();
        }
        self.step = StepTotals::default();
        self.methods.clear();
    }

    fn record(&mut self, context: &Context<'_>, interval: &Interval) -> Assessment {
        let evidence_before = self.evidence(context);
        self.add_samples(context, interval);

        let evidence = self.evidence(context);
        let ranked = self.ranked_features();
        let find = |predicate: &dyn Fn(&Count) -> bool| {
            ranked.iter().find(|feature| predicate(feature.count))
        };
        let worse = match ranked.first() {
            Some(first) if evidence >= EVIDENCE_THRESHOLD => Some(first),
            _ => find(&|count| count.is_rare_and_worse(context)),
        };
        let assessment = if let Some(worse) = worse {
            self.report_missing_feature(Classification::WorseCount, *worse)
        } else if let Some(suspicion) = self.report_faulty_instance() {
            suspicion
        } else if let Some(inconclusive) = find(&|count| may_be_missing(context, count)) {
            self.report_missing_feature(Classification::Inconclusive, *inconclusive)
        } else {
            self.report_samples()
        };

        Assessment {
            evidence,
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
            .take(STORED_MAX)
            .map(|feature| {
                let mut count = feature.count.clone();
                count.keep_worst(STORED_MAX);
                StoredFeature {
                    method: feature.method.to_owned(),
                    status: feature.status.number(),
                    name: feature.name.to_owned(),
                    count,
                }
            });
        let state = State {
            step: self.step.clone(),
            features: features.collect(),
            missing_in_control: self.missing_in_control().collect(),
        };
        state.encode_to_vec()
    }
}

impl Responses {
    pub(super) fn new(weight: f64, settings: Settings, state: &[u8]) -> Self {
        let state = State::decode(state).unwrap_or_default();

        let mut kinds = BTreeMap::new();
        for stored in state.features {
            let key = (stored.method, Status::from_number(stored.status));
            let kind = kinds.entry(key).or_insert_with(Kind::new);
            kind.features.insert(stored.name, stored.count);
        }
        for missing_feature in state.missing_in_control {
            let key = (
                missing_feature.method,
                Status::from_number(missing_feature.status),
            );
            let kind = kinds.entry(key).or_insert_with(Kind::new);
            // Only entries in `features` are reevaluated. Add one, or the feature would count as
            // missing from the control forever.
            let count = kind.features.entry(missing_feature.name.clone());
            count.or_insert_with(|| kind.never_missing.clone());
            kind.recent.insert(
                missing_feature.name,
                Sides::new(missing_feature.canary, missing_feature.control),
            );
            kind.traffic_fraction = missing_feature.traffic_fraction;
        }

        Self {
            weight,
            settings,
            kinds,
            outliers: Outliers::default(),
            step: state.step,
            methods: BTreeMap::new(),
        }
    }

    fn add_samples(&mut self, context: &Context<'_>, interval: &Interval) {
        let canary_samples = self.add_pending(context, interval);

        let control = &interval.sides.control;
        for ((method, _), kind) in &mut self.kinds {
            kind.compare_pending(&self.settings);

            let sums: Sums = control.table.rows_for(method).iter().sum();
            let fraction = Tally::new(sums.requests as f64, control.load.requests as f64);
            kind.traffic_fraction = kind.traffic_fraction * RECENT_DECAY + fraction;
        }

        let missing = tally_missing(canary_samples.rows(), |sample_key| {
            !sample_key.missing_features.is_empty()
        });
        self.outliers.record(&missing, 0.0, &context.ready.canary);
        self.step.record(&canary_samples, &interval.sides.canary);
        self.record_methods(&canary_samples, &interval.sides.canary);
    }

    /// Buffers an interval's samples by method and status, and returns the canary's samples.
    fn add_pending(&mut self, context: &Context<'_>, interval: &Interval) -> Samples {
        let mut canary_samples = Samples::default();
        for side in Side::BOTH {
            for (sample_key, responses) in interval.sides[side].samples.rows() {
                let key = (sample_key.method.clone(), sample_key.status);
                let has_capacity = self.kinds.len() < KINDS_MAX || self.kinds.contains_key(&key);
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
                let kind = self.kinds.entry(key).or_insert_with(Kind::new);
                kind.pending[side].add(sample_key, responses);
            }
        }
        canary_samples
    }

    /// Records which methods the canary served, and whether each was sampled.
    fn record_methods(&mut self, samples: &Samples, requests: &Sample) {
        let with_successes = requests
            .table
            .methods()
            .filter(|(name, rows)| ***name != *OTHER && rows.iter().any(Row::is_success))
            .map(|(name, _)| (&**name, false));
        let with_samples = samples
            .rows()
            .map(|(sample_key, _)| (&*sample_key.method, true));

        for (name, has_sample) in with_successes.chain(with_samples) {
            let has_capacity = self.methods.len() < KINDS_MAX || self.methods.contains_key(name);
            if has_capacity && !self.settings.ignores(name) {
                *self.methods.entry(name.to_owned()).or_default() |= has_sample;
            }
        }
    }

    /// Estimates how much of the control's traffic is affected by missing features.
    fn control_loss(&self) -> Option<ControlFeatureLoss> {
        let first = self.missing_in_control().next()?;
        let fractions = self.missing_in_control().filter_map(|missing_feature| {
            Some(missing_feature.control.mean()? * missing_feature.traffic_fraction.mean()?)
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
    fn missing_in_control(&self) -> impl Iterator<Item = MissingFeature> {
        self.kinds.iter().filter_map(|((method, status), kind)| {
            let (name, missing) = kind.recent.iter().find(|(_, missing)| {
                let Sides { canary, control } = missing.map(Tally::to_rate);
                control.is_worse(canary, CONTROL_MISSING_THRESHOLD)
            })?;
            Some(MissingFeature {
                method: method.clone(),
                status: status.number(),
                name: name.clone(),
                canary: missing.canary,
                control: missing.control,
                traffic_fraction: kind.traffic_fraction,
            })
        })
    }

    /// Returns every feature that was missing from a sample, strongest evidence first.
    fn ranked_features(&self) -> Vec<Feature<'_>> {
        let features = self.kinds.iter().flat_map(|((method, status), kind)| {
            kind.features.iter().map(|(name, count)| Feature {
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
        let counts = self.kinds.values().flat_map(|kind| kind.features.values());
        let strongest = counts
            .map(|count| count.test.evidence())
            .fold(0.0, f64::max);
        // Apply a Bonferroni correction, since each method of each service is another opportunity
        // for a false rollback.
        self.weight * strongest / (METHODS_MAX * context.rollout.canaries.len()) as f64
    }
}

/// Returns whether the step should wait for more samples of a feature.
fn may_be_missing(context: &Context<'_>, count: &Count) -> bool {
    // A bake must not pass while most canary samples lack the feature, even if there are too few
    // samples for statistical significance.
    let canary = count.step.canary.without_outlier();
    let is_mostly_missing = canary.total >= MISSING_MIN
        && count
            .step
            .threshold()
            .is_some_and(|threshold| canary.mean() > Some(threshold.max(0.5)));

    count.step.is_significantly_above_threshold()
        || (context.step.phase == Phase::Bake && is_mostly_missing)
}

impl Kind {
    fn new() -> Self {
        let mut never_missing = Count::default();
        never_missing.start_step();
        Self {
            pending: Sides::default(),
            never_missing_field: never_missing.clone(),
            never_missing,
            features: BTreeMap::new(),
            recent: BTreeMap::new(),
            traffic_fraction: Tally::default(),
        }
    }

    /// Adds the buffered samples to each feature's count, once both releases have some.
    fn compare_pending(&mut self, settings: &Settings) {
        let Sides { canary, control } = self.pending.as_ref().map(|samples| samples.rows().len());
        if canary == 0 || control == 0 {
            if canary.max(control) > PENDING_MAX {
                self.pending = Sides::default();
            }
            return;
        }

        let samples = std::mem::take(&mut self.pending);
        let rows = samples.canary.rows().chain(samples.control.rows());
        let missing_names: BTreeSet<_> = rows
            .flat_map(|(sample_key, _)| &sample_key.missing_features)
            .collect();
        for name in missing_names {
            if self.features.len() < FEATURES_MAX && !self.features.contains_key(name) {
                let earlier = if is_field(name) {
                    &self.never_missing_field
                } else {
                    &self.never_missing
                };
                self.features.insert(name.clone(), earlier.clone());
            }
        }

        // For body fields, only count samples whose body was inspected.
        let record = |feature_count: &mut Count, part: Part, name: Option<&String>| {
            let missing = samples.as_ref().map(|side| {
                let rows = side
                    .rows()
                    .filter(|(sample_key, _)| sample_key.has_fields || part == Part::Headers);
                tally_missing(rows, |sample_key| {
                    name.is_some_and(|name| sample_key.missing_features.contains(name))
                })
            });

            let totals = missing.as_ref().map(|side| side.all);
            if totals.map(Tally::mean).both().is_some() {
                feature_count.record(
                    settings.threshold,
                    missing.canary,
                    totals.control,
                    totals.map(|side| side.requests),
                );
            }
            totals
        };

        record(&mut self.never_missing, Part::Headers, None);
        record(&mut self.never_missing_field, Part::Body, None);
        for (name, feature_count) in &mut self.features {
            let part = if is_field(name) {
                Part::Body
            } else {
                Part::Headers
            };
            let totals = record(feature_count, part, Some(name));
            let recent = self.recent.entry(name.clone()).or_default();
            *recent = Sides::from_fn(|side| recent[side] * RECENT_DECAY + totals[side]);
        }
    }
}

impl StepTotals {
    fn record(&mut self, samples: &Samples, requests: &Sample) {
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
            let sums: Sums = requests.table.rows_for(method).iter().sum();
            self.bad_responses += missing.scaled_to(sums.requests as f64);
        }
    }
}

fn is_field(name: &str) -> bool {
    name.starts_with("field ")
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
