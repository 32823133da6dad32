//! Chooses which responses to sample, and compares their features with the control's baseline.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use super::{FIELD_PREFIX, Features, is_body_feature};

/// Maximum `(method, status)` pairs to track. Additional pairs aren't sampled.
const KINDS_MAX: usize = 256;

/// Limits on the features tracked per [`Baseline`] and reported missing per sample.
const FEATURES_MAX: usize = 64;
const MISSING_MAX: usize = 8;

/// Control samples required before comparisons start.
const SAMPLES_MIN: u32 = 5;

/// How many control samples the baseline learns from before it's frozen.
///
/// If it kept learning and the control broke later, the control's error responses would become the
/// baseline, and a healthy canary would appear to be missing features.
const BASELINE_SAMPLES: u32 = 32;

/// Fraction of control samples that must include a feature for it to be expected.
const EXPECTED_RATIO: f64 = 0.9;

/// The number of consecutive empty lists at which a release is reported as missing the list items'
/// fields.
///
/// An empty list only counts while the other release is returning items. If the releases are
/// identical, a streak this long occurs by chance in at most 1 of 1,000 samples.
const EMPTY_STREAK_MAX: u32 = 10;

/// Request rates are averaged over a window that is halved whenever it reaches this length.
const RATE_WINDOW: Duration = Duration::from_secs(60);

/// Samples a service's responses for the duration of one rollout.
#[derive(Debug, Default)]
pub struct Sampler {
    /// Keyed by HTTP status, then by method.
    kinds: BTreeMap<u16, BTreeMap<String, ResponseKind>>,
}

/// The side of a rollout that a response came from.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Release {
    /// Any group other than the canary.
    Control,
    /// The group being rolled out.
    Canary,
}

/// The result of comparing a sample with the baseline.
#[derive(Debug, Default, Eq, PartialEq)]
pub struct Comparison {
    /// Expected features that the sample lacks, sorted by name and limited to 8.
    pub missing: Vec<String>,
    /// Whether any fields could be compared.
    pub has_fields: bool,
    /// Whether the headers say that the body is compressed.
    pub is_compressed: bool,
}

/// Sampling state for one `(method, status)` pair.
#[derive(Debug)]
struct ResponseKind {
    control: ReleaseStats,
    canary: ReleaseStats,
    headers: Baseline,
    /// The baseline for body features. It only learns from bodies that could be read, which
    /// excludes compressed ones.
    bodies: Baseline,
    /// The baseline for the fields of list items. It only learns from non-empty lists.
    items: Baseline,
}

/// One release's recent responses of one kind.
#[derive(Debug)]
struct ReleaseStats {
    /// The number of responses since `window_start`.
    responses: f64,
    window_start: Instant,
    /// Whether this release's latest sample had list items and hasn't been paired yet.
    ///
    /// `track_lists` pairs such a sample with the other release's next empty list, and adds one to
    /// that release's `empty_streak`. It then clears this flag so that the sample counts only once.
    had_items: bool,
    empty_streak: u32,
}

/// Feature frequencies learned from the control's samples.
#[derive(Debug, Default)]
struct Baseline {
    samples: u32,
    /// Fraction of samples that included each feature.
    frequencies: BTreeMap<String, f64>,
}

impl Sampler {
    /// Counts a response and returns `true` if it should be sampled. `random` must be from 0 to 1.
    ///
    /// The target is about one sample per second for each release, method and status, with every
    /// response equally likely. Taking the first response in each second would instead bias the
    /// busier release's samples toward the start of bursts.
    pub fn should_sample(
        &mut self,
        (method, status): (&str, u16),
        release: Release,
        now: Instant,
        random: f64,
    ) -> bool {
        let has_capacity = self.kinds.values().map(BTreeMap::len).sum::<usize>() < KINDS_MAX;
        let kinds = self.kinds.entry(status).or_default();
        if has_capacity && !kinds.contains_key(method) {
            kinds.insert(method.to_owned(), ResponseKind::new(now));
        }
        let Some(kind) = kinds.get_mut(method) else {
            return false;
        };

        let stats = match release {
            Release::Control => &mut kind.control,
            Release::Canary => &mut kind.canary,
        };
        let window = stats.record_response(now);

        // A probability of (seconds + 1) / responses yields about one sample per second.
        random * stats.responses < window.as_secs_f64() + 1.0
    }

    /// Compares a sample with the baseline, or returns `None` if there are too few control samples.
    ///
    /// A control sample is compared just like a canary sample, and only then added to the baseline.
    /// An optional feature is therefore reported missing equally often for both releases.
    pub fn compare(
        &mut self,
        (method, status): (&str, u16),
        release: Release,
        features: &Features,
    ) -> Option<Comparison> {
        let kind = self.kinds.get_mut(&status)?.get_mut(method)?;
        let expects_items = kind.track_lists(release, features);
        let comparison =
            (kind.headers.samples >= SAMPLES_MIN).then(|| kind.compare(features, expects_items));
        if release == Release::Control {
            kind.learn(features);
        }
        comparison
    }
}

impl ResponseKind {
    fn new(now: Instant) -> Self {
        Self {
            control: ReleaseStats::new(now),
            canary: ReleaseStats::new(now),
            headers: Baseline::default(),
            bodies: Baseline::default(),
            items: Baseline::default(),
        }
    }

    /// Records whether a sample has list items, and returns `true` if it should be checked for the
    /// fields that list items normally have.
    ///
    /// An empty list is exempt until its release's streak reaches [`EMPTY_STREAK_MAX`]. Each
    /// calling process tracks its own streaks, since some get far more empty lists than others.
    fn track_lists(&mut self, release: Release, features: &Features) -> bool {
        let (stats, other_stats) = match release {
            Release::Control => (&mut self.control, &mut self.canary),
            Release::Canary => (&mut self.canary, &mut self.control),
        };

        stats.had_items = features.has_items;
        if features.has_items {
            stats.empty_streak = 0;
        } else if features.knows_fields && other_stats.had_items {
            other_stats.had_items = false;
            stats.empty_streak += 1;
        }
        features.has_items || stats.empty_streak >= EMPTY_STREAK_MAX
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
            has_fields: features.knows_fields && in_body.any(|name| name.starts_with(FIELD_PREFIX)),
        }
    }

    fn learn(&mut self, features: &Features) {
        self.headers.learn(features, |name| !is_body_feature(name));
        if features.was_read {
            self.bodies.learn(features, is_body_feature);
        }

        // Freeze the item baseline along with the body baseline, in case the control breaks later
        // and starts returning lists of errors.
        if features.has_items && self.bodies.samples < BASELINE_SAMPLES {
            self.items.learn(features, is_body_feature);
        }
    }
}

impl ReleaseStats {
    fn new(now: Instant) -> Self {
        Self {
            responses: 0.0,
            window_start: now,
            had_items: false,
            empty_streak: 0,
        }
    }

    /// Counts a response and returns the length of the window.
    fn record_response(&mut self, now: Instant) -> Duration {
        let mut window = now.saturating_duration_since(self.window_start);
        // Halving both the count and the window preserves the rate while discounting older
        // responses.
        if window >= RATE_WINDOW {
            window /= 2;
            self.responses /= 2.0;
            self.window_start += window;
        }

        self.responses += 1.0;
        window
    }
}

impl Baseline {
    fn expected(&self) -> impl Iterator<Item = &String> {
        self.frequencies
            .iter()
            .filter(|(_, frequency)| **frequency >= EXPECTED_RATIO && self.samples >= SAMPLES_MIN)
            .map(|(name, _)| name)
    }

    /// Updates feature frequencies from a control sample.
    ///
    /// Features missing from most samples are evicted, so that one-off names such as IDs can't fill
    /// the table.
    fn learn(&mut self, features: &Features, should_learn: fn(&str) -> bool) {
        if self.samples == BASELINE_SAMPLES {
            return;
        }
        self.samples += 1;

        let weight = 1.0 / f64::from(self.samples);
        self.frequencies.retain(|name, frequency| {
            let is_present = features.names.contains(name);
            *frequency += weight * (f64::from(is_present) - *frequency);
            is_present || *frequency >= 0.5
        });

        for name in features.names.iter().filter(|name| should_learn(name)) {
            if self.frequencies.len() < FEATURES_MAX && !self.frequencies.contains_key(name) {
                self.frequencies.insert(name.clone(), weight);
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
    fn requests_in_a_burst_are_sampled_uniformly() {
        let (mut sampler, mut random) = (Sampler::default(), SmallRng::seed_from_u64(1));
        let (start, mut samples) = (Instant::now(), [0_u32; 10]);
        for second in 0..2_000 {
            for count in &mut samples {
                let now = start + Duration::from_secs(second);
                *count +=
                    u32::from(sampler.should_sample(KIND, Release::Control, now, random.random()));
            }
        }
        let is_a_tenth = |count: &u32| (150..250).contains(count);
        assert!(samples.iter().all(is_a_tenth), "{samples:?}");
    }

    /// Alternates control and canary samples, cycling through the given bodies, and returns every
    /// feature reported missing from the canary.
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
        sampler.should_sample(KIND, Release::Control, Instant::now(), 0.0);
        let mut missing = BTreeSet::new();
        for (control, canary) in control.iter().cycle().zip(canary.iter().cycle()).take(100) {
            sampler.compare(KIND, Release::Control, &read(control));
            missing.extend(
                sampler
                    .compare(KIND, Release::Canary, &read(canary))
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
        sampler.should_sample(KIND, Release::Control, now, 0.0);
        let features = |names: Vec<String>| Features {
            names,
            ..Features::default()
        };
        for sample in 0..1_000 {
            let random = (0..100).map(|index| format!("header {sample}-{index}"));
            let names = ["header etag".to_owned()].into_iter().chain(random);
            sampler.compare(KIND, Release::Control, &features(names.collect()));
            sampler.should_sample((&format!("GET /{sample}"), 200), Release::Control, now, 0.0);
        }
        let compared = sampler.compare(KIND, Release::Canary, &features(Vec::new()));
        assert_eq!(compared.unwrap().missing, ["header etag"]);
        assert_eq!(sampler.kinds[&200].len(), KINDS_MAX);
        assert_eq!(
            sampler.kinds[&200][KIND.0].headers.frequencies.len(),
            FEATURES_MAX
        );
    }
}
