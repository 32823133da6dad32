//! Web console settings.

use std::collections::BTreeMap;

use super::error::{ConfigError, invalid};

/// The cluster name and external links shown in the console.
#[derive(Clone, Debug, Default)]
pub struct ConsoleSettings {
    pub(crate) cluster_name: String,
    /// URL templates, keyed by link title.
    pub(crate) links: BTreeMap<String, String>,
}

impl ConsoleSettings {
    pub(super) fn new(cluster_name: Option<String>, links: &[String]) -> Result<Self, ConfigError> {
        Ok(Self {
            cluster_name: cluster_name.unwrap_or_default(),
            links: links
                .iter()
                .map(|link| parse_link(link))
                .collect::<Result<_, _>>()?,
        })
    }
}

/// Splits `TITLE=URL` into the title and the URL.
fn parse_link(link: &str) -> Result<(String, String), ConfigError> {
    if let Some((title, url)) = link.split_once('=')
        && !title.is_empty()
        && (url.starts_with("https://") || url.starts_with("http://"))
    {
        return Ok((title.to_owned(), url.to_owned()));
    }

    let rule = "must be TITLE=URL, where URL starts with http:// or https://";
    Err(invalid("--console-link", link, rule))
}
