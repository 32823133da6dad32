//! `trimtab source`: manages the Kubernetes clusters and namespaces that provide instances.

use std::fmt;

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
A source is a Kubernetes cluster whose sync controller registers its Pods as instances. These
instances have no leases, so they stay registered if the source stops reporting.

The first namespace to run Pods for a new service owns it until you run `trimtab forget`. Use
`source allow` to add more namespaces, or to add the first namespace to an existing service.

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
    /// List sources and each service's allowed namespaces
    List,
    /// Allow a namespace to provide instances for a service
    Allow(NamespaceArgs),
    /// Remove a namespace's instances from a service and reject new ones
    Deny(DenyArgs),
    /// Remove all instances from a source or namespace that no longer exists
    Remove(RemoveArgs),
}

#[derive(Debug, Args)]
struct NamespaceArgs {
    /// Service name. The service doesn't have to exist yet
    service: String,

    /// A namespace such as kubernetes/shop, or a link such as link.west
    #[arg(value_name = "SOURCE/NAMESPACE", value_parser = parse_namespace)]
    namespace: QualifiedNamespace,

    #[command(flatten)]
    change: SourceChangeArgs,
}

#[derive(Debug, Args)]
struct DenyArgs {
    #[command(flatten)]
    args: NamespaceArgs,

    /// Proceed even if the service would have no ready instances, or has failed over to this link
    #[arg(long)]
    force: bool,
}

#[derive(Debug, Args)]
struct RemoveArgs {
    /// Source to remove, optionally limited to one namespace
    #[arg(value_name = "SOURCE[/NAMESPACE]")]
    source: String,

    /// Proceed even if a service would be left with no ready instances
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

/// A namespace and the source that it belongs to.
#[derive(Debug, Clone)]
struct QualifiedNamespace {
    source: String,
    name: String,
}

/// Parses `SOURCE/NAMESPACE` or a link's name.
fn parse_namespace(text: &str) -> Result<QualifiedNamespace, &'static str> {
    let (source, name) = match text.split_once('/') {
        Some(parts) => parts,
        None if text.starts_with(link::PREFIX) => (text, link::NAMESPACE),
        None => return Err("expected SOURCE/NAMESPACE; see `trimtab source list`"),
    };
    Ok(QualifiedNamespace {
        source: source.to_owned(),
        name: name.to_owned(),
    })
}

impl fmt::Display for QualifiedNamespace {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.source, self.name)
    }
}

impl NamespaceArgs {
    fn to_proto(&self) -> AllowedNamespace {
        AllowedNamespace {
            service: self.service.clone(),
            source: self.namespace.source.clone(),
            namespace: self.namespace.name.clone(),
        }
    }
}

impl SourceChangeArgs {
    fn options(&self) -> ChangeOptions {
        self.request_id.apply(self.record.options())
    }
}

pub(crate) async fn run(args: &SourceArgs, context: &Context) -> Result<(), CliError> {
    let admin = &context.admin;
    let (options, response, subject) = match &args.command {
        Command::List => {
            return context
                .output
                .result(&admin.sources().await?, render_sources);
        }
        Command::Allow(args) => {
            let options = args.change.options();
            let response = admin.allow_source(&args.to_proto(), &options).await;
            let subject = format!(
                "{} is allowed to provide instances for {}",
                args.namespace, args.service
            );
            (options, response, subject)
        }
        Command::Deny(DenyArgs { args, force }) => {
            let mut options = args.change.options();
            options.force = *force;
            let response = admin.deny_source(&args.to_proto(), &options).await;
            let subject = format!(
                "{} is not allowed to provide instances for {}",
                args.namespace, args.service
            );
            (options, response, subject)
        }
        Command::Remove(args) => {
            let mut options = args.change.options();
            options.force = args.force;
            // Split `SOURCE/NAMESPACE`, but treat `SOURCE/` as a source name, slash included. That
            // form usually comes from an unset shell variable, and reading it as `SOURCE` would
            // remove the instances in all of the source's namespaces.
            let (source, namespace) = match args.source.split_once('/') {
                Some((source, namespace)) if !namespace.is_empty() => (source, Some(namespace)),
                _ => (args.source.as_str(), None),
            };
            let response = admin.remove_source(source, namespace, &options).await;
            let subject = format!(
                "source {} has no instances until it syncs again",
                args.source
            );
            (options, response, subject)
        }
    };

    let response = response.map_err(|error| change::to_cli_error(error, &options))?;
    context
        .output
        .result(&response, |response| render_change(&subject, response))?;
    if response.dry_run {
        context.output.note(change::DRY_RUN);
    }
    Ok(())
}

fn render_change(subject: &str, response: &SourceChange) -> String {
    match (response.changed, response.removed) {
        (false, _) => format!("{subject} (unchanged)\n"),
        (true, 0) => format!("{subject}\n"),
        (true, removed) if response.dry_run => {
            format!("{subject}; instances that would be removed: {removed}\n")
        }
        (true, 1) => format!("{subject}; removed 1 instance\n"),
        (true, removed) => format!("{subject}; removed {removed} instances\n"),
    }
}

fn render_sources(response: &ListSourcesResponse) -> String {
    source_table(&response.sources)
        + &render_problems(&response.sources)
        + &allowed_table(&response.allowed)
}

fn source_table(sources: &[SourceStatus]) -> String {
    if sources.is_empty() {
        return "no sources found\n".to_owned();
    }

    let mut table = Table::new(&["SOURCE", "INSTANCES", "CURRENT AS OF", "ACTIVE", "STANDBY"]);
    for source in sources {
        table.row([
            source.name.clone().into(),
            source.instances.to_string().into(),
            format_data_age(source).into(),
            or_dash(source.active.clone()).into(),
            or_dash(source.standby.join(", ")).into(),
        ]);
    }
    table.render()
}

/// Lists the sources and namespaces whose instances may be stale.
fn render_problems(sources: &[SourceStatus]) -> String {
    let mut text = String::new();
    for source in sources.iter().filter(|source| !source.problem.is_empty()) {
        let SourceStatus { name, problem, .. } = source;
        text.push_str(&format!(
            "\nsource {name} cannot list its instances: {problem}\n"
        ));
    }

    for source in sources {
        for namespace in &source.stale_namespaces {
            let problem = match namespace.problem.as_str() {
                "" => "the sync controller is not watching it",
                problem => problem,
            };
            text.push_str(&format!(
                "\n{}/{} is stale: {problem}\n",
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

/// Formats the age of a source's data.
///
/// For a disconnected source, this is a lower bound, because a new leader doesn't know how long the
/// source was down before the election.
fn format_data_age(source: &SourceStatus) -> String {
    let age = format_seconds(source.stale_for().unwrap_or_default());
    if source.active.is_empty() {
        format!("at least {age} ago")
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
