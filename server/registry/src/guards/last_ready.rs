//! Refuses changes that would leave a service without a ready instance.

use std::collections::BTreeMap;

use crate::model::group::{GroupState, Tally};
use crate::model::instance::{Instance, Status};
use crate::model::name::GroupName;
use crate::model::rejection::Rejection;
use crate::model::service::Service;

/// The rank of a group that is being torn down.
const RETIRING: u8 = 3;

/// The fallback rank of a group. Calls go to the groups with the lowest rank. `None`: the group
/// takes no calls.
pub(crate) fn rank(
    service: &Service,
    tally: &BTreeMap<GroupName, Tally>,
    name: &GroupName,
) -> Option<u8> {
    let state = service.state_for_callers(service.group(name)?);
    let is_ready = tally.get(name).is_some_and(|tally| tally.ready > 0);
    if !is_ready || !service.route()?.policy.fallback.allows(state) {
        return None;
    }
    match state {
        GroupState::Active => Some(0),
        GroupState::Standby => Some(1),
        GroupState::Dark => Some(2),
        GroupState::Retiring => Some(RETIRING),
        GroupState::Remote => Some(RETIRING + 1),
        GroupState::RolledBack => None,
    }
}

impl Service {
    /// Checks whether some ready instance still takes calls without the instances that leave.
    /// `what` names them.
    pub(crate) fn check_ready_without(
        &self,
        what: &str,
        leaves: impl Fn(&Instance) -> bool,
    ) -> Result<(), Rejection> {
        let mut tally = self.tally();
        let takes_calls = |tally: &BTreeMap<GroupName, Tally>| {
            let mut groups = tally.keys();
            // The instances of a group that is being torn down stop soon.
            groups.any(|name| rank(self, tally, name).is_some_and(|rank| rank < RETIRING))
        };
        if !takes_calls(&tally) {
            return Ok(());
        }
        let leaving = self.instances().filter(|instance| leaves(instance));
        for instance in leaving.filter(|instance| instance.status() == Status::Ready) {
            if let Some(group) = tally.get_mut(instance.group()) {
                group.ready -= 1;
            }
        }
        if takes_calls(&tally) {
            Ok(())
        } else {
            Err(Rejection::LastReady {
                service: self.name.clone(),
                what: what.to_owned(),
            })
        }
    }
}
