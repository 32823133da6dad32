//! Shutdown signal handling.

use std::io;

/// Returns a future that resolves on Ctrl-C or, on Unix, SIGTERM.
///
/// On Unix, the handlers are installed immediately, so signals that arrive before the first poll
/// aren't missed.
///
/// # Errors
///
/// Fails if the signal handlers can't be installed.
///
/// # Panics
///
/// Panics if called outside a Tokio runtime.
pub fn shutdown_signal() -> io::Result<impl Future<Output = ()> + Send + 'static> {
    #[cfg(unix)]
    {
        use tokio::signal::unix::{SignalKind, signal};
        let mut terminate = signal(SignalKind::terminate())?;
        let mut interrupt = signal(SignalKind::interrupt())?;
        Ok(async move {
            tokio::select! {
                _ = terminate.recv() => {}
                _ = interrupt.recv() => {}
            }
        })
    }
    #[cfg(not(unix))]
    Ok(async {
        // If the handler can't be installed, Ctrl-C still terminates the process by default.
        if tokio::signal::ctrl_c().await.is_err() {
            std::future::pending::<()>().await;
        }
    })
}
