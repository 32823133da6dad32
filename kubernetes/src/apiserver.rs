//! The client of the Kubernetes API, and its time limits.

pub(crate) mod events;
pub(crate) mod watch;
pub(crate) mod writes;
mod zones;

use std::error::Error;
use std::time::Duration;

use kube::{Client, Config};

/// The duration of one watch request. The apiserver checks the rights only when a request begins.
/// A watch without events also shows only by its end that the apiserver still answers.
pub(crate) const WATCH_TIMEOUT_SECONDS: u32 = 15;

const READ_TIMEOUT: Duration = Duration::from_secs(WATCH_TIMEOUT_SECONDS as u64 + 5);

/// The time limit for a new connection, including its TLS handshake.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// Reads the kubeconfig file or the service account. Opens no connection.
pub(crate) async fn client() -> Result<Client, Box<dyn Error>> {
    let mut config = Config::infer().await.map_err(|error| {
        format!("no apiserver is configured; set KUBECONFIG, or run this in a Pod: {error}")
    })?;
    config.connect_timeout = Some(CONNECT_TIMEOUT);
    config.read_timeout = Some(READ_TIMEOUT);
    // Otherwise the time that a connection was idle counts against its next request.
    config.reset_reader_on_write = true;
    // The client's own retries are turned off, because they would hide a failed watch for minutes.
    config.default_retry = false;
    Ok(Client::try_from(config)?)
}

/// The message of the apiserver, or else the innermost cause.
pub(crate) fn describe(error: &(dyn Error + 'static)) -> String {
    match (error.downcast_ref(), error.source()) {
        (Some(kube::Error::Api(status)), _) => match status.message.as_str() {
            "" => format!(
                "the apiserver sent an error without a text, with code {}",
                status.code
            ),
            message => message.to_owned(),
        },
        (_, Some(cause)) => describe(cause),
        (_, None) => format!("the request to the apiserver failed: {error}"),
    }
}
