//! Writes log lines to stderr, through its queue.

use std::io::{self, IsTerminal, Write};

use clap::ValueEnum;
use tracing_subscriber::filter::Targets;
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::util::SubscriberInitExt;
use tracing_subscriber::{Layer, fmt};

use crate::error::{CliError, ErrorReason};
use crate::output::{queue, to_stderr};

/// The log filter for libraries. The DNS library (all names begin with `hickory`) and `h2` log each
/// invalid request, so a client could fill the disk.
const LIBRARY_DIRECTIVES: &str = "hickory=off,h2=error";

/// The form of log lines.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum LogFormat {
    Text,
    Json,
}

/// Starts to write log lines. TRIMTAB_LOG selects them. If it is not set, `default` does.
///
/// This also starts the output queues. So neither log lines nor the other lines of the command wait
/// for their stream.
///
/// # Errors
/// TRIMTAB_LOG is not valid, or the system allows no more threads.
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
                format!("TRIMTAB_LOG is {directives:?}: {error}"),
            )
        })?;

    queue::start(format == LogFormat::Json)?;

    let colored = io::stderr().is_terminal() && std::env::var_os("NO_COLOR").is_none();
    let lines = fmt::layer().with_writer(|| LogWriter).with_ansi(colored);
    let lines = match format {
        LogFormat::Text => lines.boxed(),
        LogFormat::Json => lines.json().boxed(),
    };

    tracing_subscriber::registry()
        .with(lines.with_filter(filter))
        .init();
    Ok(())
}

/// Passes log lines to stderr. The subscriber writes each line with one call.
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
