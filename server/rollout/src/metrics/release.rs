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
    /// Whether most scrapes have failed, or the last ones of an instance.
    is_silent: bool,
    /// What is wrong with one instance, such as "instance a cannot be read: ...".
    pub(crate) problem: Option<String>,
    /// Whether the problems concern most instances, so that the figures cannot be used.
    pub(crate) is_unusable: bool,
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
        let (mut answered, mut failed, mut with_workers) = (0, 0, 0);
        for (id, instance) in instances.clone() {
            release.instances += 1;
            release.counts_calls |= instance.counts_calls();
            release.is_silent |= instance.is_unreadable();
            if instance.has_several_workers() {
                with_workers += 1;
                release.problem = Some(format!(
                    "instance {id} fall again and again. It may have several workers on one port"
                ));
                continue;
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
        release.is_silent |= failed > answered;
        release.is_unusable =
            failed > answered || answered == 0 || 2 * with_workers > release.instances;
        let errors = instances.clone().filter_map(|(id, instance)| {
            Some((instance.is_unreadable(), id, instance.error.as_ref()?))
        });
        if let Some((_, id, error)) = errors.max_by_key(|(is_unreadable, ..)| *is_unreadable)
            && (release.is_silent || answered == 0 && with_workers == 0)
        {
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

    /// The reason to wait, if this canary does not answer its scrapes and its control does.
    pub(crate) fn silence(&self, control: &Release) -> Option<String> {
        let problem = self
            .problem
            .as_ref()
            .filter(|_| self.is_silent && control.instances > 0 && !control.is_silent)?;
        Some(format!("the metrics of {problem}"))
    }

    /// Ends a sentence about a service without reported calls.
    pub(crate) fn advice_for_calls(&self, control: &Release) -> String {
        match self.problem.as_ref().or(control.problem.as_ref()) {
            Some(problem) => format!(". The metrics of {problem}"),
            None if self.instances.min(control.instances) == 0 => {
                ", or give the instances of both releases --metrics".to_owned()
            }
            None if control.counts_calls => {
                ". The metrics of its instances show no more calls than probes explain".to_owned()
            }
            None => ". The metrics of the control have no known series of calls: see `trimtab rollout metrics`".to_owned(),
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
