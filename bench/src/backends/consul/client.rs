//! A client of Consul's HTTP API.

use std::net::SocketAddr;
use std::time::Duration;

use bytes::Bytes;
use http::header::HOST;
use http::request::Builder;
use http::{Request, StatusCode};
use http_body_util::{BodyExt, Full};
use hyper::client::conn::http1::{SendRequest, handshake};
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use serde_json::{Map, Value, json};
use tokio::net::TcpStream;
use tonic::async_trait;

use crate::backends::{Client, Found, Lease};
use crate::error::{Error, Result};
use crate::fixtures::Instance;

type Connection = SendRequest<Full<Bytes>>;

/// A client with a pool of HTTP/1.1 connections to each server.
#[derive(Debug)]
pub(super) struct ConsulClient {
    servers: Vec<(SocketAddr, Mutex<Vec<Connection>>)>,
}

impl ConsulClient {
    pub(super) fn new(addresses: &[SocketAddr]) -> Self {
        let servers = addresses.iter().map(|&address| (address, Mutex::default()));
        Self {
            servers: servers.collect(),
        }
    }

    /// Returns the body of the response. `server` counts modulo the number of servers.
    pub(super) async fn get(&self, server: usize, path: &str) -> Result<Bytes> {
        self.send(server, Request::get(path), String::new()).await
    }

    async fn send(&self, server: usize, request: Builder, body: String) -> Result<Bytes> {
        let failed = "calling Consul";
        let (address, pool) = &self.servers[server % self.servers.len()];
        let idle = pool.lock().pop();
        let mut connection = match idle {
            Some(idle) => idle,
            None => connect(*address).await?,
        };
        let request = request.header(HOST, "consul").body(Full::from(body));
        let request = request.map_err(Error::other(failed))?;
        connection.ready().await.map_err(Error::other(failed))?;
        let response = connection.send_request(request).await;
        let (head, body) = response.map_err(Error::other(failed))?.into_parts();
        let body = body.collect().await.map_err(Error::other(failed))?;
        let body = body.to_bytes();
        pool.lock().push(connection);
        match head.status {
            StatusCode::OK => Ok(body),
            _ => Err(Error::other(failed)(String::from_utf8_lossy(&body))),
        }
    }
}

async fn connect(address: SocketAddr) -> Result<Connection> {
    let failed = "connecting to Consul";
    let stream = TcpStream::connect(address).await;
    let stream = stream.map_err(Error::io(failed))?;
    stream.set_nodelay(true).map_err(Error::io(failed))?;
    let opened = handshake(TokioIo::new(stream)).await;
    let (connection, task) = opened.map_err(Error::other(failed))?;
    tokio::spawn(task);
    Ok(connection)
}

#[async_trait]
impl Client for ConsulClient {
    /// The catalog has no leases. The instance gets a passing check, which its agent would update.
    async fn register(&self, connection: usize, instance: &Instance, _: Duration) -> Result<Lease> {
        let registration = json!({
            "Node": instance.id,
            "Address": instance.address.ip(),
            "NodeMeta": { "zone": instance.zone },
            "Service": {
                "Service": instance.service,
                "Tags": [instance.group],
                "Port": instance.address.port(),
                "Meta": instance.metadata::<_, Map<String, Value>>(),
            },
            "Check": { "Name": "alive", "Status": "passing", "ServiceID": instance.service },
        });
        let request = Request::put("/v1/catalog/register");
        self.send(connection, request, registration.to_string())
            .await?;
        Ok(Lease {
            instance: instance.clone(),
            id: 0,
        })
    }

    /// Makes a stale read: the server reads its local state, like Trimtab.
    async fn lookup(&self, connection: usize, service: &str) -> Result<Found> {
        let path = format!("/v1/health/service/{service}?stale");
        self.get(connection, &path).await.map(Found::JsonArray)
    }
}
