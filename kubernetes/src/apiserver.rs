//! Kubernetes API access.
//!
//! This module configures the client. `watch` and `zones` read Pods, Services and Nodes, while
//! `writes` and `events` open readiness gates and record Events.

pub(crate) mod events;
pub(crate) mod watch;
pub(crate) mod writes;
mod zones;

use std::error::Error;
use std::time::Duration;

use kube::{Client, Config};

/// Server-side timeout for each watch request.
///
/// A short timeout detects problems sooner. The API server only checks permissions when a request
/// starts, and an idle watch only shows that the server is alive when the request completes.
pub(crate) const WATCH_TIMEOUT_SECONDS: u32 = 15;

const READ_TIMEOUT: Duration = Duration::from_secs(WATCH_TIMEOUT_SECONDS as u64 + 5);

/// Connect timeout, including the TLS handshake.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// Builds a client from the kubeconfig or the Pod's service account, without connecting.
pub(crate) async fn client() -> Result<Client, Box<dyn Error>> {
    let mut config = Config::infer().await.map_err(|error| {
        format!(
            "failed to load the Kubernetes configuration: {error}; set KUBECONFIG or run inside \
             a Pod"
        )
    })?;
    config.connect_timeout = Some(CONNECT_TIMEOUT);
    config.read_timeout = Some(READ_TIMEOUT);
    // Don't count a connection's idle time against its next request's read timeout.
    config.reset_reader_on_write = true;
    // The built-in retries would hide a failed watch for minutes.
    config.default_retry = false;
    Ok(Client::try_from(config)?)
}

/// Returns the API server's error message if there is one, or else the root cause.
pub(crate) fn describe(error: &(dyn Error + 'static)) -> String {
    match (error.downcast_ref(), error.source()) {
        (Some(kube::Error::Api(status)), _) => match status.message.as_str() {
            "" => format!("API server returned status {} with no message", status.code),
            message => message.to_owned(),
        },
        (_, Some(cause)) => describe(cause),
        (_, None) => format!("API server request failed: {error}"),
    }
}
