//! Decides whether a rollback to a small release would fail more requests than it saves.

use std::collections::BTreeMap;

use trimtab_proto::v1::{Action, DescribeResponse, ServiceTotals, SuggestedAction};
use trimtab_registry::command::{Change, Command, ServiceShift, Shift, Target};
use trimtab_registry::deploy::Driver;
use trimtab_registry::history::RouteChange;
use trimtab_registry::outcome::{Effect, Outcome};
use trimtab_registry::rejection::{TooFewReady, percent};
use trimtab_registry::route::{BasisPoints, WHOLE};
use trimtab_registry::state::Registry;

use super::way_back;

/// The current error rate of each service that has enough traffic to tell.
#[derive(Clone, Debug, Default)]
pub struct ErrorRates(BTreeMap<String, f64>);

impl ErrorRates {
    /// Takes the rates from `services`. If a service is listed twice, the later entry wins.
    pub fn of<'a>(services: impl IntoIterator<Item = &'a DescribeResponse>) -> Self {
        let mut rates = Self::default();
        for service in services {
            rates.set(&service.service, &service.totals.unwrap_or_default());
        }
        rates
    }

    /// Replaces one service's rate.
    pub fn set(&mut self, service: &str, totals: &ServiceTotals) {
        match totals.error_rate() {
            Some(rate) => self.0.insert(service.to_owned(), rate),
            None => self.0.remove(service),
        };
    }
}

/// A rollback to a release that has too little capacity for it.
#[derive(Clone, Debug)]
pub struct Overload {
    /// The first of the service's releases that is too small.
    shortage: TooFewReady,
    /// The fraction of all requests that the rollback would add beyond the releases' capacity.
    excess: f64,
    error_rate: Option<f64>,
    driver: Option<Driver>,
}

impl Overload {
    /// Returns the overload that `command` would cause, preferring one that needs `force`.
    ///
    /// `command` is a rollback or an abort. Returns `None` if the registry would reject it anyway.
    pub fn of(registry: &Registry, command: &Command, rates: &ErrorRates) -> Option<Self> {
        let (Outcome::RolledBack(routed) | Outcome::Rollout { routed, .. }) =
            registry.plan(command).ok()?
        else {
            return None;
        };
        // The changes in a retry's outcome have already been made.
        if routed.effect != Effect::Changed {
            return None;
        }

        let changes = routed.changes.iter();
        changes
            .filter_map(|change| Self::of_change(registry, change, rates))
            .max_by_key(Self::needs_force)
    }

    fn of_change(registry: &Registry, change: &RouteChange, rates: &ErrorRates) -> Option<Self> {
        let service = registry.service(&change.service)?;
        let shortages = service.rollback_shortages(&change.after);

        // What a release already serves is part of the current error rate.
        let added = |shortage: &TooFewReady| {
            let handled = shortage
                .weight_that_fits()?
                .max(service.weight(&shortage.group));
            shortage.weight.checked_sub(handled)
        };
        let excess: u32 = shortages.iter().filter_map(added).sum();

        Some(Self {
            shortage: shortages.into_iter().next()?,
            excess: f64::from(excess) / f64::from(WHOLE),
            error_rate: rates.0.get(change.service.as_str()).copied(),
            driver: service.driver(),
        })
    }

    /// Returns whether more requests would fail than are failing now.
    pub fn needs_force(&self) -> bool {
        self.error_rate.is_some_and(|rate| self.excess > rate)
    }

    /// Returns whether the release can only grow by taking machines from the new one.
    pub(super) fn has_fixed_fleet(&self) -> bool {
        self.driver == Some(Driver::ReplaceFleet)
    }

    /// Says what's wrong, and how to give the release more capacity.
    pub fn warning(&self) -> String {
        let TooFewReady {
            service,
            group,
            ready,
            ..
        } = &self.shortage;
        if self.has_fixed_fleet() {
            return format!(
                "{service} {group} has too few machines left for a rollback (ready instances: \
                 {ready}). {}",
                way_back(Driver::ReplaceFleet)
            );
        }

        let risk = match self.error_rate {
            Some(rate) if self.needs_force() => format!(
                "about {:.0}% of requests could fail, compared with {:.0}% now",
                100.0 * self.excess,
                100.0 * rate
            ),
            _ => "it may be overloaded".to_owned(),
        };
        format!(
            "Scale up {service} {group} before rolling back, or {risk} (ready instances: {ready})"
        )
    }

    /// Suggests giving the release as much traffic as it can serve, if that's more than it has and
    /// the registry would accept it.
    pub fn shift_that_fits(&self, registry: &Registry) -> Option<SuggestedAction> {
        let TooFewReady { service, group, .. } = &self.shortage;
        let current = &registry.service(service)?.route()?.weights;
        let share = self.shortage.weight_that_fits()? / 100 * 100;
        if share <= current.get(group) || self.has_fixed_fleet() {
            return None;
        }

        let weights = current.with_share(group, BasisPoints::new(share).ok()?)?;
        let operands = weights
            .iter()
            .map(|(name, weight)| format!("{name}={}", percent(weight)));
        let line = format!(
            "trimtab shift {service} {}",
            Vec::from_iter(operands).join(" ")
        );

        let shifts = vec![ServiceShift {
            service: service.clone(),
            target: Target::Weights(weights),
            expected: None,
            min_ready: None,
            policy: None,
            rules: None,
        }];
        let change = Change::default();
        registry
            .plan(&Command::Shift(Shift { shifts, change }))
            .ok()?;
        Some(SuggestedAction {
            advice: format!("To give {group} the traffic that it can serve"),
            action: Some(Action::command(line)),
        })
    }
}
