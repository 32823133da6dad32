//! Logging setup.

use std::io::{self, IsTerminal};

use clap::ValueEnum;
use tracing_subscriber::filter::{ParseError, Targets};
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::util::SubscriberInitExt;
use tracing_subscriber::{Layer, fmt};

/// Silences `kube`, which logs every failed attempt. The controller logs each problem once instead.
const LIBRARY_DIRECTIVES: &str = "kube=off,h2=error";

/// The filter used when `TRIMTAB_LOG` is unset.
const DEFAULT_DIRECTIVES: &str = "warn,trimtab_kubernetes=info,trimtab_tls=info";

#[derive(Debug, Clone, Copy, ValueEnum)]
pub(crate) enum LogFormat {
    Text,
    Json,
}

/// An invalid value of `TRIMTAB_LOG`.
#[derive(Debug, thiserror::Error)]
#[error("invalid TRIMTAB_LOG {directives:?}: {source}")]
pub(crate) struct InvalidFilter {
    directives: String,
    source: ParseError,
}

/// Installs a subscriber that logs to stderr, filtered by `TRIMTAB_LOG`.
pub(crate) fn start(format: LogFormat) -> Result<(), InvalidFilter> {
    let from_env = std::env::var("TRIMTAB_LOG").unwrap_or_default();
    let directives = if from_env.is_empty() {
        DEFAULT_DIRECTIVES
    } else {
        &from_env
    };
    let filter = format!("{LIBRARY_DIRECTIVES},{directives}")
        .parse::<Targets>()
        .map_err(|source| InvalidFilter {
            directives: directives.to_owned(),
            source,
        })?;

    let use_color = io::stderr().is_terminal() && std::env::var_os("NO_COLOR").is_none();
    let layer = fmt::layer().with_writer(io::stderr).with_ansi(use_color);
    let layer = match format {
        LogFormat::Text => layer.boxed(),
        LogFormat::Json => layer.json().boxed(),
    };

    tracing_subscriber::registry()
        .with(layer.with_filter(filter))
        .init();
    Ok(())
}
