//! Formats alarms for terminals and logs.

use std::fmt;

use crate::v1::Alarm;

impl Alarm {
    /// Returns the message followed by its details, without a final period.
    pub fn problem(&self) -> String {
        let mut text = self.message.clone();
        for sentence in &self.details {
            text.extend([". ", sentence]);
        }
        text
    }

    /// Returns the problem followed by the advice, ending in a colon if the alarm has an action.
    pub fn explanation(&self) -> String {
        let colon = if self.action.is_some() { ":" } else { "" };
        match self.advice.as_str() {
            "" => format!("{}{colon}", self.problem()),
            advice => format!("{}. {advice}{colon}", self.problem()),
        }
    }

    /// Returns the advice and the suggested command, or an empty string if there is neither.
    pub fn next_step(&self) -> String {
        match (self.advice.as_str(), &self.action) {
            (advice, None) => advice.to_owned(),
            ("", Some(action)) => action.to_string(),
            (advice, Some(action)) => format!("{advice}: {action}"),
        }
    }
}

/// Formats the explanation, followed by the suggested command.
impl fmt::Display for Alarm {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.explanation())?;
        match &self.action {
            Some(action) => write!(f, " {action}"),
            None => Ok(()),
        }
    }
}
