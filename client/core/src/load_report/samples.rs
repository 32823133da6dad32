//! Samples a service's responses during a rollout.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Instant;

use http::response;

use crate::response_features::{Comparison, Reader, Release, Sampler};

/// Sampling state shared by all of a service's groups.
#[derive(Debug, Default)]
pub(super) struct Sampling {
    /// Mirrors `rollout.is_some()`, so that requests can skip the lock outside of rollouts.
    is_enabled: AtomicBool,
    rollout: Mutex<Option<Rollout>>,
}

#[derive(Debug)]
struct Rollout {
    canary: Arc<str>,
    reads_bodies: bool,
    sampler: Sampler,
}

/// A sampled response that is still being received.
#[derive(Debug)]
pub(super) struct Sample {
    pub(super) method: String,
    pub(super) reader: Reader,
    status: u16,
    release: Release,
}

impl Sampling {
    /// Starts or stops sampling. Changing the canary resets the sampler, since the control changes
    /// too.
    pub(super) fn set_canary(&self, canary: Option<&Arc<str>>, reads_bodies: bool) {
        let mut rollout = self.rollout();
        if rollout.as_ref().map(|rollout| &rollout.canary) != canary {
            *rollout = canary.map(|canary| Rollout {
                canary: Arc::clone(canary),
                reads_bodies,
                sampler: Sampler::default(),
            });
        }
        self.is_enabled.store(canary.is_some(), Ordering::Relaxed);
    }

    pub(super) fn is_enabled(&self) -> bool {
        self.is_enabled.load(Ordering::Relaxed)
    }

    /// Decides whether to sample a response, and returns the new sample if so.
    pub(super) fn start_sample(
        &self,
        group: &str,
        method: &str,
        head: &response::Parts,
        now: Instant,
        random: f64,
    ) -> Option<Sample> {
        let status = head.status.as_u16();
        let mut guard = self.rollout();
        let rollout = guard.as_mut()?;
        if !(200..400).contains(&status) {
            return None;
        }

        let release = if *rollout.canary == *group {
            Release::Canary
        } else {
            Release::Control
        };
        let is_wanted = rollout
            .sampler
            .should_sample((method, status), release, now, random);
        is_wanted.then(|| Sample {
            method: method.to_owned(),
            reader: Reader::new(&head.headers, rollout.reads_bodies),
            status,
            release,
        })
    }

    /// Compares a sample with the control's baseline. Returns `None` if there is no baseline yet.
    pub(super) fn compare(&self, sample: &Sample) -> Option<Comparison> {
        let kind = (&*sample.method, sample.status);
        let features = sample.reader.features();

        let mut rollout = self.rollout();
        rollout
            .as_mut()?
            .sampler
            .compare(kind, sample.release, &features)
    }

    fn rollout(&self) -> MutexGuard<'_, Option<Rollout>> {
        self.rollout.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
