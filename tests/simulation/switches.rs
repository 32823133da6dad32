//! Checks the `--wait` guarantee: once acks are complete, connected callers use the new route.

use trimtab_registry::name::ServiceName;
use trimtab_server::callers::connected::RECONNECT_GRACE;

use crate::lost_registry::own;
use crate::machines::machine_index;
use crate::packet::{Reply, Response, Tally};
use crate::world::{SERVICES, World};

impl World {
    /// Checks a response that reports acks as complete. Every caller that was connected during
    /// collection must use the change from then on.
    pub(crate) fn check_complete(
        &mut self,
        script: usize,
        response: &Response,
    ) -> Result<(), String> {
        let Reply::Acks(tally) = &response.reply else {
            return Ok(());
        };
        let ack_wait = self.scripts[script].ack_wait.as_ref();
        let Some(ack_wait) =
            ack_wait.filter(|ack_wait| tally.is_complete && ack_wait.call == response.id)
        else {
            return Ok(());
        };
        self.counts.switches += 1;
        let ack_wait = (ack_wait.revision, ack_wait.services.clone());
        for caller in 0..self.callers.len() {
            let at = &self.callers[caller];
            let streams = [at.stream, at.previous_stream];
            for stream in streams.into_iter().flatten() {
                if self.counts(stream, tally) {
                    self.check_follows(caller, stream, tally.since, &ack_wait)?;
                }
            }
        }
        Ok(())
    }

    /// Returns whether ack collection had to include a stream's caller, because it's connected or
    /// within the reconnect grace period.
    ///
    /// See docs/internals/guarantees.md for the callers that `--wait` can miss.
    fn counts(&self, stream: u64, tally: &Tally) -> bool {
        let at = &self.streams[stream as usize];
        let machine = &self.machines[machine_index(at.replica)];
        let lives = machine.life == at.replica_generation;
        let was_served = |ended| lives && self.now < ended + RECONNECT_GRACE.as_millis() as u64;
        let is_served = (machine.host.as_ref())
            .is_some_and(|host| host.has_stream(stream) || at.ended.is_some_and(was_served));
        // A removed replica may still be serving callers, but its peers no longer query it.
        let known = tally.members.contains(&(at.replica, machine.disk_id));
        is_served && (known || !self.is_removed(at.replica))
    }

    fn check_follows(
        &mut self,
        caller: usize,
        stream: u64,
        since: u64,
        (revision, services): &(u64, Vec<ServiceName>),
    ) -> Result<(), String> {
        let at = &self.streams[stream as usize];
        let caller = &mut self.callers[caller];
        // The caller has restarted since it opened this stream.
        if caller.life != at.caller_generation {
            return Ok(());
        }
        for (number, name) in SERVICES.iter().enumerate() {
            let is_served = at.served_since[number].is_some_and(|served| served < since);
            if !is_served || !services.iter().any(|service| service.as_ref() == *name) {
                continue;
            }
            let used = own(caller.core.used(name));
            if used < *revision {
                return Err(format!(
                    "acks were reported complete for {revision} of {name}, but caller {} uses \
                     {used}",
                    caller.number
                ));
            }
            let picks = &mut caller.picks[number];
            picks.floor = picks.floor.max(*revision);
        }
        Ok(())
    }
}
