//! The deploy script, run one line at a time under `set -e`.

use std::time::Duration;

use trimtab_registry::command::{
    Change, Command, NewCanary, StartRollout, Teardown, TeardownTarget,
};
use trimtab_registry::outcome::Outcome;
use trimtab_registry::revision::Revision;
use trimtab_registry::rollout::State;

use super::team::Team;
use crate::registry::{bake_for, canary, shift, switch_to};

pub(super) struct Job {
    pub(super) group: &'static str,
    pub(super) line: Line,
    /// Whether `canary` has `--redeploy`.
    redeploy: bool,
}

/// What a job does next. A bake counts as two lines, so that a job can be canceled during it.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Line {
    Canary,
    FirstBake,
    AwaitFirstBake(Revision),
    Switch,
    SecondBake,
    AwaitSecondBake(Revision),
    Teardown,
    Succeeded,
    Failed,
}

impl Job {
    pub(super) fn new(group: &'static str, redeploy: bool) -> Self {
        Self {
            group,
            line: Line::Canary,
            redeploy,
        }
    }

    pub(super) fn is_running(&self) -> bool {
        !matches!(self.line, Line::Succeeded | Line::Failed)
    }

    pub(super) fn run(&mut self, team: &mut Team, lines: usize) {
        for _ in 0..lines {
            self.line = self.run_line(team).unwrap_or(Line::Failed);
        }
    }

    /// Returns the next line, or `None` if this one exits nonzero.
    fn run_line(&self, team: &mut Team) -> Option<Line> {
        match self.line {
            Line::Canary => {
                team.apply(&shift(canary(self.group, 25), self.redeploy))?;
                Some(Line::FirstBake)
            }
            Line::FirstBake => self.start_bake(team, 200).map(Line::AwaitFirstBake),
            Line::AwaitFirstBake(id) => passes(team, id).then_some(Line::Switch),
            Line::Switch => {
                team.apply(&shift(switch_to(self.group), false))?;
                Some(Line::SecondBake)
            }
            Line::SecondBake => self.start_bake(team, 300).map(Line::AwaitSecondBake),
            Line::AwaitSecondBake(id) => passes(team, id).then_some(Line::Teardown),
            Line::Teardown => {
                team.apply(&Command::Teardown(Teardown {
                    service: "s".parse().unwrap(),
                    target: TeardownTarget::ReplacedBy(self.group.parse().unwrap()),
                    end_streams_after: Duration::ZERO,
                    expected: None,
                    change: Change::default(),
                }))?;
                Some(Line::Succeeded)
            }
            Line::Succeeded | Line::Failed => Some(self.line),
        }
    }

    fn start_bake(&self, team: &mut Team, seconds: u32) -> Option<Revision> {
        let outcome = team.apply(&Command::StartRollout(StartRollout {
            canaries: vec![NewCanary {
                service: "s".parse().unwrap(),
                group: self.group.parse().unwrap(),
            }],
            plan: bake_for(seconds),
            restart: false,
            change: Change {
                at: team.log.now(),
                ..Change::default()
            },
        }))?;
        match outcome {
            Outcome::Rollout { rollout, .. } => Some(rollout.id),
            other => panic!("{other:?}"),
        }
    }
}

fn passes(team: &mut Team, id: Revision) -> bool {
    let state = |team: &Team| Some(team.log.registry.rollouts().get(id)?.state());
    if state(team) == Some(State::Progressing) {
        team.finish_bake();
    }
    matches!(state(team), Some(State::Passed | State::NotAnalyzed))
}
