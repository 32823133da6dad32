//! Drains of instances by operators. A drain belongs to an instance id, and stays when that id
//! registers again in the same group.

use std::time::Duration;

use crate::model::command::{AdjustInstance, Adjustment, Change};
use crate::model::drain::Drain;
use crate::model::history::ChangeKind;
use crate::model::instance::Instance;
use crate::model::limits::DRAINS_MAX;
use crate::model::name::{InstanceId, ServiceName};
use crate::model::notice::Verb;
use crate::model::rejection::Rejection;
use crate::model::service::Service;
use crate::model::state::Registry;
use crate::model::text::Reason;
use crate::model::timestamp::Timestamp;

impl Service {
    /// Drains an instance, for `duration` if that is given. Returns
    /// false if nothing changes: the instance is already drained, and neither
    /// drain has an end. An instance that is not registered cannot be drained.
    ///
    /// # Errors
    /// The service has the maximum number of drains, and all drained instances are registered.
    pub(crate) fn drain(
        &mut self,
        id: &InstanceId,
        duration: Option<Duration>,
        process: Option<i64>,
        change: &Change,
    ) -> Result<bool, Rejection> {
        let Some(group) = self.instance(id).map(|instance| instance.group().clone()) else {
            return Ok(false);
        };

        let before = self.drains.get(id);
        let is_same = |drain: &Drain| drain.until.is_none() && drain.process == process;
        if duration.is_none() && before.is_some_and(is_same) {
            return Ok(false);
        }

        if before.is_none() && self.drains.len() >= DRAINS_MAX {
            self.evict_drain()?;
        }

        let drain = Drain {
            group,
            at: change.at,
            author: change.author.clone(),
            reason: change.reason.clone(),
            until: duration.map(|duration| change.at.saturating_add(duration)),
            process,
        };
        self.drains.insert(id.clone(), drain);
        Ok(true)
    }

    /// Makes room for a drain. Removes the oldest one whose instance is not registered.
    fn evict_drain(&mut self) -> Result<(), Rejection> {
        let oldest = self
            .drains
            .iter()
            .filter(|(id, _)| self.instance(id).is_none())
            .min_by_key(|(_, drain)| drain.at)
            .map(|(id, _)| id.clone());
        let Some(oldest) = oldest else {
            return Err(Rejection::Full {
                description: format!("the number of drained instances of service {}", self.name),
                limit: DRAINS_MAX as u64,
                remedy: "end drains, or tear the group down".to_owned(),
                verb: Some(Verb::Undrain),
            });
        };

        self.drains.remove(&oldest);
        Ok(())
    }

    /// If an instance registers with a drained id, drains the instance. Ends the drain instead if
    /// the instance has another group: a new release must not start without calls because the old
    /// one was drained.
    pub(crate) fn inherit_drain(&mut self, instance: &mut Instance, at: Timestamp) {
        let Some(drain) = self.drains.get(&instance.id) else {
            return;
        };
        if drain.group == *instance.group() {
            instance.force_drained = true;
            return;
        }

        self.drains.remove(&instance.id);

        let reason = format!("it registered in group {}", instance.group());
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
    /// The command that ends a drain whose time is over. The command is refused if an operator
    /// drains the instance again after the current revision. That protects a new drain only if this
    /// function is called on the same state in which the old drain was found to be over.
    pub fn undrain(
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
                reason: Reason::parse("the time of the drain is over").unwrap_or_default(),
                at: now,
                started: Some(self.applied().revision()),
                ..Change::default()
            },
        }
    }
}
