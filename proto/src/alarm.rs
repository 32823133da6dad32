//! The text of an alarm, for terminals and logs.

use std::fmt;

use crate::v1::{Action, Alarm};

impl Alarm {
    /// The message and its details, without a final period.
    pub fn problem(&self) -> String {
        let mut text = self.message.clone();
        for sentence in &self.details {
            text.extend([". ", sentence]);
        }
        text
    }

    /// The problem and the advice. It ends with a colon if there is an action.
    pub fn explanation(&self) -> String {
        let colon = if self.action.is_some() { ":" } else { "" };
        match self.advice.as_str() {
            "" => format!("{}{colon}", self.problem()),
            advice => format!("{}. {advice}{colon}", self.problem()),
        }
    }

    /// The advice and the command line of the action. Empty if it has neither.
    pub fn next_step(&self) -> String {
        match (self.advice.as_str(), &self.action) {
            (advice, None) => advice.to_owned(),
            ("", Some(action)) => action.to_string(),
            (advice, Some(action)) => format!("{advice}: {action}"),
        }
    }
}

/// The explanation, then the command line of the action.
impl fmt::Display for Alarm {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.explanation())?;
        match &self.action {
            Some(action) => write!(f, " {action}"),
            None => Ok(()),
        }
    }
}

/// The command line that executes the action.
impl fmt::Display for Action {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.command)
    }
}
