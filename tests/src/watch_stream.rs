//! A manually driven watch stream, for protocol-level tests.

use tokio::sync::mpsc;
use tokio_stream::StreamExt;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Channel;
use tonic::{Status, Streaming};
use trimtab_proto::v1::discovery_client::DiscoveryClient;
use trimtab_proto::v1::watch_request::Kind as RequestKind;
use trimtab_proto::v1::watch_response::Kind as ResponseKind;
use trimtab_proto::v1::{
    Ack, Hello, Subscribe, View, ViewUpdate, WatchRequest, WatchResponse, Welcome,
};

use crate::cluster::Cluster;
use crate::eventually::WAIT_TIMEOUT;

/// An open watch stream. Acks must be sent explicitly.
#[derive(Debug)]
pub struct Watch {
    requests: mpsc::Sender<WatchRequest>,
    responses: Streaming<WatchResponse>,
}

impl Watch {
    /// Opens a stream to a replica with the given caller ID.
    ///
    /// # Panics
    ///
    /// Panics if the replica doesn't respond with `Welcome`.
    pub async fn open(cluster: &Cluster, replica: u64, caller: &str) -> Watch {
        Watch::open_with_welcome(cluster, replica, caller).await.0
    }

    /// Like [`Watch::open`], but also returns the `Welcome` message.
    ///
    /// # Panics
    ///
    /// Panics if the replica doesn't respond with `Welcome`.
    pub async fn open_with_welcome(
        cluster: &Cluster,
        replica: u64,
        caller: &str,
    ) -> (Watch, Welcome) {
        Watch::open_with(cluster.discovery(replica), caller).await
    }

    /// Like [`Watch::open_with_welcome`], but uses the given gRPC client.
    ///
    /// # Panics
    ///
    /// Panics if the replica doesn't respond with `Welcome`.
    pub async fn open_with(mut client: DiscoveryClient<Channel>, caller: &str) -> (Watch, Welcome) {
        let (requests, receiver) = mpsc::channel(16);
        let hello = Hello {
            caller_id: caller.to_owned(),
            name: format!("{caller}-name"),
            secret: 1,
            ..Hello::default()
        };
        let mut watch = Watch {
            responses: client
                .watch(ReceiverStream::new(receiver))
                .await
                .expect("a watch stream")
                .into_inner(),
            requests,
        };
        watch.send(RequestKind::Hello(hello)).await;
        match watch.next().await {
            ResponseKind::Welcome(welcome) => (watch, welcome),
            other => panic!("expected a welcome, got {other:?}"),
        }
    }

    /// Sends a message.
    ///
    /// # Panics
    ///
    /// Panics if the stream is closed.
    pub async fn send(&self, kind: RequestKind) {
        let request = WatchRequest { kind: Some(kind) };
        self.requests
            .send(request)
            .await
            .expect("the stream is open");
    }

    /// Subscribes to a service. `known` is the view that the caller already has.
    ///
    /// # Panics
    ///
    /// Panics if the stream is closed.
    pub async fn subscribe(&self, service: &str, known: Option<&ViewUpdate>) {
        self.send(RequestKind::Subscribe(Subscribe {
            service: service.to_owned(),
            known_revision: known.map_or(0, |update| update.revision),
            known_checksum: known.map_or(0, |update| update.checksum),
            ..Subscribe::default()
        }))
        .await;
    }

    /// Acknowledges a revision.
    ///
    /// # Panics
    ///
    /// Panics if the stream is closed.
    pub async fn ack(&self, service: &str, revision: u64) {
        self.send(RequestKind::Ack(Ack {
            service: service.to_owned(),
            revision,
        }))
        .await;
    }

    /// Half-closes the stream and waits for the replica to close its side.
    pub async fn end(self) {
        drop(self.requests);
        let mut responses = self.responses;
        while let Some(Ok(_)) = responses.next().await {}
    }

    /// Returns the next message, or the error that terminated the stream.
    ///
    /// # Panics
    ///
    /// Panics if nothing arrives in time.
    pub async fn next_result(&mut self) -> Result<WatchResponse, Status> {
        let response = tokio::time::timeout(WAIT_TIMEOUT, self.responses.next()).await;
        response
            .expect("a message in time")
            .expect("an open stream")
    }

    /// Returns the next message.
    ///
    /// # Panics
    ///
    /// Panics if the stream fails or nothing arrives in time.
    pub async fn next_response(&mut self) -> WatchResponse {
        self.next_result().await.expect("no error")
    }

    /// Returns the next payload, skipping revocation lists and staleness updates.
    ///
    /// Staleness updates can arrive at any time, since a busy replica may briefly lose its leader.
    ///
    /// # Panics
    ///
    /// Panics if the stream fails or nothing arrives in time.
    pub async fn next(&mut self) -> ResponseKind {
        loop {
            match self.next_response().await.kind {
                None | Some(ResponseKind::Revoked(_)) => {}
                Some(kind) => return kind,
            }
        }
    }

    /// Waits for an update in which `possibly_stale` has the given value.
    ///
    /// # Panics
    ///
    /// Panics if a message with a payload arrives first.
    pub async fn wait_for_possibly_stale(&mut self, expected: bool) {
        loop {
            let reported = self.next_response().await;
            assert_eq!(reported.kind, None);
            if reported.possibly_stale == expected {
                return;
            }
        }
    }

    /// Subscribes to a service and waits for a view with the given number of instances.
    ///
    /// # Panics
    ///
    /// Panics if no such view arrives in time.
    pub async fn follow(&mut self, service: &str, instances: usize) -> ViewUpdate {
        self.subscribe(service, None).await;
        loop {
            if let ResponseKind::View(update) = self.next().await {
                let view = trimtab_proto::view::decode(&update).expect("a view");
                if view.instances.len() == instances {
                    return update;
                }
            }
        }
    }

    /// Returns the next view, both encoded and decoded.
    ///
    /// # Panics
    ///
    /// Panics if the next message isn't a view.
    pub async fn next_view(&mut self) -> (ViewUpdate, View) {
        match self.next().await {
            ResponseKind::View(update) => {
                let view = trimtab_proto::view::decode(&update).expect("a view");
                (update, view)
            }
            other => panic!("expected a view, got {other:?}"),
        }
    }
}
