//! Session affinity, which keeps a user, session or cart on one release while traffic is split.
//!
//! Add a [`StickyKey`] to a request's extensions. The key hashes to a [`Bucket`] from 0 to 9999,
//! and each group owns one bucket per basis point of weight. As a result:
//!
//! - Across many keys, each group's share matches its weight.
//! - A key stays in its group as long as the weights don't change.
//! - Raising a new release's weight moves users to it, and never moves anyone back.
//! - A key has the same bucket in every service, whether it's called directly or indirectly.
//! - The same keys always see a new release first. To rotate them, add a salt such as the month.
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
//! The bucket is sent in the [`BUCKET_HEADER`] header. A server can forward it automatically with
//! [`propagation`](crate::propagation), or read it with [`Bucket::from_headers`] and add it to its
//! own requests as an extension. Each service's newest release owns the lowest buckets, so if
//! several canaries have the same weight, a user sees either all of them or none.
//!
//! Strip this header from untrusted requests, since it lets the sender choose a release.

#[doc(inline)]
pub use trimtab_client_core::sticky::{BUCKET_HEADER, BUCKETS, Bucket, StickyKey};
