//! The simulated fleets and their traffic. Times are in seconds.

use self::Behavior::{Cold, Flaps, Healthy, LacksSlowRoute, Rejects, Sheds, Slow};
use crate::outcome::Outcome::{self, ClientError, Failure, Overloaded};

#[derive(Debug, Clone)]
pub(super) struct Fleet {
    pub(super) name: &'static str,
    pub(super) servers: Vec<Server>,
    /// Whether some requests are lost however they're balanced.
    pub(super) is_saturated: bool,
    /// How many percentage points more than round robin the default policy may lose. Only nonzero
    /// for the documented limitations.
    pub(super) known_extra_loss: f64,
    /// Total across all callers.
    pub(super) requests_per_second: f64,
    pub(super) callers: usize,
    /// Mean time that a request occupies a worker.
    pub(super) work: f64,
    /// Fraction of the work that is exponentially distributed rather than constant.
    pub(super) variability: f64,
    /// How long a successful response stays open after its headers.
    pub(super) stream: f64,
    /// Fraction of requests that every server rejects as client errors.
    pub(super) invalid: f64,
    /// Fraction of requests whose correct response is a 404, after the usual amount of work.
    pub(super) not_found: f64,
    /// Fraction of requests that come from one user, whom every server rejects.
    pub(super) abusive: f64,
    /// Fraction of the other requests that have a sticky key.
    pub(super) keyed: f64,
}

/// An instance that serves requests in arrival order.
#[derive(Debug, Clone, Copy)]
pub(super) struct Server {
    pub(super) workers: usize,
    pub(super) behavior: Behavior,
}

#[derive(Debug, Clone, Copy)]
pub(super) enum Behavior {
    Healthy,
    /// Takes this many times longer.
    Slow(f64),
    /// Starts out ten times slower, and warms up over 20 seconds.
    Cold,
    /// Fails every request immediately, for 5 seconds out of every 10.
    Flaps,
    /// Immediately responds to this fraction of requests with an error.
    Rejects(f64, Outcome),
    /// Rejects requests that need more than this much work.
    LacksSlowRoute(f64),
    /// Rejects a request that would have to wait this long for a worker.
    Sheds(f64),
}

impl Fleet {
    /// Creates a fleet from `(count, workers, behavior)` triples.
    fn new(name: &'static str, utilization: f64, servers: &[(usize, usize, Behavior)]) -> Self {
        let servers: Vec<Server> = servers
            .iter()
            .flat_map(|&(count, workers, behavior)| vec![Server { workers, behavior }; count])
            .collect();
        let workers: usize = servers.iter().map(|server| server.workers).sum();
        let work = 0.1;
        Self {
            name,
            servers,
            is_saturated: false,
            known_extra_loss: 0.0,
            requests_per_second: utilization * workers as f64 / work,
            callers: 1,
            work,
            variability: 0.5,
            stream: 0.0,
            invalid: 0.0,
            not_found: 0.0,
            abusive: 0.0,
            keyed: 1.0,
        }
    }

    /// Creates a saturated fleet of two from `(workers, behavior)` pairs.
    fn pair(name: &'static str, utilization: f64, servers: [(usize, Behavior); 2]) -> Self {
        let servers = servers.map(|(workers, behavior)| (1, workers, behavior));
        Self {
            is_saturated: true,
            ..Self::new(name, utilization, &servers)
        }
    }

    /// Creates a fleet of three with workers to spare, whose requests take a second.
    pub(super) fn one_of_three(name: &'static str, behavior: Behavior) -> Self {
        Self {
            requests_per_second: 50.0,
            work: 1.0,
            variability: 0.0,
            ..Self::new(name, 0.0, &[(1, 64, behavior), (2, 64, Healthy)])
        }
    }
}

pub(super) fn all() -> Vec<Fleet> {
    [uneven(), failing_fast(), near_saturation(), limitations()].concat()
}

fn uneven() -> Vec<Fleet> {
    let unequal = [(3, 1, Healthy), (2, 4, Healthy)];
    let one_slow = [(1, 4, Slow(5.0)), (4, 4, Healthy)];
    vec![
        Fleet::new("Equal", 0.7, &[(5, 4, Healthy)]),
        Fleet {
            callers: 20,
            ..Fleet::new("Equal, 20 callers", 0.7, &[(5, 4, Healthy)])
        },
        Fleet::new("One slow", 0.5, &one_slow),
        Fleet {
            invalid: 0.3,
            ..Fleet::new("One slow, 30% invalid requests", 0.7, &one_slow)
        },
        Fleet::new("One cold", 0.5, &[(1, 4, Cold), (4, 4, Healthy)]),
        cold_with_404s(),
        Fleet::new("Unequal", 0.6, &unequal),
        Fleet {
            variability: 0.0,
            ..Fleet::new("Unequal, constant work", 0.6, &unequal)
        },
        Fleet::new("One flapping", 0.5, &[(1, 4, Flaps), (4, 4, Healthy)]),
    ]
}

fn failing_fast() -> Vec<Fleet> {
    vec![
        Fleet::one_of_three("One returns `UNAVAILABLE`", Rejects(1.0, Failure)),
        Fleet::one_of_three("One returns `RESOURCE_EXHAUSTED`", Rejects(1.0, Overloaded)),
        Fleet::one_of_three("One returns `UNIMPLEMENTED`", Rejects(1.0, ClientError)),
        Fleet::one_of_three("One rejects 10%", Rejects(0.1, ClientError)),
        Fleet {
            variability: 1.0,
            ..Fleet::one_of_three("One lacks the slowest route", LacksSlowRoute(1.5))
        },
        Fleet {
            requests_per_second: 1.0,
            ..Fleet::one_of_three("One rejects all, 1 request/s", Rejects(1.0, ClientError))
        },
        Fleet {
            requests_per_second: 0.1,
            ..Fleet::one_of_three("One rejects all, 6 requests/min", Rejects(1.0, ClientError))
        },
        Fleet {
            requests_per_second: 5.0,
            stream: 120.0,
            ..Fleet::one_of_three("One rejects all, long streams", Rejects(1.0, Overloaded))
        },
    ]
}

fn near_saturation() -> Vec<Fleet> {
    let (healthy, sheds) = ((8, Healthy), (8, Sheds(0.1)));
    let small = (4, Sheds(0.1));
    let rejects = |rate| (8, Rejects(rate, Overloaded));
    vec![
        abusive_key(),
        Fleet::pair("Two at 95%, both shed", 0.95, [sheds, sheds]),
        Fleet::pair("Two at 120%, the smaller sheds", 1.2, [small, healthy]),
        Fleet::pair("Two at 80%, one rejects half", 0.8, [rejects(0.5), healthy]),
        Fleet::pair(
            "Two at 60%, one rejects all, one sheds",
            0.6,
            [rejects(1.0), sheds],
        ),
        Fleet::pair("Two at 60%, one rejects all", 0.6, [rejects(1.0), healthy]),
        Fleet {
            callers: 20,
            ..Fleet::pair("The same, with 20 callers", 0.6, [rejects(1.0), healthy])
        },
        Fleet::pair("Two at 80%, one rejects all", 0.8, [rejects(1.0), healthy]),
        Fleet {
            is_saturated: true,
            ..Fleet::new(
                "Three at 75%, one rejects all",
                0.75,
                &[(1, 8, Rejects(1.0, Overloaded)), (2, 8, Healthy)],
            )
        },
    ]
}

/// Returns the fleets in which the default policy can lose more requests than round robin.
fn limitations() -> Vec<Fleet> {
    let beside_healthy = |name, utilization, behavior, known_extra_loss| Fleet {
        known_extra_loss,
        ..Fleet::pair(name, utilization, [(8, behavior), (8, Healthy)])
    };
    let fails = Rejects(1.0, Failure);
    vec![
        beside_healthy("Two at 95%, one sheds early", 0.95, Sheds(0.02), 1.5),
        beside_healthy("Two at 80%, one returns `UNAVAILABLE`", 0.8, fails, 45.0),
    ]
}

/// Returns a fleet at 80% utilization, where one user sends as many requests as all others.
pub(super) fn abusive_key() -> Fleet {
    Fleet {
        abusive: 0.5,
        keyed: 0.5,
        ..Fleet::new("Two at 80%, one abusive key", 1.6, &[(2, 8, Healthy)])
    }
}

/// Returns a fleet that has few successes from which to learn that an instance has warmed up.
pub(super) fn cold_with_404s() -> Fleet {
    Fleet {
        not_found: 0.99,
        ..Fleet::new("One cold, 99% 404s", 0.5, &[(1, 4, Cold), (4, 4, Healthy)])
    }
}

/// Returns a fleet whose callers each see so few responses that error rates differ by chance.
pub(super) fn slow_with_404s() -> Fleet {
    let servers = [(1, 4, Slow(10.0)), (2, 4, Healthy)];
    Fleet {
        callers: 20,
        not_found: 0.3,
        ..Fleet::new("One slow, 30% 404s, 20 callers", 0.57, &servers)
    }
}
