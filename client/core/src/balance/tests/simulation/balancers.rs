//! The production balancer and models of the baselines, behind one interface.

use std::sync::Arc;
use std::time::{Duration, Instant};

use rand::RngExt;
use rand::rngs::SmallRng;
use trimtab_proto::requests::Status;

use crate::balance::endpoint::Endpoint;
use crate::balance::endpoint_set::EndpointSet;
use crate::balance::pick_endpoint::pick;
use crate::balance::picker::Picker;
use crate::balance::test_support::{FakeConnection, endpoint_set};
use crate::load_report::InFlightRequest;
use crate::outcome::Outcome;
use crate::policy::{Balancing, Policy};
use crate::sticky::{Affinity, StickyKey};
use crate::view::{Group, GroupState, Instance, InstanceStatus, View};

/// Linkerd's `PeakEwma` settings. tower has no defaults.
const PEAK_DEFAULT_RTT: Duration = Duration::from_millis(30);
const PEAK_DECAY: Duration = Duration::from_secs(10);

#[derive(Debug, Clone, Copy)]
pub(super) enum Algorithm {
    Trimtab(Balancing),
    /// Takes turns, and never ejects an instance.
    RoundRobin,
    /// tower's `p2c::Balance` over `PeakEwma`, with `CompleteOnResponse`.
    PeakEwma,
}

/// One caller's load balancer.
pub(super) enum Balancer {
    Trimtab(Box<Trimtab>),
    RoundRobin { next: usize, instances: usize },
    PeakEwma(Vec<PeakEwma>),
}

pub(super) struct Trimtab {
    endpoints: EndpointSet<FakeConnection>,
    picker: Picker<Arc<Endpoint<FakeConnection>>>,
    next_tick: Instant,
}

#[derive(Clone)]
pub(super) struct PeakEwma {
    rtt_seconds: f64,
    updated_at: Instant,
    pending: u32,
}

/// A request that a balancer has assigned to an instance.
pub(super) struct Attempt {
    pub(super) instance: usize,
    pub(super) started: Instant,
    tracked: Option<(Arc<Endpoint<FakeConnection>>, InFlightRequest)>,
}

// === impl Balancer ===

impl Balancer {
    pub(super) fn new(
        algorithm: Algorithm,
        instances: usize,
        now: Instant,
        rng: &mut SmallRng,
    ) -> Self {
        match algorithm {
            Algorithm::Trimtab(balancing) => {
                Self::Trimtab(Box::new(Trimtab::new(balancing, instances, now, rng)))
            }
            Algorithm::RoundRobin => Self::RoundRobin {
                next: rng.random_range(0..instances),
                instances,
            },
            Algorithm::PeakEwma => {
                let estimate = PeakEwma {
                    rtt_seconds: PEAK_DEFAULT_RTT.as_secs_f64(),
                    updated_at: now,
                    pending: 0,
                };
                Self::PeakEwma(vec![estimate; instances])
            }
        }
    }

    pub(super) fn start(&mut self, key: Option<u32>, now: Instant, rng: &mut SmallRng) -> Attempt {
        let instance = match self {
            Self::Trimtab(trimtab) => return trimtab.start(key, now, rng),
            Self::RoundRobin { next, instances } => {
                *next = (*next + 1) % *instances;
                *next
            }
            Self::PeakEwma(estimates) => {
                let count = estimates.len();
                let first = rng.random_range(0..count);
                let second = (first + rng.random_range(1..count)) % count;
                let is_first = estimates[first].cost(now) <= estimates[second].cost(now);
                let picked = if is_first { first } else { second };
                estimates[picked].pending += 1;
                picked
            }
        };
        Attempt {
            instance,
            started: now,
            tracked: None,
        }
    }

    /// Records the arrival of response headers, or a timeout.
    pub(super) fn respond(&mut self, attempt: &mut Attempt, outcome: Outcome, now: Instant) {
        if let Self::PeakEwma(estimates) = self {
            let estimate = &mut estimates[attempt.instance];
            estimate.pending -= 1;
            estimate.update(now - attempt.started, now);
        }
        if let Some((endpoint, request)) = &mut attempt.tracked
            && outcome.is_healthy_response()
        {
            if outcome == Outcome::ClientError {
                request.status = Status::CLIENT_ERROR;
            }
            endpoint.record_response_start(request, now);
        }
    }

    /// Records the end of the response body.
    pub(super) fn end(&mut self, attempt: Attempt, outcome: Outcome, now: Instant) {
        if let (Self::Trimtab(trimtab), Some((endpoint, request))) = (self, attempt.tracked)
            && endpoint.record_request_end(&request, outcome, now)
        {
            trimtab.next_tick = now;
        }
    }
}

// === impl Trimtab ===

impl Trimtab {
    fn new(balancing: Balancing, instances: usize, now: Instant, rng: &mut SmallRng) -> Self {
        let instance = |number: usize| Instance {
            id: number.to_string().into(),
            address: format!("127.0.0.1:{number}").into(),
            zone: "".into(),
            capacity: 100,
            metadata: Arc::default(),
            status: InstanceStatus::Ready,
            tls_identity: None,
        };
        let view = View {
            revision: 1,
            groups: vec![Group {
                name: "v1".into(),
                state: GroupState::Active,
                weight: 10_000,
                instances: (0..instances).map(instance).collect(),
            }],
            policy: Policy {
                balancing,
                ..Policy::default()
            },
            ..View::default()
        };

        let mut endpoints = endpoint_set("", now);
        endpoints.apply_view(Arc::new(view), Some(1), now, FakeConnection::connected);
        Self {
            picker: endpoints.picker(now, rng),
            next_tick: now,
            endpoints,
        }
    }

    fn start(&mut self, key: Option<u32>, now: Instant, rng: &mut SmallRng) -> Attempt {
        if self.next_tick <= now {
            if self.endpoints.tick(now, FakeConnection::connected, rng) {
                self.picker = self.endpoints.picker(now, rng);
            }
            self.next_tick = self.endpoints.next_tick();
        }

        let affinity = Affinity {
            bucket: None,
            key: key.map(|key| StickyKey::new(key.to_le_bytes())),
        };
        let (endpoint, context) = pick(&self.picker, &mut None, &[], &affinity, now, rng).unwrap();
        let request = endpoint.record_request_start(None, context);
        Attempt {
            instance: endpoint.id.parse().unwrap(),
            started: now,
            tracked: Some((Arc::clone(endpoint), request)),
        }
    }
}

// === impl PeakEwma ===

impl PeakEwma {
    /// Like tower, decays the estimate toward zero whenever it's read.
    fn cost(&mut self, now: Instant) -> f64 {
        self.update(Duration::ZERO, now);
        self.rtt_seconds * f64::from(self.pending + 1)
    }

    fn update(&mut self, rtt: Duration, now: Instant) {
        let rtt = rtt.as_secs_f64();
        let decay = (-(now - self.updated_at).div_duration_f64(PEAK_DECAY)).exp();
        self.rtt_seconds = rtt.max(self.rtt_seconds * decay + rtt * (1.0 - decay));
        self.updated_at = now;
    }
}
