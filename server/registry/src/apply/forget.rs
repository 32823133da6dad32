//! Deletes empty services, along with their routes, history and allowed namespaces.

use crate::model::command::{Forget, SERVICES_PER_CHANGE_MAX};
use crate::model::event::Event;
use crate::model::name::ServiceName;
use crate::model::outcome::{Outcome, Output};
use crate::model::rejection::Rejection;
use crate::model::revision::Position;
use crate::model::state::Registry;
use crate::model::validation_error::Invalid;

impl Registry {
    /// Checks that the services have no instances, and haven't changed since the request started.
    fn check_forget(&self, request: &Forget) -> Result<(), Rejection> {
        let count = request.services.len();
        if !(1..=SERVICES_PER_CHANGE_MAX).contains(&count) {
            return Err(Invalid::new("services", count, "must list 1 to 64 services").into());
        }

        let started = request.change.started;
        let services = request
            .services
            .iter()
            .filter_map(|name| self.service(name));
        for service in services {
            let instances = service.instances().len();
            // Reject even an empty service if it changed after the request started. Instances may
            // have come and gone since the operator decided to forget the service.
            let is_newer = started.is_some_and(|started| service.revision() > started);
            if instances == 0 && is_newer {
                return Err(Rejection::ConcurrentUse(service.name().clone()));
            }
            if instances > 0 {
                return Err(Rejection::InUse {
                    service: service.name().clone(),
                    instances: instances as u32,
                });
            }
        }

        // Forgetting a service drops its allowlist, so concurrent allowlist changes conflict too.
        for earlier in &self.cluster.requests {
            if let Some(service) = &earlier.subject.service
                && request.services.contains(service)
                && started.is_some_and(|started| earlier.revision > started)
            {
                return Err(Rejection::ConcurrentUse(service.clone()));
            }
        }
        Ok(())
    }

    /// Deletes the services atomically. Unknown services are skipped, which makes retries safe.
    pub(crate) fn forget(&mut self, at: Position, request: &Forget) -> Result<Output, Rejection> {
        self.check_forget(request)?;

        let count = request.services.len();
        let mut forgotten = Vec::with_capacity(count);
        let mut events = Vec::with_capacity(count);
        for name in &request.services {
            let mut existed = self.delete_allowlist(name);
            if let Some(service) = self.service_mut(name) {
                service.end(at.revision());
                self.remove_if_ended(name);
                existed = true;
                events.push(Event::ServiceEnded(name.clone(), at.revision()));
            }
            if existed {
                forgotten.push(name.clone());
            }
        }

        if !forgotten.is_empty() {
            let names: Vec<&str> = forgotten.iter().map(ServiceName::as_str).collect();
            let description = format!("forget {}", names.join(", "));
            let record = self.record_cluster_change(at, description, &request.change);
            events.push(Event::ClusterChanged(record));
        }

        let outcome = Outcome::Forgotten {
            revision: at.revision(),
            services: forgotten,
        };
        Ok(Output { outcome, events })
    }
}
