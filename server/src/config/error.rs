//! Errors in the settings.

use std::path::PathBuf;

#[derive(Debug, thiserror::Error)]
pub enum ConfigError {
    #[error("cannot read the configuration file {path}: {source}")]
    Read {
        path: PathBuf,
        source: std::io::Error,
    },
    #[error("the configuration file {path} is not valid: {source}")]
    Parse {
        path: PathBuf,
        source: Box<toml::de::Error>,
    },
    #[error("{setting} is {value:?}: {rule}")]
    Invalid {
        setting: &'static str,
        value: String,
        rule: String,
    },
}

pub(crate) fn invalid(
    setting: &'static str,
    value: impl Into<String>,
    rule: impl Into<String>,
) -> ConfigError {
    ConfigError::Invalid {
        setting,
        value: value.into(),
        rule: rule.into(),
    }
}
