//! Alarms about instances that are suspect, too few, or share an id (pure).

use std::time::Duration;

use trimtab_proto::v1::{Alarm, AlarmKind, GroupStatus};
use trimtab_registry::instance::Status;
use trimtab_registry::name::InstanceId;
use trimtab_registry::rejection::TooFewReady;
use trimtab_registry::route::WHOLE;
use trimtab_registry::timestamp::Timestamp;
use trimtab_registry::view::ServiceView;

use super::{alarm, since};

/// The alarm of a group that has SUSPECT instances.
pub(super) fn suspect(view: &ServiceView, group: &GroupStatus) -> Option<Alarm> {
    if group.suspect == 0 {
        return None;
    }

    let mut suspect = view.instances.iter().filter(|instance| {
        instance.group().as_str() == group.name && instance.status() == Status::Suspect
    });
    let cause = if suspect.any(|instance| instance.origin().is_some()) {
        "their source cannot tell whether they run. It may have lost their node"
    } else {
        "they stopped sending keepalives"
    };
    let message = format!(
        "group {}: {} of {} instances are suspect: {cause}",
        group.name, group.suspect, group.instances
    );
    Some(Alarm {
        group: group.name.clone(),
        ..alarm(AlarmKind::InstancesSuspect, message)
    })
}

pub(super) fn too_small(small: &TooFewReady) -> Alarm {
    Alarm {
        group: small.group.to_string(),
        advice: format!("Start instances of {}", small.group),
        ..alarm(AlarmKind::TooFewInstances, small.to_string())
    }
}

/// An alarm if the only group with weight lost more than a quarter of its capacity. `loss` has the
/// capacity before the loss, and the time since the loss.
pub(super) fn lost_capacity(
    groups: &[GroupStatus],
    loss: Option<(u64, Duration)>,
    now: Timestamp,
) -> Option<Alarm> {
    let (before, ago) = loss?;
    let group = groups
        .iter()
        .find(|group| group.intended_basis_points == WHOLE)?;
    let name = &group.name;
    let ready = group.ready_capacity;

    // There are other alarms for a group without ready instances, or with SUSPECT ones.
    let is_small = ready > 0 && group.suspect == 0 && ready * 4 < before * 3;
    is_small.then(|| {
        let message = format!(
            "{name} lost instances {} s ago: its capacity is {ready}, and was {before}",
            ago.as_secs()
        );
        Alarm {
            group: name.clone(),
            since: since(now, ago),
            advice: format!("Start instances of {name}"),
            ..alarm(AlarmKind::TooFewInstances, message)
        }
    })
}

pub(super) fn contested_id(id: &InstanceId, registrations: usize) -> Alarm {
    let message = format!(
        "instance id {id} was registered {registrations} times within a minute: several processes \
         use it, or a process restarts repeatedly"
    );
    Alarm {
        advice: "Give each process its own id".to_owned(),
        ..alarm(AlarmKind::InstanceConflict, message)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn alarm_for_loss_of_more_than_a_quarter_of_the_only_group() {
        let group = |ready_capacity, suspect| GroupStatus {
            name: "v1".into(),
            intended_basis_points: WHOLE,
            ready_capacity,
            suspect,
            ..GroupStatus::default()
        };
        let loss = Some((1_000, Duration::from_secs(40)));
        let alarm = |group| lost_capacity(&[group], loss, Timestamp::from_millis(100_000));
        let raised = alarm(group(300, 0)).expect("an alarm");
        assert_eq!(
            raised.to_string(),
            "v1 lost instances 40 s ago: its capacity is 300, and was 1000. Start instances of v1"
        );
        assert_eq!(raised.since.map(|since| since.seconds), Some(60));
        assert_eq!(alarm(group(800, 0)), None);
        assert_eq!(alarm(group(300, 2)), None);
        assert_eq!(
            lost_capacity(&[group(300, 0)], None, Timestamp::UNIX_EPOCH),
            None
        );
    }
}
