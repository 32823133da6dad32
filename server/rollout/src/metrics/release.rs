//! The metrics of one release in the last minutes of a step.

use std::collections::BTreeMap;

use trimtab_load::scrape::names::Figure;
use trimtab_load::summary::median;
use trimtab_registry::name::InstanceId;

use super::instance::{Entry, Scraped};
use crate::step::{LONG_WINDOW, MINUTE};

/// A JVM is cold while it compiles for more than this part of its CPU time.
const COMPILER_PART_MAX: f64 = 0.1;

#[derive(Debug, Default)]
pub(crate) struct Release {
    /// The length of the window.
    pub(crate) intervals: u32,
    /// The instances that were scraped.
    pub(crate) instances: usize,
    /// Whether more than half of the scrapes have failed.
    pub(crate) is_silent: bool,
    /// Why the figures cannot be used, such as "instance a cannot be read: ...".
    pub(crate) problem: Option<String>,
    /// Sums over the instances.
    pub(crate) calls: f64,
    pub(crate) seconds: f64,
    pub(crate) counters: BTreeMap<Figure, f64>,
    /// At the start and at the end of the window: the lowest value of a minute, on the median
    /// instance.
    pub(crate) levels: BTreeMap<Figure, [f64; 2]>,
    counts_calls: bool,
}

impl Release {
    pub(super) fn of<'a>(
        instances: impl Iterator<Item = (&'a InstanceId, &'a Scraped)> + Clone,
        intervals: u32,
    ) -> Release {
        let mut release = Release {
            intervals: intervals.min(LONG_WINDOW),
            ..Release::default()
        };
        let (mut answered, mut failed, mut error) = (0, 0, None);
        for (id, instance) in instances.clone() {
            release.instances += 1;
            release.counts_calls |= instance.counts_calls();
            error = error.or(instance.error.as_ref().map(|error| (id, error)));
            if instance.has_several_workers() {
                release.problem = Some(format!(
                    "instance {id} fall again and again. It may have several workers on one port"
                ));
            }
            for entry in instance
                .window
                .iter()
                .rev()
                .take(release.intervals as usize)
            {
                (answered, failed) = (answered + entry.answered, failed + entry.failed);
                release.add(entry);
            }
        }
        release.is_silent = failed > answered;
        if let Some((id, error)) = error.filter(|_| release.is_silent || answered == 0) {
            release.problem = Some(format!("instance {id} cannot be read: {error}"));
        }
        for figure in Figure::LEVELS {
            let all = Vec::from_iter(
                instances
                    .clone()
                    .filter_map(|(_, instance)| levels(instance, figure, intervals)),
            );
            if let [Some(before), Some(now)] =
                [0, 1].map(|end| median(all.iter().map(|levels| levels[end])))
            {
                release.levels.insert(figure, [before, now]);
            }
        }
        release
    }

    /// Whether it is a JVM that has not compiled its code yet.
    pub(crate) fn is_compiling(&self) -> bool {
        let both = self
            .counters
            .get(&Figure::Compiler)
            .zip(self.counters.get(&Figure::Cpu));
        both.is_some_and(|(compiler, cpu)| *compiler > COMPILER_PART_MAX * cpu)
    }

    /// Ends a sentence about a service without reported calls.
    pub(crate) fn advice_for_calls(&self) -> String {
        match &self.problem {
            Some(problem) => format!(". The metrics of {problem}"),
            None if self.instances == 0 => ", or give the instances --metrics".to_owned(),
            None if self.counts_calls => ". The metrics of its instances show no more calls than probes explain".to_owned(),
            None => ". The metrics of its instances have no known series of calls: see `trimtab rollout metrics`".to_owned(),
        }
    }

    fn add(&mut self, entry: &Entry) {
        self.calls += entry.calls;
        self.seconds += entry.seconds;
        for (figure, value) in entry
            .figures
            .iter()
            .filter(|(figure, _)| figure.is_counter())
        {
            *self.counters.entry(*figure).or_default() += value;
        }
    }
}

/// In a short window, a fifth of it stands for the minute.
fn levels(instance: &Scraped, figure: Figure, intervals: u32) -> Option<[f64; 2]> {
    let entries = instance.window.iter().rev().take(intervals as usize);
    let values = Vec::from_iter(entries.filter_map(|entry| entry.figures.get(&figure).copied()));
    let mut minutes = values.windows((values.len() / 5).clamp(1, MINUTE as usize));
    let [now, before] = [minutes.next()?, minutes.next_back()?]
        .map(|minute| minute.iter().copied().fold(f64::MAX, f64::min));
    Some([before, now])
}
