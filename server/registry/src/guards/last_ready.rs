//! Refuses changes that would leave a service without a ready instance.

use std::collections::BTreeMap;

use crate::model::destination::{Destination, Level};
use crate::model::group::Tally;
use crate::model::instance::{Instance, Status};
use crate::model::name::GroupName;
use crate::model::rejection::Rejection;
use crate::model::route::Route;
use crate::model::service::Service;

impl Service {
    /// Where the calls go under `route`, if the groups have these instances.
    pub(crate) fn destination<'a>(
        &self,
        route: &Route,
        tallies: &'a BTreeMap<GroupName, Tally>,
    ) -> Destination<&'a GroupName> {
        let ready = tallies.iter().filter(|(_, tally)| tally.ready > 0);
        Destination::among(ready.filter_map(|(name, _)| {
            let state = self.state_for_callers(self.group(name)?);
            let level = Level::new(state, route.weights.get(name), route.policy.fallback);
            Some((name, level))
        }))
    }

    /// Checks that the calls can stay where they are served now, in this region or in another one,
    /// without the instances for which `should_remove` is true. `description` names these instances in the error.
    pub(crate) fn check_ready_without(
        &self,
        description: &str,
        should_remove: impl Fn(&Instance) -> bool,
    ) -> Result<(), Rejection> {
        let Some(route) = self.route() else {
            return Ok(());
        };

        let mut tallies = self.tally();
        let before = self.destination(route, &tallies).level;
        for instance in self.instances() {
            if instance.status() == Status::Ready
                && should_remove(instance)
                && let Some(tally) = tallies.get_mut(instance.group())
            {
                tally.ready -= 1;
            }
        }
        let after = self.destination(route, &tallies).level;

        // The instances of a group that is being torn down stop soon, so they do not count.
        let loses_last = match before {
            Level::Weighted | Level::Standby | Level::Dark => after >= Level::Retiring,
            Level::Remote => after == Level::Nothing,
            Level::Retiring | Level::Nothing => false,
        };
        if loses_last {
            return Err(Rejection::LastReady {
                service: self.name.clone(),
                description: description.to_owned(),
            });
        }
        Ok(())
    }
}
