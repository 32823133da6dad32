//! Signals, and lines on stdin.

use std::io;
use std::thread;

#[cfg(unix)]
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::mpsc;
use trimtab_client::shutdown_signal;

/// The maximum number of lines that are read ahead.
const LINES_QUEUED_MAX: usize = 16;

/// The exit code after a second signal, as shells report Ctrl-C.
const INTERRUPTED: i32 = 130;

/// Resolves on Ctrl-C or SIGTERM, or when the terminal closes (SIGHUP). After that, a second Ctrl-C
/// or SIGTERM ends the process at once, because an orderly shutdown can hang.
///
/// # Errors
/// The process cannot listen for signals.
pub(crate) fn shutdown_requested() -> io::Result<impl Future<Output = ()>> {
    stop_on(terminal_closed()?)
}

/// As [`shutdown_requested`], for a replica. A replica logs SIGHUP and continues, because logrotate and
/// service managers send this signal to reload a server.
///
/// # Errors
/// The process cannot listen for signals.
pub(crate) fn replica_shutdown_requested() -> io::Result<impl Future<Output = ()>> {
    #[cfg(unix)]
    {
        let mut hangup = signal(SignalKind::hangup())?;
        tokio::spawn(async move {
            while hangup.recv().await.is_some() {
                tracing::warn!(
                    "SIGHUP: the replica continues. It uses new certificate files and a new audit file without a signal. Other settings need a restart"
                );
            }
        });
    }
    stop_on(std::future::pending())
}

/// Resolves on SIGHUP, unless the process was started to ignore it, as by `nohup`.
#[cfg(target_os = "linux")]
fn terminal_closed() -> io::Result<impl Future<Output = ()>> {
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

/// Reads whether SIGHUP is ignored from `/proc`, because `sigaction` would need unsafe code.
#[cfg(target_os = "linux")]
fn is_hangup_ignored() -> Option<bool> {
    let status = std::fs::read_to_string("/proc/self/status").ok()?;
    let mask = status
        .lines()
        .find_map(|line| line.strip_prefix("SigIgn:"))?;
    let ignored = u128::from_str_radix(mask.trim(), 16).ok()?;
    // The lowest bit of the mask stands for SIGHUP.
    Some(ignored & 1 == 1)
}

/// Never resolves. Without `/proc`, this code cannot tell whether `nohup` has started the process,
/// and a handler would end such a process.
#[cfg(not(target_os = "linux"))]
fn terminal_closed() -> io::Result<impl Future<Output = ()>> {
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
                std::process::exit(INTERRUPTED);
            });
        }
    })
}

/// Returns the lines of stdin. The channel closes when stdin ends. A thread reads the lines, so
/// that they do not delay the end of the process.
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
