//! Manages each rollout's queue of webhook notifications.

use std::sync::Arc;

use crate::model::command::ConfirmNotification;
use crate::model::outcome::{Outcome, Output};
use crate::model::printable::shortened;
use crate::model::rejection::{Rejection, RolloutRejection};
use crate::model::revision::{Position, Revision};
use crate::model::rollout::{Notification, NotificationKind, Rollout, State};
use crate::model::state::Registry;
use crate::model::timestamp::Timestamp;

const MESSAGE_BYTES_MAX: usize = 1_024;

impl Registry {
    pub(crate) fn confirm_notification(
        &mut self,
        at: Position,
        request: &ConfirmNotification,
    ) -> Result<Output, Rejection> {
        let current = self.rollouts.get(request.id);
        let mut rollout = Rollout::clone(current.ok_or(RolloutRejection::Unknown(request.id))?);
        rollout
            .notifications
            .retain(|notification| notification.revision > request.revision);

        // Don't bump the rollout's revision, because that would invalidate any transition the
        // leader has already proposed.
        let rollout = Arc::new(rollout);
        self.rollouts.store(Arc::clone(&rollout));

        Ok(self.unchanged_output(at).map(|routed| Outcome::Rollout {
            rollout,
            joined: false,
            routed,
        }))
    }
}

impl Rollout {
    /// Queues a notification if the transition from `before` calls for one.
    pub(super) fn queue_transition_notification(&mut self, before: Option<&Rollout>) {
        let kind = match (before, self.state()) {
            (None, State::NotAnalyzed) => return,
            (None, _) => NotificationKind::Started,
            (Some(before), _) if self.step() < before.step() => NotificationKind::SteppedBack,
            (Some(before), _) if self.awaits_operator() && !before.awaits_operator() => {
                NotificationKind::Paused
            }
            (Some(before), state) if before.state() == state => return,
            (_, State::TakenOver) => NotificationKind::TakenOver,
            (_, State::Held) => NotificationKind::Held,
            (_, State::RolledBack) => NotificationKind::RolledBack,
            (_, State::Completed | State::NotAnalyzed) => NotificationKind::Completed,
            (_, State::Passed) => NotificationKind::Passed,
            (_, State::Starting | State::Progressing | State::Paused) => return,
        };

        let message = self.finding.message();
        self.add_notification(kind, &message, self.revision, self.changed_at);
    }

    /// Returns whether the rollout is paused until an operator acts.
    ///
    /// Pausing for a check doesn't count, because the deploy job resumes the rollout.
    fn awaits_operator(&self) -> bool {
        self.is_paused() && !self.awaits_check()
    }

    /// Queues a notification, dropping the oldest one if the queue is full.
    pub(super) fn add_notification(
        &mut self,
        kind: NotificationKind,
        message: &str,
        revision: Revision,
        at: Timestamp,
    ) {
        if self.notifications.len() >= Notification::QUEUED_MAX {
            self.notifications.remove(0);
        }

        // A rollback often follows a step back, but is reported from the share that did the harm.
        let share = match (kind, self.stepped_back_from()) {
            (NotificationKind::RolledBack, Some(origin)) => self.plan.share(origin),
            _ => self.share(),
        };
        self.notifications.push(Notification {
            revision,
            at,
            kind,
            share,
            message: shortened(message, MESSAGE_BYTES_MAX),
        });
    }
}
