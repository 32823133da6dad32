//! A client for etcd's v3 API.

use std::ops::Range;
use std::time::Duration;

use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Channel;
use tonic::{Streaming, async_trait};

use super::v3::kv_client::KvClient;
use super::v3::lease_client::LeaseClient;
use super::v3::watch_client::WatchClient;
use super::v3::{
    LeaseGrantRequest, LeaseKeepAliveRequest, LeaseKeepAliveResponse, PutRequest, RangeRequest,
    WatchCreateRequest, WatchRequest, WatchResponse, watch_request,
};
use crate::backends::{
    Client, KeepaliveStream, Lease, LookupResponse, TOTAL_BASIS_POINTS, Watcher,
};
use crate::counting_channel::{Channels, ConnectionOptions, RESPONSE_BYTES_MAX};
use crate::error::{Error, Result};
use crate::fixtures::Instance;

/// Maximum number of keepalives in flight on a stream.
const KEEPALIVES_IN_FLIGHT_MAX: usize = 1_000;

/// A client with one or more connections.
#[derive(Debug)]
pub(super) struct EtcdClient {
    channels: Channels,
}

impl EtcdClient {
    pub(super) async fn connect(options: &ConnectionOptions) -> Result<Self> {
        let channels = Channels::open(options).await?;
        Ok(Self { channels })
    }

    fn kv_client(&self, connection: usize) -> KvClient<Channel> {
        let client = KvClient::new(self.channels.get(connection));
        client.max_decoding_message_size(RESPONSE_BYTES_MAX)
    }

    fn lease_client(&self, connection: usize) -> LeaseClient<Channel> {
        LeaseClient::new(self.channels.get(connection))
    }

    async fn grant_lease(&self, connection: usize, ttl: Duration) -> Result<i64> {
        let ttl = i64::try_from(ttl.as_secs()).unwrap_or(i64::MAX);
        let request = LeaseGrantRequest { ttl, id: 0 };
        let response = self
            .lease_client(connection)
            .lease_grant(request)
            .await
            .map_err(Error::call("grant a lease"))?;
        Ok(response.into_inner().id)
    }
}

/// Builds a request that stores the same instance data as Trimtab, encoded as JSON.
fn put_request(instance: &Instance, lease: i64) -> PutRequest {
    let value = serde_json::json!({
        "group": instance.group,
        "address": instance.address.to_string(),
        "zone": instance.zone,
        "capacity": 100,
        "metadata": instance.metadata::<_, serde_json::Map<String, serde_json::Value>>(),
    });
    PutRequest {
        key: format!("{}/{}", instance.service, instance.id).into(),
        value: value.to_string().into(),
        lease,
    }
}

/// Returns the half-open key range for a service. `0` is the next ASCII character after `/`.
fn key_range(service: &str) -> Range<String> {
    format!("{service}/")..format!("{service}0")
}

#[async_trait]
impl Client for EtcdClient {
    async fn register(
        &self,
        connection: usize,
        instance: &Instance,
        ttl: Duration,
    ) -> Result<Lease> {
        let lease = self.grant_lease(connection, ttl).await?;
        let response = self
            .kv_client(connection)
            .put(put_request(instance, lease))
            .await;
        response.map_err(Error::call("write a key"))?;
        Ok(Lease {
            instance: instance.clone(),
            id: lease.cast_unsigned(),
        })
    }

    /// Uses a serializable read, which is served from local state like a Trimtab lookup.
    async fn lookup(&self, connection: usize, service: &str) -> Result<LookupResponse> {
        let keys = key_range(service);
        let request = RangeRequest {
            key: keys.start.into(),
            range_end: keys.end.into(),
            serializable: true,
        };
        let response = self
            .kv_client(connection)
            .range(request)
            .await
            .map_err(Error::call("look up a service"))?;
        Ok(LookupResponse::Instances(response.into_inner().kvs.len()))
    }

    /// Sends one message per lease, since etcd can't batch keepalives.
    async fn open_keepalives(
        &self,
        connection: usize,
        leases: &[Lease],
    ) -> Result<Box<dyn KeepaliveStream>> {
        let (requests, receiver) = mpsc::channel(KEEPALIVES_IN_FLIGHT_MAX);
        let leases: Vec<i64> = leases.iter().map(|lease| lease.id.cast_signed()).collect();

        // etcd opens the response stream only when it responds to the first keepalive.
        let first = LeaseKeepAliveRequest { id: leases[0] };
        requests
            .send(first)
            .await
            .map_err(Error::other("send a keepalive"))?;

        let mut client = self.lease_client(connection);
        let responses = client.lease_keep_alive(ReceiverStream::new(receiver)).await;
        let mut stream = EtcdKeepalives {
            leases,
            requests,
            responses: responses
                .map_err(Error::call("open a keepalive stream"))?
                .into_inner(),
        };
        stream.receive().await?;
        Ok(Box::new(stream))
    }

    /// Writes a value about the size of a route.
    async fn shift(&self, service: &str, weight: u32) -> Result<u64> {
        let weights = serde_json::json!({ "v41": weight, "v42": TOTAL_BASIS_POINTS - weight });
        let request = PutRequest {
            key: format!("{service}/weights").into(),
            value: weights.to_string().into(),
            lease: 0,
        };
        let response = self
            .kv_client(0)
            .put(request)
            .await
            .map_err(Error::call("write a key"))?
            .into_inner();
        Ok(response
            .header
            .map_or(0, |header| header.revision.cast_unsigned()))
    }

    async fn watch(
        &self,
        connection: usize,
        _caller: String,
        service: &str,
    ) -> Result<Box<dyn Watcher>> {
        let (requests, receiver) = mpsc::channel(1);
        let keys = key_range(service);
        let create = WatchCreateRequest {
            key: keys.start.into(),
            range_end: keys.end.into(),
            start_revision: 0,
        };
        let request = WatchRequest {
            request_union: Some(watch_request::RequestUnion::CreateRequest(create)),
        };
        requests
            .send(request)
            .await
            .map_err(Error::other("open a watch"))?;

        let client = WatchClient::new(self.channels.get(connection));
        let mut client = client.max_decoding_message_size(RESPONSE_BYTES_MAX);
        let responses = client.watch(ReceiverStream::new(receiver)).await;
        let mut responses = responses.map_err(Error::call("open a watch"))?.into_inner();

        let confirmation = responses.message().await;
        match confirmation.map_err(Error::call("open a watch"))? {
            Some(response) if response.created => Ok(Box::new(EtcdWatcher {
                _requests: requests,
                responses,
            })),
            _ => Err(Error::Other("etcd did not confirm the watch".to_owned())),
        }
    }
}

struct EtcdKeepalives {
    leases: Vec<i64>,
    requests: mpsc::Sender<LeaseKeepAliveRequest>,
    responses: Streaming<LeaseKeepAliveResponse>,
}

impl EtcdKeepalives {
    async fn receive(&mut self) -> Result<()> {
        let response = self.responses.message().await;
        match response.map_err(Error::call("read a keepalive response"))? {
            Some(response) if response.ttl > 0 => Ok(()),
            Some(response) => Err(Error::Other(format!("lease {:x} was lost", response.id))),
            None => Err(Error::Other(
                "keepalive stream closed unexpectedly".to_owned(),
            )),
        }
    }
}

#[async_trait]
impl KeepaliveStream for EtcdKeepalives {
    async fn renew_all(&mut self) -> Result<()> {
        let leases = self.leases.clone();
        for chunk in leases.chunks(KEEPALIVES_IN_FLIGHT_MAX) {
            for &id in chunk {
                self.requests
                    .send(LeaseKeepAliveRequest { id })
                    .await
                    .map_err(Error::other("send a keepalive"))?;
            }
            for _ in chunk {
                self.receive().await?;
            }
        }
        Ok(())
    }
}

struct EtcdWatcher {
    /// Keeps the watch open. The stream ends when the sender is dropped.
    _requests: mpsc::Sender<WatchRequest>,
    responses: Streaming<WatchResponse>,
}

#[async_trait]
impl Watcher for EtcdWatcher {
    async fn next(&mut self) -> Result<u64> {
        loop {
            let response = self
                .responses
                .message()
                .await
                .map_err(Error::call("read a watch update"))?;
            let response = response
                .ok_or_else(|| Error::Other("watch stream closed unexpectedly".to_owned()))?;
            let keys = response.events.iter().filter_map(|event| event.kv.as_ref());
            if let Some(revision) = keys.map(|key| key.mod_revision).max() {
                return Ok(revision.cast_unsigned());
            }
        }
    }
}
