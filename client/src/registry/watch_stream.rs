//! Runs one watch stream over a connection.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use futures_util::{Stream, StreamExt};
use tokio::runtime::Handle;
use tokio::sync::mpsc;
use tokio::time::{Instant, Interval, MissedTickBehavior, interval_at, sleep_until, timeout};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Status, Streaming};
use trimtab_client_core::watch::backlog::merge_deltas;
use trimtab_client_core::watch::protocol::{DisconnectReason, OPEN_TIMEOUT, WatchProtocol};
use trimtab_proto::v1 as wire;
use trimtab_proto::v1::discovery_client::DiscoveryClient;
use wire::watch_response::Kind as Response;

use crate::registry::failed_attempt::describe;
use crate::registry::replica_channel::ReplicaChannel;
use crate::registry::replicas::{MESSAGE_BYTES_MAX, Replicas};
use crate::registry::subscriptions::SharedSubscriptions;
use crate::throttle::throttle_delay;

/// Maximum messages buffered in the transport. Any others wait in the protocol's outbox.
const SEND_BUFFER_SIZE: usize = 64;

/// Maximum responses to merge and apply in one batch.
const RESPONSE_BATCH_SIZE: usize = 4_096;

/// How long a closing stream waits for the replica to read its last messages.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

/// A guard that, when dropped, keeps reading responses in the background until the replica closes
/// the stream.
///
/// Simply dropping the response stream would reset it, and a load report in transit could be lost.
struct GracefulClose(Option<Streaming<wire::WatchResponse>>);

impl Drop for GracefulClose {
    fn drop(&mut self) {
        if let (Some(mut responses), Ok(runtime)) = (self.0.take(), Handle::try_current()) {
            runtime.spawn(async move {
                let ended = async { while let Ok(Some(_)) = responses.message().await {} };
                let _ = timeout(CLOSE_TIMEOUT, ended).await;
            });
        }
    }
}

/// Runs a watch stream until it ends, and returns the reason.
///
/// # Errors
///
/// Fails if the stream can't be opened.
pub(crate) async fn run(
    protocol: &mut WatchProtocol,
    subscriptions: &Arc<SharedSubscriptions>,
    replicas: &Replicas,
    channel: ReplicaChannel,
) -> Result<DisconnectReason, Status> {
    let (sender, receiver) = mpsc::channel(SEND_BUFFER_SIZE);
    // Queue the first messages so that they go out with the opening request.
    send_queued(protocol, subscriptions, &sender);

    let mut client = DiscoveryClient::new(channel).max_decoding_message_size(MESSAGE_BYTES_MAX);
    let call = client.watch(ReceiverStream::new(receiver));
    let responses = replicas
        .await_response(OPEN_TIMEOUT, Duration::MAX, call)
        .await?;
    subscriptions.set_auth_errors(None);

    let mut close_guard = GracefulClose(None);
    let responses = close_guard.0.insert(responses.into_inner());
    let Err(reason) = exchange(protocol, subscriptions, replicas, responses, sender).await;
    Ok(reason)
}

/// Moves queued messages to the transport until its buffer is full.
fn send_queued(
    protocol: &mut WatchProtocol,
    subscriptions: &SharedSubscriptions,
    sender: &mpsc::Sender<wire::WatchRequest>,
) {
    while protocol.has_requests()
        && let Ok(permit) = sender.try_reserve()
        && let Some(request) = subscriptions.read(|watched| protocol.next_request(watched))
    {
        permit.send(request);
    }
}

/// Sends requests and applies responses until the stream ends, returning the reason as an error.
async fn exchange(
    protocol: &mut WatchProtocol,
    subscriptions: &Arc<SharedSubscriptions>,
    replicas: &Replicas,
    responses: &mut Streaming<wire::WatchResponse>,
    sender: mpsc::Sender<wire::WatchRequest>,
) -> Result<Infallible, DisconnectReason> {
    let broken = |reason: &str| DisconnectReason::Broken(reason.to_owned());
    let opened_at = Instant::now();
    // Placeholder until the replica's `Welcome` message provides the real interval.
    let mut reports = report_timer(OPEN_TIMEOUT);
    let mut responses = responses.ready_chunks(RESPONSE_BATCH_SIZE);
    let mut throttled_until = None;

    loop {
        let next_timeout = protocol.next_timeout();
        tokio::select! {
            () = sleep_until(opened_at + next_timeout.unwrap_or_default()),
                if next_timeout.is_some() =>
            {
                subscriptions.read(|watched| protocol.on_timeout(watched, opened_at.elapsed()))?;
            }
            batch = next_batch(&mut responses, throttled_until) => {
                let Some(batch) = batch else {
                    return Err(broken("the replica closed the stream"));
                };

                let started = std::time::Instant::now();
                let error = batch.iter().find_map(|message| message.as_ref().err().map(describe));
                let messages = batch.into_iter().map_while(Result::ok).collect();
                for response in merge_deltas(messages) {
                    if let Some(Response::Revoked(revoked)) = &response.kind
                        && protocol.is_established()
                    {
                        replicas.set_revoked(revoked);
                    }
                    let now = opened_at.elapsed();
                    if let Some(interval) = subscriptions.on_response(protocol, now, response)? {
                        reports = report_timer(interval);
                    }
                }

                if let Some(error) = error {
                    return Err(DisconnectReason::Broken(error));
                }
                throttled_until = throttle_delay(started).map(|delay| Instant::now() + delay);
            }
            () = subscriptions.changed.notified() => {
                subscriptions.read(|watched| protocol.on_subscriptions_changed(watched))?;
            }
            _ = reports.tick(), if protocol.is_established() => {
                subscriptions.read(|watched| {
                    protocol.report_load(watched, std::time::Instant::now())
                });
                // Flush the report now, since anything still queued is lost if the stream ends.
                send_queued(protocol, subscriptions, &sender);
            }
            // Wait for send capacity inside the `select!`, so that backpressure never blocks reads.
            permit = sender.reserve(), if protocol.has_requests() => {
                let permit = permit.map_err(|_| broken("the request stream was closed"))?;
                let request = subscriptions.read(|watched| protocol.next_request(watched));
                if let Some(request) = request {
                    permit.send(request);
                }
            }
        }
    }
}

/// Waits until `throttled_until`, and then for the next batch of responses.
async fn next_batch<S: Stream + Unpin>(
    responses: &mut S,
    throttled_until: Option<Instant>,
) -> Option<S::Item> {
    if let Some(throttled_until) = throttled_until {
        sleep_until(throttled_until).await;
    }
    responses.next().await
}

/// Returns a load report timer with a random offset, so that processes that start together don't
/// report in lockstep.
fn report_timer(interval: Duration) -> Interval {
    let first = interval.mul_f64(rand::random_range(0.1..=1.0));
    let mut reports = interval_at(Instant::now() + first, interval);
    reports.set_missed_tick_behavior(MissedTickBehavior::Delay);
    reports
}
