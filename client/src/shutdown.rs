//! Shutdown signal handling.

use std::io;

use futures_util::StreamExt;
use futures_util::stream::{self, BoxStream};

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
    let mut signals = shutdown_signals()?;
    Ok(async move {
        signals.next().await;
    })
}

/// Like [`shutdown_signal`], but yields every signal.
pub(crate) fn shutdown_signals() -> io::Result<BoxStream<'static, ()>> {
    #[cfg(unix)]
    {
        use tokio::signal::unix::{SignalKind, signal};
        let mut terminate = signal(SignalKind::terminate())?;
        let mut interrupt = signal(SignalKind::interrupt())?;
        let terminate = stream::poll_fn(move |cx| terminate.poll_recv(cx));
        let interrupt = stream::poll_fn(move |cx| interrupt.poll_recv(cx));
        Ok(stream::select(terminate, interrupt).boxed())
    }
    #[cfg(not(unix))]
    {
        let signals = stream::repeat(()).then(|()| async {
            // If the handler can't be installed, Ctrl-C still terminates the process by default.
            if tokio::signal::ctrl_c().await.is_err() {
                std::future::pending::<()>().await;
            }
        });
        Ok(signals.boxed())
    }
}
