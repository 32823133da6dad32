//! `trimtab source`: the Kubernetes clusters that send their instances, and their namespaces.

use clap::{Args, Subcommand};
use trimtab_admin::change::ChangeOptions;
use trimtab_proto::link;
use trimtab_proto::v1::{AllowedNamespace, ListSourcesResponse, SourceChange, SourceStatus};

use crate::args::{RecordArgs, RequestIdArgs};
use crate::change;
use crate::context::Context;
use crate::error::CliError;
use crate::output::format::format_seconds;
use crate::output::table::{PLACEHOLDER, Table};

pub(crate) const EXAMPLES: &str = "\
A source is a Kubernetes cluster whose sync sends its Pods as instances. These instances have no
lease: while a source is silent, they stay as they are.

A new service belongs to the first namespace that has Pods for it, until `trimtab forget`. All other
namespaces need `source allow`. So does the first namespace of a service that exists already.

Examples:
  trimtab source list
  trimtab source allow catalog kubernetes/shop
  trimtab source deny catalog kubernetes/test --reason 'wrong label'
  trimtab source remove old-cluster --dry-run";

#[derive(Debug, Args)]
pub(crate) struct SourceArgs {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// List the sources, and the namespaces of each service
    List,
    /// Let a namespace have instances of a service
    Allow(NamespaceArgs),
    /// Remove the instances that a namespace has of a service, and refuse new ones
    Deny(DenyArgs),
    /// Remove all instances of a source, or of a namespace, that is gone
    Remove(RemoveArgs),
}

#[derive(Debug, Args)]
struct NamespaceArgs {
    /// The service. It need not exist yet
    service: String,

    /// For example kubernetes/shop, or the name of a link, such as link.west
    #[arg(value_name = "SOURCE/NAMESPACE", value_parser = parse_namespace)]
    namespace: (String, String),

    #[command(flatten)]
    change: SourceChangeArgs,
}

#[derive(Debug, Args)]
struct DenyArgs {
    #[command(flatten)]
    args: NamespaceArgs,

    /// Deny it even if the service then has no ready instance, or its calls go to this link
    #[arg(long)]
    force: bool,
}

#[derive(Debug, Args)]
struct RemoveArgs {
    /// The source, or one of its namespaces
    #[arg(value_name = "SOURCE[/NAMESPACE]")]
    source: String,

    /// Remove them even if a service then has no ready instance
    #[arg(long)]
    force: bool,

    #[command(flatten)]
    change: SourceChangeArgs,
}

#[derive(Debug, Args)]
struct SourceChangeArgs {
    #[command(flatten)]
    record: RecordArgs,

    #[command(flatten)]
    request_id: RequestIdArgs,
}

fn parse_namespace(text: &str) -> Result<(String, String), &'static str> {
    match text.split_once('/') {
        Some((source, namespace)) => Ok((source.to_owned(), namespace.to_owned())),
        None if text.starts_with(link::PREFIX) => Ok((text.to_owned(), link::NAMESPACE.to_owned())),
        None => Err("write SOURCE/NAMESPACE. `trimtab source list` shows the sources"),
    }
}

impl NamespaceArgs {
    fn message(&self) -> AllowedNamespace {
        let (source, namespace) = self.namespace.clone();
        AllowedNamespace {
            service: self.service.clone(),
            source,
            namespace,
        }
    }

    fn name(&self) -> String {
        format!("{}/{}", self.namespace.0, self.namespace.1)
    }
}

impl SourceChangeArgs {
    fn options(&self, force: bool) -> ChangeOptions {
        ChangeOptions {
            force,
            ..self.request_id.apply(self.record.options())
        }
    }
}

pub(crate) async fn run(args: &SourceArgs, context: &Context) -> Result<(), CliError> {
    let admin = &context.admin;
    let (options, response, subject) = match &args.command {
        Command::List => return context.output.result(&admin.sources().await?, list),
        Command::Allow(args) => {
            let options = args.change.options(false);
            let response = admin.allow_source(&args.message(), &options).await;
            let subject = format!("{} may have instances of {}", args.name(), args.service);
            (options, response, subject)
        }
        Command::Deny(DenyArgs { args, force }) => {
            let options = args.change.options(*force);
            let response = admin.deny_source(&args.message(), &options).await;
            let subject = format!("{} is not allowed in {}", args.name(), args.service);
            (options, response, subject)
        }
        Command::Remove(args) => {
            let options = args.change.options(args.force);
            // An unset shell variable gives `SOURCE/`, which must not remove all namespaces of the
            // source. So that text is sent whole, as the name of a source.
            let (source, namespace) = match args.source.split_once('/') {
                Some((source, namespace)) if !namespace.is_empty() => (source, Some(namespace)),
                _ => (args.source.as_str(), None),
            };
            let response = admin.remove_source(source, namespace, &options).await;
            let subject = format!(
                "source {} has no instances until it sends them",
                args.source
            );
            (options, response, subject)
        }
    };

    let response = response.map_err(|error| change::error(error, &options))?;
    context
        .output
        .result(&response, |response| summary(&subject, response))?;
    if response.dry_run {
        context.output.note(change::DRY_RUN);
    }
    Ok(())
}

fn summary(subject: &str, response: &SourceChange) -> String {
    match (response.changed, response.removed) {
        (false, _) => format!("{subject}, as before\n"),
        (true, 0) => format!("{subject}\n"),
        (true, removed) if response.dry_run => {
            format!("{subject}: instances that would be removed: {removed}\n")
        }
        (true, 1) => format!("{subject}: 1 instance is removed\n"),
        (true, removed) => format!("{subject}: {removed} instances are removed\n"),
    }
}

fn list(response: &ListSourcesResponse) -> String {
    source_table(&response.sources)
        + &problems(&response.sources)
        + &allowed_table(&response.allowed)
}

fn source_table(sources: &[SourceStatus]) -> String {
    if sources.is_empty() {
        return "no source is connected or has instances\n".to_owned();
    }

    let mut table = Table::new(&["SOURCE", "INSTANCES", "CURRENT AS OF", "ACTIVE", "STANDBY"]);
    for source in sources {
        table.row([
            source.name.clone().into(),
            source.instances.to_string().into(),
            current_as_of(source).into(),
            or_dash(source.active.clone()).into(),
            or_dash(source.standby.join(", ")).into(),
        ]);
    }
    table.render()
}

/// Lists the sources and the namespaces whose instances may be outdated.
fn problems(sources: &[SourceStatus]) -> String {
    let mut text = String::new();
    for source in sources.iter().filter(|source| !source.problem.is_empty()) {
        let SourceStatus { name, problem, .. } = source;
        text.push_str(&format!(
            "\nsource {name} does not know its instances: {problem}\n"
        ));
    }

    for source in sources {
        for namespace in &source.stale_namespaces {
            let problem = match namespace.problem.as_str() {
                "" => "the sync does not watch it",
                problem => problem,
            };
            text.push_str(&format!(
                "\n{}/{} is not current: {problem}\n",
                source.name, namespace.name
            ));
        }
    }
    text
}

fn allowed_table(allowed: &[AllowedNamespace]) -> String {
    if allowed.is_empty() {
        return String::new();
    }

    let mut table = Table::new(&["SERVICE", "ALLOWED"]);
    for namespaces in allowed.chunk_by(|a, b| a.service == b.service) {
        let names: Vec<String> = namespaces
            .iter()
            .map(|allowed| format!("{}/{}", allowed.source, allowed.namespace))
            .collect();
        table.row([
            namespaces[0].service.clone().into(),
            names.join(", ").into(),
        ]);
    }
    format!("\n{}", table.render())
}

/// Formats the age of a source's data. For a source without a stream, the age is only a lower
/// bound, because a new leader does not know how long the source was silent before.
fn current_as_of(source: &SourceStatus) -> String {
    let age = format_seconds(source.stale_for().unwrap_or_default());
    if source.active.is_empty() {
        format!("{age} ago, or earlier")
    } else {
        format!("{age} ago")
    }
}

fn or_dash(text: String) -> String {
    if text.is_empty() {
        PLACEHOLDER.to_owned()
    } else {
        text
    }
}
