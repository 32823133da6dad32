//! Waits for a service's first view, on behalf of the builders' `connect` methods.

use std::time::Duration;

use tokio::time::{sleep, timeout};
use trimtab_client_core::watch::subscriptions::ViewState;

use crate::client_inner::ClientInner;
use crate::error::Error;
use crate::service::ServiceChannel;

/// How long to wait for the registry before logging a warning.
const SLOW_CONNECT_THRESHOLD: Duration = Duration::from_secs(5);

/// How long `connect` waits for the registry. Matches gRPC's connect timeout.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(20);

/// Waits until the first view is in use, failing if the service isn't registered.
pub(crate) async fn wait_for_route(
    client: &ClientInner,
    channel: &ServiceChannel,
) -> Result<(), Error> {
    let state = tokio::select! {
        state = first_view(client, channel) => state?,
        error = channel.subscription().wait_for_auth_error() => {
            // Authentication with the registry failed, so the cache is the only other source.
            cached_view(client, channel).await.ok_or(error)?
        }
        () = sleep(CONNECT_TIMEOUT) => return Err(timeout_error(client, channel)),
    };

    if let ViewState::Absent { revision, .. } = state {
        return Err(Error::NotFound(
            format!(
                "service {:?} is not registered as of revision {revision}; use connect_lazy if \
             it may start later",
                channel.service()
            )
            .into(),
        ));
    }

    channel.wait_for_first_picker().await;
    Ok(())
}

/// Waits indefinitely for a view from the registry or the cache.
async fn first_view(client: &ClientInner, channel: &ServiceChannel) -> Result<ViewState, Error> {
    let mut view_state = channel.subscription().view_state();
    let is_known = |state: &ViewState| !matches!(state, ViewState::Unknown);
    let first_view = view_state.wait_for(is_known);
    if timeout(SLOW_CONNECT_THRESHOLD, first_view).await.is_err() {
        tracing::warn!(
            service = &**channel.service(),
            replicas = endpoints(client),
            "the registry is not responding; still waiting for the first view"
        );
    }

    let result = view_state.wait_for(is_known).await;
    result.map(|state| state.clone()).map_err(|_| Error::Closed)
}

/// Loads the cached view immediately, without waiting for the registry.
async fn cached_view(client: &ClientInner, channel: &ServiceChannel) -> Option<ViewState> {
    client.use_cached_view(channel.service()).await;
    let state = channel.subscription().view_state().borrow().clone();
    (!matches!(state, ViewState::Unknown)).then_some(state)
}

fn timeout_error(client: &ClientInner, channel: &ServiceChannel) -> Error {
    Error::DeadlineExceeded {
        waiting_for: format!(
            "the first view of {} from any of {}",
            channel.service(),
            endpoints(client)
        ),
        after: CONNECT_TIMEOUT,
    }
}

fn endpoints(client: &ClientInner) -> String {
    let endpoints: Vec<&str> = client.replicas().endpoints().collect();
    endpoints.join(", ")
}
