//! A watch stream of a caller. The test sends its messages.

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

/// An open watch stream. It sends no ack by itself.
#[derive(Debug)]
pub struct Watch {
    requests: mpsc::Sender<WatchRequest>,
    responses: Streaming<WatchResponse>,
}

impl Watch {
    /// Opens a stream to a replica, as the caller with this id.
    ///
    /// # Panics
    /// When the replica does not answer with a welcome message.
    pub async fn open(cluster: &Cluster, replica: u64, caller: &str) -> Watch {
        Watch::open_with_welcome(cluster, replica, caller).await.0
    }

    /// Opens a stream, and also returns the welcome message of the replica.
    ///
    /// # Panics
    /// When the replica does not answer with a welcome message.
    pub async fn open_with_welcome(
        cluster: &Cluster,
        replica: u64,
        caller: &str,
    ) -> (Watch, Welcome) {
        Watch::open_with(cluster.discovery(replica), caller).await
    }

    /// As [`Watch::open_with_welcome`], with the given gRPC client.
    ///
    /// # Panics
    /// When the replica does not answer with a welcome message.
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
    /// When the stream has ended.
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
    /// As [`Watch::send`].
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
    /// As [`Watch::send`].
    pub async fn ack(&self, service: &str, revision: u64) {
        self.send(RequestKind::Ack(Ack {
            service: service.to_owned(),
            revision,
        }))
        .await;
    }

    /// Closes the request side of the stream, and waits until the replica ends the stream.
    pub async fn end(self) {
        drop(self.requests);
        let mut responses = self.responses;
        while let Some(Ok(_)) = responses.next().await {}
    }

    /// The next message, or the error that ends the stream.
    ///
    /// # Panics
    /// When no message comes in time.
    pub async fn next_result(&mut self) -> Result<WatchResponse, Status> {
        let response = tokio::time::timeout(WAIT_TIMEOUT, self.responses.next()).await;
        response
            .expect("a message in time")
            .expect("an open stream")
    }

    /// The next message.
    ///
    /// # Panics
    /// When no message comes in time.
    pub async fn next_response(&mut self) -> WatchResponse {
        self.next_result().await.expect("no error")
    }

    /// The next message with content. Skips lists of revoked identities. Also skips messages that
    /// only report whether the replica has a leader: on a busy machine, a replica may briefly have
    /// none.
    ///
    /// # Panics
    /// When no message comes in time.
    pub async fn next(&mut self) -> ResponseKind {
        loop {
            match self.next_response().await.kind {
                None | Some(ResponseKind::Revoked(_)) => {}
                Some(kind) => return kind,
            }
        }
    }

    /// Waits until the replica reports whether it has no leader (`possibly_stale`). It must send no
    /// other content.
    ///
    /// # Panics
    /// When the replica sends other content.
    pub async fn wait_for_possibly_stale(&mut self, is_cut_off: bool) {
        loop {
            let reported = self.next_response().await;
            assert_eq!(reported.kind, None);
            if reported.possibly_stale == is_cut_off {
                return;
            }
        }
    }

    /// Subscribes to a service, and waits until its view has this many instances.
    ///
    /// # Panics
    /// When no such view comes in time.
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

    /// The next message, which must be a view.
    ///
    /// # Panics
    /// When the message is not a view.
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
