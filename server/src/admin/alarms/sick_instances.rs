//! Alarms about single instances that fail calls while the others of their group do not (pure).

use std::collections::BTreeSet;

use trimtab_proto::v1::alarm::Action;
use trimtab_proto::v1::{Alarm, AlarmKind, InstanceRef};
use trimtab_registry::instance::Status;
use trimtab_registry::view::ServiceView;

use super::alarm;
use crate::load::cluster_load::ServiceLoad;
use crate::load::release_comparison::Fault;
use crate::load::sick_instances::{Diagnosis, SickInstance};

/// One alarm for each sick instance that is still ready.
pub(in crate::admin) fn alarms(view: &ServiceView, load: &ServiceLoad) -> Vec<Alarm> {
    let (mut alarms, mut named) = (Vec::new(), BTreeSet::new());
    for fault in Fault::ALL {
        for sick in Diagnosis::of(view, load, fault).sick {
            let instance = view.instances.get(sick.id);
            let is_ready = instance.is_some_and(|instance| instance.status() == Status::Ready);
            if is_ready && named.insert(sick.id) {
                alarms.push(instance_fails(view, fault, &sick));
            }
        }
    }
    alarms
}

fn instance_fails(view: &ServiceView, fault: Fault, sick: &SickInstance<'_>) -> Alarm {
    let noun = fault.noun();
    let message = format!(
        "instance {} has {} of the {} {noun} of {}",
        sick.id, sick.faults, sick.faults_of_group, sick.group
    );
    Alarm {
        group: sick.group.to_string(),
        advice: "The other instances do better, so drain it".to_owned(),
        action: Some(Action::Drain(InstanceRef {
            service: view.service.to_string(),
            instance_id: sick.id.to_string(),
        })),
        ..alarm(AlarmKind::InstanceFails, message)
    }
}
