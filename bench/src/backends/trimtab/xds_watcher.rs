//! An xDS client that subscribes to a service as gRPC does, and acknowledges each response.

use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Channel;
use tonic::{Streaming, async_trait};
use trimtab_proto::xds::discovery::v3::aggregated_discovery_service_client::AggregatedDiscoveryServiceClient;
use trimtab_proto::xds::discovery::v3::node::UserAgentVersionType;
use trimtab_proto::xds::discovery::v3::{DiscoveryRequest, DiscoveryResponse, Node};

use crate::backends::Watcher;
use crate::error::{Error, Result};
use crate::fixtures::group_name;

const LISTENER: &str = "type.googleapis.com/envoy.config.listener.v3.Listener";
const ROUTE: &str = "type.googleapis.com/envoy.config.route.v3.RouteConfiguration";
const CLUSTER: &str = "type.googleapis.com/envoy.config.cluster.v3.Cluster";
const ENDPOINTS: &str = "type.googleapis.com/envoy.config.endpoint.v3.ClusterLoadAssignment";

struct XdsWatcher {
    service: String,
    requests: mpsc::Sender<DiscoveryRequest>,
    responses: Streaming<DiscoveryResponse>,
}

/// Subscribes to a service and waits for its endpoints. Its first two groups must have weight.
///
/// [`Watcher::next`] waits for the next route update and always returns 0, because xDS has no
/// revisions.
pub(crate) async fn open(channel: Channel, id: String, service: &str) -> Result<Box<dyn Watcher>> {
    let (requests, receiver) = mpsc::channel(2);
    let node = Node {
        id,
        user_agent_name: "gRPC C-core linux".to_owned(),
        user_agent_version_type: Some(UserAgentVersionType::UserAgentVersion(
            "C-core 50.0.0".to_owned(),
        )),
        ..Node::default()
    };
    let first = DiscoveryRequest {
        node: Some(node),
        ..discovery_request(service, LISTENER)
    };
    send(&requests, first).await?;

    let mut client = AggregatedDiscoveryServiceClient::new(channel);
    let responses = client.stream_aggregated_resources(ReceiverStream::new(receiver));
    let responses = responses.await.map_err(Error::call("open an xDS stream"))?;
    let mut watcher = XdsWatcher {
        service: service.to_owned(),
        requests,
        responses: responses.into_inner(),
    };

    watcher.receive(LISTENER).await?;
    for type_url in [ROUTE, CLUSTER, ENDPOINTS] {
        send(&watcher.requests, discovery_request(service, type_url)).await?;
        watcher.receive(type_url).await?;
    }
    Ok(Box::new(watcher))
}

fn discovery_request(service: &str, type_url: &str) -> DiscoveryRequest {
    let cluster = |group| format!("{service}/{}", group_name(group));
    DiscoveryRequest {
        type_url: type_url.to_owned(),
        resource_names: match type_url {
            LISTENER | ROUTE => vec![service.to_owned()],
            _ => vec![cluster(0), cluster(1)],
        },
        ..DiscoveryRequest::default()
    }
}

async fn send(requests: &mpsc::Sender<DiscoveryRequest>, request: DiscoveryRequest) -> Result<()> {
    requests
        .send(request)
        .await
        .map_err(Error::other("send an xDS request"))
}

impl XdsWatcher {
    /// Acks responses until a non-empty one of type `type_url` arrives.
    async fn receive(&mut self, type_url: &str) -> Result<()> {
        loop {
            let response = self
                .responses
                .message()
                .await
                .map_err(Error::call("read an xDS response"))?;
            let response = response
                .ok_or_else(|| Error::Other("xDS stream closed unexpectedly".to_owned()))?;

            let ack = DiscoveryRequest {
                version_info: response.version_info,
                response_nonce: response.nonce,
                ..discovery_request(&self.service, &response.type_url)
            };
            send(&self.requests, ack).await?;
            if response.type_url == type_url && !response.resources.is_empty() {
                return Ok(());
            }
        }
    }
}

#[async_trait]
impl Watcher for XdsWatcher {
    async fn next(&mut self) -> Result<u64> {
        self.receive(ROUTE).await.map(|()| 0)
    }
}
