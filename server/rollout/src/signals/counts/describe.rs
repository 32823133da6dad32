//! The messages about a count. They lead with the numbers that decided.

use trimtab_load::rate::{Fault, clearly_exceeds};
use trimtab_proto::calls::{Status, method};

use super::{Counts, State};
use crate::assessment::{Assessment, Classification, Context, percent};
use crate::statistics::outliers::Compared;
use crate::statistics::tally::Tally;

impl Counts {
    /// The method that has most of the faults beyond the threshold, although it has less than half
    /// of the calls.
    pub(super) fn main_method(&self) -> Option<&str> {
        let State { all, methods, .. } = &self.state;
        let mut named = methods.iter().filter(|(name, _)| *name != method::OTHER);
        let (name, _) = named.find(|(_, count)| {
            let is_one_of_several = count.step.canary.all.calls < all.step.canary.all.calls / 2.0;
            is_one_of_several && count.step.excess() > all.step.excess().max(0.0) / 2.0
        })?;
        Some(name)
    }

    /// Leads with the numbers that decided: those of one method, or those of all calls.
    pub(super) fn describe(
        &self,
        context: &Context<'_>,
        classification: Classification,
        method: Option<&str>,
    ) -> Assessment {
        let all = &self.state.all.step;
        let minute = self.minute();
        let of_method = method.and_then(|method| self.state.methods.get_key_value(method));
        let (totals, when) = match of_method {
            Some((_, count)) => (&count.step, ""),
            None if all.is_clearly_beyond() || minute.excess() <= 0.0 => (all, " in this step"),
            None => (&minute, " most recently"),
        };

        let mut metrics = vec![totals.metric(method.unwrap_or(self.fault.noun()))];
        let name = context.name();
        let control = context.canary.control_names();
        let Tally { total, calls } = totals.canary.all;
        let [rate, threshold] = [metrics[0].canary(), metrics[0].threshold()].map(percent);
        let other = match metrics[0].control {
            None => "no call".to_owned(),
            Some(0.0) => "none".to_owned(),
            Some(part) => percent(part),
        };

        let message = match method {
            Some(method) => {
                metrics.push(all.metric(self.fault.noun()));
                let verb = match self
                    .statuses
                    .of(method)
                    .iter()
                    .max_by_key(|row| row.sums.calls)
                {
                    Some(row) if row.status < Status::ERROR => format!("answers {}", row.status),
                    Some(row) => format!("fails with \"{}\"", row.status),
                    None => "has no success".to_owned(),
                };
                format!(
                    "`{method}` of {name} {verb} for {rate} of its calls ({total:.0} of {calls:.0}), \
                     and {control} for {other}. The threshold is {threshold}"
                )
            }
            None => {
                let (verb, other) = match self.fault {
                    Fault::Failure => ("failed", other),
                    Fault::NoSuccess => ("had no success in", format!("in {other}")),
                };
                format!(
                    "{name} {verb} {total:.0} of {calls:.0} calls{when} ({rate}), and {control} \
                     {other}. The threshold is {threshold}{}",
                    self.most_frequent()
                )
            }
        };
        Assessment {
            metrics,
            ..Assessment::new(classification, message)
        }
    }

    /// A sentence after a period, such as ". Most frequent: 503 for GET /cart". It has no numbers,
    /// because it is about all calls of the step, and the verdict may count only some of them.
    fn most_frequent(&self) -> String {
        let most: Vec<String> = self
            .statuses
            .statuses(|_| true)
            .into_iter()
            .take(2)
            .map(|entry| match &*entry.method {
                method::OTHER => entry.status.to_string(),
                method => format!("{} for {method}", entry.status),
            })
            .collect();

        if most.is_empty() {
            String::new()
        } else {
            format!(". Most frequent: {}", most.join(", "))
        }
    }

    /// Names a proven outlier of the canary. A drain helps only if the other instances are healthy.
    pub(super) fn faulty_instance(&self, context: &Context<'_>) -> Option<String> {
        let (id, Compared { own, others }) = self.outliers.canary.proven().next()?;
        let instance = context
            .ready
            .canary
            .iter()
            .find(|instance| instance.id() == id)?;

        let zone = match instance.zone().as_str() {
            "" => String::new(),
            zone => format!(" in zone {zone}"),
        };
        let mut message = format!(
            "instance {id} of {}{zone} {} {} of its calls, and the other instances {}",
            context.name(),
            self.fault.verb(),
            percent(own.mean()?),
            percent(others.mean()?),
        );

        let tolerated = self.state.all.step.threshold().unwrap_or(0.0) * others.calls;
        // A drain is advised only if the other instances have had enough calls and look healthy.
        // Their first failures may have been left out as cold starts, so two are added.
        if others.calls >= 30.0 && !clearly_exceeds(others.total + 2.0, tolerated) {
            let service = &context.canary.service;
            message += &format!(". To go on without it: trimtab instance drain {service} {id}");
        }
        Some(message)
    }
}
