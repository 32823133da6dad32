//! Writes log lines to stderr.

use std::io::{self, IsTerminal};

use clap::ValueEnum;
use tracing_subscriber::filter::Targets;
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::util::SubscriberInitExt;
use tracing_subscriber::{Layer, fmt};

/// The `kube` crates log each failed attempt. The sync logs each problem once.
const LIBRARIES: &str = "kube=off,h2=error";

/// The filter if TRIMTAB_LOG is not set.
const DEFAULT: &str = "warn,trimtab_kubernetes=info,trimtab_tls=info";

/// The form of log lines.
#[derive(Debug, Clone, Copy, ValueEnum)]
pub(crate) enum LogFormat {
    Text,
    Json,
}

/// Starts to write the log lines that TRIMTAB_LOG selects.
pub(crate) fn start(format: LogFormat) -> Result<(), String> {
    let given = std::env::var("TRIMTAB_LOG").unwrap_or_default();
    let directives = if given.is_empty() { DEFAULT } else { &given };
    let filter = format!("{LIBRARIES},{directives}")
        .parse::<Targets>()
        .map_err(|error| format!("TRIMTAB_LOG is {directives:?}: {error}"))?;

    let coloured = io::stderr().is_terminal() && std::env::var_os("NO_COLOR").is_none();
    let lines = fmt::layer().with_writer(io::stderr).with_ansi(coloured);
    let lines = match format {
        LogFormat::Text => lines.boxed(),
        LogFormat::Json => lines.json().boxed(),
    };

    tracing_subscriber::registry()
        .with(lines.with_filter(filter))
        .init();
    Ok(())
}
