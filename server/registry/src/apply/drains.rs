//! Operator drains.
//!
//! Drains are keyed by instance ID, so they survive re-registration in the same group.

use std::time::Duration;

use crate::model::command::{AdjustInstance, Adjustment, Change};
use crate::model::drain::Drain;
use crate::model::history::ChangeKind;
use crate::model::instance::Instance;
use crate::model::limits::DRAINS_MAX;
use crate::model::name::{InstanceId, ServiceName};
use crate::model::notice::Verb;
use crate::model::outcome::Effect;
use crate::model::rejection::Rejection;
use crate::model::service::Service;
use crate::model::state::Registry;
use crate::model::text::Reason;
use crate::model::timestamp::Timestamp;

/// How long a drain lasts, unless an operator ends it first.
#[derive(Clone, Copy, Debug)]
pub(super) enum DrainLifetime {
    Indefinite,
    Timed(Duration),
    /// Until this process exits. See [`Adjustment::DrainProcess`].
    Process(i64),
}

impl Service {
    /// Drains an instance.
    ///
    /// Has no effect if the instance isn't registered or already has the same untimed drain.
    ///
    /// # Errors
    ///
    /// Fails if the service is at its drain limit and no drain can be evicted.
    pub(super) fn drain(
        &mut self,
        id: &InstanceId,
        lifetime: DrainLifetime,
        change: &Change,
    ) -> Result<Effect, Rejection> {
        let Some(group) = self.instance(id).map(|instance| instance.group().clone()) else {
            return Ok(Effect::Unchanged);
        };
        let (until, process) = match lifetime {
            DrainLifetime::Indefinite => (None, None),
            DrainLifetime::Timed(duration) => (Some(change.at.saturating_add(duration)), None),
            DrainLifetime::Process(process) => (None, Some(process)),
        };

        let current_drain = self.drains.get(id);
        let is_same = |drain: &Drain| drain.until.is_none() && drain.process == process;
        if until.is_none() && current_drain.is_some_and(is_same) {
            return Ok(Effect::Unchanged);
        }

        if current_drain.is_none() && self.drains.len() >= DRAINS_MAX {
            self.evict_drain()?;
        }

        let drain = Drain {
            group,
            at: change.at,
            author: change.author.clone(),
            reason: change.reason.clone(),
            until,
            process,
        };
        self.drains.insert(id.clone(), drain);
        Ok(Effect::Changed)
    }

    /// Evicts the oldest drain whose instance is no longer registered.
    fn evict_drain(&mut self) -> Result<(), Rejection> {
        let oldest = self
            .drains
            .iter()
            .filter(|(id, _)| self.instance(id).is_none())
            .min_by_key(|(_, drain)| drain.at)
            .map(|(id, _)| id.clone());
        let Some(oldest) = oldest else {
            return Err(Rejection::Full {
                description: format!("the number of drained instances in {}", self.name),
                limit: DRAINS_MAX as u64,
                remedy: "undrain some instances or tear down the group".to_owned(),
                verb: Some(Verb::Undrain),
            });
        };

        self.drains.remove(&oldest);
        Ok(())
    }

    /// Reapplies an existing drain to an instance that is registering again.
    ///
    /// If the instance has changed groups, the drain is cleared instead, so that a new release
    /// doesn't start out drained.
    pub(crate) fn inherit_drain(&mut self, instance: &mut Instance, at: Timestamp) {
        let Some(drain) = self.drains.get(&instance.id) else {
            return;
        };
        if drain.group == *instance.group() {
            instance.force_drained = true;
            return;
        }

        self.drains.remove(&instance.id);

        let reason = format!("the instance re-registered in group {}", instance.group());
        let change = Change {
            reason: Reason::parse(&reason).unwrap_or_default(),
            at,
            ..Change::default()
        };
        let id = instance.id.to_string();
        self.record_change(instance.lease, ChangeKind::Undrain, id, &change);
    }
}

impl Registry {
    /// Builds the command that clears an expired drain.
    ///
    /// The command records the current revision, and is rejected if an operator drains the instance
    /// again after that revision. Use the same registry state to detect the expiry and to build the
    /// command, or a new drain could be missed.
    pub fn undrain_command(
        &self,
        service: ServiceName,
        instance: InstanceId,
        now: Timestamp,
    ) -> AdjustInstance {
        AdjustInstance {
            service,
            instance,
            adjustment: Adjustment::Undrain,
            expected: None,
            change: Change {
                reason: Reason::parse("the drain expired").unwrap_or_default(),
                at: now,
                started: Some(self.applied().revision()),
                ..Change::default()
            },
        }
    }
}
