//! Chooses the responses whose traits are read, and compares them with the usual ones.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use super::{FIELD, Features, is_body_feature};

/// The most pairs of a method and a status. Further ones are not sampled.
const KINDS_MAX: usize = 256;

/// The most traits that are followed in one [`Profile`], and the most that one sample reports.
const NAMES_MAX: usize = 64;
const MISSING_MAX: usize = 8;

/// The control must have had so many samples before anything is compared.
const SAMPLES_MIN: u32 = 5;

/// Only so many samples of the control are learned. If the control breaks later, its errors must
/// not become the usual responses, because a healthy canary would lack their traits.
const BASELINE_SAMPLES: u32 = 32;

/// A trait is usual if this share of the control's samples has it.
const EXPECTED_RATIO: f64 = 0.9;

/// How many empty lists in a row a release may return while the other release returns items. An
/// identical release reaches this streak in at most 1 of 1,000 samples.
const EMPTY_STREAK_MAX: u32 = 10;

/// The rate of calls is an average over half of this time or more.
const RATE_WINDOW: Duration = Duration::from_secs(60);

/// The samples of one service, during one rollout.
#[derive(Debug, Default)]
pub struct Sampler(BTreeMap<u16, BTreeMap<String, Kind>>);

/// The result for one sample.
#[derive(Debug, Default, Eq, PartialEq)]
pub struct Comparison {
    /// The usual traits that it lacks: the first 8 by name.
    pub missing: Vec<String>,
    /// Whether any fields could be compared.
    pub has_fields: bool,
    /// Whether the headers say that the body is compressed.
    pub is_compressed: bool,
}

/// The responses with one method and status.
#[derive(Debug)]
struct Kind {
    /// The number of recent calls and the time since which they count. The control comes first,
    /// and then the canary.
    requests: [(f64, Instant); 2],
    headers: Profile,
    /// Learned only from bodies that were read, because some callers ask for compression.
    bodies: Profile,
    /// Learned only from non-empty lists, because an empty one says nothing about its items.
    items: Profile,
    /// The control's recent lists, then the canary's.
    lists: [Lists; 2],
}

/// Tracks whether one release has stopped returning list items.
#[derive(Debug, Default)]
struct Lists {
    /// Whether the latest sample had items. Cleared once it has counted against the other release.
    had_items: bool,
    empty_streak: u32,
}

/// What was learned from some of the control's samples.
#[derive(Debug, Default)]
struct Profile {
    samples: u32,
    /// The share of the control's samples that have each trait.
    shares: BTreeMap<String, f64>,
}

impl Sampler {
    /// Counts a response, and decides whether it is a sample. `random` is from 0 to 1.
    ///
    /// Each release gets about one sample a second for each method and status. All responses have
    /// the same chance. Taking the first one of each second would favour the first call of a burst
    /// in a release with many calls, but not in one with few.
    pub fn wants(
        &mut self,
        (method, status): (&str, u16),
        is_canary: bool,
        now: Instant,
        random: f64,
    ) -> bool {
        let has_capacity = self.0.values().map(BTreeMap::len).sum::<usize>() < KINDS_MAX;
        let kinds = self.0.entry(status).or_default();
        if has_capacity && !kinds.contains_key(method) {
            let new = Kind {
                requests: [(0.0, now); 2],
                headers: Profile::default(),
                bodies: Profile::default(),
                items: Profile::default(),
                lists: Default::default(),
            };
            kinds.insert(method.to_owned(), new);
        }
        let Some(kind) = kinds.get_mut(method) else {
            return false;
        };

        let (requests, since) = &mut kind.requests[usize::from(is_canary)];
        let mut elapsed = now.saturating_duration_since(*since);
        // Halving both the count and its time keeps the rate, and makes old calls count less.
        if elapsed >= RATE_WINDOW {
            elapsed /= 2;
            *requests /= 2.0;
            *since += elapsed;
        }
        *requests += 1.0;

        // The chance is (seconds + 1) / calls, which gives about one sample a second.
        random * *requests < elapsed.as_secs_f64() + 1.0
    }

    /// Compares a sample with the control's earlier ones. `None` if those are too few.
    ///
    /// A sample of the control is compared too, before it is learned. So both releases lack an
    /// optional trait equally often.
    pub fn compare(
        &mut self,
        (method, status): (&str, u16),
        is_canary: bool,
        features: &Features,
    ) -> Option<Comparison> {
        let kind = self.0.get_mut(&status)?.get_mut(method)?;
        let expects_items = kind.track_lists(is_canary, features);
        let comparison =
            (kind.headers.samples >= SAMPLES_MIN).then(|| kind.compare(features, expects_items));
        if !is_canary {
            kind.learn(features);
        }
        comparison
    }
}

impl Kind {
    /// Records whether a sample has list items, and returns whether it should have their fields.
    ///
    /// Each caller decides this for itself, since some get far more empty lists than others.
    fn track_lists(&mut self, is_canary: bool, features: &Features) -> bool {
        let [control, canary] = &mut self.lists;
        let (own, other) = if is_canary {
            (canary, control)
        } else {
            (control, canary)
        };

        own.had_items = features.has_items;
        if features.has_items {
            own.empty_streak = 0;
        } else if features.knows_fields && std::mem::take(&mut other.had_items) {
            own.empty_streak += 1;
        }
        features.has_items || own.empty_streak >= EMPTY_STREAK_MAX
    }

    fn compare(&self, features: &Features, expects_items: bool) -> Comparison {
        let items = self.items.expected().filter(|_| expects_items);
        let expected = self
            .headers
            .expected()
            .chain(self.bodies.expected())
            .chain(items);
        let missing: BTreeSet<_> = expected.filter(|name| features.lacks(name)).collect();

        let mut in_body = self.bodies.expected().chain(self.items.expected());
        Comparison {
            missing: missing.into_iter().take(MISSING_MAX).cloned().collect(),
            is_compressed: features.is_compressed,
            has_fields: features.knows_fields && in_body.any(|name| name.starts_with(FIELD)),
        }
    }

    fn learn(&mut self, features: &Features) {
        self.headers.learn(features, |name| !is_body_feature(name));
        if features.was_read {
            self.bodies.learn(features, is_body_feature);
        }

        // A control that breaks later may send its errors as a list, so items are only learned
        // from the first bodies too.
        if features.has_items && self.bodies.samples < BASELINE_SAMPLES {
            self.items.learn(features, is_body_feature);
        }
    }
}

impl Profile {
    fn expected(&self) -> impl Iterator<Item = &String> {
        self.shares
            .iter()
            .filter(|(_, share)| **share >= EXPECTED_RATIO && self.samples >= SAMPLES_MIN)
            .map(|(name, _)| name)
    }

    /// Updates the shares of the traits with a sample of the control. A trait that most samples
    /// lack is forgotten. Otherwise names that are data, such as ids, would use up the room for
    /// traits.
    fn learn(&mut self, features: &Features, should_learn: fn(&str) -> bool) {
        if self.samples == BASELINE_SAMPLES {
            return;
        }
        self.samples += 1;

        let weight = 1.0 / f64::from(self.samples);
        self.shares.retain(|name, share| {
            let has = features.names.contains(name);
            *share += weight * (f64::from(has) - *share);
            has || *share >= 0.5
        });

        for name in features.names.iter().filter(|name| should_learn(name)) {
            if self.shares.len() < NAMES_MAX && !self.shares.contains_key(name) {
                self.shares.insert(name.clone(), weight);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use rand::rngs::SmallRng;
    use rand::{RngExt as _, SeedableRng as _};

    use super::*;
    use crate::response_features::Reader;

    const KIND: (&str, u16) = ("GET /", 200);

    #[test]
    fn each_call_of_a_burst_has_the_same_chance() {
        let (mut sampler, mut random) = (Sampler::default(), SmallRng::seed_from_u64(1));
        let (start, mut samples) = (Instant::now(), [0_u32; 10]);
        for second in 0..2_000 {
            for count in &mut samples {
                let now = start + Duration::from_secs(second);
                *count += u32::from(sampler.wants(KIND, false, now, random.random()));
            }
        }
        let is_a_tenth = |count: &u32| (150..250).contains(count);
        assert!(samples.iter().all(is_a_tenth), "{samples:?}");
    }

    /// Alternates between the releases, which each cycle through their bodies. Returns everything
    /// that the canary was reported to lack.
    fn missing_fields(control: &[&str], canary: &[&str]) -> Vec<String> {
        let json = http::HeaderValue::from_static("application/json");
        let headers = http::HeaderMap::from_iter([(http::header::CONTENT_TYPE, json)]);
        let read = |body: &&str| {
            let mut reader = Reader::new(&headers, true);
            reader.add(&body.as_bytes());
            reader.end();
            reader.features()
        };

        let mut sampler = Sampler::default();
        sampler.wants(KIND, false, Instant::now(), 0.0);
        let mut missing = BTreeSet::new();
        for (control, canary) in control.iter().cycle().zip(canary.iter().cycle()).take(100) {
            sampler.compare(KIND, false, &read(control));
            missing.extend(
                sampler
                    .compare(KIND, true, &read(canary))
                    .unwrap_or_default()
                    .missing,
            );
        }
        missing.into_iter().collect()
    }

    #[test]
    fn empty_lists_neither_hide_nor_lose_the_fields_of_items() {
        let empty = r#"{"items": []}"#;
        let control = [empty, r#"{"items": [ {"price": 1} ]}"#];
        let renamed = [empty, r#"{"items": [ {"cost": 1} ]}"#];

        assert_eq!(missing_fields(&control, &control), [""; 0]);
        assert_eq!(missing_fields(&control, &renamed), ["field price"]);
        assert_eq!(missing_fields(&control, &[empty]), ["field price"]);
        assert_eq!(
            missing_fields(&control, &["[]", control[1]]),
            ["field items"]
        );
    }

    #[test]
    fn release_may_stop_sending_lists_of_errors() {
        let success = r#"{"data": 1}"#;
        let error = r#"{"errors": [{"message": "no"}]}"#;
        assert_eq!(missing_fields(&[success, error], &[success]), [""; 0]);
    }

    #[test]
    fn random_names_are_not_reported_and_take_no_room() {
        let (mut sampler, now) = (Sampler::default(), Instant::now());
        sampler.wants(KIND, false, now, 0.0);
        let features = |names: Vec<String>| Features {
            names,
            ..Features::default()
        };
        for sample in 0..1_000 {
            let random = (0..100).map(|index| format!("header {sample}-{index}"));
            let names = ["header etag".to_owned()].into_iter().chain(random);
            sampler.compare(KIND, false, &features(names.collect()));
            sampler.wants((&format!("GET /{sample}"), 200), false, now, 0.0);
        }
        let compared = sampler.compare(KIND, true, &features(Vec::new()));
        assert_eq!(compared.unwrap().missing, ["header etag"]);
        assert_eq!(sampler.0[&200].len(), KINDS_MAX);
        assert_eq!(sampler.0[&200][KIND.0].headers.shares.len(), NAMES_MAX);
    }
}
