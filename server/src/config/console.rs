//! The settings of the console.

use std::collections::BTreeMap;

use super::error::{ConfigError, invalid};

/// The name of the cluster, and links to other programs.
#[derive(Clone, Debug, Default)]
pub struct ConsoleSettings {
    pub(crate) cluster_name: String,
    /// The template of each URL, by its title.
    pub(crate) links: BTreeMap<String, String>,
}

impl ConsoleSettings {
    pub(super) fn new(cluster_name: Option<String>, links: &[String]) -> Result<Self, ConfigError> {
        let links = links.iter().map(|link| match link.split_once('=') {
            Some((title, url))
                if !title.is_empty()
                    && (url.starts_with("https://") || url.starts_with("http://")) =>
            {
                Ok((title.to_owned(), url.to_owned()))
            }
            _ => Err(invalid(
                "--console-link",
                link.clone(),
                "must be TITLE=URL, with http:// or https://",
            )),
        });
        Ok(Self {
            cluster_name: cluster_name.unwrap_or_default(),
            links: links.collect::<Result<_, _>>()?,
        })
    }
}
