//! Server-sent events. Each topic's events are computed and encoded once for all of its viewers.

use std::cmp::Reverse;
use std::collections::HashMap;
use std::convert::Infallible;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::extract::State;
use axum::response::IntoResponse;
use bytes::Bytes;
use futures_util::FutureExt as _;
use futures_util::{StreamExt as _, future, stream};
use http::Extensions;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio::time::sleep;
use tokio_stream::wrappers::WatchStream;
use tonic::Status;
use trimtab_proto::v1::{DescribeRequest, DescribeResponse, InstanceDetail, InstanceStatus};
use trimtab_registry::name::ServiceName;

use crate::api::Components;
use crate::api::http::extract::Query;
use crate::api::http::reads::page_size;
use crate::auth::client_connection::ClientConnection;
use crate::errors::from_invalid;
use crate::monitor::overview::{Column, Selection};
use crate::net::admission::http_error::HttpError;
use crate::tasks::panic_message;

const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(2);

/// Sent as an event rather than an SSE comment, because browsers don't expose comments to scripts.
const HEARTBEAT: &[u8] = b"event: heartbeat\ndata: {}\n\n";

/// A topic's update period is `max(PERIOD_MIN, PERIOD_PER_TOPIC * topics, PERIOD_PER_VIEWER *
/// viewers)`, which bounds the total work per second.
const PERIOD_MIN: Duration = Duration::from_secs(1);
const PERIOD_PER_TOPIC: Duration = Duration::from_millis(50);
const PERIOD_PER_VIEWER: Duration = Duration::from_millis(10);

/// How many times per period to check for changes made by an operator or rollout.
const CHECKS_PER_PERIOD: u32 = 5;

const SERVICES_DEFAULT: u32 = 50;
const SERVICES_MAX: u32 = 200;
const INSTANCES_MAX: usize = 500;

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct EventsQuery {
    service: Option<String>,
    cluster: bool,
    search: String,
    sort: Option<Column>,
    descending: bool,
    offset: u32,
    limit: Option<u32>,
}

#[derive(Clone, Debug, Eq, Hash, PartialEq)]
enum Topic {
    Overview(Selection),
    Service(ServiceName),
    Cluster,
}

/// Event feeds for the topics that currently have viewers.
pub(crate) struct Feeds {
    components: Components,
    /// Each topic's latest event, which is initially empty.
    events: Mutex<HashMap<Topic, watch::Sender<Bytes>>>,
}

pub(crate) async fn get(
    State(feeds): State<Arc<Feeds>>,
    Query(query): Query<EventsQuery>,
    extensions: Extensions,
) -> Result<impl IntoResponse, HttpError> {
    let limit = page_size(query.limit, SERVICES_DEFAULT, SERVICES_MAX)?;
    let topic = match (query.service, query.cluster) {
        (Some(_), true) => {
            return Err(HttpError::invalid(
                "service and cluster are mutually exclusive",
            ));
        }
        (Some(name), false) => Topic::Service(ServiceName::parse(&name).map_err(from_invalid)?),
        (None, true) => Topic::Cluster,
        (None, false) => Topic::Overview(Selection {
            search: query.search,
            sort: query.sort,
            descending: query.descending,
            offset: query.offset as usize,
            limit,
            all: false,
        }),
    };

    // Fail until this replica has caught up, so that the client tries another.
    feeds.components.cluster.require_caught_up()?;
    let client_shutdown = ClientConnection::from_extensions(&extensions)?
        .shutdown
        .clone();
    let stop = feeds.components.cluster.stop.clone();
    let ended = async move { client_shutdown.run_until_cancelled(stop.cancelled()).await };

    let heartbeats = stream::repeat(()).then(async |()| {
        sleep(HEARTBEAT_INTERVAL).await;
        Bytes::from_static(HEARTBEAT)
    });

    // A slow viewer skips to the newest event.
    let updates =
        WatchStream::new(feeds.subscribe(topic)).filter(|event| future::ready(!event.is_empty()));
    let events = stream::select(updates, heartbeats).take_until(ended);
    let body = Body::from_stream(events.map(Ok::<_, Infallible>));

    // `x-accel-buffering` stops nginx from buffering the events.
    let headers = [
        ("content-type", "text/event-stream"),
        ("x-accel-buffering", "no"),
    ];
    Ok((headers, body))
}

impl Feeds {
    pub(super) fn new(components: Components) -> Feeds {
        Feeds {
            components,
            events: Mutex::default(),
        }
    }

    fn subscribe(self: &Arc<Self>, topic: Topic) -> watch::Receiver<Bytes> {
        let mut events = self.events.lock();
        let sender = events.entry(topic).or_insert_with_key(|topic| {
            let sender = watch::Sender::new(Bytes::new());
            let producer = Arc::clone(self).produce(topic.clone(), sender.clone());
            let stop = self.components.cluster.stop.clone();
            tokio::spawn(stop.run_until_cancelled_owned(producer));
            sender
        });
        sender.subscribe()
    }

    /// Publishes a topic's events until its last viewer disconnects.
    async fn produce(self: Arc<Self>, topic: Topic, sender: watch::Sender<Bytes>) {
        // Start with the cached status, because collecting a fresh one for many services would slow
        // the initial page load.
        if let (Topic::Overview(selection), Some(status)) =
            (&topic, self.components.monitor.last_status())
        {
            sender.send_replace(encode("status", &status.page(selection)));
        }

        while let Some(period) = self.next_period(&topic) {
            let changes = self.components.monitor.timeline.changes();
            // Report panics as `problem` events. If this task died instead, viewers would keep
            // showing a stale status with no warning.
            let event = AssertUnwindSafe(self.status_event(&topic))
                .catch_unwind()
                .await
                .unwrap_or_else(|panic| Err(Status::internal(panic_message(panic.as_ref()))));
            let problem = |status| encode("problem", &HttpError::from(status).to_json());
            sender.send_replace(event.unwrap_or_else(problem));

            // Cut the wait short if an operator or rollout makes a change.
            for _ in 0..CHECKS_PER_PERIOD {
                sleep(period / CHECKS_PER_PERIOD).await;
                if self.components.monitor.timeline.changes() != changes {
                    break;
                }
            }
        }
    }

    /// Returns the delay until the next event, or removes the topic and returns `None` if it has no
    /// viewers.
    fn next_period(&self, topic: &Topic) -> Option<Duration> {
        let mut events = self.events.lock();
        if events.get(topic)?.is_closed() {
            events.remove(topic);
            return None;
        }

        let watched = events.values().filter(|sender| !sender.is_closed());
        let viewers: usize = events.values().map(watch::Sender::receiver_count).sum();
        let for_topics = PERIOD_PER_TOPIC * watched.count() as u32;
        let for_viewers = PERIOD_PER_VIEWER * viewers as u32;
        Some(PERIOD_MIN.max(for_topics).max(for_viewers))
    }

    async fn status_event(&self, topic: &Topic) -> Result<Bytes, Status> {
        let components = &self.components;
        Ok(match topic {
            Topic::Overview(selection) => encode(
                "status",
                &components.monitor.recent_status().await?.page(selection),
            ),
            Topic::Service(service) => {
                let service = service.to_string();
                let mut description = components
                    .monitor
                    .describe(DescribeRequest { service })
                    .await?;
                components.monitor.add_alarm_times(&mut description);
                limit_instances(&mut description);
                encode("status", &description)
            }
            Topic::Cluster => encode("status", &components.monitor.cluster_status().await),
        })
    }
}

/// Truncates the instance list to [`INSTANCES_MAX`], since a service can have 20,000.
///
/// Keeps the instances with the most errors, breaking ties in favor of unready ones.
fn limit_instances(description: &mut DescribeResponse) {
    if description.instances.len() > INSTANCES_MAX {
        let is_ready =
            |detail: &InstanceDetail| detail.instance().status() == InstanceStatus::Ready;
        let instances = &mut description.instances;
        instances.sort_by_key(|detail| (Reverse(detail.errors), is_ready(detail)));
        instances.truncate(INSTANCES_MAX);
    }
}

fn encode(name: &str, data: &impl Serialize) -> Bytes {
    let mut event = format!("event: {name}\ndata: ").into_bytes();
    // Serializing these messages can't fail, and compact JSON contains no newlines that would
    // terminate the `data` field.
    let _ = serde_json::to_writer(&mut event, data);
    event.extend(b"\n\n");
    event.into()
}
