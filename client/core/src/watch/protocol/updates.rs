//! Applies watch stream updates to the client's views.

use std::sync::Arc;
use std::time::Duration;

use trimtab_proto::v1 as wire;
use wire::watch_request::Kind as Request;
use wire::watch_response::Kind as Response;

use super::{DisconnectReason, OUTBOX_MAX, SubscriptionState, WatchProtocol};
use crate::error::Error;
use crate::watch::received_view::ReceivedView;
use crate::watch::subscriptions::{Source, Subscriptions, ViewState};

/// Cap on the ack delay that the registry can request.
const ACK_DELAY_MAX: Duration = Duration::from_secs(5);

impl WatchProtocol {
    /// Applies an update, returning the service's name if its state changed.
    ///
    /// Updates from a lagging replica never move a view back to an older revision.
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
        let local_state = &watched.state;
        let is_first_update = !self.subscription(&service).has_state;
        let has_foreign_view = self.is_foreign_view(local_state);
        // Keep the previous cluster's view while instances register with the new cluster.
        // `replace_foreign_views` requests a fresh view after the warmup.
        if self.keep_views_until.is_some() && has_foreign_view {
            return Ok(None);
        }

        // An update older than our view is normally ignored, because the replica may be lagging.
        // The exception is the first response from an up-to-date replica. If even that response is
        // older, our view can't have come from this registry and must be replaced.
        let force_replace = is_first_update && self.is_current;
        self.subscription(&service).has_state = true;
        // Only deltas can request a delayed ack, which `apply_delta` schedules.
        if !matches!(update, Response::Delta(_)) {
            self.schedule_ack(&service, local_state, Duration::ZERO);
        }

        let next_state = match update {
            Response::View(update) => {
                self.subscription(&service).awaiting_view = false;
                self.decode_view(&service, local_state, &update, force_replace)?
            }
            Response::Delta(delta) => self.apply_delta(&service, local_state, &delta)?,
            Response::Absent(absent) => {
                self.subscription(&service).awaiting_view = false;
                self.absent_state(local_state, absent.revision, force_replace)
            }
            Response::Unchanged(_) => {
                // `Unchanged` means that the replica thinks we already have its view. If we have no
                // view from this cluster, request a full view.
                if has_foreign_view || !matches!(local_state, ViewState::Present { .. }) {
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
            // The revision went backward. Reset `acked_revision`, or the lower revision would never
            // be acked.
            self.subscription(&service).acked_revision = 0;
        }
        watched.state = next_state;
        Ok(Some(service))
    }

    fn subscription(&mut self, service: &Arc<str>) -> &mut SubscriptionState {
        self.subscribed.entry(Arc::clone(service)).or_default()
    }

    /// Schedules the ack for an update to `local_state`.
    ///
    /// Acks are cumulative, so the earliest deadline wins when several updates are pending.
    fn schedule_ack(&mut self, service: &Arc<str>, local_state: &ViewState, delay: Duration) {
        let at = self.now + delay;
        let subscription = self.subscription(service);
        if subscription.acked_revision >= local_state.revision() || at < subscription.ack_at {
            subscription.ack_at = at;
        }
    }

    /// Returns `true` if our view came from a different cluster than this replica's.
    fn is_foreign_view(&self, local_state: &ViewState) -> bool {
        matches!(local_state, ViewState::Present { source, .. } if source.cluster() != self.cluster)
    }

    /// Requests a replacement for every view that came from a different cluster.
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

    /// Decodes a full view, or returns `None` if the current state should be kept.
    fn decode_view(
        &self,
        service: &Arc<str>,
        local_state: &ViewState,
        update: &wire::ViewUpdate,
        force_replace: bool,
    ) -> Result<Option<ViewState>, DisconnectReason> {
        let revision = update.revision;
        let known_revision = local_state.revision();
        if force_replace && revision < known_revision {
            tracing::warn!(
                %service, revision, known_revision,
                "replacing a view that did not come from this registry"
            );
        } else if !should_replace(local_state, update, self.cluster) {
            if revision < known_revision {
                tracing::info!(
                    %service, revision, known_revision,
                    "ignoring an outdated view from the replica"
                );
            }
            return Ok(None);
        }

        let view = ReceivedView::decode(update)
            .map_err(|error| DisconnectReason::Broken(error.to_string()))?;
        tracing::debug!(%service, revision, "view received");
        if let Source::Disk { cluster } = local_state.source() {
            tracing::info!(
                %service, revision, known_revision, other_cluster = cluster != self.cluster,
                "replacing the cached view with one from the registry"
            );
        }

        Ok(Some(ViewState::Present {
            view,
            checksum: update.checksum,
            source: self.source(),
        }))
    }

    /// Applies a delta and returns the new state, or requests the full view if the delta doesn't
    /// apply.
    fn apply_delta(
        &mut self,
        service: &Arc<str>,
        local_state: &ViewState,
        delta: &wire::ViewDelta,
    ) -> Result<Option<ViewState>, DisconnectReason> {
        if self.subscription(service).awaiting_view || delta.revision <= local_state.revision() {
            return Ok(None);
        }

        let applied = match local_state {
            ViewState::Present {
                view,
                source: Source::Registry { cluster },
                ..
            } if *cluster == self.cluster => view.apply(delta),
            _ => Err(Error::Malformed(format!(
                "delta for {service}: no base view to apply it to"
            ))),
        };

        match applied {
            Ok(view) => {
                tracing::debug!(%service, revision = delta.revision, "delta received");
                let delay = Duration::from_millis(delta.ack_after_ms.into());
                self.schedule_ack(service, local_state, delay.min(ACK_DELAY_MAX));
                Ok(Some(ViewState::Present {
                    view,
                    checksum: 0,
                    source: self.source(),
                }))
            }
            Err(error) => {
                tracing::warn!(%service, %error, "failed to apply delta; requesting the full view");
                self.subscription(service).awaiting_view = true;
                self.resubscribe(service)?;
                Ok(None)
            }
        }
    }

    /// Returns the new state for a service reported as unregistered, or `None` to keep the current
    /// state.
    fn absent_state(
        &self,
        local_state: &ViewState,
        revision: u64,
        force_replace: bool,
    ) -> Option<ViewState> {
        let cluster = self.cluster;
        let should_replace = match local_state {
            ViewState::Unknown => true,
            _ if !is_other_cluster(local_state.source().cluster(), cluster) => {
                force_replace || revision > local_state.revision()
            }
            ViewState::Absent { .. } => true,
            // Our view came from a previous cluster, and the service may not have registered with
            // the new cluster yet. Keep the view, unless the new cluster was restored from the
            // previous cluster's backup.
            ViewState::Present { source, .. } => source.cluster() == self.restored_from,
        };
        should_replace.then_some(ViewState::Absent { revision, cluster })
    }

    fn source(&self) -> Source {
        Source::Registry {
            cluster: self.cluster,
        }
    }

    /// Requests the full view by subscribing again without a known revision.
    ///
    /// Doesn't unsubscribe first, because the registry would briefly lose track of this caller.
    ///
    /// # Errors
    ///
    /// Fails if the outbox is full, which means that the replica isn't reading our messages.
    fn resubscribe(&mut self, service: &Arc<str>) -> Result<(), DisconnectReason> {
        if self.outbox.len() >= OUTBOX_MAX {
            let reason =
                format!("the replica is not reading the stream ({OUTBOX_MAX} messages queued)");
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

/// Returns `true` if `update` should replace the known state.
///
/// - Within a cluster, the newer revision wins, since replicas can lag.
/// - At the same revision, the update wins if its checksum differs (one of the views must be wrong)
///   or if the known view came from the cache.
/// - A view from a different cluster is always replaced.
fn should_replace(local_state: &ViewState, update: &wire::ViewUpdate, cluster: u64) -> bool {
    match local_state {
        ViewState::Unknown => true,
        _ if is_other_cluster(local_state.source().cluster(), cluster) => true,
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

/// Returns `true` if the cluster IDs differ. A `replica_cluster` of 0 means unknown and matches
/// anything.
fn is_other_cluster(view_cluster: u64, replica_cluster: u64) -> bool {
    replica_cluster != 0 && view_cluster != replica_cluster
}
