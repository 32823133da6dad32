//! Runs the `--check` command with retries.

use std::io::{self, Write};
use std::process::{ExitStatus, Stdio};
use std::time::{Duration, UNIX_EPOCH};

use tokio::io::AsyncReadExt;
use tokio::process::{Child, Command};
use tokio::time::{sleep, timeout};
use trimtab_proto::v1::{Rollout, RolloutTarget};

use crate::output::format::format_seconds;
use crate::output::rollout::share;

/// Exit code that requests a retry (`EX_TEMPFAIL` in sysexits.h).
const EXIT_RETRY: i32 = 75;

/// Shell exit codes for "not executable" and "not found".
const EXIT_NOT_STARTED: [i32; 2] = [126, 127];

/// Maximum delay between retries. If the rollout's step time is shorter, the step time is used
/// instead.
const BACKOFF_MAX: Duration = Duration::from_secs(10);

/// How long to keep reading output after the shell exits. EOF may never arrive if a background
/// process inherited the pipe.
const OUTPUT_DRAIN_TIMEOUT: Duration = Duration::from_secs(1);

#[derive(Debug)]
pub(super) enum Outcome {
    Passed,
    Failed(ExitStatus),
    /// The check was inconclusive. The text completes a sentence starting with "the check at 5%".
    Unknown(String),
}

/// A running check process, which is terminated on drop.
struct Shell {
    child: Child,
}

pub(super) async fn run(command: String, rollout: Rollout) -> Outcome {
    let plan = rollout.plan();
    let backoff = plan.step_time().unwrap_or(BACKOFF_MAX).min(BACKOFF_MAX);
    let limit = plan.check_timeout().unwrap_or(Duration::MAX);

    let attempts = async {
        loop {
            match run_once(&command, &rollout).await {
                Ok(status) if status.code() == Some(EXIT_RETRY) => sleep(backoff).await,
                result => return result,
            }
        }
    };

    match timeout(limit, attempts).await {
        Ok(Ok(status)) if status.success() => Outcome::Passed,
        Ok(Ok(status)) if is_start_failure(status) => {
            Outcome::Unknown(format!("could not be started: {status}"))
        }
        Ok(Ok(status)) => Outcome::Failed(status),
        Ok(Err(error)) => Outcome::Unknown(format!("could not be started: {error}")),
        Err(_) => Outcome::Unknown(format!("timed out after {}", format_seconds(limit))),
    }
}

fn is_start_failure(status: ExitStatus) -> bool {
    status
        .code()
        .is_some_and(|code| EXIT_NOT_STARTED.contains(&code))
}

async fn run_once(command: &str, rollout: &Rollout) -> io::Result<ExitStatus> {
    let child = shell_command(command, rollout).spawn()?;
    let mut shell = Shell { child };
    let mut pipe = shell.child.stdout.take().ok_or(io::ErrorKind::BrokenPipe)?;

    let copy = async {
        let mut buffer = [0; 4_096];
        while let Ok(length @ 1..) = pipe.read(&mut buffer).await {
            // Echo to stderr, since stdout is reserved for the result. A closed stderr must not
            // fail the check.
            let _ = io::stderr().write_all(&buffer[..length]);
        }
    };
    let exited = async {
        let _ = shell.child.wait().await;
        sleep(OUTPUT_DRAIN_TIMEOUT).await;
    };

    tokio::select! {
        () = copy => {}
        () = exited => {}
    }
    shell.child.wait().await
}

/// Returns the `TRIMTAB_ROLLOUT_*` environment variables for the current step.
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

fn shell_command(command: &str, rollout: &Rollout) -> Command {
    let mut shell = Command::new("sh");
    shell
        .args(["-c", &format!("exec 2>&1\n{command}")])
        .envs(environment(rollout))
        .stdin(Stdio::null())
        .stdout(Stdio::piped());

    // Use a separate process group so that Ctrl-C doesn't kill the command, which would look like a
    // failed check.
    #[cfg(unix)]
    shell.process_group(0);
    shell
}

#[cfg(unix)]
impl Drop for Shell {
    fn drop(&mut self) {
        use rustix::process::{Pid, Signal, kill_process_group};

        // `id` returns `None` once the shell has been reaped, in which case no signal is sent.
        let id = self.child.id().and_then(|id| i32::try_from(id).ok());
        if let Some(group) = id.and_then(Pid::from_raw) {
            // An error means that every process in the group has already exited.
            let _ = kill_process_group(group, Signal::TERM);
        }
    }
}
