//! Settings for PromQL queries in rollouts: `--prometheus` and the `--queries` file.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use http::Uri;
use serde::Deserialize;
use trimtab_registry::name::GroupName;
use trimtab_registry::rejection::Invalid;
use trimtab_rollout::{InvalidQuery, Queries, Query};

use crate::config::error::{ConfigError, invalid};

/// Default query window. `increase` needs at least two samples, and scrape intervals of 15 or 30
/// seconds are common.
const DEFAULT_WINDOW: Duration = Duration::from_secs(60);

/// The Prometheus server and the queries available to rollouts.
#[derive(Clone, Debug, Default)]
pub struct PrometheusSettings {
    /// The instant query endpoint.
    pub(crate) url: Uri,
    /// The `--queries` file, if any.
    pub(crate) file: Option<PathBuf>,
    /// The queries in that file on startup.
    pub(crate) queries: Queries,
}

/// A table in the `--queries` file.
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
                "requires --queries",
            )),
            (None, Some(file)) => Err(invalid(
                "--queries",
                file.display().to_string(),
                "requires --prometheus",
            )),
            (Some(url), Some(file)) => Ok(Self {
                url: query_url(url)?,
                file: Some(file.to_owned()),
                queries: read_queries(file)?,
            }),
        }
    }
}

fn query_url(base: &str) -> Result<Uri, ConfigError> {
    let text = format!("{}/api/v1/query", base.trim_end_matches('/'));
    let url = text.parse::<Uri>().ok().filter(|url| {
        matches!(url.scheme_str(), Some("http" | "https")) && !base.contains(['@', '?', '#'])
    });
    let rule = "expected a URL such as http://prometheus:9090, with no credentials or query string";
    url.ok_or_else(|| invalid("--prometheus", redact_url(base), rule))
}

/// Strips the credentials and query string from a URL so that it's safe to include in an error.
fn redact_url(url: &str) -> &str {
    let (base, query) = url.split_once(['?', '#']).unwrap_or((url, ""));
    if query.contains('@') {
        // Either the query contains `@` or the password contains `?`, so neither side is safe.
        return "<redacted>";
    }
    base.rsplit('@').next().unwrap_or(base)
}

/// Reads and validates a `--queries` file.
pub(crate) fn read_queries(path: &Path) -> Result<Queries, ConfigError> {
    let text = std::fs::read_to_string(path).map_err(|source| ConfigError::Read {
        path: path.to_owned(),
        source,
    })?;
    let entries: BTreeMap<String, Entry> =
        toml::from_str(&text).map_err(|error| ConfigError::parse(path, &text, &error))?;

    let queries = entries.into_iter().map(|(name, entry)| {
        let query = parse_entry(&name, &entry)
            .map_err(|rule| invalid("--queries entry", &name, rule.to_string()))?;
        Ok((name, query))
    });
    queries.collect()
}

/// Why an entry in the `--queries` file is invalid.
#[derive(Debug, thiserror::Error)]
enum EntryError {
    #[error("the name must be 1 to 63 characters from [A-Za-z0-9._-]")]
    Name(#[source] Invalid),
    #[error("the window must be a duration such as \"30s\"")]
    Window(#[source] humantime::DurationError),
    #[error(transparent)]
    Query(#[from] InvalidQuery),
}

fn parse_entry(name: &str, entry: &Entry) -> Result<Query, EntryError> {
    // Reuse group name validation, which ensures that a name is safe to print and easy to type in a
    // shell.
    GroupName::parse(name).map_err(EntryError::Name)?;

    let window = match &entry.window {
        Some(text) => humantime::parse_duration(text).map_err(EntryError::Window)?,
        None => DEFAULT_WINDOW,
    };
    let must_not_fall = entry.must_not == Direction::Fall;
    Ok(Query::new(&entry.query, window, must_not_fall)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn redacted_url_contains_no_secrets() {
        for (url, expected) in [
            ("http://h:9090", "http://h:9090"),
            ("http://user:SECRET@h/?token=SECRET", "h/"),
            ("http://h/#SECRET", "http://h/"),
            ("http://h/?user=a@b&token=SECRET", "<redacted>"),
            ("http://user:SECRET?x@h/", "<redacted>"),
        ] {
            assert_eq!(redact_url(url), expected);
        }
    }
}
