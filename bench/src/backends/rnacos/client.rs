//! A client that registers instances in r-nacos. Requests are JSON in the `Payload` message of
//! Nacos.

use std::time::Duration;

use bytes::Bytes;
use http::uri::PathAndQuery;
use serde_json::{Value, json};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio_stream::wrappers::ReceiverStream;
use tonic::client::Grpc;
use tonic::transport::Channel;
use tonic::{Request, Streaming, async_trait};
use tonic_prost::ProstCodec;

use super::proto::{Body, Metadata, Payload};
use crate::backends::{Client, Lease};
use crate::counting_channel::Channels;
use crate::error::{Error, Result};
use crate::fixtures::Instance;

const ANSWERS_MAX: usize = 16;

type Codec = ProstCodec<Payload, Payload>;

/// A client with one or more connections.
#[derive(Debug)]
pub(super) struct RnacosClient {
    channels: Channels,
    /// Tasks that respond to the health checks that the server sends on each connection.
    _sessions: JoinSet<()>,
}

fn payload(kind: &str, body: &Value) -> Payload {
    Payload {
        metadata: Some(Metadata {
            r#type: kind.to_owned(),
            ..Metadata::default()
        }),
        body: Some(Body {
            value: Bytes::from(body.to_string()),
        }),
    }
}

fn kind(payload: &Payload) -> &str {
    let metadata = payload.metadata.as_ref();
    metadata.map_or("", |metadata| metadata.r#type.as_str())
}

fn body(payload: &Payload) -> &[u8] {
    payload.body.as_ref().map_or(&[], |body| &body.value)
}

impl RnacosClient {
    /// Opens a session on each connection. The server requires a session before it accepts other
    /// requests.
    pub(super) async fn open(channels: Channels, connections: usize) -> Result<Self> {
        let mut sessions = JoinSet::new();
        for connection in 0..connections {
            let (answers, receiver) = mpsc::channel(ANSWERS_MAX);
            let setup = json!({
                "clientVersion": "Nacos-Rust-Client:v0.3",
                "tenant": "public",
                "labels": {},
                "headers": {},
            });
            let sent = answers.send(payload("ConnectionSetupRequest", &setup));
            sent.await.map_err(Error::other("opening a session"))?;
            let mut grpc = ready(&channels, connection).await?;
            let path = PathAndQuery::from_static("/BiRequestStream/requestBiStream");
            let request = Request::new(ReceiverStream::new(receiver));
            let requests = grpc.streaming(request, path, Codec::default()).await;
            let requests = requests.map_err(Error::call("opening a session"))?;
            sessions.spawn(answer(requests.into_inner(), answers));
        }
        Ok(Self {
            channels,
            _sessions: sessions,
        })
    }

    pub(super) async fn register_instance(
        &self,
        connection: usize,
        instance: &Instance,
    ) -> Result<()> {
        let request = json!({
            "module": "naming",
            "namespace": "public",
            "serviceName": instance.service,
            "groupName": "DEFAULT_GROUP",
            "type": "registerInstance",
            "instance": {
                "ip": instance.address.ip().to_string(),
                "port": instance.address.port(),
                "weight": 1.0,
                "healthy": true,
                "enabled": true,
                // If an instance is not ephemeral, the server connects to its address.
                "ephemeral": true,
                "clusterName": "DEFAULT",
                "serviceName": instance.service,
                "metadata": instance.metadata::<_, serde_json::Map<String, Value>>(),
            },
        });
        let mut grpc = ready(&self.channels, connection).await?;
        let path = PathAndQuery::from_static("/Request/request");
        let request = Request::new(payload("InstanceRequest", &request));
        let response = grpc.unary(request, path, Codec::default()).await;
        let response: Payload = response.map_err(Error::call("registering"))?.into_inner();
        match kind(&response) {
            "ErrorResponse" => {
                let message = String::from_utf8_lossy(body(&response));
                Err(Error::Other(format!("registering: {message}")))
            }
            _ => Ok(()),
        }
    }
}

async fn ready(channels: &Channels, connection: usize) -> Result<Grpc<Channel>> {
    let mut grpc = Grpc::new(channels.get(connection));
    grpc.ready().await.map_err(Error::other("connecting"))?;
    Ok(grpc)
}

/// Responds to the requests of the server until the stream ends.
async fn answer(mut requests: Streaming<Payload>, answers: mpsc::Sender<Payload>) {
    while let Ok(Some(request)) = requests.message().await {
        let response = match kind(&request) {
            "ClientDetectionRequest" => "ClientDetectionResponse",
            "ConnectResetRequest" => "ConnectResetResponse",
            _ => continue,
        };
        let request: Value = serde_json::from_slice(body(&request)).unwrap_or_default();
        let answer = json!({
            "resultCode": 200,
            "errorCode": 0,
            "requestId": request["requestId"],
        });
        if answers.send(payload(response, &answer)).await.is_err() {
            return;
        }
    }
}

#[async_trait]
impl Client for RnacosClient {
    async fn register(&self, connection: usize, instance: &Instance, _: Duration) -> Result<Lease> {
        self.register_instance(connection, instance).await?;
        Ok(Lease {
            instance: instance.clone(),
            id: 0,
        })
    }
}
