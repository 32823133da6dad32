//! The samples of responses, which callers have compared with the usual ones of the control.

use std::collections::BTreeMap;
use std::time::Duration;

use trimtab_proto::requests::{BUCKET_SETS, Outcome, Status, method};
use trimtab_proto::v1::ResponseSamples;
use trimtab_registry::name::InstanceId;

/// The most lost traits of one sample.
const MISSING_FEATURES_MAX: usize = 8;

/// With so many rows, a new one names no instance and no set. With twice as many, it is dropped.
const EXACT_ROWS_MAX: usize = 1_000;

/// A row without new samples is removed after this time, which is far longer than an interval of a
/// rollout.
const ROW_LIFETIME: Duration = Duration::from_secs(60);

/// The most samples that one row of a message counts. So no sum overflows.
const RESPONSES_MAX: u64 = u32::MAX as u64;

/// What some samples have in common.
#[derive(Clone, Debug, Default, Eq, Ord, PartialEq, PartialOrd)]
pub struct SampleKey {
    /// The name of the samples' method.
    pub method: String,
    /// A success or a redirect.
    pub status: Status,
    /// The set of the calls' bucket, below [`BUCKET_SETS`]. `None` if the calls are not sticky.
    pub set: Option<u8>,
    /// The instance that answered, if that is known.
    pub instance: Option<InstanceId>,
    /// Whether the fields of the responses were compared.
    pub has_fields: bool,
    /// Whether the bodies of the responses were compressed.
    pub is_compressed: bool,
    /// The usual traits that the responses lack, such as `header etag`.
    pub missing_features: Vec<String>,
}

/// The number of samples of each kind.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct Samples(BTreeMap<SampleKey, u64>);

/// The samples of one group at one replica.
#[derive(Debug, Default)]
pub struct SampleTotals(BTreeMap<SampleKey, RowTotal>);

#[derive(Debug, Default)]
struct RowTotal {
    responses: u64,
    last_sample_at: Duration,
}

// === impl Samples ===

impl Samples {
    /// Reads samples. Invalid ones are left out.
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

    /// Adds samples, unless they have a name that is not safe to print, or are no success.
    pub fn add(&mut self, sample_key: SampleKey, responses: u64) {
        if sample_key.missing_features.len() <= MISSING_FEATURES_MAX
            && method::is_valid(&sample_key.method)
            && sample_key
                .missing_features
                .iter()
                .all(|name| method::is_valid(name))
            && matches!(
                sample_key.status.outcome(),
                Outcome::Success | Outcome::Redirect
            )
            && responses > 0
        {
            *self.0.entry(sample_key).or_default() += responses.min(RESPONSES_MAX);
        }
    }

    /// Adds all samples of another period.
    pub fn merge(&mut self, other: &Samples) {
        for (sample_key, responses) in other.rows() {
            self.add(sample_key.clone(), responses);
        }
    }

    /// Subtracts the samples of an earlier total. A row with fewer samples than before has begun
    /// again at 0, so it is kept as it is.
    pub fn subtract(&mut self, earlier: &Samples) {
        self.0.retain(|sample_key, responses| {
            let before = earlier.0.get(sample_key).copied().unwrap_or(0);
            *responses = responses.checked_sub(before).unwrap_or(*responses);
            *responses > 0
        });
    }

    /// Each kind of sample with its number, by method and status.
    pub fn rows(&self) -> impl ExactSizeIterator<Item = (&SampleKey, u64)> + Clone {
        self.0
            .iter()
            .map(|(sample_key, responses)| (sample_key, *responses))
    }
}

// === impl SampleTotals ===

impl SampleTotals {
    /// Adds the samples of a report that has arrived now.
    pub fn add(&mut self, now: Duration, report: &Samples) {
        for (sample_key, responses) in report.rows() {
            let mut sample_key = sample_key.clone();
            if self.0.len() >= EXACT_ROWS_MAX && !self.0.contains_key(&sample_key) {
                sample_key.instance = None;
                sample_key.set = None;
            }
            if self.0.len() < 2 * EXACT_ROWS_MAX || self.0.contains_key(&sample_key) {
                let total = self.0.entry(sample_key).or_default();
                total.responses = total.responses.saturating_add(responses);
                total.last_sample_at = now;
            }
        }
    }

    /// Removes the rows without recent samples.
    pub fn expire(&mut self, now: Duration) {
        self.0
            .retain(|_, total| now < total.last_sample_at + ROW_LIFETIME);
    }

    /// Converts the totals into messages for another replica.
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
    fn random_names_take_bounded_memory_for_a_minute() {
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
    fn name_that_is_not_safe_to_print_is_left_out() {
        assert_eq!(samples_missing("field a").rows().len(), 1);
        assert_eq!(samples_missing("field \u{1b}[2J").rows().len(), 0);
    }
}
