//! `--plan FILE`: reads a rollout plan from a TOML file.

use std::error::Error;
use std::fs;
use std::path::{Path, PathBuf};

use clap::{Args, CommandFactory as _, Parser};
use toml::{Table, Value};
use trimtab_admin::args::PlanArgs;
use trimtab_admin::rollout::Plan;

use crate::error::{CliError, ErrorReason};

#[derive(Debug, Args)]
pub(super) struct PlanFileArgs {
    /// TOML file of steps, durations and signals. Keys are the plan flags of `rollout start`, with
    /// underscores instead of hyphens. Flags override the file
    #[arg(long = "plan", value_name = "FILE", help_heading = "Plan")]
    plan_file: Option<PathBuf>,
}

/// Parses the file's entries as flags, so that both accept the same values.
#[derive(Debug, Parser)]
#[command(no_binary_name = true, disable_help_flag = true)]
struct Flags {
    #[command(flatten)]
    plan: PlanArgs,
}

/// Why a plan file is invalid.
#[derive(Debug, thiserror::Error)]
enum PlanError {
    #[error(transparent)]
    Toml(#[from] toml::de::Error),
    #[error("unknown key `{key}`; expected one of {}", .keys.join(", "))]
    UnknownKey { key: String, keys: Vec<String> },
    #[error("invalid type for `{key}`: {found}")]
    WrongType { key: String, found: &'static str },
    #[error("{}", first_line(.0))]
    Value(#[from] clap::Error),
}

impl PlanFileArgs {
    /// Reads the plan file, or returns the default plan if none was given.
    pub(super) fn read(&self) -> Result<Plan, CliError> {
        let Some(path) = &self.plan_file else {
            return Ok(Plan::default());
        };
        let text = fs::read_to_string(path).map_err(|error| invalid_plan_error(path, &error))?;
        parse(&text).map_err(|problem| invalid_plan_error(path, &problem))
    }
}

fn invalid_plan_error(path: &Path, problem: &dyn Error) -> CliError {
    let problem = problem.to_string();
    let message = format!("--plan {}: {}", path.display(), problem.trim_end());
    CliError::new(ErrorReason::InvalidArgument, message)
}

fn parse(text: &str) -> Result<Plan, PlanError> {
    let table: Table = toml::from_str(text)?;
    let keys: Vec<String> = Flags::command()
        .get_arguments()
        .filter_map(|argument| Some(argument.get_long()?.replace('-', "_")))
        .collect();

    let mut flags = Vec::new();
    for (key, value) in &table {
        if !keys.contains(key) {
            return Err(PlanError::UnknownKey {
                key: key.clone(),
                keys,
            });
        }
        let values = value
            .as_array()
            .map_or(std::slice::from_ref(value), Vec::as_slice);
        for value in values {
            flags.extend(entry_to_flag(key, value)?);
        }
    }

    Ok(Flags::try_parse_from(flags)?.plan.plan())
}

/// Returns the first line of clap's error. The rest is usage advice that doesn't apply to a file.
fn first_line(error: &clap::Error) -> String {
    let text = error.to_string();
    let first = text.lines().next().unwrap_or_default();
    first.trim_start_matches("error: ").to_owned()
}

fn entry_to_flag(key: &str, value: &Value) -> Result<Option<String>, PlanError> {
    let name = key.replace('_', "-");
    match value {
        Value::Boolean(false) => Ok(None),
        Value::Boolean(true) => Ok(Some(format!("--{name}"))),
        Value::String(text) => Ok(Some(format!("--{name}={text}"))),
        Value::Integer(number) => Ok(Some(format!("--{name}={number}"))),
        Value::Float(number) => Ok(Some(format!("--{name}={number}"))),
        other => Err(PlanError::WrongType {
            key: key.to_owned(),
            found: other.type_str(),
        }),
    }
}
