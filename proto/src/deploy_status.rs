//! Lays out a deploy's status as plain text, for logs and notifications.

use std::fmt;

use crate::v1::{DeployStatus, SuggestedAction};

/// Maximum number of suggestions in a paragraph. A rollout can have one for each of its services.
const ADVICE_MAX: usize = 5;

impl DeployStatus {
    /// Returns the description of the next move, unless `progress` says it all.
    pub fn outlook(&self) -> Option<&str> {
        let description = self.next_move.as_ref()?.description.as_str();
        (!description.is_empty()).then_some(description)
    }

    /// Returns the actions that the situation calls for, best first.
    pub fn advice(&self) -> impl Iterator<Item = &SuggestedAction> {
        self.actions
            .iter()
            .filter(|suggested| !suggested.advice.is_empty())
    }

    /// Formats the status as a paragraph without a final period, in which `event` follows the
    /// problem and says what happened.
    pub fn paragraph(&self, event: &str) -> String {
        let mut sentences = vec![self.problem.clone(), event.to_owned()];
        sentences.extend(self.reasons.iter().cloned());
        sentences.push(self.traffic_summary.clone());
        sentences.extend(self.outlook().map(str::to_owned));
        sentences.extend(self.advice().take(ADVICE_MAX).map(ToString::to_string));

        sentences.retain(|sentence| !sentence.is_empty());
        sentences.join(". ")
    }
}

/// Formats the advice, followed by the command if there is one.
impl fmt::Display for SuggestedAction {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.advice)?;
        match &self.action {
            Some(action) => write!(f, ": `{action}`"),
            None => Ok(()),
        }
    }
}
