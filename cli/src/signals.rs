//! Shutdown signal handling and asynchronous stdin.

use std::io;
use std::thread;

#[cfg(unix)]
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::mpsc;
use trimtab_client::shutdown_signal;

/// Maximum number of stdin lines to buffer.
const LINES_QUEUED_MAX: usize = 16;

/// Exit code after a second signal, following the shell convention for Ctrl-C.
const EXIT_INTERRUPTED: i32 = 130;

/// Resolves on Ctrl-C, SIGTERM or terminal hangup (SIGHUP).
///
/// A subsequent Ctrl-C or SIGTERM exits the process immediately, in case graceful shutdown hangs.
///
/// # Errors
/// Fails if a signal handler can't be installed.
pub(crate) fn shutdown_requested() -> io::Result<impl Future<Output = ()>> {
    stop_on(terminal_closed()?)
}

/// Like [`shutdown_requested`], but logs and ignores SIGHUP, which logrotate and service managers
/// send to reload a server.
///
/// # Errors
/// Fails if a signal handler can't be installed.
pub(crate) fn replica_shutdown_requested() -> io::Result<impl Future<Output = ()>> {
    #[cfg(unix)]
    {
        let mut hangup = signal(SignalKind::hangup())?;
        tokio::spawn(async move {
            while hangup.recv().await.is_some() {
                tracing::warn!(
                    "ignoring SIGHUP: certificates and the audit file are reopened \
                     automatically, and other settings require a restart"
                );
            }
        });
    }
    stop_on(std::future::pending())
}

/// Resolves on SIGHUP, unless the process was started with the signal ignored, as `nohup` does.
#[cfg(target_os = "linux")]
pub(crate) fn terminal_closed() -> io::Result<impl Future<Output = ()>> {
    let hangup = if is_hangup_ignored() == Some(false) {
        Some(signal(SignalKind::hangup())?)
    } else {
        None
    };
    Ok(async move {
        match hangup {
            Some(mut hangup) => hangup.recv().await.unwrap_or_default(),
            None => std::future::pending().await,
        }
    })
}

/// Returns whether SIGHUP is ignored. Reads `/proc` because `sigaction` would need unsafe code.
#[cfg(target_os = "linux")]
fn is_hangup_ignored() -> Option<bool> {
    let status = std::fs::read_to_string("/proc/self/status").ok()?;
    let mask = status
        .lines()
        .find_map(|line| line.strip_prefix("SigIgn:"))?;
    let ignored = u128::from_str_radix(mask.trim(), 16).ok()?;
    // SIGHUP is the mask's lowest bit.
    Some(ignored & 1 == 1)
}

/// Never resolves, because SIGHUP isn't handled outside Linux. A handler would override `nohup`,
/// and without `/proc` there is no way to tell whether `nohup` is in use.
#[cfg(not(target_os = "linux"))]
pub(crate) fn terminal_closed() -> io::Result<impl Future<Output = ()>> {
    Ok(std::future::pending())
}

/// Resolves on Ctrl-C or SIGTERM, or when `other` resolves.
fn stop_on(other: impl Future<Output = ()>) -> io::Result<impl Future<Output = ()>> {
    let first = shutdown_signal()?;
    Ok(async {
        tokio::select! {
            () = first => {}
            () = other => {}
        }

        if let Ok(second) = shutdown_signal() {
            tokio::spawn(async {
                second.await;
                std::process::exit(EXIT_INTERRUPTED);
            });
        }
    })
}

/// Returns a channel of stdin lines that closes at EOF.
///
/// Uses a detached thread so that a blocked read doesn't delay process exit.
pub(crate) fn stdin_lines() -> mpsc::Receiver<String> {
    let (sender, receiver) = mpsc::channel(LINES_QUEUED_MAX);
    thread::spawn(move || {
        for line in io::stdin().lines().map_while(Result::ok) {
            if sender.blocking_send(line).is_err() {
                return;
            }
        }
    });
    receiver
}
