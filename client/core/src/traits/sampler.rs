//! Chooses the responses whose traits are read, and compares them with the usual ones.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use super::{FIELD, Traits, is_body_trait};

/// The most pairs of a method and a status. Further ones are not sampled.
const KINDS_MAX: usize = 256;

/// The most traits that are followed for each such pair, and the most that one sample reports.
const NAMES_MAX: usize = 64;
const LOST_MAX: usize = 8;

/// The control must have had so many samples before anything is compared.
const SAMPLES_MIN: u32 = 5;

/// Only so many samples of the control are learned. If the control breaks later, its errors must
/// not become the usual responses, because a healthy canary would lack their traits.
const SAMPLES_LEARNED: u32 = 32;

/// A trait is usual if this share of the control's samples has it.
const USUAL: f64 = 0.9;

/// The rate of calls is an average over half of this time or more.
const RATE_WINDOW: Duration = Duration::from_secs(60);

/// The samples of one service, during one rollout.
#[derive(Debug, Default)]
pub struct Sampler(BTreeMap<u16, BTreeMap<String, Kind>>);

/// The result for one sample.
#[derive(Debug, Default, Eq, PartialEq)]
pub struct Comparison {
    /// The usual traits that it lacks: the first 8 by name.
    pub lost: Vec<String>,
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
    calls: [(f64, Instant); 2],
    /// The number of learned samples of the control: first all of them, then those whose body was
    /// read.
    samples: [u32; 2],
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
        let has_room = self.0.values().map(BTreeMap::len).sum::<usize>() < KINDS_MAX;
        let kinds = self.0.entry(status).or_default();
        if has_room && !kinds.contains_key(method) {
            let new = Kind {
                calls: [(0.0, now); 2],
                samples: [0; 2],
                shares: BTreeMap::new(),
            };
            kinds.insert(method.to_owned(), new);
        }
        let Some(kind) = kinds.get_mut(method) else {
            return false;
        };

        let (calls, since) = &mut kind.calls[usize::from(is_canary)];
        let mut elapsed = now.saturating_duration_since(*since);
        // Halving both the count and its time keeps the rate, and makes old calls count less.
        if elapsed >= RATE_WINDOW {
            elapsed /= 2;
            *calls /= 2.0;
            *since += elapsed;
        }
        *calls += 1.0;

        // The chance is (seconds + 1) / calls, which gives about one sample a second.
        random * *calls < elapsed.as_secs_f64() + 1.0
    }

    /// Compares a sample with the control's earlier ones. `None` if those are too few.
    ///
    /// A sample of the control is compared too, before it is learned. So both releases lack an
    /// optional trait equally often.
    pub fn compare(
        &mut self,
        (method, status): (&str, u16),
        is_canary: bool,
        traits: &Traits,
    ) -> Option<Comparison> {
        let kind = self.0.get_mut(&status)?.get_mut(method)?;
        let comparison = (kind.samples[0] >= SAMPLES_MIN).then(|| kind.compare(traits));
        if !is_canary {
            kind.learn(traits);
        }
        comparison
    }
}

impl Kind {
    fn compare(&self, traits: &Traits) -> Comparison {
        let is_learned = |name: &str| self.samples[usize::from(is_body_trait(name))] >= SAMPLES_MIN;
        let mut usual = self
            .shares
            .iter()
            .filter(|(name, share)| **share >= USUAL && is_learned(name))
            .map(|(name, _)| name);

        let lost = usual.clone().filter(|name| traits.lacks(name));
        Comparison {
            lost: lost.take(LOST_MAX).cloned().collect(),
            is_compressed: traits.is_compressed,
            has_fields: traits.knows_fields && usual.any(|name| name.starts_with(FIELD)),
        }
    }

    /// Updates the shares of the traits with a sample of the control. A trait that most samples
    /// lack is forgotten. Otherwise names that are data, such as ids, would use up the room for
    /// traits.
    fn learn(&mut self, traits: &Traits) {
        // The bodies are counted apart, because only some callers ask for compression.
        let [headers, bodies] = self.samples.map(|samples| samples < SAMPLES_LEARNED);
        let learns = [headers, bodies && traits.was_read];
        for (samples, learns) in self.samples.iter_mut().zip(learns) {
            *samples += u32::from(learns);
        }

        let learns = |name: &str| learns[usize::from(is_body_trait(name))];
        let weight = |name: &str| 1.0 / f64::from(self.samples[usize::from(is_body_trait(name))]);
        self.shares.retain(|name, share| {
            if !learns(name) {
                return true;
            }
            let has = traits.names.contains(name);
            *share += weight(name) * (f64::from(has) - *share);
            has || *share >= 0.5
        });

        for name in traits.names.iter().filter(|name| learns(name)) {
            if self.shares.len() < NAMES_MAX && !self.shares.contains_key(name) {
                self.shares.insert(name.clone(), weight(name));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use rand::rngs::SmallRng;
    use rand::{RngExt as _, SeedableRng as _};

    use super::*;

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

    #[test]
    fn random_names_are_not_reported_and_take_no_room() {
        let (mut sampler, now) = (Sampler::default(), Instant::now());
        sampler.wants(KIND, false, now, 0.0);
        let traits = |names: Vec<String>| Traits {
            names,
            ..Traits::default()
        };
        for sample in 0..1_000 {
            let random = (0..100).map(|index| format!("header {sample}-{index}"));
            let names = ["header etag".to_owned()].into_iter().chain(random);
            sampler.compare(KIND, false, &traits(names.collect()));
            sampler.wants((&format!("GET /{sample}"), 200), false, now, 0.0);
        }
        let compared = sampler.compare(KIND, true, &traits(Vec::new()));
        assert_eq!(compared.unwrap().lost, ["header etag"]);
        assert_eq!(sampler.0[&200].len(), KINDS_MAX);
        assert_eq!(sampler.0[&200][KIND.0].shares.len(), NAMES_MAX);
    }
}
