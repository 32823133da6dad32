//! A client for Trimtab's gRPC API, also used with the null server.

use std::time::Duration;

use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Channel;
use tonic::{Streaming, async_trait};
use trimtab_proto::v1::discovery_client::DiscoveryClient;
use trimtab_proto::v1::registration_client::RegistrationClient;
use trimtab_proto::v1::routing_client::RoutingClient;
use trimtab_proto::v1::{
    AcksRequest, DeregisterRequest, GroupWeight, Instance as WireInstance, InstanceStatus,
    KeepaliveRequest, KeepaliveResponse, LeaseRef, RegisterRequest, ResolveRequest, ServiceShift,
    ShiftRequest, Weights, resolve_response, service_shift,
};

use super::watcher;
use crate::backends::{
    Client, KeepaliveStream, Lease, LookupResponse, TOTAL_BASIS_POINTS, Watcher,
};
use crate::counting_channel::{Channels, ConnectionOptions, RESPONSE_BYTES_MAX};
use crate::error::{Error, Result};
use crate::fixtures::{Instance, group_name};

/// Number of leases in a keepalive message.
const LEASES_PER_MESSAGE: usize = 100;

/// A client with one or more connections.
#[derive(Debug)]
pub(crate) struct TrimtabClient {
    channels: Channels,
}

impl TrimtabClient {
    pub(crate) async fn connect(options: &ConnectionOptions) -> Result<Self> {
        let channels = Channels::open(options).await?;
        Ok(Self { channels })
    }

    fn registration(&self, connection: usize) -> RegistrationClient<Channel> {
        RegistrationClient::new(self.channels.get(connection))
    }

    fn discovery(&self, connection: usize) -> DiscoveryClient<Channel> {
        let client = DiscoveryClient::new(self.channels.get(connection));
        client.max_decoding_message_size(RESPONSE_BYTES_MAX)
    }
}

fn register_request(instance: &Instance, ttl: Duration) -> RegisterRequest {
    RegisterRequest {
        service: instance.service.clone(),
        instance: Some(wire_instance(instance)),
        ttl: prost_types::Duration::try_from(ttl).ok(),
        ..RegisterRequest::default()
    }
}

pub(in crate::backends) fn wire_instance(instance: &Instance) -> WireInstance {
    WireInstance {
        id: instance.id.clone(),
        group: instance.group.clone(),
        address: instance.address.to_string(),
        zone: instance.zone.to_owned(),
        capacity: 0,
        metadata: instance.metadata(),
        status: InstanceStatus::Ready.into(),
        tls_identity: String::new(),
    }
}

fn lease_ref(lease: &Lease) -> LeaseRef {
    LeaseRef {
        service: lease.instance.service.clone(),
        instance_id: lease.instance.id.clone(),
        lease: lease.id,
    }
}

#[async_trait]
impl Client for TrimtabClient {
    async fn register(
        &self,
        connection: usize,
        instance: &Instance,
        ttl: Duration,
    ) -> Result<Lease> {
        let mut client = self.registration(connection);
        let response = client.register(register_request(instance, ttl)).await;
        Ok(Lease {
            instance: instance.clone(),
            id: response
                .map_err(Error::call("register an instance"))?
                .into_inner()
                .lease,
        })
    }

    async fn deregister(&self, connection: usize, lease: &Lease) -> Result<()> {
        let request = DeregisterRequest {
            lease: Some(lease_ref(lease)),
            ..DeregisterRequest::default()
        };
        let response = self.registration(connection).deregister(request).await;
        response
            .map(drop)
            .map_err(Error::call("deregister an instance"))
    }

    async fn lookup(&self, connection: usize, service: &str) -> Result<LookupResponse> {
        let request = ResolveRequest {
            service: service.to_owned(),
            ..ResolveRequest::default()
        };
        let response = self.discovery(connection).resolve(request).await;
        let response = response
            .map_err(Error::call("look up a service"))?
            .into_inner();
        match response.result {
            Some(resolve_response::Result::View(update)) => {
                Ok(LookupResponse::EncodedView(update.view))
            }
            _ => Err(Error::Other(format!(
                "lookup of {service} returned no view"
            ))),
        }
    }

    async fn open_keepalives(
        &self,
        connection: usize,
        leases: &[Lease],
    ) -> Result<Box<dyn KeepaliveStream>> {
        let messages: Vec<KeepaliveRequest> = leases
            .chunks(LEASES_PER_MESSAGE)
            .map(|chunk| KeepaliveRequest {
                leases: chunk.iter().map(lease_ref).collect(),
                ..KeepaliveRequest::default()
            })
            .collect();

        let (requests, receiver) = mpsc::channel(messages.len().max(1));
        let mut client = self.registration(connection);
        let responses = client.keepalive(ReceiverStream::new(receiver)).await;
        Ok(Box::new(TrimtabKeepalives {
            messages,
            requests,
            responses: responses
                .map_err(Error::call("open a keepalive stream"))?
                .into_inner(),
        }))
    }

    async fn shift(&self, service: &str, weight: u32) -> Result<u64> {
        let weights = [weight, TOTAL_BASIS_POINTS - weight]
            .into_iter()
            .enumerate()
            .map(|(group, basis_points)| GroupWeight {
                group: group_name(group),
                basis_points,
            })
            .collect();
        let shift = ServiceShift {
            service: service.to_owned(),
            target: Some(service_shift::Target::Weights(Weights { weights })),
            min_ready: Some(0),
            ..ServiceShift::default()
        };
        let request = ShiftRequest {
            shifts: vec![shift],
            options: None,
        };

        let response = RoutingClient::new(self.channels.get(0))
            .shift(request)
            .await;
        Ok(response
            .map_err(Error::call("shift traffic"))?
            .into_inner()
            .revision)
    }

    async fn watch(
        &self,
        connection: usize,
        caller: String,
        service: &str,
    ) -> Result<Box<dyn Watcher>> {
        watcher::open(self.channels.get(connection), caller, service).await
    }

    async fn wait_for_acks(&self, service: &str, revision: u64) -> Result<()> {
        let request = AcksRequest {
            services: vec![service.to_owned()],
            revision,
        };
        let acks = RoutingClient::new(self.channels.get(0)).acks(request).await;
        let mut acks = acks.map_err(Error::call("wait for acks"))?.into_inner();
        while let Some(response) = acks.message().await.map_err(Error::call("wait for acks"))? {
            if response.complete {
                return Ok(());
            }
        }
        Err(Error::Other(
            "ack stream closed before all callers acked".to_owned(),
        ))
    }
}

struct TrimtabKeepalives {
    messages: Vec<KeepaliveRequest>,
    requests: mpsc::Sender<KeepaliveRequest>,
    responses: Streaming<KeepaliveResponse>,
}

#[async_trait]
impl KeepaliveStream for TrimtabKeepalives {
    async fn renew_all(&mut self) -> Result<()> {
        for message in &self.messages {
            self.requests
                .send(message.clone())
                .await
                .map_err(Error::other("send keepalives"))?;
        }
        for _ in &self.messages {
            let response = self.responses.message().await;
            match response.map_err(Error::call("read a keepalive response"))? {
                Some(response) if response.lost.is_empty() => {}
                Some(_) => return Err(Error::Other("a lease was lost".to_owned())),
                None => {
                    return Err(Error::Other(
                        "keepalive stream closed unexpectedly".to_owned(),
                    ));
                }
            }
        }
        Ok(())
    }
}
