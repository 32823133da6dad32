//! Measures client CPU per gRPC request, with the server and registry on another thread.

use std::net::{Ipv4Addr, SocketAddr};

use tokio::net::TcpListener;
use tokio::runtime::{Builder, Runtime};
use tokio::task::JoinSet;
use tonic::body::Body;
use tonic::client::GrpcService;
use tonic::codegen::{Body as HttpBody, Bytes, StdError};
use tonic::transport::server::TcpIncoming;
use tonic::transport::{Channel, Endpoint, Server};
use tonic::{Request, Response, Status, async_trait};
use trimtab_client::{Balancer, Client};
use trimtab_proto::demo::v1::catalog_client::CatalogClient;
use trimtab_proto::demo::v1::catalog_server::{Catalog, CatalogServer};
use trimtab_proto::demo::v1::{GetItemRequest, GetItemResponse};
use trimtab_testing::{FakeInstance, FakeRegistry, FakeService};

use super::{median, thread_cpu};
use crate::error::{Error, Result};

/// Requests per sample, before rounding down to a multiple of the concurrency.
pub(super) const REQUESTS: u64 = 500;

/// Three clients of the same server: a tonic channel, a balancer, and a balancer during a rollout.
pub(super) struct Requests {
    /// Single-threaded, so that [`thread_cpu`] captures all client work.
    runtime: Runtime,
    channel: CatalogClient<Channel>,
    balancers: [CatalogClient<Balancer>; 2],
    _registry: FakeRegistry,
}

/// Each client's CPU time per request, in nanoseconds.
pub(super) struct RequestNanos {
    pub(super) channel: f64,
    pub(super) balancer: f64,
    pub(super) in_rollout: f64,
}

struct StubCatalog;

#[async_trait]
impl Catalog for StubCatalog {
    async fn get_item(
        &self,
        request: Request<GetItemRequest>,
    ) -> std::result::Result<Response<GetItemResponse>, Status> {
        Ok(Response::new(GetItemResponse {
            title: format!("item {}", request.get_ref().item_id),
            group: "v1".to_owned(),
            instance_id: "i1".to_owned(),
        }))
    }
}

impl Requests {
    /// Starts the server and registry on a background thread that runs until the process exits.
    pub(super) fn start() -> Result<Self> {
        let runtime = build_runtime()?;
        let listener = runtime
            .block_on(TcpListener::bind((Ipv4Addr::LOCALHOST, 0)))
            .map_err(Error::io("bind a listener"))?;
        let address = listener
            .local_addr()
            .map_err(Error::io("bind a listener"))?;
        let listener = listener.into_std().map_err(Error::io("bind a listener"))?;

        let server_runtime = build_runtime()?;
        let registry = server_runtime
            .block_on(FakeRegistry::start())
            .map_err(Error::other("start a registry"))?;
        std::thread::spawn(move || {
            server_runtime.block_on(async {
                let incoming = TcpIncoming::from(TcpListener::from_std(listener)?);
                let incoming = incoming.with_nodelay(Some(true));
                let server = Server::builder().add_service(CatalogServer::new(StubCatalog));
                let served = server.serve_with_incoming(incoming).await;
                served.map_err(std::io::Error::other)
            })
        });

        let (channel, balancers) = runtime.block_on(connect(address, &registry))?;
        Ok(Self {
            runtime,
            channel,
            balancers,
            _registry: registry,
        })
    }

    /// Returns each client's median CPU time per request over `rounds` samples, in nanoseconds.
    ///
    /// Samples are interleaved so that background noise affects all clients equally.
    pub(super) fn compare(&self, in_flight: u64, rounds: usize) -> Result<RequestNanos> {
        let runtime = &self.runtime;
        let [balancer, rollout_balancer] = &self.balancers;

        let mut channel_times = Vec::new();
        let mut balancer_times = Vec::new();
        let mut rollout_times = Vec::new();
        for _ in 0..rounds {
            channel_times.push(runtime.block_on(measure_requests(&self.channel, in_flight))?);
            balancer_times.push(runtime.block_on(measure_requests(balancer, in_flight))?);
            rollout_times.push(runtime.block_on(measure_requests(rollout_balancer, in_flight))?);
        }

        Ok(RequestNanos {
            channel: median(channel_times),
            balancer: median(balancer_times),
            in_rollout: median(rollout_times),
        })
    }
}

pub(super) fn build_runtime() -> Result<Runtime> {
    let runtime = Builder::new_current_thread().enable_all().build();
    runtime.map_err(Error::io("start a runtime"))
}

async fn connect(
    address: SocketAddr,
    registry: &FakeRegistry,
) -> Result<(CatalogClient<Channel>, [CatalogClient<Balancer>; 2])> {
    let action = "connect a caller";
    let endpoint =
        Endpoint::from_shared(format!("http://{address}")).map_err(Error::other(action))?;
    let channel = endpoint.tcp_nodelay(true).connect().await;
    let client = Client::new(&registry.endpoint()).map_err(Error::other(action))?;

    let balancer = async |name: &str, groups: &[&str]| {
        let mut service = FakeService::new(name);
        for group in groups {
            service = service.weight(*group, 10_000 / groups.len() as u32);
            service.insert_instance(FakeInstance::new(*group, *group, address.to_string()));
        }
        if let [_, canary] = groups {
            service = service.canary(*canary);
        }
        registry.publish(service).map_err(Error::other(action))?;
        let balancer = client
            .service(name)
            .connect()
            .await
            .map_err(Error::other(action))?;
        Ok::<_, Error>(CatalogClient::new(balancer))
    };

    let balancers = [
        balancer("catalog", &["v1"]).await?,
        balancer("analyzed", &["v1", "v2"]).await?,
    ];
    Ok((
        CatalogClient::new(channel.map_err(Error::other(action))?),
        balancers,
    ))
}

/// Sends up to [`REQUESTS`] requests and returns the mean thread CPU time per request, in
/// nanoseconds.
async fn measure_requests<C>(client: &CatalogClient<C>, in_flight: u64) -> Result<f64>
where
    C: GrpcService<Body> + Clone + Send + 'static,
    C::Error: Into<StdError>,
    C::Future: Send,
    C::ResponseBody: HttpBody<Data = Bytes> + Send + 'static,
    <C::ResponseBody as HttpBody>::Error: Into<StdError> + Send,
{
    let started_at = thread_cpu();
    let mut callers = JoinSet::new();
    for _ in 0..in_flight {
        let mut client = client.clone();
        callers.spawn(async move {
            for item_id in 0..REQUESTS / in_flight {
                let item = client.get_item(GetItemRequest { item_id }).await;
                item.map_err(Error::call("send a request"))?;
            }
            Ok::<_, Error>(())
        });
    }
    while let Some(result) = callers.join_next().await {
        result.map_err(Error::other("join a caller task"))??;
    }

    let requests = REQUESTS / in_flight * in_flight;
    Ok((thread_cpu() - started_at).as_nanos() as f64 / requests as f64)
}
