//! A fake Trimtab registry for testing applications that use `trimtab-client`.
//!
//! [`FakeRegistry`] runs in-process and speaks the real protocol, so the code under test needs no
//! changes. Use it to publish services, inspect callers and instances, and simulate registry
//! outages.
//!
//! # Testing a caller
//!
//! Start your own servers, then publish their addresses as a [`FakeService`]:
//!
//! ```
//! use trimtab_client::Client;
//! use trimtab_testing::{Clients, FakeInstance, FakeRegistry, FakeService};
//!
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! let server = tokio::net::TcpListener::bind("127.0.0.1:0").await?;
//! let address = server.local_addr()?.to_string();
//!
//! let mut registry = FakeRegistry::start().await?;
//! let catalog = FakeService::new("catalog")
//!     .weight("v42", 10_000)
//!     .instance(FakeInstance::new("i1", "v42", &address));
//! let revision = registry.publish(catalog)?;
//!
//! let client = Client::new(&registry.endpoint())?;
//! let picker = client.picker("catalog").connect().await?;
//! assert_eq!(picker.pick().await?.instance_id(), "i1");
//!
//! // The caller acknowledges the revision.
//! let has_acked = |clients: &Clients| clients.acknowledged("catalog") == Some(revision);
//! let clients = registry.until("the ack", has_acked).await?;
//! assert_eq!(clients.callers.len(), 1);
//!
//! // Routing keeps working while the registry is down.
//! registry.stop().await;
//! assert_eq!(picker.pick().await?.group(), "v42");
//! # Ok(())
//! # }
//! ```
//!
//! # Testing an instance
//!
//! Point the instance at the fake registry, then check how it registers and shuts down:
//!
//! ```
//! use std::time::Duration;
//! use trimtab_client::Client;
//! use trimtab_testing::FakeRegistry;
//!
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! let registry = FakeRegistry::start().await?;
//! let client = Client::new(&registry.endpoint())?;
//! let registration = client.register("catalog", "v42", "127.0.0.1:8080").id("i1");
//! let registration = registration.start().await?;
//! assert_eq!(registry.clients().registrations[0].instance.group, "v42");
//!
//! registry.retire("catalog", "i1");
//! registration.shutdown_requested().await;
//! let drained = registration.drain(Duration::from_secs(1)).await?;
//! assert!(drained.complete);
//! assert!(registry.clients().registrations.is_empty());
//! # Ok(())
//! # }
//! ```
//!
//! As in a real registry, the first group with a ready instance receives all of the service's
//! traffic, and later groups start with none.
//!
//! # Limitations
//!
//! - Leases only expire when you call [`FakeRegistry::expire`], and missed keepalives never make an
//!   instance suspect.
//! - The admin API isn't implemented, apart from waiting for acks.

#![warn(clippy::exhaustive_enums, clippy::exhaustive_structs)]

mod clients;
mod connection;
mod discovery;
mod fake_registry;
mod fake_service;
mod registration;
mod routing;
mod state;

pub use clients::{Caller, Clients, RegisteredInstance, ReportedLoad};
pub use fake_registry::FakeRegistry;
pub use fake_service::{FakeInstance, FakeService};

pub use trimtab_proto::v1::{Instance, InstanceStatus, Rule, rule::Condition};
