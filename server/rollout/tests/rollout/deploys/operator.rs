//! An operator who intervenes at any point in a deploy, often with the wrong name.

use trimtab_registry::command::{Command, Target};
use trimtab_registry::notice::{NextStep, Verb};
use trimtab_registry::route::{WHOLE, Weights};

use crate::registry::{rollback, shift, switch_to};

#[derive(Clone, Debug)]
pub(super) enum Intervention {
    Rollback(Option<&'static str>),
    Switch(&'static str),
    /// Splits traffic evenly between two releases.
    Shift(&'static str, &'static str),
}

impl Intervention {
    pub(super) fn command(&self) -> Command {
        match *self {
            Self::Rollback(name) => rollback(name),
            Self::Switch(name) => shift(switch_to(name), false),
            Self::Shift(first, second) => {
                let halves = [first, second].map(|name| (name.parse().unwrap(), WHOLE / 2));
                let weights = Weights::new(halves)
                    .unwrap_or_else(|_| Weights::single(first.parse().unwrap()));
                shift(Target::Weights(weights), false)
            }
        }
    }
}

/// Returns the command that a suggestion spells out, if it's one that can move traffic.
pub(super) fn suggested_command(step: &NextStep) -> Option<Command> {
    let name = step.target.as_str();
    match step.verb {
        _ if name.is_empty() => None,
        Verb::Rollback => Some(rollback(Some(name))),
        Verb::Switch => Some(shift(switch_to(name), false)),
        Verb::Redeploy => Some(shift(switch_to(name), true)),
        _ => None,
    }
}
