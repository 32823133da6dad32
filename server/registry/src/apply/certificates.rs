//! Records when clients' certificates expire.

use std::sync::Arc;

use crate::model::command::RecordCertificate;
use crate::model::limits::CERTIFICATES_MAX;
use crate::model::outcome::{Outcome, Output};
use crate::model::state::Registry;

impl Registry {
    pub(crate) fn record_certificate(&mut self, request: &RecordCertificate) -> Output {
        let certificates = &mut Arc::make_mut(&mut self.cluster).certificates;
        let recorded = certificates.get(&request.identity);
        match request.expiry {
            None => {
                certificates.remove(&request.identity);
            }
            Some(new) if recorded.is_some_and(|old| old.issued_at >= new.issued_at) => {}
            Some(new) => {
                certificates.insert(request.identity.clone(), new);
            }
        }

        // In a full table, the earliest expiry most likely belongs to a job that no longer exists.
        if certificates.len() > CERTIFICATES_MAX
            && let Some((identity, _)) = certificates
                .iter()
                .min_by_key(|(_, expiry)| expiry.expires_at)
        {
            let identity = identity.clone();
            certificates.remove(&identity);
        }
        Output::without_events(Outcome::Recorded)
    }
}
