//! Configuration errors.

use std::path::{Path, PathBuf};

#[derive(Debug, thiserror::Error)]
pub enum ConfigError {
    #[error("failed to read configuration file {path}: {source}")]
    Read {
        path: PathBuf,
        source: std::io::Error,
    },
    #[error("invalid configuration file {path}, line {line}: {problem}")]
    Parse {
        path: PathBuf,
        line: usize,
        problem: String,
    },
    #[error("invalid {setting} {value:?}: {rule}")]
    Invalid {
        setting: &'static str,
        value: String,
        rule: String,
    },
    #[error("{setting} requires {needed}")]
    Requires {
        setting: &'static str,
        needed: &'static str,
    },
}

impl ConfigError {
    /// Describes a syntax error in `text` without quoting the line, which may contain a secret.
    pub(super) fn parse(path: &Path, text: &str, error: &toml::de::Error) -> ConfigError {
        let offset = error.span().map_or(0, |span| span.start);
        let before = text.bytes().take(offset);
        ConfigError::Parse {
            path: path.to_owned(),
            line: 1 + before.filter(|byte| *byte == b'\n').count(),
            problem: error.message().to_owned(),
        }
    }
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
