//! The mean latency or size of successful calls in the last minutes, in all and by method.

use trimtab_load::table::{Method, Row, Sums, Table};
use trimtab_load::window::Window;
use trimtab_proto::calls::BUCKET_SETS;

use crate::figures::Standing;
use crate::sample::Interval;
use crate::statistics::sign_test;
use crate::step::LONG_WINDOW;

/// Each pair has the canary first.
#[derive(Debug)]
pub(crate) struct MethodMeans {
    is_counted: fn(&Row) -> bool,
    value: fn(Sums) -> f64,
    window: Window<[Table; 2]>,
    pub(crate) sum: [Table; 2],
}

impl MethodMeans {
    /// `value` is the sum whose mean is compared. Higher is worse.
    pub(crate) fn new(is_counted: fn(&Row) -> bool, value: fn(Sums) -> f64) -> Self {
        Self {
            is_counted,
            value,
            window: Window::new(LONG_WINDOW),
            sum: Default::default(),
        }
    }

    pub(crate) fn clear(&mut self) {
        *self = Self::new(self.is_counted, self.value);
    }

    pub(crate) fn add(&mut self, interval: &Interval<'_>) {
        let mut pair = [
            interval.canary.table.clone(),
            interval.control.table.clone(),
        ];
        for (table, sum) in pair.iter_mut().zip(&mut self.sum) {
            table.retain(|_, row| (self.is_counted)(row));
            sum.merge(table);
        }
        let left = self.window.push(pair);
        for (old, sum) in left.iter().flatten().zip(&mut self.sum) {
            sum.subtract(old);
        }
    }

    /// The methods of the canary.
    pub(crate) fn methods(&self) -> Vec<&Method> {
        self.sum[0].methods().map(|(method, _)| method).collect()
    }

    /// The means over the same mix of some methods. `None` unless both releases served one of them.
    pub(crate) fn compare(
        &self,
        methods: &[&Method],
        is_beyond: impl Fn([f64; 2]) -> bool,
    ) -> Option<([f64; 2], Standing)> {
        let without = |set| self.means(methods.iter().map(|method| sums(&self.sum, method, set)));
        let means = without(None)?;
        if !is_beyond(means) {
            return Some((means, Standing::Within));
        }
        let standing = match Standing::of_intervals(&self.intervals(methods)) {
            Standing::Worse
                if (0..BUCKET_SETS).any(|set| !without(Some(set)).is_some_and(&is_beyond)) =>
            {
                Standing::OneSet
            }
            standing => standing,
        };
        Some((means, standing))
    }

    /// Whether the sign test can find a difference in these methods.
    pub(crate) fn has_enough(&self, methods: &[&Method]) -> bool {
        self.joined(methods)
            .nth(sign_test::INTERVALS_MIN - 1)
            .is_some()
    }

    fn intervals(&self, methods: &[&Method]) -> Vec<[f64; 2]> {
        self.joined(methods).collect()
    }

    /// The means of each interval. Intervals are joined until both releases have a call.
    fn joined(&self, methods: &[&Method]) -> impl Iterator<Item = [f64; 2]> {
        let mut joined = vec![[Sums::default(); 2]; methods.len()];
        self.window.iter().filter_map(move |pair| {
            for (joined, method) in joined.iter_mut().zip(methods) {
                let [canary, control] = sums(pair, method, None);
                *joined = [joined[0].merge(canary), joined[1].merge(control)];
            }
            let means = self.means(joined.iter().copied())?;
            joined.fill(Default::default());
            Some(means)
        })
    }

    /// Weights each method by the smaller of its two counts.
    fn means(&self, methods: impl Iterator<Item = [Sums; 2]>) -> Option<[f64; 2]> {
        let (mut totals, mut weights) = ([0.0; 2], 0.0);
        for pair in methods.filter(|pair| pair.iter().all(|sums| sums.calls > 0)) {
            let weight = pair[0].calls.min(pair[1].calls) as f64;
            weights += weight;
            for (total, sums) in totals.iter_mut().zip(pair) {
                *total += weight * (self.value)(sums) / sums.calls as f64;
            }
        }
        (weights > 0.0).then(|| totals.map(|total| total / weights))
    }
}

/// The calls of a method, without those of one set.
pub(crate) fn sums(pair: &[Table; 2], method: &str, without: Option<u8>) -> [Sums; 2] {
    pair.each_ref().map(|table| {
        table
            .of(method)
            .iter()
            .filter(|row| row.is_outside(without))
            .sum()
    })
}
