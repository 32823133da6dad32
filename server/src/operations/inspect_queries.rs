//! Runs PromQL queries once for a control, so that a mistake in one is found before a rollout.

use std::time::Duration;

use futures_util::future::join_all;
use tokio::time::timeout;
use tonic::Status;
use trimtab_proto::v1::{
    InspectQueriesRequest, InspectQueriesResponse, InspectedQuery, QueryResult,
};
use trimtab_registry::command::{Command, StartRollout};
use trimtab_registry::name::{GroupName, ServiceName};
use trimtab_registry::outcome::Outcome;
use trimtab_rollout::Query;

use crate::errors::from_invalid;
use crate::operations::Operations;
use crate::operations::principal::Principal;
use crate::wall_clock;

/// The time limit of a query. It is short, because a client tries another replica after 2.5
/// seconds.
const TIMEOUT: Duration = Duration::from_millis(1_500);

impl Operations {
    pub(crate) async fn inspect_queries(
        &self,
        client: Principal,
        request: InspectQueriesRequest,
    ) -> Result<InspectQueriesResponse, Status> {
        let name = ServiceName::parse(&request.service).map_err(from_invalid)?;
        let registry = self.cluster.raft.registry();
        client.require_deployer_of(&registry, &name)?;

        let service = registry
            .service(&name)
            .ok_or_else(|| self.cluster.unknown_service(&name))?;
        let Some(control) = service
            .groups()
            .max_by_key(|group| service.weight(&group.name))
        else {
            return Ok(InspectQueriesResponse::default());
        };

        let queries = self
            .queries
            .iter()
            .map(|query| self.inspect_query(query, &name, &control.name));
        Ok(InspectQueriesResponse {
            queries: join_all(queries).await,
        })
    }

    /// Runs the queries of a rollout that is about to start. Returns warnings.
    ///
    /// # Errors
    /// A query has failed, or the start would be refused anyway.
    pub(super) async fn try_queries(
        &self,
        client: &Principal,
        start: &StartRollout,
    ) -> Result<Vec<String>, Status> {
        if start.plan.queries.is_empty() {
            return Ok(Vec::new());
        }

        // A dry run finds the controls. If the request only joins a running rollout, no query is
        // tried, because a deploy job must be able to join its rollout while Prometheus is down.
        let dry_run = self
            .execute_as(client, Command::StartRollout(start.clone()), true)
            .await?;
        let Outcome::Rollout {
            rollout,
            joined: false,
            ..
        } = dry_run
        else {
            return Ok(Vec::new());
        };

        let mut inspections = Vec::new();
        for query in self
            .queries
            .iter()
            .filter(|(name, _)| start.plan.queries.contains(name))
        {
            for canary in &rollout.canaries {
                if let Some(control) = canary.controls.first() {
                    inspections.push(self.inspect_query(query, &canary.service, control));
                }
            }
        }

        let mut warnings = Vec::new();
        for inspected in join_all(inspections).await {
            match inspected.result() {
                QueryResult::Failed => return Err(Status::failed_precondition(inspected.message)),
                QueryResult::Empty | QueryResult::TimedOut => warnings.push(inspected.message),
                QueryResult::Usable | QueryResult::Unspecified => {}
            }
        }
        Ok(warnings)
    }

    async fn inspect_query(
        &self,
        (name, query): (&String, &Query),
        service: &ServiceName,
        group: &GroupName,
    ) -> InspectedQuery {
        const ADVICE: &str =
            "A rollout cannot pass with that. Check the names of its metrics and labels";

        let promql = query.render(service.as_str(), group.as_str());
        let response = timeout(TIMEOUT, self.prometheus.query(&promql, wall_clock::now())).await;

        let (result, found) = match response {
            Ok(Ok(Some(0.0))) if query.must_not_fall() => (
                QueryResult::Empty,
                format!("is 0, so it cannot fall. {ADVICE}"),
            ),
            Ok(Ok(Some(value))) => (QueryResult::Usable, format!("is {value}")),
            Ok(Ok(None)) => (QueryResult::Empty, format!("returns no value. {ADVICE}")),
            Ok(Err(error)) => (
                QueryResult::Failed,
                format!("has failed: {error}. Check Prometheus, and the file of --queries"),
            ),
            // A rollout gives a query more time, so a timeout is no reason for a refusal.
            Err(_) => (
                QueryResult::TimedOut,
                format!("was not checked, because Prometheus has not answered within {TIMEOUT:?}"),
            ),
        };

        InspectedQuery {
            name: name.clone(),
            result: result.into(),
            message: format!("the query `{name}` for {service} {group} {found}"),
        }
    }
}
