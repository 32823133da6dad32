//! Server-sent events. All viewers of one topic share the work, and the encoded bytes.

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

/// The heartbeat is an event, because scripts in a browser do not see comments.
const HEARTBEAT: &[u8] = b"event: heartbeat\ndata: {}\n\n";

/// The time between two events of a topic is the longest of `PERIOD_MIN`, `PERIOD_PER_TOPIC` times
/// the topics, and `PERIOD_PER_VIEWER` times the viewers. That bounds the work per second.
const PERIOD_MIN: Duration = Duration::from_secs(1);
const PERIOD_PER_TOPIC: Duration = Duration::from_millis(50);
const PERIOD_PER_VIEWER: Duration = Duration::from_millis(10);

/// How often in a period a topic looks for a change by an operator or a rollout.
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

/// The topics that have viewers.
pub(crate) struct Feeds {
    components: Components,
    /// The last event of each topic. Empty before the first.
    events: Mutex<HashMap<Topic, watch::Sender<Bytes>>>,
}

pub(crate) async fn get(
    State(feeds): State<Arc<Feeds>>,
    Query(query): Query<EventsQuery>,
    extensions: Extensions,
) -> Result<impl IntoResponse, HttpError> {
    let limit = page_size(query.limit, SERVICES_DEFAULT, SERVICES_MAX)?;
    let topic = match (query.service, query.cluster) {
        (Some(_), true) => return Err(HttpError::invalid("set either service or cluster")),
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

    // A replica that has not caught up answers with an error, so that the client tries another.
    feeds.components.cluster.require_caught_up()?;
    let leaving = ClientConnection::from_extensions(&extensions)?
        .shutdown
        .clone();
    let stop = feeds.components.cluster.stop.clone();
    let ended = async move { leaving.run_until_cancelled(stop.cancelled()).await };

    let heartbeats = stream::repeat(()).then(async |()| {
        sleep(HEARTBEAT_INTERVAL).await;
        Bytes::from_static(HEARTBEAT)
    });

    // A slow viewer skips to the newest event.
    let updates =
        WatchStream::new(feeds.subscribe(topic)).filter(|event| future::ready(!event.is_empty()));
    let events = stream::select(updates, heartbeats).take_until(ended);
    let body = Body::from_stream(events.map(Ok::<_, Infallible>));

    // Without the second header, nginx holds the events back.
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

    /// Sends the events of a topic until it has no viewer.
    async fn produce(self: Arc<Self>, topic: Topic, sender: watch::Sender<Bytes>) {
        // The first event is built from the last status. With many services, collecting a new one
        // would delay the first page.
        if let (Topic::Overview(selection), Some(status)) =
            (&topic, self.components.monitor.last_status())
        {
            sender.send_replace(encode("status", &status.page(selection)));
        }

        while let Some(period) = self.next_period(&topic) {
            let changes = self.components.monitor.timeline.changes();
            // A panic is caught and sent as a problem. If it ended this task, the viewers would
            // take the last status for a current one.
            let event = AssertUnwindSafe(self.status(&topic))
                .catch_unwind()
                .await
                .unwrap_or_else(|panic| Err(Status::internal(panic_message(panic.as_ref()))));
            let problem = |status| encode("problem", &HttpError::from(status).to_json());
            sender.send_replace(event.unwrap_or_else(problem));

            // The wait ends early after a change by an operator or a rollout.
            for _ in 0..CHECKS_PER_PERIOD {
                sleep(period / CHECKS_PER_PERIOD).await;
                if self.components.monitor.timeline.changes() != changes {
                    break;
                }
            }
        }
    }

    /// The time between two events. Removes the topic and returns `None` if it has no viewer.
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

    async fn status(&self, topic: &Topic) -> Result<Bytes, Status> {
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

/// Cuts the list of instances to [`INSTANCES_MAX`], because a service can have 20,000. Instances
/// with the most errors are kept first, and among equals those that are not ready.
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
    // Serializing these messages cannot fail. Compact JSON has no line break, which would end the
    // `data` field.
    let _ = serde_json::to_writer(&mut event, data);
    event.extend(b"\n\n");
    event.into()
}
