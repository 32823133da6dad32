//! Service discovery and client-side load balancing for Trimtab.
//!
//! Use this crate to register a tonic or axum server with a Trimtab registry, and to call other
//! services over gRPC or HTTP. Requests go directly to instances without a proxy. When an operator
//! shifts traffic to a new release, running clients pick up the change within milliseconds.
//!
//! ```sh
//! cargo add trimtab-client --path ../trimtab/client --features axum,reqwest,tls-aws-lc
//! ```
//!
//! | Feature | Provides |
//! |---|---|
//! | None | tonic 0.14 clients and servers, and a tower service for HTTP requests |
//! | `axum` | Serving with axum 0.8 |
//! | `reqwest` | HTTP requests with reqwest 0.13 and reqwest-middleware 0.5 |
//! | `tls-aws-lc`, `tls-ring` | TLS. Pick the rustls provider that your application already uses |
//!
//! # Getting started
//!
//! ```no_run
//! # use trimtab_proto::demo::v1::inventory_client::InventoryClient;
//! # fn routes<A, B>(_: A, _: B) -> axum::Router { axum::Router::new() }
//! # async fn run() -> Result<(), trimtab_client::Error> {
//! // Create one client per process. It finds the registry through TRIMTAB_ENDPOINTS.
//! let client = trimtab_client::Client::from_env()?;
//!
//! // For gRPC, use a `Balancer` in place of tonic's `Channel`.
//! let inventory = InventoryClient::new(client.service("inventory").connect_lazy()?);
//! // For HTTP, use URLs such as http://prices.trimtab/items/7.
//! let http = client.http().build_reqwest()?;
//! let app = routes(inventory, http);
//!
//! // TRIMTAB_GROUP sets the release, and TRIMTAB_HOST sets the host to advertise.
//! let instance = client.instance("storefront").bind("0.0.0.0:8080").await?;
//! instance.serve(|incoming, stop| axum::serve(incoming, app).with_graceful_shutdown(stop)).await
//! # }
//! ```
//!
//! See [`Instance::serve`] for a tonic example and the graceful shutdown sequence, and [`Balancer`]
//! and [`http_client`] for sending requests.
//!
//! To try this locally, start a registry with `trimtab serve`. A service's first group receives all
//! of its traffic. Later groups stay dark until you shift traffic to them, for example with
//! `trimtab switch catalog v42`.
//!
//! # Terminology
//!
//! | Term | Meaning |
//! |---|---|
//! | service | A name that callers send requests to, such as `catalog` |
//! | group | All instances of one release, such as `v42` (like an Envoy cluster) |
//! | route | A service's weights, rules and load balancing [`policy`] |
//! | revision | A number that increases with every registry change |
//! | view | A service's route and instances at one revision (like an xDS snapshot) |
//!
//! # Service discovery
//!
//! The client watches each service that it calls, and keeps using the last view if the registry
//! becomes unavailable. A process that starts during an outage can still serve requests, but can
//! only call services whose views are cached in [`ClientBuilder::cache_dir`].
//!
//! To run without a registry, see [`ClientBuilder::static_addresses`].
//!
//! # Load balancing
//!
//! The route's weights select a group for each request, and its [`policy`] selects a connected
//! instance within that group. The default policy picks the less loaded of two random instances,
//! based on in-flight requests, latency and errors. Instances that fail more often than their peers
//! are temporarily ejected. Use [`Balancer::explain`] to see why an instance is or isn't receiving
//! traffic.
//!
//! # Retries and deadlines
//!
//! If an instance definitely didn't process a request, the request is automatically retried on
//! another one. Requests marked with [`Idempotent`] or [`BalancerBuilder::idempotent`] are also
//! retried after failures. You can tune this with [`RetryPolicy`], and enable hedging with
//! [`BalancerBuilder::hedge_after`].
//!
//! A [`Deadline`] or `grpc-timeout` header covers all attempts, and each instance is told how much
//! time remains. There is no deadline by default. If no instance is reachable, requests fail
//! immediately unless you set [`BalancerBuilder::wait_for_ready`].
//!
//! # TLS
//!
//! Point `TRIMTAB_TLS` or [`ClientBuilder::tls_dir`] at a directory containing `tls.crt`, `tls.key`
//! and `ca.crt`, which you can generate with `trimtab cert`. This enables mTLS for the registry,
//! for your own [`Instance`], and for any other instance that serves TLS. You can replace the files
//! at runtime, and new connections will use them.
//!
//! Callers verify that each instance authenticates with the identity that registered it. Servers
//! can read the caller's identity from [`incoming::Caller`].
//!
//! For services whose certificates come from another CA, use [`BalancerBuilder::tls_ca`].
//!
//! # Session affinity
//!
//! To keep a user on one release during a rollout, attach a [`StickyKey`](sticky::StickyKey), such
//! as the user's ID, to their requests. See [`sticky`].
//!
//! # Routing rules
//!
//! Rules route requests to a specific group by header, cookie or path, with no changes to the
//! caller: `trimtab rules catalog --header x-tester=alice --to v42`. Use [`propagation`] to forward
//! those headers to your dependencies.
//!
//! # Other protocols
//!
//! [`Client::picker`] selects endpoints for requests that you send yourself, and
//! [`Client::register`] registers a server that has its own listener.
//!
//! # Metrics and traces
//!
//! This crate uses the [`metrics`](https://docs.rs/metrics) and
//! [`tracing`](https://docs.rs/tracing) facades. Install a `metrics` 0.25 recorder before creating
//! any balancers or HTTP clients. The [`guide`] lists every metric, span and event.
//!
//! # Examples and tests
//!
//! `client/examples` contains a three-service application, a minimal caller and instance, and a
//! sticky canary. `trimtab-testing` provides a fake registry for your tests. For deploy scripts,
//! use the `trimtab` CLI or the `trimtab-admin` crate.

#![warn(clippy::exhaustive_enums, clippy::exhaustive_structs)]

#[cfg(any(doc, doctest))]
#[doc = include_str!("guide.md")]
pub mod guide {}
pub mod http_client;
pub mod incoming;
pub mod propagation;
// Public only so that the CLI and `trimtab-admin` can share the registry transport.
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
mod first_view;
mod instance;
mod local_release;
mod metrics;
mod open_files;
mod registration;
mod request_error;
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
pub use endpoint_picker::{EndpointPicker, PickedEndpoint, PickerBuilder};
pub use error::{AttemptError, AttemptErrors, Error, ErrorDetails, Reason, Rejection};
pub use instance::{Instance, InstanceBuilder, ReadinessHandle, Shutdown};
pub use registration::{
    DRAIN_TIMEOUT, Drained, Protocol, Readiness, Registration, RegistrationBuilder,
};
pub use request_error::{RequestError, RequestErrorKind};
pub use shutdown::shutdown_signal;
