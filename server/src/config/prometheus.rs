//! The settings for the PromQL queries of rollouts: `--prometheus` and the file of `--queries`.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use http::Uri;
use serde::Deserialize;
use trimtab_registry::name::GroupName;
use trimtab_registry::rejection::Invalid;
use trimtab_rollout::{InvalidQuery, Queries, Query};

use crate::config::error::{ConfigError, invalid};

/// The window of a query that names none. `increase` needs two samples in a window, and Prometheus
/// often scrapes every 15 or 30 seconds.
const DEFAULT_WINDOW: Duration = Duration::from_secs(60);

/// Where rollouts send their queries, and which ones they may name.
#[derive(Clone, Debug, Default)]
pub struct PrometheusSettings {
    /// The URL of instant queries.
    pub(crate) url: Uri,
    /// The queries that rollouts may name. There are none without `--prometheus`.
    pub(crate) queries: Queries,
}

/// One table of the file.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Entry {
    query: String,
    must_not: Direction,
    window: Option<String>,
}

#[derive(Deserialize, PartialEq)]
#[serde(rename_all = "lowercase")]
enum Direction {
    Rise,
    Fall,
}

impl PrometheusSettings {
    pub(super) fn new(url: Option<&str>, file: Option<&Path>) -> Result<Self, ConfigError> {
        match (url, file) {
            (None, None) => Ok(Self::default()),
            (Some(url), None) => Err(invalid(
                "--prometheus",
                redact_url(url),
                "it needs --queries",
            )),
            (None, Some(file)) => Err(invalid(
                "--queries",
                file.display().to_string(),
                "it needs --prometheus",
            )),
            (Some(url), Some(file)) => Ok(Self {
                url: query_url(url)?,
                queries: read(file)?,
            }),
        }
    }
}

fn query_url(base: &str) -> Result<Uri, ConfigError> {
    let text = format!("{}/api/v1/query", base.trim_end_matches('/'));
    let url = text.parse::<Uri>().ok().filter(|url| {
        matches!(url.scheme_str(), Some("http" | "https")) && !base.contains(['@', '?', '#'])
    });
    let rule = "write a URL such as http://prometheus:9090, without a user name";
    url.ok_or_else(|| invalid("--prometheus", redact_url(base), rule))
}

/// The part of a URL that is safe to show in an error. A URL may have a password before its host,
/// and a token in its query.
fn redact_url(url: &str) -> &str {
    let url = url.rsplit('@').next().unwrap_or(url);
    url.split('?').next().unwrap_or(url)
}

fn read(path: &Path) -> Result<Queries, ConfigError> {
    let text = std::fs::read_to_string(path).map_err(|source| ConfigError::Read {
        path: path.to_owned(),
        source,
    })?;
    let entries: BTreeMap<String, Entry> =
        toml::from_str(&text).map_err(|source| ConfigError::Parse {
            path: path.to_owned(),
            source: Box::new(source),
        })?;

    let queries = entries.into_iter().map(|(name, entry)| {
        let query = parse(&name, &entry)
            .map_err(|rule| invalid("a query of --queries", &name, rule.to_string()))?;
        Ok((name, query))
    });
    queries.collect()
}

/// Why an entry in the `--queries` file is invalid.
#[derive(Debug, thiserror::Error)]
enum EntryError {
    #[error("its name must be 1 to 63 of [A-Za-z0-9._-]")]
    Name(#[source] Invalid),
    #[error("its window must be a time such as \"30s\"")]
    Window(#[source] humantime::DurationError),
    #[error(transparent)]
    Query(#[from] InvalidQuery),
}

fn parse(name: &str, entry: &Entry) -> Result<Query, EntryError> {
    // The rule for groups makes a name safe to print, and easy to write in a shell.
    GroupName::parse(name).map_err(EntryError::Name)?;

    let window = match &entry.window {
        Some(text) => humantime::parse_duration(text).map_err(EntryError::Window)?,
        None => DEFAULT_WINDOW,
    };
    let must_not_fall = entry.must_not == Direction::Fall;
    Ok(Query::new(&entry.query, window, must_not_fall)?)
}
