//! Describes many services with one request to each replica.

use std::collections::HashMap;
use std::time::Duration;

use tonic::Status;
use trimtab_proto::SERVICES_PER_PAGE_MAX;
use trimtab_proto::v1::{DescribeAllRequest, DescribeAllResponse, DescribeResponse, MassExpiry};
use trimtab_registry::service::Service;
use trimtab_registry::state::Registry;
use trimtab_registry::view::ServiceView;

use crate::admin::Admin;
use crate::admin::alarms::certificates;
use crate::admin::alarms::mass_expiry;
use crate::admin::callers_behind;
use crate::admin::describe::{ServiceDetails, overview};
use crate::admin::stored_state::StoredState;

/// Timeout of requests to other replicas.
const WITHIN: Duration = Duration::from_secs(2);

/// A view, with the parts of the service's state that are not in it.
type Row = (ServiceView, StoredState);

impl Admin {
    /// Describes one page of the services, without their instances and callers.
    ///
    /// # Errors
    /// UNAVAILABLE while this replica has not caught up.
    pub(crate) async fn describe_all(
        &self,
        request: DescribeAllRequest,
    ) -> Result<DescribeAllResponse, Status> {
        let context = &self.context;
        context.require_caught_up()?;
        let possibly_stale = context.possibly_stale();
        let now_ms = context.now_ms();
        let read = move |registry: &Registry| rows(registry, &request, now_ms);
        let (rows, more) = context.handle.read(read).await?;

        let routes = rows
            .iter()
            .map(|(view, _)| (view.service.clone(), view.route_revision.0));
        let routes: Vec<_> = routes.collect();
        let observation = context.ack_collector.summary(&routes, WITHIN).await;
        let names: Vec<_> = routes.into_iter().map(|(name, _)| name).collect();
        let mut mass_expiries: HashMap<String, Vec<MassExpiry>> = HashMap::new();
        let own = mass_expiry::own_of(context, &names);
        for mass_expiry in own
            .into_iter()
            .chain(observation.mass_expiries.iter().cloned())
        {
            mass_expiries
                .entry(mass_expiry.service.clone())
                .or_default()
                .push(mass_expiry);
        }
        let services = rows.into_iter().map(|(view, stored)| {
            let mass_expiries = mass_expiries
                .remove(view.service.as_str())
                .unwrap_or_default();
            let callers = observation.counts.get(&view.service).copied();
            let callers = callers.unwrap_or_default();
            let details = ServiceDetails::new(context, &view.service, stored, &mass_expiries);
            let mut described = overview(&view, &observation, &details, callers);
            let late = callers_behind::alarm_of_count(&view.service, callers, &details.changes);
            described.alarms.extend(late);
            DescribeResponse {
                mass_expiries,
                ..described
            }
        });
        let services = services.collect();
        let own = context.alarms(possibly_stale).into_iter();
        // Without a quorum one alarm about it is enough.
        let warnings = if possibly_stale {
            Vec::new()
        } else {
            observation.acks(&[], 0).warnings()
        };
        let ending = observation.has_certificate_alarm || certificates::has_alarm(context);
        let ending = ending.then(|| {
            "certificates must be replaced. To see which: trimtab cluster status".to_owned()
        });
        Ok(DescribeAllResponse {
            services,
            more,
            possibly_stale,
            alarms: own.chain(warnings).collect(),
            warnings: ending.into_iter().collect(),
        })
    }
}

/// Reads one page, and whether more services follow.
fn rows(registry: &Registry, request: &DescribeAllRequest, now_ms: u64) -> (Vec<Row>, bool) {
    let limit = match request.limit {
        0 => SERVICES_PER_PAGE_MAX,
        limit => limit.min(SERVICES_PER_PAGE_MAX),
    };
    let mut views = registry
        .services_after(&request.after)
        .filter_map(Service::view);
    let page = views.by_ref().take(limit as usize);
    let rows = page.map(|view| {
        let stored = StoredState::of(registry, &view.service, now_ms);
        (view, stored)
    });
    (rows.collect(), views.next().is_some())
}
