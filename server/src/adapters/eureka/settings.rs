//! Configuration for the Eureka adapter.

use std::path::Path;
use std::str::FromStr;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use http::{HeaderValue, Uri};
use serde::Deserialize;
use trimtab_registry::name::ServiceName;

use crate::config::error::{ConfigError, invalid};

#[derive(Clone, Debug, Default)]
pub struct EurekaSettings {
    /// Services that plaintext clients may read and register.
    pub plaintext: Vec<ServicePattern>,
    /// Services to list even if none of their instances registered through the Eureka API.
    pub export: Vec<ServicePattern>,
    /// The URL of the existing Eureka server to bridge to.
    pub bridge: Option<Uri>,
    /// The `Authorization` header value for the bridged server.
    pub bridge_authorization: Option<HeaderValue>,
    /// Services whose instances are imported from the bridged server.
    pub import: Vec<ServicePattern>,
}

/// A service name that may contain a single `*` wildcard.
#[derive(Clone, Debug, Deserialize)]
#[serde(try_from = "String")]
pub struct ServicePattern(String);

/// An error parsing a [`ServicePattern`].
#[derive(Debug, thiserror::Error)]
#[error("must be a service name with at most one * wildcard, such as shop-*")]
pub struct InvalidPattern;

pub(crate) fn any_matches(patterns: &[ServicePattern], service: &ServiceName) -> bool {
    patterns
        .iter()
        .any(|pattern| match pattern.0.split_once('*') {
            Some((prefix, suffix)) => service
                .as_str()
                .strip_prefix(prefix)
                .is_some_and(|rest| rest.ends_with(suffix)),
            None => pattern.0 == service.as_str(),
        })
}

impl FromStr for ServicePattern {
    type Err = InvalidPattern;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        match ServiceName::parse_ignoring_case(&text.replacen('*', "x", 1)) {
            Ok(_) => Ok(Self(text.to_ascii_lowercase())),
            Err(_) => Err(InvalidPattern),
        }
    }
}

impl TryFrom<String> for ServicePattern {
    type Error = InvalidPattern;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        text.parse()
    }
}

/// Which of the flags that [`EurekaSettings`] depends on are set.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Prerequisites {
    pub(crate) has_port: bool,
    pub(crate) has_tls: bool,
}

impl EurekaSettings {
    /// Rejects settings that would have no effect because a required flag is missing.
    pub(crate) fn check(self, prerequisites: Prerequisites) -> Result<Self, ConfigError> {
        let Prerequisites { has_port, has_tls } = prerequisites;
        let require = |setting: &'static str, needed: &'static str, is_present: bool| {
            if is_present {
                Ok(())
            } else {
                Err(ConfigError::Requires { setting, needed })
            }
        };

        if !self.plaintext.is_empty() {
            require("--eureka-plaintext", "--eureka", has_port)?;
            require("--eureka-plaintext", "--tls", has_tls)?;
        }
        if !self.export.is_empty() {
            require("--eureka-export", "--eureka", has_port)?;
        }
        if self.bridge.is_some() {
            require("--eureka-bridge", "--eureka", has_port)?;
        }
        if self.bridge_authorization.is_some() {
            let setting = "--eureka-bridge-credentials-file";
            require(setting, "--eureka-bridge", self.bridge.is_some())?;
        }
        if !self.import.is_empty() {
            require("--eureka-import", "--eureka-bridge", self.bridge.is_some())?;
        }
        Ok(self)
    }
}

/// Parses the `--eureka-bridge` URL. Errors omit the URL because it may contain a password.
pub(crate) fn parse_bridge(url: &str) -> Result<Uri, ConfigError> {
    if url.contains('@') {
        let rule = "must not contain credentials; use --eureka-bridge-credentials-file";
        return Err(invalid("--eureka-bridge", "set", rule));
    }

    let is_valid =
        |url: &Uri| matches!(url.scheme_str(), Some("http" | "https")) && !url.path().contains(',');
    let rule = "must be a single URL, such as http://eureka:8761/eureka";
    url.parse()
        .ok()
        .filter(is_valid)
        .ok_or_else(|| invalid("--eureka-bridge", "set", rule))
}

/// Reads `--eureka-bridge-credentials-file`, and returns the header for basic authentication.
pub(crate) fn read_authorization(path: &Path) -> Result<HeaderValue, ConfigError> {
    let error = |rule: String| {
        invalid(
            "--eureka-bridge-credentials-file",
            path.display().to_string(),
            rule,
        )
    };
    let text = std::fs::read_to_string(path).map_err(|cause| error(cause.to_string()))?;
    if !text.contains(':') {
        return Err(error("must contain USER:PASSWORD".to_owned()));
    }

    let encoded = BASE64_STANDARD.encode(text.trim());
    let mut header = HeaderValue::try_from(format!("Basic {encoded}"))
        .map_err(|cause| error(cause.to_string()))?;
    header.set_sensitive(true);
    Ok(header)
}
