//! Runs the command of `--check` until it has an answer, and keeps the end of its output.

use std::io::{self, Write};
use std::process::{ExitStatus, Stdio};
use std::time::{Duration, UNIX_EPOCH};

use tokio::io::AsyncReadExt;
use tokio::process::{Child, Command};
use tokio::time::{sleep, timeout};
use trimtab_proto::CHECK_OUTPUT_BYTES_MAX;
use trimtab_proto::v1::{Rollout, RolloutTarget};

use crate::output::format::format_seconds;
use crate::output::rollout::share;

/// The exit code with which a command asks to be run again: `EX_TEMPFAIL` of sysexits.h.
const EXIT_RETRY: i32 = 75;

/// The exit codes of a shell for a command that is not executable, or not found.
const EXIT_NOT_STARTED: [i32; 2] = [126, 127];

/// The longest pause before a command runs again. If the step time is shorter, that is used.
const BACKOFF_MAX: Duration = Duration::from_secs(10);

/// How long output is read after the shell has ended. A process that the shell started may keep the
/// pipe open, so the end of the output may never come.
const OUTPUT_DRAIN_TIMEOUT: Duration = Duration::from_secs(1);

#[derive(Debug)]
pub(super) struct CheckResult {
    pub(super) outcome: Outcome,
    pub(super) output: String,
}

#[derive(Debug)]
pub(super) enum Outcome {
    Passed,
    Failed(ExitStatus),
    /// The check says nothing about the release. The text continues "the check at 5% ".
    Unknown(String),
}

/// The process of a check. Dropping it stops the command.
struct Shell(Child);

pub(super) async fn run(command: String, rollout: Rollout) -> CheckResult {
    let plan = rollout.plan();
    let backoff = plan.step_time().unwrap_or(BACKOFF_MAX).min(BACKOFF_MAX);
    let limit = plan.check_timeout().unwrap_or(Duration::MAX);

    let mut output = Vec::new();
    let attempts = async {
        loop {
            match attempt(&command, &rollout, &mut output).await {
                Ok(status) if status.code() == Some(EXIT_RETRY) => sleep(backoff).await,
                result => return result,
            }
        }
    };

    let outcome = match timeout(limit, attempts).await {
        Ok(Ok(status)) if status.success() => Outcome::Passed,
        Ok(Ok(status)) if EXIT_NOT_STARTED.map(Some).contains(&status.code()) => {
            Outcome::Unknown(format!("could not be started: {status}"))
        }
        Ok(Ok(status)) => Outcome::Failed(status),
        Ok(Err(error)) => Outcome::Unknown(format!("could not be started: {error}")),
        Err(_) => Outcome::Unknown(format!("had no answer within {}", format_seconds(limit))),
    };
    CheckResult {
        outcome,
        output: String::from_utf8_lossy(&output).into_owned(),
    }
}

async fn attempt(command: &str, rollout: &Rollout, output: &mut Vec<u8>) -> io::Result<ExitStatus> {
    let mut shell = Shell(shell(command, rollout).spawn()?);
    let mut pipe = shell.0.stdout.take().ok_or(io::ErrorKind::BrokenPipe)?;

    let copy = async {
        let mut buffer = [0; 4_096];
        while let Ok(length @ 1..) = pipe.read(&mut buffer).await {
            output.extend_from_slice(&buffer[..length]);
            output.drain(..output.len().saturating_sub(CHECK_OUTPUT_BYTES_MAX));
            // The output goes to stderr, because stdout is reserved for the result. An error is
            // ignored, because a closed stderr must not fail the check.
            let _ = io::stderr().write_all(&buffer[..length]);
        }
    };
    let exited = async {
        let _ = shell.0.wait().await;
        sleep(OUTPUT_DRAIN_TIMEOUT).await;
    };

    tokio::select! {
        () = copy => {}
        () = exited => {}
    }
    shell.0.wait().await
}

/// Returns the variables that describe the step to the command.
fn environment(rollout: &Rollout) -> Vec<(&'static str, String)> {
    let list = |field: fn(&RolloutTarget) -> String| {
        let values: Vec<String> = rollout.targets.iter().map(field).collect();
        values.join(" ")
    };
    let start = rollout.step_started_at().unwrap_or(UNIX_EPOCH);
    let seconds = |time: Option<Duration>| time.unwrap_or_default().as_secs().max(1).to_string();

    let mut variables = vec![
        ("TRIMTAB_ROLLOUT_ID", rollout.id.to_string()),
        (
            "TRIMTAB_ROLLOUT_SERVICES",
            list(|target| target.service.clone()),
        ),
        (
            "TRIMTAB_ROLLOUT_CANARIES",
            list(|target| target.canary.clone()),
        ),
        (
            "TRIMTAB_ROLLOUT_CONTROLS",
            list(|target| target.controls.join(",")),
        ),
        (
            "TRIMTAB_ROLLOUT_STEP_START",
            seconds(start.duration_since(UNIX_EPOCH).ok()),
        ),
        (
            "TRIMTAB_ROLLOUT_STEP_SECONDS",
            seconds(start.elapsed().ok()),
        ),
    ];
    if let Some(share) = share(rollout) {
        variables.push(("TRIMTAB_ROLLOUT_SHARE", share.to_string()));
    }
    variables
}

fn shell(command: &str, rollout: &Rollout) -> Command {
    let mut shell = Command::new("sh");
    shell
        .args(["-c", &format!("exec 2>&1\n{command}")])
        .envs(environment(rollout))
        .stdin(Stdio::null())
        .stdout(Stdio::piped());

    // The command gets its own process group. Otherwise Ctrl-C would end it, and that would look
    // like a failed check.
    #[cfg(unix)]
    shell.process_group(0);
    shell
}

#[cfg(unix)]
impl Drop for Shell {
    fn drop(&mut self) {
        use rustix::process::{Pid, Signal, kill_process_group};

        // A shell that has ended and was waited for has no id any more, and gets no signal.
        let id = self.0.id().and_then(|id| i32::try_from(id).ok());
        if let Some(group) = id.and_then(Pid::from_raw) {
            // This fails if all processes of the group have ended.
            let _ = kill_process_group(group, Signal::TERM);
        }
    }
}
