//! Passes instance metrics and query results to the per-service analyses.

use std::time::Duration;

use trimtab_load::load::Load;
use trimtab_load::scrape::Scrape;
use trimtab_load::scrape::error::ScrapeError;
use trimtab_registry::name::{GroupName, ServiceName};
use trimtab_registry::rollout::Rollout;
use trimtab_registry::state::Registry;
use trimtab_registry::timestamp::Timestamp;

use super::Analyzer;
use crate::metrics::ScrapeTarget;
use crate::queries::{Queries, QuerySubject, QueryTarget};
use crate::sides::Sides;
use crate::step::Stage;

impl Analyzer {
    /// Takes the last interval's traffic for services whose counts came from instance metrics.
    pub(crate) fn take_scraped(&mut self) -> impl Iterator<Item = (ServiceName, GroupName, Load)> {
        self.services
            .iter_mut()
            .flat_map(|service| std::mem::take(&mut service.scraped))
    }

    /// Returns the instances to scrape. Call once per interval.
    pub fn scrape_targets(&mut self, registry: &Registry, rollout: &Rollout) -> Vec<ScrapeTarget> {
        let mut targets = Vec::new();
        if self.progress.step.is_none() {
            return targets;
        }

        let services = self.services.iter_mut().zip(&rollout.canaries);
        for (index, (analysis, canary)) in services.enumerate() {
            if let Some(service) = registry.service(&canary.service) {
                targets.extend(analysis.metrics.select_targets(service, rollout, index));
            }
        }
        targets
    }

    /// Adds a scrape result to the current interval. `at` is a monotonic time.
    pub fn add_scrape(
        &mut self,
        target: &ScrapeTarget,
        at: Duration,
        result: Result<Scrape, ScrapeError>,
    ) {
        if let Some(service) = self.services.get_mut(target.service_index) {
            service.metrics.add_scrape(target, at, result);
        }
    }

    /// Returns the queries whose window has elapsed. Queries stop running after the bake.
    pub fn due_queries(
        &mut self,
        rollout: &Rollout,
        queries: &Queries,
        now: Timestamp,
    ) -> Vec<QueryTarget> {
        let mut targets = Vec::new();
        let runs_queries = self
            .step(rollout)
            .is_some_and(|step| step.stage <= Stage::Bake);
        if !rollout.is_under_analysis() || !runs_queries {
            return targets;
        }

        let services = self.services.iter_mut().zip(&rollout.canaries);
        for (index, (analysis, canary)) in services.enumerate() {
            let Some(control) = canary.controls.first() else {
                continue;
            };

            let subject = QuerySubject {
                rollout: rollout.id,
                service_index: index,
                service: &canary.service,
                groups: Sides::new(&canary.group, control),
            };
            for name in &rollout.plan.queries {
                let query = queries.get(name);
                targets.extend(analysis.query_windows.take_due(name, query, &subject, now));
            }
        }
        targets
    }

    /// Adds a query's canary and control values to the current interval.
    ///
    /// A value is `None` if the query returned no data for that release.
    pub fn add_query_result(
        &mut self,
        target: &QueryTarget,
        result: Result<[Option<f64>; 2], String>,
    ) {
        if let Some(service) = self.services.get_mut(target.service_index) {
            service.query_windows.record(target, result);
        }
    }
}
