//! Alarms about single instances that fail calls while the others of their group do not (pure).

use std::collections::BTreeSet;

use trimtab_load::outliers::{Diagnosis, Outlier};
use trimtab_load::rate::Fault;
use trimtab_load::service_load::ServiceLoad;
use trimtab_proto::v1::alarm::Action;
use trimtab_proto::v1::{Alarm, AlarmKind, InstanceRef};
use trimtab_registry::instance::Status;
use trimtab_registry::view::ServiceView;

use super::alarm;

/// One alarm for each outlier that is still ready.
pub(crate) fn alarms(view: &ServiceView, load: &ServiceLoad) -> Vec<Alarm> {
    let (mut alarms, mut named) = (Vec::new(), BTreeSet::new());
    for fault in Fault::ALL {
        for outlier in Diagnosis::of(view, load, fault).outliers {
            let instance = view.instances.get(&outlier.id);
            let is_ready = instance.is_some_and(|instance| instance.status() == Status::Ready);
            if is_ready && named.insert(outlier.id.clone()) {
                alarms.push(instance_fails(view, fault, &outlier));
            }
        }
    }
    alarms
}

fn instance_fails(view: &ServiceView, fault: Fault, outlier: &Outlier<'_>) -> Alarm {
    let noun = fault.noun();
    let message = format!(
        "instance {} has {} of the {} {noun} of {}",
        outlier.id, outlier.faults, outlier.faults_of_group, outlier.group
    );
    Alarm {
        group: outlier.group.to_string(),
        advice: "The other instances do better, so drain it".to_owned(),
        action: Some(Action::Drain(InstanceRef {
            service: view.service.to_string(),
            instance_id: outlier.id.to_string(),
        })),
        ..alarm(AlarmKind::InstanceFails, message)
    }
}
