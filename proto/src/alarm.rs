//! The text of an alarm, for terminals and logs.

use std::fmt;

use crate::v1::{Action, Alarm};

impl Alarm {
    /// The message and the advice. It ends with a colon if there is an action.
    pub fn explanation(&self) -> String {
        let colon = if self.action.is_some() { ":" } else { "" };
        match self.advice.as_str() {
            "" => format!("{}{colon}", self.message),
            advice => format!("{}. {advice}{colon}", self.message),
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
