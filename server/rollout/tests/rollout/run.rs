//! Drives the judge of one rollout, interval by interval, and records what the rollout does.

use prost::Message as _;
use trimtab_load::history::History;
use trimtab_load::load::Load;
use trimtab_load::poll::Poll;
use trimtab_load::service_load::ServiceLoad;
use trimtab_proto::internal::v1::{LoadResponse, LoadTotals, RequestTotals, ServiceLoadTotals};
use trimtab_registry::command::{Change, Command, MoveRollout};
use trimtab_registry::replica::ReplicaId;
use trimtab_registry::rollout::{Move, NotificationKind, Plan, Rollout, State};
use trimtab_registry::timestamp::Timestamp;
use trimtab_rollout::Analyzer;
use trimtab_rollout::reason::Reason;

use crate::registry::{Log, canary, switch_to};

const INTERVAL_MS: u64 = 5_000;

/// A rollout of service "s".
pub(crate) struct Run {
    pub(crate) log: Log,
    pub(crate) analyzer: Analyzer,
    summary: Summary,
    started_at: Timestamp,
    history: History,
}

/// The time of an interval, and the share of the canary in it.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Moment {
    /// From 0 to 1.
    pub(crate) share: f64,
    /// Since the start of the rollout. It is negative before.
    pub(crate) minute: f64,
    /// The minutes since the share has last changed, and since the release has first shipped.
    pub(crate) at_share_for: f64,
    pub(crate) shipped_for: Option<f64>,
    /// The share half a minute before, when the calls began that now reach a usual timeout.
    pub(crate) earlier_share: f64,
}

/// What a rollout has done.
#[derive(Clone, Debug)]
pub(crate) struct Summary {
    pub(crate) state: State,
    pub(crate) message: String,
    /// The reason for the last move that had one.
    pub(crate) reason: Reason,
    /// When it has entered its last state. For a rollout that is held, this is its first hold.
    pub(crate) minute: f64,
    /// Each share that the canary has had, in percent.
    pub(crate) shares: Vec<u32>,
    pub(crate) notifications: Vec<NotificationKind>,
    pub(crate) shipped_at: Option<f64>,
    pub(crate) held_at: Option<f64>,
    /// The reason for that hold.
    pub(crate) first_hold: Option<String>,
}

impl Run {
    /// Starts a rollout after so many `seconds` in which `requests` has made the calls of v1.
    /// With a bake's plan it runs the README's deploy script, with that plan as the first bake.
    pub(crate) fn start(
        mut log: Log,
        plan: Plan,
        seconds: u64,
        mut requests: impl FnMut(&Log, Moment) -> ServiceLoad,
    ) -> Run {
        let (mut history, mut sum) = (History::default(), Load::default());
        let poll = |sum: &Load| {
            let totals = LoadTotals {
                group: "v1".to_owned(),
                totals: Some(RequestTotals {
                    requests: sum.requests,
                    errors: sum.errors,
                    latency_micros: sum.latency_total.as_micros() as u64,
                    latency_buckets: sum
                        .latencies
                        .to_counts()
                        .into_iter()
                        .map(u64::from)
                        .collect(),
                    ..RequestTotals::default()
                }),
                ..LoadTotals::default()
            };
            let services = vec![ServiceLoadTotals {
                service: "s".to_owned(),
                by_weight: vec![totals],
                by_name: Vec::new(),
            }];
            let mut poll = Poll::default();
            poll.add(
                ReplicaId(1),
                Some(LoadResponse {
                    services,
                    process_id: 1,
                    ..LoadResponse::default()
                }),
            );
            poll
        };
        history.add(Timestamp::UNIX_EPOCH, &poll(&sum));
        while log.now_ms < 1_000 * seconds {
            let minute = (log.now_ms as f64 / 1e3 - seconds as f64) / 60.0;
            let load = requests(
                &log,
                Moment {
                    minute,
                    ..Moment::default()
                },
            );
            sum = sum.merge(load.groups.values().sum());
            log.now_ms += INTERVAL_MS;
            history.add(log.now(), &poll(&sum));
        }
        if plan.is_bake {
            log.shift("s", canary("v2", 25, false));
        }
        log.start(plan);
        let rollout = log.rollout();
        let summary = Summary {
            state: rollout.state,
            message: String::new(),
            reason: Reason::default(),
            minute: 0.0,
            shares: vec![rollout.share() / 100],
            notifications: Vec::new(),
            shipped_at: None,
            held_at: None,
            first_hold: None,
        };
        let analyzer = Analyzer::new(&rollout, &history);
        Run {
            log,
            analyzer,
            summary,
            started_at: rollout.started_at,
            history,
        }
    }

    /// Replaces the judge with that of a new leader, which knows only the checkpoint.
    pub(crate) fn elect(&mut self) {
        let mut rollout = Rollout::clone(&self.log.rollout());
        rollout.checkpoint = self.analyzer.checkpoint().encode_to_vec().into();
        self.analyzer = Analyzer::new(&rollout, &History::default());
    }

    /// The next interval.
    pub(crate) fn moment(&self) -> Moment {
        let rollout = self.log.rollout();
        let minute = (self.log.now_ms - self.started_at.as_millis()) as f64 / 60e3;
        let share = f64::from(self.log.registry.canary_weight(&rollout.canaries[0])) / 1e4;
        let at_share_for = (self.log.now_ms - rollout.step_started_at.as_millis()) as f64 / 60e3;
        let before = self
            .summary
            .shares
            .iter()
            .nth_back(1)
            .filter(|_| at_share_for < 0.5);
        Moment {
            share,
            minute,
            at_share_for,
            earlier_share: before.map_or(share, |percent| f64::from(*percent) / 100.0),
            shipped_for: self
                .summary
                .shipped_at
                .map(|shipped_at| minute - shipped_at),
        }
    }

    /// Judges an interval, and applies the move.
    pub(crate) fn add(&mut self, load: ServiceLoad) {
        self.log.now_ms += INTERVAL_MS;
        let (log, rollout) = (&self.log, self.log.rollout());
        self.analyzer
            .add(&log.registry, &rollout, &[load], log.now());
        let (to, finding) = self.analyzer.decide(&log.registry, &rollout);
        let is_repeated_hold = to == Move::Hold
            && rollout.finding.cause == finding.cause
            && rollout.state == State::Held;
        if to == Move::Stay || is_repeated_hold {
            return;
        }
        if !finding.message.is_empty() {
            self.summary.reason = self.analyzer.reason().clone();
        }
        self.log.apply(&Command::MoveRollout(MoveRollout {
            term: log.term,
            id: rollout.id,
            from: rollout.revision,
            to,
            finding,
            checkpoint: self.analyzer.checkpoint().encode_to_vec().into(),
            at: log.now(),
        }));
        self.continue_script();

        let (rollout, now) = (self.log.rollout(), self.moment());
        self.analyzer.sync_step(&rollout);
        let (summary, share) = (&mut self.summary, (now.share * 100.0).round() as u32);
        if summary.state != rollout.state {
            (summary.state, summary.minute) = (rollout.state, now.minute);
        }
        if summary.state == State::Held {
            summary
                .first_hold
                .get_or_insert_with(|| rollout.finding.message.clone());
            summary.minute = *summary.held_at.get_or_insert(now.minute);
        }
        summary.shares.push(share);
        summary.shares.dedup();
        summary.shipped_at = summary.shipped_at.or((share == 100).then_some(now.minute));
    }

    /// Switches and bakes again after the first bake, unless a hold has ended the script.
    fn continue_script(&mut self) {
        let bake = self.log.rollout();
        if bake.state != State::Passed || bake.has_all_traffic() || self.summary.held_at.is_some() {
            return;
        }

        if self
            .log
            .try_shift("s", switch_to("v2"), Change::default())
            .is_ok()
        {
            self.log.start(Plan {
                bake_seconds: 1_800,
                steps: Plan::default().steps,
                ..bake.plan.clone()
            });
            self.analyzer = Analyzer::new(&self.log.rollout(), &self.history);
        }
    }

    /// What the rollout has done so far.
    pub(crate) fn summary(&self) -> Summary {
        let rollout = self.log.rollout();
        Summary {
            message: rollout.finding.message.clone(),
            notifications: rollout.notifications.iter().map(|each| each.kind).collect(),
            ..self.summary.clone()
        }
    }

    /// Runs until the release is rolled back, or until it is done or held after `minutes`. A hold
    /// before the minute 45 is no end, because the rollout may still move.
    pub(crate) fn finish(
        mut self,
        minutes: f64,
        mut requests: impl FnMut(&mut Run, Moment) -> ServiceLoad,
    ) -> Summary {
        for _ in 0..3 * 3_600_000 / INTERVAL_MS {
            let (rollout, moment) = (self.log.rollout(), self.moment());
            let is_over = match rollout.state {
                State::RolledBack => true,
                State::Completed => moment.minute >= minutes,
                state => state == State::Held && moment.minute >= minutes.max(45.0),
            };
            if is_over {
                return self.summary();
            }
            let load = requests(&mut self, moment);
            self.add(load);
        }
        panic!("no answer in three hours: {:?}", self.summary);
    }
}

impl Summary {
    pub(crate) fn was_held(&self) -> bool {
        self.notifications.contains(&NotificationKind::Held)
    }

    /// A deploy job would have ended with that hold.
    pub(crate) fn is_held_before_shipping(&self) -> bool {
        let mut before = self
            .notifications
            .iter()
            .take_while(|kind| **kind != NotificationKind::Completed);
        before.any(|kind| *kind == NotificationKind::Held)
    }
}
