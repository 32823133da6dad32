//! Sets up non-blocking logging to stderr.

use std::io::{self, IsTerminal, Write};

use clap::ValueEnum;
use tracing_subscriber::filter::Targets;
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::util::SubscriberInitExt;
use tracing_subscriber::{Layer, fmt};

use crate::error::{CliError, ErrorReason};
use crate::output::{Format, queue, to_stderr};

/// Silences `h2` and the `hickory` DNS crates, which log every invalid request and would let a
/// client fill the disk.
const LIBRARY_DIRECTIVES: &str = "hickory=off,h2=error";

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum LogFormat {
    Text,
    Json,
}

/// Initializes logging with the filter in `TRIMTAB_LOG`, or `default` if it's unset.
///
/// Also starts the output queues, after which neither logs nor command output block on a slow
/// reader.
///
/// # Errors
/// Fails if `TRIMTAB_LOG` is invalid or the writer threads can't be spawned.
pub(crate) fn start(default: &str, format: LogFormat) -> Result<(), CliError> {
    let from_env = std::env::var("TRIMTAB_LOG").unwrap_or_default();
    let directives = if from_env.is_empty() {
        default
    } else {
        &from_env
    };
    let filter = format!("{LIBRARY_DIRECTIVES},{directives}")
        .parse::<Targets>()
        .map_err(|error| {
            CliError::new(
                ErrorReason::InvalidArgument,
                format!("invalid TRIMTAB_LOG {directives:?}: {error}"),
            )
        })?;

    queue::start(match format {
        LogFormat::Text => Format::Table,
        LogFormat::Json => Format::Json,
    })?;

    let colored = io::stderr().is_terminal() && std::env::var_os("NO_COLOR").is_none();
    let layer = fmt::layer().with_writer(|| LogWriter).with_ansi(colored);
    let layer = match format {
        LogFormat::Text => layer.boxed(),
        LogFormat::Json => layer.json().boxed(),
    };

    tracing_subscriber::registry()
        .with(layer.with_filter(filter))
        .init();
    Ok(())
}

/// Forwards logs to stderr. Relies on the subscriber making one `write` call per line.
struct LogWriter;

impl Write for LogWriter {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        to_stderr(&String::from_utf8_lossy(line));
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use tracing_subscriber::filter::LevelFilter;

    use super::*;

    #[test]
    fn invalid_dns_queries_are_not_logged() {
        let (error, warn) = (LevelFilter::ERROR, LevelFilter::WARN);
        let [error, warn] = [error, warn].map(|filter| filter.into_level().unwrap());
        let filter: Targets = format!("{LIBRARY_DIRECTIVES},warn").parse().unwrap();
        assert!(filter.would_enable("trimtab_server::node", &warn));
        for library in ["hickory_server::server", "hickory_proto::rr", "hickory_net"] {
            assert!(!filter.would_enable(library, &error), "{library}");
        }
    }
}
