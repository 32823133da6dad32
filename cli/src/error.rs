//! Errors: a message, hints, an exit code and a JSON code.

use std::io;
use std::process;

use serde::Serialize;
use serde_json::{Value, json};
use trimtab_client::Error;
use trimtab_proto::error_details::{ErrorDetails, Reason};

/// The exit codes that `trimtab exit-codes` lists. Scripts depend on their numbers and names.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ExitCode {
    /// The reader of stdout closed the pipe.
    BrokenPipe = 0,
    Failed = 1,
    Usage = 2,
    InvalidArgument = 3,
    NotFound = 4,
    Refused = 5,
    Unavailable = 6,
    WaitTimeout = 7,
    DemoFailed = 8,
    Unauthenticated = 9,
    PermissionDenied = 10,
    Alarm = 11,
    NotReady = 12,
    Conflict = 13,
    Replaced = 14,
    OutcomeUnknown = 16,
    RolledBack = 17,
    Held = 18,
    Worse = 19,
    Inconclusive = 20,
    ControlWorse = 21,
    NotReadyInTime = 124,
    NotExecutable = 126,
    NoSuchProgram = 127,
}

/// The text that `trimtab exit-codes` prints.
pub(crate) const EXIT_CODES_HELP: &str = "\
Exit codes, and the codes of errors in JSON:
  0  done
  1  failed: any other error
  2  usage: the command line is wrong
  3  invalid_argument: the error names field, value and rule
  4  not_found: no such service, group, instance, revision or rollout
  5  refused: a check refused the change; nothing changed
  6  unavailable: no replica accepted the request; nothing changed
  7  wait_timeout: the change is made, but not every caller confirmed it in time
  8  demo_failed: the story of the demo did not go as told
  9  unauthenticated: no replica accepted the certificate, or the other way round; nothing changed
  10 permission_denied: the identity may not do this; nothing changed
  11 alarm: status --check found alarms, or check found a fault
  12 not_ready: not ready yet; nothing changed
  13 conflict: another request changed the route or the instance first; nothing changed
  14 replaced: the change was made, then another one replaced it; or a change has ended a bake
  16 outcome_unknown: no answer came; the change may have been made
  17 rolled_back: the rollout was rolled back or taken over; the release is not shipped
  18 held: the rollout is held, paused or not finished yet
  19 worse: the bake has found the release worse; roll it back
  20 inconclusive: the bake has too little evidence, or no baseline
  21 control_worse: the bake has found the old release worse; a rollback may do harm
run exits with the code of its program, or with 128 + the signal that ended the program, or with
  124  the check of the program did not pass in time
  126  the program cannot be executed
  127  the program does not exist";

/// For each field that the registry names when it refuses a value: the flag that sets it.
const FLAGS: [(&str, &str); 27] = [
    ("bake", "--bake"),
    ("canary.basis_points", "--share"),
    ("counter", "--counter"),
    ("ignore", "--ignore"),
    ("instance.capacity", "--capacity"),
    ("instance.id", "--id"),
    ("instance.metadata", "--metadata"),
    ("instance.zone", "--zone"),
    ("options.actor", "--actor"),
    ("options.reason", "--reason"),
    ("options.request_id", "--request-id"),
    ("pause_at", "--pause-at"),
    ("policy.outliers.base_ejection", "--ejection"),
    ("policy.outliers.consecutive_failures", "--eject-after"),
    ("policy.outliers.max_ejected_percent", "--max-ejected"),
    ("policy.slow_start", "--slow-start"),
    ("policy.subset_size", "--subset"),
    ("query", "--query"),
    ("rules.cookie", "--cookie"),
    ("rules.group", "--to"),
    ("rules.header", "--header"),
    ("rules.path_prefix", "--path-prefix"),
    ("step_time", "--step-time"),
    ("steps", "--steps"),
    ("teardown_after", "--teardown-after"),
    ("threshold", "--threshold"),
    ("ttl", "--ttl"),
];

/// An error of a command.
#[derive(Debug)]
pub(crate) struct CliError {
    exit: ExitCode,
    message: String,
    hints: Vec<String>,
    /// An additional field of the JSON form: its name and its value.
    report: Option<(&'static str, Value)>,
}

impl ExitCode {
    fn name(self) -> &'static str {
        match self {
            Self::BrokenPipe => "broken_pipe",
            Self::Failed => "failed",
            Self::Usage => "usage",
            Self::InvalidArgument => "invalid_argument",
            Self::NotFound => "not_found",
            Self::Refused => "refused",
            Self::Unavailable => "unavailable",
            Self::WaitTimeout => "wait_timeout",
            Self::DemoFailed => "demo_failed",
            Self::Unauthenticated => "unauthenticated",
            Self::PermissionDenied => "permission_denied",
            Self::Alarm => "alarm",
            Self::NotReady => "not_ready",
            Self::Conflict => "conflict",
            Self::Replaced => "replaced",
            Self::OutcomeUnknown => "outcome_unknown",
            Self::RolledBack => "rolled_back",
            Self::Held => "held",
            Self::Worse => "worse",
            Self::Inconclusive => "inconclusive",
            Self::ControlWorse => "control_worse",
            Self::NotReadyInTime => "not_ready_in_time",
            Self::NotExecutable => "not_executable",
            Self::NoSuchProgram => "no_such_program",
        }
    }
}

impl From<ExitCode> for process::ExitCode {
    fn from(exit: ExitCode) -> Self {
        process::ExitCode::from(exit as u8)
    }
}

impl CliError {
    pub(crate) fn new(exit: ExitCode, message: impl Into<String>) -> Self {
        Self {
            exit,
            message: message.into(),
            hints: Vec::new(),
            report: None,
        }
    }

    /// Adds a hint about what to do.
    pub(crate) fn hint(mut self, hint: impl Into<String>) -> Self {
        self.hints.push(hint.into());
        self
    }

    /// Adds data that the JSON form contains beside the error.
    pub(crate) fn report(mut self, name: &'static str, report: &impl Serialize) -> Self {
        self.report = Some((name, json!(report)));
        self
    }

    /// Translates a refusal into the terms of the command line. The registry names fields of the
    /// request, but the user knows only the flags that set them.
    fn name_flags(&mut self, details: &ErrorDetails) {
        let refused_field = details.field.as_deref();
        if let Some((field, flag)) = FLAGS
            .iter()
            .find(|(field, _)| refused_field == Some(*field))
        {
            self.message = self.message.replacen(field, flag, 1);
        }

        let flag = |field: &String| format!("--{}", field.replace('_', "-"));
        let overrides: Vec<String> = details.overrides.iter().map(flag).collect();
        if !overrides.is_empty() {
            self.hints
                .push(format!("to do it anyway, use {}", overrides.join(" or ")));
        }
    }

    pub(crate) fn exit(&self) -> ExitCode {
        self.exit
    }

    pub(crate) fn message(&self) -> &str {
        &self.message
    }

    /// Returns one line for the cause, and one line for each hint.
    pub(crate) fn to_text(&self) -> String {
        let mut text = format!("error: {}", self.message);
        for hint in &self.hints {
            text.push_str("\nhint: ");
            text.push_str(hint);
        }
        text
    }

    pub(crate) fn to_json(&self) -> String {
        let mut document = json!({"error": {
            "code": self.exit.name(),
            "message": self.message,
            "hints": self.hints,
        }});
        if let Some((name, report)) = &self.report {
            document[*name] = report.clone();
        }
        document.to_string()
    }
}

/// Returns the message of a replica that has no quorum, if one answered. That message explains the
/// whole failure, so the errors of the other replicas are left out.
pub(crate) fn no_quorum(error: &Error) -> Option<String> {
    let Error::Unavailable { errors, .. } = error else {
        return None;
    };
    let attempt = errors
        .0
        .iter()
        .find(|attempt| attempt.reason == Some(Reason::NoQuorum))?;
    Some(format!("nothing was changed: {}", attempt.error))
}

fn exit_code(error: &Error) -> ExitCode {
    match error {
        Error::Invalid(_) => ExitCode::InvalidArgument,
        Error::NotFound(_) => ExitCode::NotFound,
        Error::Refused(_) => ExitCode::Refused,
        Error::NotReady(_) => ExitCode::NotReady,
        Error::Conflict(_) => ExitCode::Conflict,
        Error::PermissionDenied(_) => ExitCode::PermissionDenied,
        Error::Unauthenticated { .. } => ExitCode::Unauthenticated,
        Error::Unavailable { .. } | Error::Deadline { .. } => ExitCode::Unavailable,
        Error::UnknownOutcome { .. } => ExitCode::OutcomeUnknown,
        _ => ExitCode::Failed,
    }
}

/// Returns advice for an error that is caused by the connection to the replicas.
fn connection_hint(error: &Error) -> Option<&'static str> {
    match error {
        Error::Unauthenticated { errors, .. } => {
            let needs_tls = errors
                .0
                .iter()
                .any(|failure| failure.reason == Some(Reason::TlsRequired));
            if needs_tls {
                Some("or name the directory of your certificate with --tls")
            } else {
                Some("`trimtab cert show` shows the certificate that this command uses")
            }
        }
        Error::Unavailable { .. } if no_quorum(error).is_some() => Some(
            "calls continue. Start the replicas that are down, with their own data directories; `trimtab cluster status` shows them",
        ),
        Error::Unavailable { .. } => {
            Some("are the replicas running? Name them with --endpoints or TRIMTAB_ENDPOINTS")
        }
        _ => None,
    }
}

impl From<Error> for CliError {
    fn from(error: Error) -> Self {
        let message = no_quorum(&error).unwrap_or_else(|| error.to_string());
        let mut failure = Self::new(exit_code(&error), message);
        failure
            .hints
            .extend(connection_hint(&error).map(str::to_owned));

        if let Error::Invalid(refusal) | Error::Refused(refusal) | Error::NotReady(refusal) = error
        {
            failure.name_flags(&refusal.details);
        }
        failure
    }
}

impl From<io::Error> for CliError {
    fn from(error: io::Error) -> Self {
        Self::new(ExitCode::Failed, error.to_string())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn help_names_each_exit_code() {
        let described = |line: &str| {
            let (code, _) = line.split_once(": ")?;
            let (number, name) = code.trim().split_once(' ')?;
            Some((number.parse::<u8>().ok()?, name.trim().to_owned()))
        };
        let described: Vec<_> = EXIT_CODES_HELP.lines().filter_map(described).collect();
        let codes = [
            ExitCode::Failed,
            ExitCode::Usage,
            ExitCode::InvalidArgument,
            ExitCode::NotFound,
            ExitCode::Refused,
            ExitCode::Unavailable,
            ExitCode::WaitTimeout,
            ExitCode::DemoFailed,
            ExitCode::Unauthenticated,
            ExitCode::PermissionDenied,
            ExitCode::Alarm,
            ExitCode::NotReady,
            ExitCode::Conflict,
            ExitCode::Replaced,
            ExitCode::OutcomeUnknown,
            ExitCode::RolledBack,
            ExitCode::Held,
            ExitCode::Worse,
            ExitCode::Inconclusive,
            ExitCode::ControlWorse,
        ];
        assert_eq!(
            described,
            codes.map(|exit| (exit as u8, exit.name().to_owned()))
        );
    }
}
