//! Published views, with lazily computed encodings, digests and deltas.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use trimtab_registry::name::{GroupName, ServiceName};
use trimtab_registry::view::ServiceView;

use crate::callers::views::delta::Step;
use crate::callers::views::encode::{self, Encoded};
use crate::long_work;

/// The history length limit for small views, in steps.
///
/// A view keeps its recent changes (steps) so that it can build deltas. A caller whose revision
/// predates that history gets a full view. Large views change more often and cost more to send, so
/// their limit grows to `instances / STEP_HISTORY_DIVISOR` steps.
const STEPS_MIN: usize = 64;

/// Limits the history to `instances / STEP_HISTORY_DIVISOR` instance changes. Beyond that, a delta
/// saves little over a full view.
const STEP_HISTORY_DIVISOR: usize = 2;

/// Even the smallest view may keep this many instance changes in its delta history.
const STEP_INSTANCES_MIN: usize = 16;

/// Size limit for a view's delta cache. Once it's full, callers that need an uncached delta get the
/// full view.
const DELTAS_BYTES_MAX: usize = 8 << 20;

/// A view with at least this many instances takes milliseconds to encode.
const LARGE_VIEW_INSTANCES: usize = 1_000;

/// Approximate time to send a delta to one caller.
const SEND_TIME_PER_CALLER: Duration = Duration::from_micros(25);

/// Maximum ack delay, before `ROUTINE_ACK_FACTOR` is applied.
const ACK_DELAY_MAX: Duration = Duration::from_millis(500);

/// Ack delay multiplier for routine changes. Handling an ack costs as much as sending an update,
/// and a longer delay lets a single ack cover many updates.
const ROUTINE_ACK_FACTOR: u32 = 10;

/// Returns how long callers should delay their acks. The delay lets the replica finish sending an
/// update to all `caller_count` callers before it has to handle their acks.
pub fn ack_after(caller_count: usize) -> Duration {
    let total_send_time = SEND_TIME_PER_CALLER * u32::try_from(caller_count).unwrap_or(u32::MAX);
    total_send_time.min(ACK_DELAY_MAX)
}

/// A service's state at one revision.
#[derive(Debug)]
pub enum Published {
    /// The service does not exist at this revision.
    Absent(u64),
    Present(Box<PublishedView>),
}

/// A view and its encoded forms.
#[derive(Debug)]
pub struct PublishedView {
    pub view: ServiceView,
    /// Number of subscribers when the view was published, which determines their ack delay.
    caller_count: usize,
    encoded: OnceLock<Encoded>,
    encoder: Arc<EncoderLocks>,
    digest: OnceLock<u64>,
    /// The consecutive steps leading up to this view, oldest first.
    steps: VecDeque<Arc<Step>>,
    /// Cached delta encodings, by base revision.
    deltas: Mutex<BTreeMap<u64, Bytes>>,
    /// Cached single-group views.
    groups: Mutex<BTreeMap<GroupName, Arc<Published>>>,
}

/// Locks shared by all of a service's views. Encoding a large view can use 100 MB, so a service's
/// large views are encoded one at a time.
#[derive(Debug, Default)]
struct EncoderLocks {
    /// Held while a large view is being encoded.
    encoding: Mutex<()>,
    /// Makes lookups take turns while a large view is still unencoded.
    lookups: tokio::sync::Mutex<()>,
}

impl PublishedView {
    /// Creates a published view, extending the step history from `previous` if given.
    pub(crate) fn new(
        previous: Option<&PublishedView>,
        view: ServiceView,
        caller_count: usize,
    ) -> PublishedView {
        let previous = previous.filter(|previous| previous.view.revision < view.revision);
        let mut published = PublishedView {
            view,
            caller_count,
            encoded: OnceLock::new(),
            encoder: Arc::default(),
            digest: OnceLock::new(),
            steps: VecDeque::new(),
            deltas: Mutex::default(),
            groups: Mutex::default(),
        };
        if let Some(previous) = previous {
            published.extend_history(previous);
        }
        published
    }

    /// Shares encoder locks with `other`, a view of the same service or one of its groups.
    pub(crate) fn share_encoder(&mut self, other: Option<&PublishedView>) {
        if let Some(other) = other {
            self.encoder = Arc::clone(&other.encoder);
        }
    }

    /// Copies the history from `previous` and appends the changes between `previous` and this view.
    /// Drops the oldest steps if the history exceeds its limits.
    fn extend_history(&mut self, previous: &PublishedView) {
        let step = Step::between(&previous.view, &self.view);

        // Derive this view's digest from the previous one. A digest is a sum over the view's parts,
        // so subtract the old values of the parts that changed and add their new values. If the
        // previous digest was never computed, leave this one to be computed on demand.
        if let Some(digest) = previous.digest.get() {
            let digest = digest
                .wrapping_sub(previous.partial_digest(&step))
                .wrapping_add(self.partial_digest(&step));
            self.digest = OnceLock::from(digest);
        }

        self.steps = previous.steps.clone();
        self.steps.push_back(Arc::new(step));

        let changed_max =
            (self.view.instances.len() / STEP_HISTORY_DIVISOR).max(STEP_INSTANCES_MIN);
        let mut changed_count: usize = self.steps.iter().map(|step| step.instances.len()).sum();
        while self.steps.len() > changed_max.max(STEPS_MIN) || changed_count > changed_max {
            let Some(oldest) = self.steps.pop_front() else {
                break;
            };
            changed_count -= oldest.instances.len();
        }
    }

    pub fn encoded(&self) -> &Encoded {
        self.compute_once(&self.encoded, || {
            let _encoding = self.is_large().then(|| self.encoder.encoding.lock());
            encode::encode_view(&self.view)
        })
    }

    /// Acquires the lock that makes lookups take turns encoding a large view. Returns `None`
    /// without waiting if this view is small or already encoded.
    ///
    /// A newer view may be published during the wait. Reread the latest view after acquiring the
    /// lock, so that the queued lookups all share one encoding.
    pub(crate) async fn wait_for_lookups(&self) -> Option<tokio::sync::MutexGuard<'_, ()>> {
        match self.encoded.get() {
            None if self.is_large() => Some(self.encoder.lookups.lock().await),
            _ => None,
        }
    }

    fn is_large(&self) -> bool {
        self.view.instances.len() >= LARGE_VIEW_INSTANCES
    }

    /// Returns the digest that callers use to verify their view after applying a delta.
    pub fn digest(&self) -> u64 {
        *self.compute_once(&self.digest, || {
            let instances = self.view.instances.iter();
            instances.fold(encode::head_digest(&self.view), |sum, instance| {
                sum.wrapping_add(encode::instance_digest(instance))
            })
        })
    }

    /// Initializes a shared value, blocking other threads that need it. This can take around 100 ms
    /// for a large view.
    fn compute_once<'a, T>(&self, value: &'a OnceLock<T>, compute: impl FnOnce() -> T) -> &'a T {
        match value.get() {
            Some(cached) => cached,
            None => long_work::run_maybe_long(self.is_large(), || value.get_or_init(compute)),
        }
    }

    /// Returns the encoded delta from `revision`, caching it on first use. Returns `None` if the
    /// caller needs a full view.
    pub fn delta_since(&self, revision: u64) -> Option<Bytes> {
        let first = self.steps.iter().position(|step| step.from == revision)?;
        let mut deltas = self.deltas.lock();
        if let Some(cached) = deltas.get(&revision) {
            return Some(cached.clone());
        }
        if deltas.values().map(Bytes::len).sum::<usize>() >= DELTAS_BYTES_MAX {
            return None;
        }

        let mut steps = self.steps.iter().skip(first);
        let mut step = Step::clone(steps.next()?);
        for next in steps {
            step.extend(next);
        }

        let mut ack_after = ack_after(self.caller_count);
        if step.is_routine {
            ack_after *= ROUTINE_ACK_FACTOR;
        }
        let bytes = encode::encode_delta(&step, &self.view, self.digest(), ack_after);
        deltas.insert(revision, bytes.clone());
        Some(bytes)
    }

    /// Returns the view for `GROUP.SERVICE`.
    ///
    /// The result is cached because a service can have thousands of instances and clients can
    /// request it at any rate.
    pub(crate) fn group_view(&self, group: &GroupName) -> Option<Arc<Published>> {
        let mut groups = self.groups.lock();
        if let Some(cached) = groups.get(group) {
            return Some(Arc::clone(cached));
        }

        let mut view = PublishedView::new(None, self.view.for_group(group)?, 0);
        view.share_encoder(Some(self));
        let published = Arc::new(Published::Present(Box::new(view)));
        groups.insert(group.clone(), Arc::clone(&published));
        Some(published)
    }

    /// Returns the portion of the digest that `step` affects.
    fn partial_digest(&self, step: &Step) -> u64 {
        let instances = step.instances.keys();
        let changed = instances.filter_map(|id| self.view.instances.get(id));
        changed.fold(encode::head_digest(&self.view), |sum, instance| {
            sum.wrapping_add(encode::instance_digest(instance))
        })
    }
}

impl Published {
    pub fn revision(&self) -> u64 {
        match self {
            Published::Absent(revision) => *revision,
            Published::Present(present) => present.view.revision.0,
        }
    }

    /// Returns whether this is an existing service, as opposed to a `GROUP.SERVICE` view.
    pub fn is_service(&self) -> bool {
        self.present()
            .is_some_and(|published| published.view.group_of.is_none())
    }

    /// Returns the parent service if this is a `GROUP.SERVICE` view.
    pub fn group_of(&self) -> Option<&ServiceName> {
        self.present()?.view.group_of.as_ref()
    }

    /// Returns the view if the service exists.
    pub fn present(&self) -> Option<&PublishedView> {
        match self {
            Published::Absent(_) => None,
            Published::Present(present) => Some(present),
        }
    }

    /// Returns whether the service exists and contains `group`.
    pub fn has_group(&self, group: &GroupName) -> bool {
        self.present().is_some_and(|present| {
            let groups = &present.view.groups;
            groups.binary_search_by(|(name, _)| name.cmp(group)).is_ok()
        })
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;
    use crate::callers::views::fallback::testing::Catalog;

    #[test]
    fn group_view_is_cached() {
        let view = Catalog::with(&[("v1", 1), ("v2", 1)]).view();
        let service = PublishedView::new(None, view, 0);
        let group = |name| service.group_view(&GroupName::parse(name).expect("valid"));
        let (first, second) = (group("v1").expect("known"), group("v1").expect("known"));
        assert!(Arc::ptr_eq(&first, &second));
        assert_eq!(group("v3").map(|view| view.revision()), None);
    }

    #[tokio::test]
    async fn large_view_lookups_queue_until_encoded() {
        let view = Catalog::with(&[("v1", LARGE_VIEW_INSTANCES as _)]).view();
        let old = PublishedView::new(None, view.clone(), 0);
        let mut new = PublishedView::new(None, view, 0);
        new.share_encoder(Some(&old));
        let _first = old.wait_for_lookups().await;
        assert!(new.wait_for_lookups().now_or_never().is_none());
        new.encoded();
        assert!(new.wait_for_lookups().now_or_never().is_some());
    }

    #[test]
    fn caller_of_a_large_service_gets_a_delta_after_hundreds_of_changes() {
        let mut catalog = Catalog::with(&[("v1", 1_000)]);
        let mut published = PublishedView::new(None, catalog.view(), 0);
        let first = published.view.revision.0;
        for number in 0..400 {
            catalog.deregister(&format!("v1-{number}"));
            published = PublishedView::new(Some(&published), catalog.view(), 0);
            // After 333 removals, the delta would exceed half of the remaining instance count.
            assert_eq!(published.delta_since(first).is_some(), number < 333);
        }
    }

    #[test]
    fn full_delta_cache_falls_back_to_the_full_view() {
        let mut view = Catalog::with(&[("v1", 1)]).view();
        let first = view.revision.0;
        let mut published = PublishedView::new(None, view.clone(), 0);
        for _ in 0..3 {
            view.revision.0 += 1;
            published = PublishedView::new(Some(&published), view.clone(), 0);
        }
        assert!(published.delta_since(first).is_some());
        let large = Bytes::from(vec![0; DELTAS_BYTES_MAX]);
        published.deltas.lock().insert(first + 1, large);
        assert!(published.delta_since(first).is_some());
        assert_eq!(published.delta_since(first + 2), None);
    }
}
