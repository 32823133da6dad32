//! Lets a tonic or axum server join a Trimtab registry, and calls other services by gRPC or HTTP.
//!
//! Calls go to the instances that the registry lists. When an operator shifts traffic to a new
//! release, running callers follow within milliseconds. There is no proxy.
//!
//! ```sh
//! cargo add trimtab-client --path ../trimtab/client --features axum,reqwest,tls-aws-lc
//! ```
//!
//! | feature | what it adds |
//! |---|---|
//! | none | serving and calling with tonic 0.14, and a tower service for HTTP calls |
//! | `axum` | serving with axum 0.8 |
//! | `reqwest` | HTTP requests with reqwest 0.13 and reqwest-middleware 0.5 |
//! | `tls-aws-lc`, `tls-ring` | TLS. Choose the provider of rustls that your program already has |
//!
//! # Serve and call
//!
//! ```no_run
//! # use trimtab_proto::demo::v1::inventory_client::InventoryClient;
//! # fn routes<A, B>(_: A, _: B) -> axum::Router { axum::Router::new() }
//! # async fn run() -> Result<(), trimtab_client::Error> {
//! // TRIMTAB_ENDPOINTS names the registry. One client is enough for a process.
//! let client = trimtab_client::Client::from_env()?;
//!
//! // A `Balancer` takes the place of tonic's `Channel`.
//! let inventory = InventoryClient::new(client.service("inventory").connect_lazy()?);
//! // This one calls URLs such as http://prices.trimtab/items/7.
//! let http = client.http().build_reqwest()?;
//! let app = routes(inventory, http);
//!
//! // TRIMTAB_GROUP names the release, and TRIMTAB_HOST this machine.
//! let instance = client.instance("storefront").bind("0.0.0.0:8080").await?;
//! instance.serve(|incoming, stop| axum::serve(incoming, app).with_graceful_shutdown(stop)).await
//! # }
//! ```
//!
//! [`Instance::serve`] shows the same for tonic, and describes how an instance stops. See
//! [`Balancer`] and [`http_client`] for the calls.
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
//! with the last view. A process that starts in that time serves, but can call only with
//! the views in [`ClientBuilder::cache_dir`].
//!
//! To run without a registry, see [`ClientBuilder::static_addresses`].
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
//! `ca.crt`. `trimtab cert` makes them. The process then uses TLS for the registry, for its own
//! [`Instance`], and for instances that serve TLS. The files may change: new connections use the
//! new files.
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
//! [`BalancerBuilder::connect_picker_lazy`] names an endpoint for each call that you make yourself.
//! [`Client::register`] registers a server that has its own listener.
//!
//! # Metrics and traces
//!
//! The crate reports to the [`metrics`](https://docs.rs/metrics) and
//! [`tracing`](https://docs.rs/tracing) facades. Install a recorder for `metrics` 0.25 before the
//! first call. The [`guide`] lists the metrics, spans and events.
//!
//! # Examples and tests
//!
//! `client/examples` has a mid tier of three services, a caller, an instance and a sticky
//! canary. The crate `trimtab-testing` is a fake registry for your tests. Deploy scripts use the
//! `trimtab` command or the crate `trimtab-admin`.

#[cfg(any(doc, doctest))]
#[doc = include_str!("guide.md")]
pub mod guide {}
pub mod http_client;
pub mod incoming;
pub mod propagation;
// The `trimtab` command and `trimtab-admin` send their requests with it.
#[doc(hidden)]
pub mod registry;
pub mod sticky;

mod balancer;
mod call;
mod client;
mod client_inner;
mod connect_timeout;
mod endpoint;
mod endpoint_picker;
mod environment;
mod error;
mod instance;
mod local_release;
mod metrics;
mod open_files;
mod registration;
mod service;
mod shutdown;
mod static_addresses;
mod throttle;
mod tls;
mod user_agent;

#[doc(inline)]
pub use trimtab_client_core::{explain, policy};

pub use balancer::{Balancer, BalancerBuilder, ViewSource};
pub use call::{Deadline, Idempotent, PickInfo, RetryPolicy};
pub use client::{Client, ClientBuilder};
pub use endpoint_picker::{EndpointPicker, PickedEndpoint};
pub use error::{AttemptError, AttemptErrors, Error, ErrorDetails, Reason, Rejection};
pub use instance::{Instance, InstanceBuilder, ReadinessHandle, Shutdown};
pub use registration::{
    DRAIN_TIMEOUT, Drained, Protocol, Readiness, Registration, RegistrationBuilder,
};
pub use shutdown::shutdown_signal;
