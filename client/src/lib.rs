//! Load balancing for tonic clients, and registration of instances, with a Trimtab registry.
//!
//! A [`Balancer`] takes the place of tonic's `Channel`: the client of your service becomes a
//! `CatalogClient<Balancer>`. Its calls go to the instances that the registry lists. When an
//! operator shifts traffic to a new release, running callers follow within milliseconds. There is
//! no proxy.
//!
//! The crate works with code that **tonic 0.14** generated:
//!
//! ```toml
//! [dependencies]
//! trimtab-client = { path = "trimtab/client" }  # a checkout of Trimtab
//! tonic = "0.14"
//! tonic-prost = "0.14"  # used by generated code, as the next
//! prost = "0.14"
//! tokio = { version = "1", features = ["macros", "rt-multi-thread"] }
//!
//! [build-dependencies]
//! tonic-prost-build = "0.14"
//! ```
//!
//! # Call a service
//!
//! ```no_run
//! # use trimtab_proto::demo::v1::{GetItemRequest, catalog_client::CatalogClient};
//! use trimtab_client::{Balancer, Client};
//!
//! #[tokio::main]
//! async fn main() -> Result<(), Box<dyn std::error::Error>> {
//!     // The replicas of the registry. One client is enough for a process.
//!     let client = Client::new("127.0.0.1:7070,127.0.0.1:7071,127.0.0.1:7072")?;
//!     // "catalog" is the name that the instances registered.
//!     let balancer: Balancer = client.service("catalog").await?;
//!     // tonic generated CatalogClient. Clone it, or the balancer, for concurrent calls.
//!     let mut catalog: CatalogClient<Balancer> = CatalogClient::new(balancer);
//!     let item = catalog.get_item(GetItemRequest { item_id: 7 }).await?;
//!     println!("{item:?}");
//!     Ok(())
//! }
//! ```
//!
//! # Register an instance
//!
//! The server binds its port, registers, and serves. Before it stops, it is drained, so that no
//! call fails:
//!
//! ```no_run
//! # use trimtab_proto::demo::v1::{GetItemRequest, GetItemResponse};
//! # use trimtab_proto::demo::v1::catalog_server::{Catalog, CatalogServer};
//! # use tonic::{Request, Response, Status};
//! # struct Items;
//! # #[tonic::async_trait]
//! # impl Catalog for Items {
//! #     async fn get_item(&self, _: Request<GetItemRequest>)
//! #         -> Result<Response<GetItemResponse>, Status> {
//! #         Ok(Response::new(GetItemResponse::default()))
//! #     }
//! # }
//! use tonic::transport::Server;
//! use tonic::transport::server::TcpIncoming;
//! use trimtab_client::{Client, DRAIN_TIMEOUT, shutdown_signal};
//!
//! #[tokio::main]
//! async fn main() -> Result<(), Box<dyn std::error::Error>> {
//!     let client = Client::new("127.0.0.1:7070,127.0.0.1:7071,127.0.0.1:7072")?;
//!     let incoming = TcpIncoming::bind("0.0.0.0:8080".parse()?)?;
//!     // This process runs release v42 of "catalog". Callers connect to this address.
//!     let registration = client.register("catalog", "v42", "10.0.0.5:8080").start().await?;
//!     // Resolves at SIGTERM or Ctrl-C. Before this call, these signals end the process at once.
//!     let signal = shutdown_signal()?;
//!     let stopped = async move {
//!         tokio::select! {
//!             () = signal => {}
//!             // An operator tears the release down.
//!             () = registration.shutdown_requested() => {}
//!         }
//!         // Returns when every caller has confirmed that it sends no new calls.
//!         if let Err(error) = registration.drain(DRAIN_TIMEOUT).await {
//!             eprintln!("not drained: {error}");
//!         }
//!     };
//!     // Items implements the trait that tonic generated.
//!     let server = Server::builder().add_service(CatalogServer::new(Items));
//!     server.serve_with_incoming_shutdown(incoming, stopped).await?;
//!     Ok(())
//! }
//! ```
//!
//! The first group of a service gets all calls. Later groups get no calls until an operator shifts
//! traffic to them: `trimtab switch catalog v42`. `trimtab serve` starts a registry to try this
//! with.
//!
//! # Terms
//!
//! | term | meaning |
//! |---|---|
//! | service | the name that callers use, such as `catalog` |
//! | group | the instances of one release of a service, such as `v42` (Envoy: cluster) |
//! | route | the weights of a service's groups, and the [`policy`] for balancing |
//! | revision | a number that grows with each change in the registry |
//! | view | route and instances of a service at one revision (xDS: snapshot) |
//!
//! # Service discovery
//!
//! A client watches the services that it calls. While the registry is unavailable, calls continue
//! with the last view. A process that starts in that time waits for the registry, or starts with
//! the views in [`ClientBuilder::cache_dir`].
//!
//! # Load balancing
//!
//! The weights choose the group of a call. The route's [`policy`] chooses an endpoint within the
//! group. By default, this is the less loaded of two endpoints, by calls in flight and latency.
//! Only connected endpoints are used. Endpoints that fail more calls than others of their group are
//! ejected for some time. [`Balancer::explain`] shows why an instance gets calls or not.
//!
//! # Retries and deadlines
//!
//! A call is sent again to another endpoint if the first has certainly not processed it. Calls that
//! are marked as [`Idempotent`], or by [`BalancerBuilder::idempotent`], are also retried when an
//! endpoint fails. [`RetryPolicy`] sets how, and [`BalancerBuilder::hedge_after`] adds hedging.
//!
//! A [`Deadline`] or `grpc-timeout` applies to all attempts together, and each instance receives
//! the remaining time. There is no default deadline. When no endpoint can be reached, a call fails
//! at once, unless [`BalancerBuilder::wait_for_ready`] is set.
//!
//! # TLS
//!
//! Set `TRIMTAB_TLS`, or [`ClientBuilder::tls_dir`], to a directory with `tls.crt`, `tls.key` and
//! `ca.crt`. `trimtab cert` makes them. A caller needs nothing else. It uses TLS for the registry,
//! and for instances that serve TLS. The files may change: new connections use the new files.
//!
//! An instance passes its listener through [`Client::incoming`], and serves TLS if it has such a
//! directory:
//!
//! ```no_run
//! # use trimtab_proto::demo::v1::catalog_server::{Catalog, CatalogServer};
//! use tonic::transport::Server;
//! use tonic::transport::server::TcpIncoming;
//! use trimtab_client::Client;
//!
//! # async fn serve(items: impl Catalog) -> Result<(), Box<dyn std::error::Error>> {
//! let client = Client::new("registry-1:7070,registry-2:7070,registry-3:7070")?;
//! let incoming = client.incoming(TcpIncoming::bind("0.0.0.0:8080".parse()?)?);
//! let registration = client.register("catalog", "v42", "10.0.0.5:8080").start().await?;
//! let server = Server::builder().add_service(CatalogServer::new(items));
//! server.serve_with_incoming(incoming).await?;
//! # drop(registration);
//! # Ok(())
//! # }
//! ```
//!
//! The registry tells callers which identity registered the instance. They send calls only to a
//! server that proves this identity. The instance finds the identity of a caller in
//! [`incoming::Caller`].
//!
//! [`BalancerBuilder::tls_ca`] is for services whose certificates another CA has signed.
//!
//! # Session affinity
//!
//! With a [`StickyKey`](sticky::StickyKey), such as a user's id, all calls of the user go to the
//! same release during a rollout. See [`sticky`].
//!
//! # Routing by request
//!
//! A rule of the route sends the calls with a header, a cookie or a path to one group:
//! `trimtab rules catalog --header x-tester=alice --to v42`. Callers need no code for that.
//! [`propagation`] passes such headers on to the next services.
//!
//! # Other protocols
//!
//! [`layer::ResolveLayer`] lets HTTP clients request `http://catalog.trimtab/items/7`. For
//! everything else, [`BalancerBuilder::build_picker`] names an endpoint for each call.
//!
//! # Metrics and traces
//!
//! The crate reports to the [`metrics`](https://docs.rs/metrics) and
//! [`tracing`](https://docs.rs/tracing) facades. Install a recorder before the first call.
//! The [`guide`] lists the metrics, spans and events.
//!
//! # Examples and tests
//!
//! `client/examples` has a caller, an instance, a graceful shutdown, a sticky canary and an HTTP
//! caller. The crate `trimtab-testing` is a fake registry for your tests. Deploy scripts use the
//! `trimtab` command or the crate `trimtab-admin`.

#[cfg(any(doc, doctest))]
#[doc = include_str!("guide.md")]
pub mod guide {}
pub mod incoming;
pub mod layer;
pub mod propagation;
pub mod registry;
pub mod sticky;

mod balancer;
mod call;
mod client;
mod client_inner;
mod connect_timeout;
mod endpoint;
mod endpoint_picker;
mod error;
mod metrics;
mod open_files;
mod pace;
mod registration;
mod service;
mod shutdown;

#[doc(inline)]
pub use trimtab_client_core::{explain, policy};

pub use balancer::{Balancer, BalancerBuilder, ViewSource};
pub use call::{Deadline, Idempotent, PickInfo, RetryPolicy};
pub use client::{Client, ClientBuilder};
pub use endpoint_picker::{EndpointPicker, PickedEndpoint};
pub use error::{AttemptError, AttemptErrors, Error, ErrorDetails, Reason, Refusal};
pub use registration::{
    DRAIN_TIMEOUT, Drained, Protocol, Readiness, Registration, RegistrationBuilder,
};
pub use shutdown::shutdown_signal;
