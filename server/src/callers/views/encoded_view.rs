//! A published view: its bytes, its digest, and the deltas from earlier revisions.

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

/// Number of steps that a view may always keep. A large view changes more often and costs more to
/// send, so it may keep more: one step for each instance that its steps may name. A caller that is
/// further behind gets the whole view.
const STEPS_MIN: usize = 64;

/// The steps name at most 1 / `STEP_HISTORY_DIVISOR` of the instances of a view. With more, a delta
/// would be as large as the view.
const STEP_HISTORY_DIVISOR: usize = 2;

/// The steps may always name this number of instances, also in a small view.
const STEP_INSTANCES_MIN: usize = 16;

/// When the encoded deltas of a view have this size in bytes, no more are encoded. A caller that
/// needs another delta gets the whole view.
const DELTAS_BYTES_MAX: usize = 8 << 20;

/// The number of instances from which a view takes milliseconds to encode.
const LARGE_VIEW: usize = 1_000;

/// Time that a server takes to send a delta to one caller, roughly.
const SEND_TIME: Duration = Duration::from_micros(25);

/// Maximum time that callers wait before an ack.
const ACK_DELAY_MAX: Duration = Duration::from_millis(500);

/// Acks of routine changes wait this many times longer. An ack costs as much as its update, so one
/// should cover many updates.
const ROUTINE_ACK_FACTOR: u32 = 10;

/// Time that each caller waits before its ack if a service has this number of `callers`. So acks
/// do not delay updates.
pub fn ack_after(callers: usize) -> Duration {
    let sent_after = SEND_TIME * u32::try_from(callers).unwrap_or(u32::MAX);
    sent_after.min(ACK_DELAY_MAX)
}

/// The state of a service at one revision.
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
    callers: usize,
    encoded: OnceLock<Encoded>,
    encoder: Arc<Encoder>,
    digest: OnceLock<u64>,
    /// Consecutive differences; the last one leads to this view.
    steps: VecDeque<Arc<Step>>,
    /// Encoded deltas by their first revision.
    deltas: Mutex<BTreeMap<u64, Bytes>>,
    /// The views of groups that were read.
    groups: Mutex<BTreeMap<GroupName, Arc<Published>>>,
}

/// The locks that all views of a service share. To encode a large view takes up to 100 MB, so only
/// one is encoded at a time.
#[derive(Debug, Default)]
struct Encoder {
    running: Mutex<()>,
    lookups: tokio::sync::Mutex<()>,
}

impl PublishedView {
    /// Creates a view, with the difference from the one before.
    pub(crate) fn after(
        before: Option<&PublishedView>,
        view: ServiceView,
        callers: usize,
    ) -> PublishedView {
        let before = before.filter(|before| before.view.revision < view.revision);
        let mut published = PublishedView {
            view,
            callers,
            encoded: OnceLock::new(),
            encoder: Arc::default(),
            digest: OnceLock::new(),
            steps: VecDeque::new(),
            deltas: Mutex::default(),
            groups: Mutex::default(),
        };
        if let Some(before) = before {
            published.extend_history(before);
        }
        published
    }

    /// Makes this view use the encoder locks of `other`, which is a view of the same service, or of
    /// one of its groups.
    pub(crate) fn share_encoder(&mut self, other: Option<&PublishedView>) {
        if let Some(other) = other {
            self.encoder = Arc::clone(&other.encoder);
        }
    }

    /// Takes over the steps of `before`, adds the step to this view, and drops the oldest steps
    /// that exceed the limits.
    fn extend_history(&mut self, before: &PublishedView) {
        let step = Step::between(&before.view, &self.view);

        // The digest is a sum, so only the part that the step changes is replaced. If no caller has
        // needed the digest of `before`, the new digest is not computed here either.
        if let Some(digest) = before.digest.get() {
            let digest = digest
                .wrapping_sub(before.partial_digest(&step))
                .wrapping_add(self.partial_digest(&step));
            self.digest = OnceLock::from(digest);
        }

        self.steps = before.steps.clone();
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
            let _running = self.is_large().then(|| self.encoder.running.lock());
            encode::encode_view(&self.view)
        })
    }

    /// Waits for earlier lookups if the view is large and not encoded yet. Then the lookup reads
    /// the newest view again, so all lookups that waited share one encoding.
    pub(crate) async fn wait_for_lookups(&self) -> Option<tokio::sync::MutexGuard<'_, ()>> {
        match self.encoded.get() {
            None if self.is_large() => Some(self.encoder.lookups.lock().await),
            _ => None,
        }
    }

    fn is_large(&self) -> bool {
        self.view.instances.len() >= LARGE_VIEW
    }

    /// The digest, by which a caller checks the result of a delta.
    pub fn digest(&self) -> u64 {
        *self.compute_once(&self.digest, || {
            let instances = self.view.instances.iter();
            instances.fold(encode::head_digest(&self.view), |sum, instance| {
                sum.wrapping_add(encode::instance_digest(instance))
            })
        })
    }

    /// Computes a value that all callers share. For a large view this takes some 100 ms, and other
    /// threads wait for the result.
    fn compute_once<'a, T>(&self, value: &'a OnceLock<T>, compute: impl FnOnce() -> T) -> &'a T {
        match value.get() {
            Some(known) => known,
            None => long_work::run(self.is_large(), || value.get_or_init(compute)),
        }
    }

    /// The encoded delta from `revision`. It is encoded once. `None` if the whole view has to be
    /// sent.
    pub fn delta_since(&self, revision: u64) -> Option<Bytes> {
        let first = self.steps.iter().position(|step| step.from == revision)?;
        let mut deltas = self.deltas.lock();
        if let Some(known) = deltas.get(&revision) {
            return Some(known.clone());
        }
        if deltas.values().map(Bytes::len).sum::<usize>() >= DELTAS_BYTES_MAX {
            return None;
        }

        let mut steps = self.steps.iter().skip(first);
        let mut step = Step::clone(steps.next()?);
        for next in steps {
            step.extend(next);
        }

        let mut ack_after = ack_after(self.callers);
        if step.is_routine {
            ack_after *= ROUTINE_ACK_FACTOR;
        }
        let bytes = encode::encode_delta(&step, &self.view, self.digest(), ack_after);
        deltas.insert(revision, bytes.clone());
        Some(bytes)
    }

    /// The view for callers that use the name `GROUP.SERVICE`. It is computed once: each client can
    /// ask for it at any rate, and a service can have thousands of instances.
    pub(crate) fn group_view(&self, group: &GroupName) -> Option<Arc<Published>> {
        let mut groups = self.groups.lock();
        if let Some(known) = groups.get(group) {
            return Some(Arc::clone(known));
        }

        let mut view = PublishedView::after(None, self.view.for_group(group)?, 0);
        view.share_encoder(Some(self));
        let published = Arc::new(Published::Present(Box::new(view)));
        groups.insert(group.clone(), Arc::clone(&published));
        Some(published)
    }

    /// The part of the digest that the step changes.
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

    /// Whether this is a service, not a group with a name of its own.
    pub fn is_service(&self) -> bool {
        self.present()
            .is_some_and(|published| published.view.group_of.is_none())
    }

    /// The service, if this is one of its groups.
    pub fn group_of(&self) -> Option<&ServiceName> {
        self.present()?.view.group_of.as_ref()
    }

    /// The view, if the service exists.
    pub fn present(&self) -> Option<&PublishedView> {
        match self {
            Published::Absent(_) => None,
            Published::Present(present) => Some(present),
        }
    }

    /// Whether the service exists and has this group.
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
    fn view_of_a_group_is_computed_once() {
        let view = Catalog::with(&[("v1", 1), ("v2", 1)]).view();
        let service = PublishedView::after(None, view, 0);
        let group = |name| service.group_view(&GroupName::parse(name).expect("valid"));
        let (first, second) = (group("v1").expect("known"), group("v1").expect("known"));
        assert!(Arc::ptr_eq(&first, &second));
        assert_eq!(group("v3").map(|view| view.revision()), None);
    }

    #[tokio::test]
    async fn lookups_of_a_large_service_wait_for_each_other_until_its_view_is_encoded() {
        let view = Catalog::with(&[("v1", LARGE_VIEW as _)]).view();
        let old = PublishedView::after(None, view.clone(), 0);
        let mut new = PublishedView::after(None, view, 0);
        new.share_encoder(Some(&old));
        let _first = old.wait_for_lookups().await;
        assert!(new.wait_for_lookups().now_or_never().is_none());
        new.encoded();
        assert!(new.wait_for_lookups().now_or_never().is_some());
    }

    #[test]
    fn caller_of_a_large_service_gets_a_delta_after_hundreds_of_changes() {
        let mut catalog = Catalog::with(&[("v1", 1_000)]);
        let mut published = PublishedView::after(None, catalog.view(), 0);
        let first = published.view.revision.0;
        for number in 0..400 {
            catalog.deregister(&format!("v1-{number}"));
            published = PublishedView::after(Some(&published), catalog.view(), 0);
            // With more than 333, the delta would name more than half of the instances.
            assert_eq!(published.delta_since(first).is_some(), number < 333);
        }
    }

    #[test]
    fn caller_gets_the_whole_view_when_the_kept_deltas_are_large() {
        let mut view = Catalog::with(&[("v1", 1)]).view();
        let first = view.revision.0;
        let mut published = PublishedView::after(None, view.clone(), 0);
        for _ in 0..3 {
            view.revision.0 += 1;
            published = PublishedView::after(Some(&published), view.clone(), 0);
        }
        assert!(published.delta_since(first).is_some());
        let large = Bytes::from(vec![0; DELTAS_BYTES_MAX]);
        published.deltas.lock().insert(first + 1, large);
        assert!(published.delta_since(first).is_some());
        assert_eq!(published.delta_since(first + 2), None);
    }
}
