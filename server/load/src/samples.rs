//! Counts of sampled responses. Callers check each sample for the control's usual response
//! features, such as headers and fields, and report any that are missing.

use std::collections::BTreeMap;
use std::time::Duration;

use trimtab_proto::requests::{BUCKET_SETS, Outcome, Status, method};
use trimtab_proto::v1::ResponseSamples;
use trimtab_registry::name::InstanceId;

/// Maximum number of missing features per sample.
const MISSING_FEATURES_MAX: usize = 8;

/// Row count at which new rows start to omit the instance and bucket set.
const EXACT_ROWS_MAX: usize = 1_000;

/// Row count at which new rows are dropped.
const ROWS_MAX: usize = 2 * EXACT_ROWS_MAX;

/// How long a row is kept after its last sample. This is much longer than an analysis interval.
const ROW_LIFETIME: Duration = Duration::from_secs(60);

/// Maximum sample count per reported row, which keeps sums from overflowing.
const RESPONSES_MAX: u64 = u32::MAX as u64;

/// The attributes by which samples are grouped.
#[derive(Clone, Debug, Default, Eq, Ord, PartialEq, PartialOrd)]
pub struct SampleKey {
    /// The method that was called.
    pub method: String,
    /// The response status, which is always a success or redirect.
    pub status: Status,
    /// The bucket set (less than [`BUCKET_SETS`]), or `None` if the requests weren't sticky.
    pub set: Option<u8>,
    /// The instance that responded, if known.
    pub instance: Option<InstanceId>,
    /// Whether the body's fields were checked.
    pub has_fields: bool,
    /// Whether the body was compressed.
    pub is_compressed: bool,
    /// Expected features that were missing, such as `header etag`.
    pub missing_features: Vec<String>,
}

/// Sample counts by key.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct Samples(BTreeMap<SampleKey, u64>);

/// A replica's cumulative sample counts for one group.
#[derive(Debug, Default)]
pub struct SampleTotals(BTreeMap<SampleKey, RowTotal>);

#[derive(Debug, Default)]
struct RowTotal {
    responses: u64,
    last_sample_at: Duration,
}

// === impl SampleKey ===

impl SampleKey {
    fn is_valid(&self) -> bool {
        let features = &self.missing_features;
        let has_valid_features = features.len() <= MISSING_FEATURES_MAX
            && features.iter().all(|name| method::is_valid(name));
        let has_valid_status =
            matches!(self.status.outcome(), Outcome::Success | Outcome::Redirect);
        has_valid_features && has_valid_status && method::is_valid(&self.method)
    }
}

// === impl Samples ===

impl Samples {
    /// Decodes samples, skipping invalid ones.
    pub fn from_messages(messages: &[ResponseSamples]) -> Samples {
        let mut samples = Samples::default();
        for message in messages {
            let set = message.bucket_set.and_then(|set| u8::try_from(set).ok());
            let sample_key = SampleKey {
                method: message.method.clone(),
                status: Status::from_number(message.status),
                set: set.filter(|set| *set < BUCKET_SETS),
                instance: InstanceId::parse(&message.instance_id).ok(),
                has_fields: message.has_fields,
                is_compressed: message.is_compressed,
                missing_features: message.missing_features.clone(),
            };
            samples.add(sample_key, message.responses);
        }
        samples
    }

    /// Adds `responses` samples under a key.
    ///
    /// The key is ignored if it has too many missing features, a name that's unsafe to print, or a
    /// status other than a success or redirect.
    pub fn add(&mut self, sample_key: SampleKey, responses: u64) {
        if sample_key.is_valid() && responses > 0 {
            *self.0.entry(sample_key).or_default() += responses.min(RESPONSES_MAX);
        }
    }

    /// Adds all samples from `other`.
    pub fn merge(&mut self, other: &Samples) {
        for (sample_key, responses) in other.rows() {
            self.add(sample_key.clone(), responses);
        }
    }

    /// Subtracts an earlier total. A row whose count decreased was reset, and is left unchanged.
    pub fn subtract(&mut self, earlier: &Samples) {
        self.0.retain(|sample_key, responses| {
            let before = earlier.0.get(sample_key).copied().unwrap_or(0);
            *responses = responses.checked_sub(before).unwrap_or(*responses);
            *responses > 0
        });
    }

    /// Returns each key and its count, ordered by method and status.
    pub fn rows(&self) -> impl ExactSizeIterator<Item = (&SampleKey, u64)> + Clone {
        self.0
            .iter()
            .map(|(sample_key, responses)| (sample_key, *responses))
    }
}

// === impl SampleTotals ===

impl SampleTotals {
    /// Adds the samples from a report received at `now`, a monotonic time.
    pub fn add(&mut self, now: Duration, report: &Samples) {
        for (sample_key, responses) in report.rows() {
            let mut sample_key = sample_key.clone();
            if self.0.len() >= EXACT_ROWS_MAX && !self.0.contains_key(&sample_key) {
                sample_key.instance = None;
                sample_key.set = None;
            }
            if self.0.len() < ROWS_MAX || self.0.contains_key(&sample_key) {
                let total = self.0.entry(sample_key).or_default();
                total.responses = total.responses.saturating_add(responses);
                total.last_sample_at = now;
            }
        }
    }

    /// Removes rows that have no recent samples.
    pub fn expire(&mut self, now: Duration) {
        self.0
            .retain(|_, total| now < total.last_sample_at + ROW_LIFETIME);
    }

    /// Encodes the totals for a poll response.
    pub fn to_messages(&self) -> Vec<ResponseSamples> {
        let messages = self.0.iter().map(|(sample_key, total)| ResponseSamples {
            method: sample_key.method.clone(),
            status: sample_key.status.number(),
            bucket_set: sample_key.set.map(u32::from),
            instance_id: sample_key
                .instance
                .as_ref()
                .map_or_else(String::new, InstanceId::to_string),
            has_fields: sample_key.has_fields,
            is_compressed: sample_key.is_compressed,
            missing_features: sample_key.missing_features.clone(),
            responses: total.responses,
        });
        messages.collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn samples_missing(name: &str) -> Samples {
        Samples::from_messages(&[ResponseSamples {
            method: "GET /".to_owned(),
            missing_features: vec![name.to_owned()],
            responses: 1,
            ..ResponseSamples::default()
        }])
    }

    #[test]
    fn rows_are_bounded_and_expire() {
        let mut totals = SampleTotals::default();
        for number in 0..100_000 {
            totals.add(
                Duration::ZERO,
                &samples_missing(&format!("field a{number}")),
            );
        }
        assert_eq!(totals.to_messages().len(), 2 * EXACT_ROWS_MAX);
        totals.expire(ROW_LIFETIME);
        assert_eq!(totals.to_messages(), []);
    }

    #[test]
    fn unprintable_feature_names_are_dropped() {
        assert_eq!(samples_missing("field a").rows().len(), 1);
        assert_eq!(samples_missing("field \u{1b}[2J").rows().len(), 0);
    }
}
