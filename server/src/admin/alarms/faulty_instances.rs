//! Alarms about single instances that fail calls while the others of their group do not (pure).

use std::collections::BTreeSet;

use trimtab_load::faulty_instances::{Diagnosis, FaultyInstance};
use trimtab_load::rate::Fault;
use trimtab_load::service_load::ServiceLoad;
use trimtab_proto::v1::alarm::Action;
use trimtab_proto::v1::{Alarm, AlarmKind, InstanceRef};
use trimtab_registry::instance::Status;
use trimtab_registry::view::ServiceView;

use super::alarm;

/// One alarm for each faulty instance that is still ready.
pub(in crate::admin) fn alarms(view: &ServiceView, load: &ServiceLoad) -> Vec<Alarm> {
    let (mut alarms, mut named) = (Vec::new(), BTreeSet::new());
    for fault in Fault::ALL {
        for faulty in Diagnosis::of(view, load, fault).faulty {
            let instance = view.instances.get(&faulty.id);
            let is_ready = instance.is_some_and(|instance| instance.status() == Status::Ready);
            if is_ready && named.insert(faulty.id.clone()) {
                alarms.push(instance_fails(view, fault, &faulty));
            }
        }
    }
    alarms
}

fn instance_fails(view: &ServiceView, fault: Fault, faulty: &FaultyInstance<'_>) -> Alarm {
    let noun = fault.noun();
    let message = format!(
        "instance {} has {} of the {} {noun} of {}",
        faulty.id, faulty.faults, faulty.faults_of_group, faulty.group
    );
    Alarm {
        group: faulty.group.to_string(),
        advice: "The other instances do better, so drain it".to_owned(),
        action: Some(Action::Drain(InstanceRef {
            service: view.service.to_string(),
            instance_id: faulty.id.to_string(),
        })),
        ..alarm(AlarmKind::InstanceFails, message)
    }
}
