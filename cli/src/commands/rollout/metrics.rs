//! `trimtab rollout metrics`: shows what the registry finds in the metrics of an instance.

use clap::Args;
use trimtab_proto::v1::{InspectMetricsRequest, InspectMetricsResponse};

use crate::context::Context;
use crate::error::CliError;
use crate::output::table::{Cell, NOTICE, PLAIN, Table, wrapped};

#[derive(Debug, Args)]
pub(super) struct MetricsArgs {
    /// The service
    service: String,

    /// The id of the instance [default: any ready one with --metrics]
    instance: Option<String>,

    /// Also look for this counter, as `rollout start` would. Can be given several times
    #[arg(long = "counter", value_name = "RULE=SELECTOR")]
    counters: Vec<String>,
}

pub(super) async fn run(args: &MetricsArgs, context: &Context) -> Result<(), CliError> {
    let request = InspectMetricsRequest {
        service: args.service.clone(),
        instance_id: args.instance.clone().unwrap_or_default(),
        counters: args.counters.clone(),
    };
    let found = context.admin.inspect_metrics(&request).await?;
    context
        .output
        .result(&found, |_| text(&args.service, &found))
}

fn text(service: &str, found: &InspectMetricsResponse) -> String {
    let source = format!(
        "instance {} of {}, from {}",
        found.instance_id, found.group, found.endpoint
    );
    let (mut table, mut advice) = (Table::new(&["METRIC", "SIGNALS", "FOUND"]), String::new());
    for metric in &found.metrics {
        let value = if metric.found.is_empty() {
            Cell::styled("no: not judged", NOTICE)
        } else {
            metric.found.clone().into()
        };
        table.row([
            metric.name.clone().into(),
            metric.signals.join(", ").into(),
            value,
        ]);
        if !metric.advice.is_empty() {
            advice += &wrapped(
                "note:",
                NOTICE,
                &format!("{}: {}", metric.name, metric.advice),
            );
        }
    }
    wrapped(&format!("{service}:"), PLAIN, &source) + &table.render() + &advice
}
