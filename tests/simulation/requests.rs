//! Requests from callers to instances, including failures and retries.

use std::time::Duration;

use trimtab_client::sticky::{BUCKETS, Bucket, StickyKey};
use trimtab_tests::simulated_caller::{Attempts, Outcome, Picked};

use crate::callers::CallerAction;
use crate::planted::PlantedBug;
use crate::rng::SimRng;
use crate::world::{SERVICES, World};

/// Maximum attempts per request, matching the client.
const ATTEMPTS_MAX: u32 = 17;
/// Number of distinct sticky keys.
const KEYS: u64 = 40;

/// Request state that persists across attempts.
#[derive(Debug)]
pub(crate) struct Call {
    pub(crate) service: usize,
    pub(crate) stickiness: Stickiness,
    turn: Attempts,
    /// Instances already tried. An instance is removed when it gets a new connection.
    pub(crate) tried: Vec<String>,
    /// The group that the last attempt went to.
    pub(crate) failed_in: String,
    /// The number of attempts so far.
    pub(crate) attempts: u32,
    /// Whether the request may be retried after an error response.
    is_retryable: bool,
}

/// How a request is pinned to a release.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Stickiness {
    Nothing,
    /// A user ID, used as the sticky key.
    Key(u64),
    /// A bucket propagated from an incoming request.
    Bucket(u16),
}

/// A request that an instance is processing.
#[derive(Debug)]
pub(crate) struct InFlight {
    pub(crate) call: Call,
    picked: Picked,
    fails: bool,
}

impl Stickiness {
    fn draw(rng: &mut SimRng) -> Self {
        match rng.between(0, 99) {
            0..40 => Self::Key(rng.between(1, KEYS)),
            40..45 => Self::Bucket(rng.between(0, u64::from(BUCKETS) - 1) as u16),
            _ => Self::Nothing,
        }
    }
}

impl Call {
    pub(crate) fn draw(service: usize, rng: &mut SimRng) -> Self {
        let stickiness = Stickiness::draw(rng);
        let turn = match stickiness {
            Stickiness::Nothing => Attempts::default(),
            Stickiness::Bucket(number) => Attempts::sticky(None, Bucket::new(number)),
            Stickiness::Key(number) => {
                let key = StickyKey::new(format!("user-{number}"));
                Attempts::sticky(Some(key), None)
            }
        };
        Self {
            service,
            stickiness,
            turn,
            tried: Vec::new(),
            failed_in: String::new(),
            attempts: 0,
            is_retryable: rng.per_mille(500),
        }
    }
}

impl World {
    /// Sends one request from a caller to each service.
    pub(crate) fn call_all(&mut self, number: usize) -> Result<(), String> {
        for service in 0..SERVICES.len() {
            self.callers[number].made += 1;
            let call = Call::draw(service, &mut self.rng);
            self.attempt(number, call, true)?;
        }
        Ok(())
    }

    /// Attempts a request until it's delivered, lost, or queued because no instance is available.
    pub(crate) fn attempt(
        &mut self,
        number: usize,
        mut call: Call,
        mut is_first: bool,
    ) -> Result<(), String> {
        let now = Duration::from_millis(self.now);
        while call.attempts < ATTEMPTS_MAX {
            let caller = &mut self.callers[number];
            let name = SERVICES[call.service];
            if self.setup.planted == Some(PlantedBug::TurnsSkipped) {
                for _ in 0..caller.rng.between(0, 9) {
                    let (mut turn, rng) = (Attempts::default(), caller.rng.generator());
                    if let Some(unused) = caller.core.pick(name, &mut turn, now, rng) {
                        let not_sent = Outcome::NotSent;
                        caller.core.end_request(unused, not_sent, &mut turn, now);
                    }
                }
            }
            let rng = caller.rng.generator();
            let picked = caller.core.pick(name, &mut call.turn, now, rng);
            self.check_pick(number, &call, picked.as_ref(), is_first)?;
            is_first = false;
            let Some(picked) = picked else {
                self.counts.waits += 1;
                self.callers[number].waiting.push(call);
                return Ok(());
            };
            call.attempts += 1;
            let instance = self.instance_of(&picked);
            let peer = self.peer(number, call.service, instance);
            if self.reaches(number, peer) {
                if peer != instance {
                    self.counts.misdirected += 1;
                    let meant = &self.fleet[instance];
                    if !self.ledger.may_be_retained(&meant.service, &meant.id) {
                        self.callers[number].last_failure = self.now;
                    }
                }
                self.deliver_request(number, peer, call, picked);
                return Ok(());
            }
            let is_dead = self.fleet[peer].is_dead();
            let caller = &mut self.callers[number];
            caller.last_failure = self.now;
            call.tried.push(picked.instance().to_owned());
            call.failed_in = picked.group().to_owned();
            let lost = Outcome::ConnectionLost;
            caller.core.end_request(picked, lost, &mut call.turn, now);
            if !is_dead {
                // The request may have reached the instance, so retrying isn't safe.
                break;
            }
        }
        self.counts.requests_lost += 1;
        self.callers[number].ended += 1;
        Ok(())
    }

    fn deliver_request(&mut self, number: usize, instance: usize, mut call: Call, picked: Picked) {
        self.counts.requests += 1;
        // Record the attempt up front, since the instance may have a new connection by the time the
        // request fails.
        call.tried.push(picked.instance().to_owned());
        let id = self.counts.requests;
        let (wait, fails) = self.fleet[instance].serve(self.now, &mut self.rng);
        let caller = &mut self.callers[number];
        let in_flight = InFlight {
            call,
            picked,
            fails,
        };
        caller.in_flight.insert(id, in_flight);
        self.schedule_caller_action(number, wait, CallerAction::Response(id));
    }

    /// Completes an in-flight attempt, retrying on error if the request allows it.
    pub(crate) fn request_ended(&mut self, number: usize, id: u64) -> Result<(), String> {
        let now = Duration::from_millis(self.now);
        let caller = &mut self.callers[number];
        let Some(InFlight {
            mut call,
            picked,
            fails,
        }) = caller.in_flight.remove(&id)
        else {
            return Ok(());
        };
        call.failed_in = picked.group().to_owned();
        let outcome = if fails {
            Outcome::Failure
        } else {
            Outcome::Success
        };
        let is_suspicious = caller
            .core
            .end_request(picked, outcome, &mut call.turn, now);
        if is_suspicious {
            let wait = self.rng.between(0, 3);
            self.schedule_caller_action(number, wait, CallerAction::CheckFailures(call.service));
        }
        if fails && call.is_retryable {
            self.counts.retries += 1;
            return self.attempt(number, call, false);
        }
        self.counts.requests_failed += u64::from(fails);
        self.callers[number].ended += 1;
        Ok(())
    }

    pub(crate) fn try_waiting(&mut self, number: usize, service: usize) -> Result<(), String> {
        let all = std::mem::take(&mut self.callers[number].waiting);
        let (now, later): (Vec<_>, Vec<_>) =
            all.into_iter().partition(|call| call.service == service);
        self.callers[number].waiting = later;
        for call in now {
            self.attempt(number, call, false)?;
        }
        Ok(())
    }

    fn instance_of(&self, picked: &Picked) -> usize {
        let id = picked.instance();
        id.trim_start_matches('i').parse().expect("an ID like i42")
    }
}
