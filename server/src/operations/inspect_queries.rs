//! Tests PromQL queries against the control, to catch mistakes before a rollout starts.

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
use trimtab_rollout::{Queries, Query};

use crate::errors::from_invalid;
use crate::operations::Operations;
use crate::operations::principal::Principal;
use crate::wall_clock;

/// Query timeout. Kept short because clients fail over to another replica after 2.5 seconds.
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

        let queries = self.query_file.read().await;
        let inspections = queries
            .iter()
            .map(|(query_name, query)| self.inspect_query(query_name, query, &name, &control.name));
        Ok(InspectQueriesResponse {
            queries: join_all(inspections).await,
        })
    }

    /// Tests the queries for a rollout that is about to start, and returns any warnings.
    ///
    /// # Errors
    ///
    /// Fails if a query fails or the rollout would be rejected anyway.
    pub(super) async fn test_queries(
        &self,
        client: &Principal,
        start: &StartRollout,
        queries: &Queries,
    ) -> Result<Vec<String>, Status> {
        if start.plan.queries.is_empty() {
            return Ok(Vec::new());
        }

        // Do a dry run to find the controls. Skip the queries when joining a running rollout, so
        // that a deploy job can rejoin while Prometheus is down.
        let dry_run = self
            .dry_run_as(client, Command::StartRollout(start.clone()))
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
        for (name, query) in queries
            .iter()
            .filter(|(name, _)| start.plan.queries.contains(name))
        {
            for canary in &rollout.canaries {
                if let Some(control) = canary.controls.first() {
                    inspections.push(self.inspect_query(name, query, &canary.service, control));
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
        name: &str,
        query: &Query,
        service: &ServiceName,
        group: &GroupName,
    ) -> InspectedQuery {
        const ADVICE: &str =
            "A rollout cannot pass with this result; check the metric and label names";

        let promql = query.render(service.as_str(), group.as_str());
        let response = timeout(TIMEOUT, self.prometheus.query(&promql, wall_clock::now())).await;

        let (result, summary) = match response {
            Ok(Ok(Some(0.0))) if query.must_not_fall() => (
                QueryResult::Empty,
                format!("returned 0, so a drop can't be detected. {ADVICE}"),
            ),
            Ok(Ok(Some(value))) => (QueryResult::Usable, format!("returned {value}")),
            Ok(Ok(None)) => (QueryResult::Empty, format!("returned no data. {ADVICE}")),
            Ok(Err(error)) => (
                QueryResult::Failed,
                format!("failed: {error}. Check Prometheus and the --queries file"),
            ),
            // Rollouts use a longer timeout, so timing out here is only a warning.
            Err(_) => (
                QueryResult::TimedOut,
                format!("was not checked because Prometheus did not respond within {TIMEOUT:?}"),
            ),
        };

        InspectedQuery {
            name: name.to_owned(),
            result: result.into(),
            message: format!("query `{name}` for {service} {group} {summary}"),
        }
    }
}
