//! Applies the messages of a watch stream to the known views.

use std::sync::Arc;
use std::time::Duration;

use trimtab_proto::v1 as wire;
use wire::watch_request::Kind as Request;
use wire::watch_response::Kind as Response;

use super::{DisconnectReason, OUTBOX_MAX, SubscriptionState, WatchProtocol};
use crate::error::Error;
use crate::watch::received_view::ReceivedView;
use crate::watch::subscriptions::{Source, Subscriptions, ViewState};

/// The maximum time for which a registry can delay an ack.
const ACK_DELAY_MAX: Duration = Duration::from_secs(5);

impl WatchProtocol {
    /// Applies an update of one service. Revisions never decrease. Returns the service if its state
    /// changed.
    pub(super) fn apply(
        &mut self,
        subscriptions: &mut Subscriptions,
        update: Response,
    ) -> Result<Option<Arc<str>>, DisconnectReason> {
        let service = match &update {
            Response::View(update) => &update.service,
            Response::Delta(delta) => &delta.service,
            Response::Absent(absent) => &absent.service,
            Response::Unchanged(unchanged) => &unchanged.service,
            Response::Welcome(_) | Response::GoingAway(_) | Response::Revoked(_) => {
                return Ok(None);
            }
        };
        // The replica may have sent the update before it received an unsubscribe.
        if !self.subscribed.contains_key(service.as_str()) {
            return Ok(None);
        }
        let Some(watched) = subscriptions.get_mut(service) else {
            return Ok(None);
        };

        let service = Arc::clone(&watched.name);
        let known = &watched.state;
        let is_first = !self.subscription(&service).has_state;
        let has_foreign_view = self.is_foreign_view(known);
        // A new registry may not know all instances yet, so the view of the earlier registry stays
        // in use. `replace_foreign_views` requests the new view when that time is over.
        if self.keep_views_until.is_some() && has_foreign_view {
            return Ok(None);
        }

        // The first state from a replica that has all confirmed changes replaces even a higher
        // revision, because that revision cannot have come from this registry. Any other replica
        // may just be behind.
        let force_replace = is_first && self.is_current;
        self.subscription(&service).has_state = true;
        // Only a delta can ask for a delayed ack. `apply_delta` schedules that one.
        if !matches!(update, Response::Delta(_)) {
            self.schedule_ack(&service, known, Duration::ZERO);
        }

        let next_state = match update {
            Response::View(update) => {
                self.subscription(&service).awaiting_view = false;
                self.decode_view(&service, known, &update, force_replace)?
            }
            Response::Delta(delta) => self.apply_delta(&service, known, &delta)?,
            Response::Absent(absent) => {
                self.subscription(&service).awaiting_view = false;
                self.absent(known, absent.revision, force_replace)
            }
            Response::Unchanged(_) => {
                // The replica takes this process to have its view. If that is wrong, the whole view
                // must be requested.
                if has_foreign_view || !matches!(known, ViewState::Present { .. }) {
                    self.resubscribe(&service)?;
                }
                None
            }
            Response::Welcome(_) | Response::GoingAway(_) | Response::Revoked(_) => None,
        };
        let Some(next_state) = next_state else {
            return Ok(None);
        };

        if next_state.revision() < watched.state.revision() {
            // Acks are sent only for revisions above the last ack. Without this reset, the lower
            // revision would never be acknowledged.
            self.subscription(&service).acked = 0;
        }
        watched.state = next_state;
        Ok(Some(service))
    }

    fn subscription(&mut self, service: &Arc<str>) -> &mut SubscriptionState {
        self.subscribed.entry(Arc::clone(service)).or_default()
    }

    /// Sets the time of the ack for an update of the state `known`. One ack covers all updates
    /// since the last ack, so it is sent at the earliest of their times.
    fn schedule_ack(&mut self, service: &Arc<str>, known: &ViewState, delay: Duration) {
        let at = self.now + delay;
        let subscription = self.subscription(service);
        if subscription.acked >= known.revision() || at < subscription.ack_at {
            subscription.ack_at = at;
        }
    }

    /// Whether the known view is from another cluster than the replica's.
    fn is_foreign_view(&self, known: &ViewState) -> bool {
        matches!(known, ViewState::Present { source, .. } if source.cluster() != self.cluster)
    }

    /// Requests the view of each service whose view came from another cluster.
    pub(super) fn replace_foreign_views(
        &mut self,
        subscriptions: &Subscriptions,
    ) -> Result<(), DisconnectReason> {
        for watched in subscriptions.services() {
            if self.is_foreign_view(&watched.state)
                && let Some(subscription) = self.subscribed.get_mut(&watched.name)
            {
                subscription.awaiting_view = true;
                self.resubscribe(&watched.name)?;
            }
        }
        Ok(())
    }

    /// The state after a whole view; `None` if the view is not newer than the known view.
    fn decode_view(
        &self,
        service: &Arc<str>,
        known: &ViewState,
        update: &wire::ViewUpdate,
        force_replace: bool,
    ) -> Result<Option<ViewState>, DisconnectReason> {
        let revision = update.revision;
        let known_revision = known.revision();
        if force_replace && revision < known_revision {
            tracing::warn!(
                %service, revision, known_revision,
                "the known view did not come from this registry, and is replaced"
            );
        } else if !should_replace(known, update, self.cluster) {
            if revision < known_revision {
                tracing::info!(
                    %service, revision, known_revision,
                    "the replica sent an older view than the known one, which stays in use"
                );
            }
            return Ok(None);
        }

        let view = ReceivedView::decode(update)
            .map_err(|error| DisconnectReason::Broken(error.to_string()))?;
        tracing::debug!(%service, revision, "view received");
        if let Source::Disk { cluster } = known.source() {
            tracing::info!(
                %service, revision, known_revision, other_cluster = cluster != self.cluster,
                "the registry answers, its view replaces the cached one"
            );
        }

        Ok(Some(ViewState::Present {
            view,
            checksum: update.checksum,
            source: self.source(),
        }))
    }

    /// The state after a delta. Requests the whole view if the delta does not apply.
    fn apply_delta(
        &mut self,
        service: &Arc<str>,
        known: &ViewState,
        delta: &wire::ViewDelta,
    ) -> Result<Option<ViewState>, DisconnectReason> {
        if self.subscription(service).awaiting_view || delta.revision <= known.revision() {
            return Ok(None);
        }

        let applied = match known {
            ViewState::Present {
                view,
                source: Source::Registry { cluster },
                ..
            } if *cluster == self.cluster => view.apply(delta),
            _ => Err(Error::Malformed(format!(
                "delta of {service}: there is no view that it applies to"
            ))),
        };

        match applied {
            Ok(view) => {
                tracing::debug!(%service, revision = delta.revision, "delta received");
                let delay = Duration::from_millis(delta.ack_after_ms.into());
                self.schedule_ack(service, known, delay.min(ACK_DELAY_MAX));
                Ok(Some(ViewState::Present {
                    view,
                    checksum: 0,
                    source: self.source(),
                }))
            }
            Err(error) => {
                tracing::warn!(%service, %error, "requesting the view");
                self.subscription(service).awaiting_view = true;
                self.resubscribe(service)?;
                Ok(None)
            }
        }
    }

    /// The state after the replica reported that the service is not registered. `None` if the known
    /// state stays in use.
    fn absent(&self, known: &ViewState, revision: u64, force_replace: bool) -> Option<ViewState> {
        let cluster = self.cluster;
        let should_replace = match known {
            ViewState::Unknown => true,
            known if !is_other_cluster(known.source().cluster(), cluster) => {
                force_replace || revision > known.revision()
            }
            ViewState::Absent { .. } => true,
            // A new registry may not know a running service yet: its last view stays in use.
            ViewState::Present { source, .. } => source.cluster() == self.restored_from,
        };
        should_replace.then_some(ViewState::Absent { revision, cluster })
    }

    fn source(&self) -> Source {
        Source::Registry {
            cluster: self.cluster,
        }
    }

    /// Subscribes again, without a known revision. It does not unsubscribe first: the registry
    /// would then not count this caller for a moment.
    ///
    /// # Errors
    /// The replica causes more requests than it reads.
    fn resubscribe(&mut self, service: &Arc<str>) -> Result<(), DisconnectReason> {
        if self.outbox.len() >= OUTBOX_MAX {
            let reason = format!("the replica does not read {OUTBOX_MAX} waiting requests");
            return Err(DisconnectReason::Broken(reason));
        }

        self.outbox.push_back(Request::Subscribe(wire::Subscribe {
            service: service.to_string(),
            accepts_deltas: true,
            ..wire::Subscribe::default()
        }));
        Ok(())
    }
}

/// Whether an update replaces the known view.
///
/// Within a cluster, the newer revision is used, because a replica may be behind. If the revision
/// is the same and the checksum differs, one of the views is wrong. Then the new view is used. A
/// view of the current cluster replaces a view of another cluster. A view from the registry
/// replaces the same view from the cache.
fn should_replace(known: &ViewState, update: &wire::ViewUpdate, cluster: u64) -> bool {
    match known {
        ViewState::Unknown => true,
        known if is_other_cluster(known.source().cluster(), cluster) => true,
        ViewState::Absent { revision, .. } => update.revision > *revision,
        ViewState::Present {
            view,
            checksum,
            source,
        } => match source {
            Source::Registry { .. } => {
                update.revision > view.revision()
                    || (update.revision == view.revision() && update.checksum != *checksum)
            }
            Source::Disk { .. } | Source::Static => update.revision >= view.revision(),
        },
    }
}

/// Whether the cluster `known` differs from the cluster `replica`. `replica` is 0 until the replica
/// has sent its cluster id.
fn is_other_cluster(known: u64, replica: u64) -> bool {
    replica != 0 && known != replica
}
