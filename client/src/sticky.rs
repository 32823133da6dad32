//! Session affinity: all calls of a user, session or cart go to the same group while weights
//! change.
//!
//! Put a [`StickyKey`] into the extensions of a request. The hash of the key gives its [`Bucket`],
//! one of 10,000. Each group has as many buckets as its weight in basis points. So:
//!
//! - The share of each group is exact over many keys.
//! - A key stays with its group while the weights do not change.
//! - When the weight of a new release rises, users move to it, and no user moves back.
//! - A key has the same bucket in all services, whether they are called directly or through others.
//! - The same keys get each new release first. To change them, add a text such as the month.
//!
//! ```no_run
//! # use trimtab_proto::demo::v1::{GetItemRequest, catalog_client::CatalogClient};
//! use trimtab_client::Balancer;
//! use trimtab_client::sticky::StickyKey;
//!
//! # async fn caller(mut catalog: CatalogClient<Balancer>) -> Result<(), tonic::Status> {
//! let mut request = tonic::Request::new(GetItemRequest { item_id: 7 });
//! request.extensions_mut().insert(StickyKey::new("user-4711"));
//! let item = catalog.get_item(request).await?;
//! # Ok(())
//! # }
//! ```
//!
//! The called service finds the bucket in the header [`BUCKET_HEADER`]. It passes the bucket on
//! to other services with [`propagation`](crate::propagation), or as an extension of its requests:
//! see [`Bucket::from_headers`]. The newest release of each service has the lowest buckets. So a
//! user gets the new release everywhere or nowhere, if these releases have the same weight.
//!
//! Remove the header from requests of untrusted clients: it selects the release.

#[doc(inline)]
pub use trimtab_client_core::sticky::{BUCKET_HEADER, BUCKETS, Bucket, StickyKey};
