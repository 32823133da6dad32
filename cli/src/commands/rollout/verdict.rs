//! Renders what happened to a rollout, where the traffic is and what to do next.

use trimtab_proto::v1::Rollout;

use crate::output::deploy::{line, render_advice, render_headline};
use crate::output::rollout::{releases, service};
use crate::output::table::{PLAIN, with_command};

/// Renders the verdict, with a pointer to the evidence in `rollout status`.
pub(super) fn render(rollout: &Rollout) -> String {
    let traffic = format!("{}. Details:", rollout.status().traffic_summary);
    let details = format!("trimtab rollout status {}", service(rollout));
    render_with(rollout, &with_command(" ", PLAIN, &traffic, &details))
}

/// Renders the verdict at the top of `rollout status`.
pub(super) fn render_for_status(rollout: &Rollout) -> String {
    render_with(rollout, &line(&rollout.status().traffic_summary))
}

fn render_with(rollout: &Rollout, traffic: &str) -> String {
    let status = rollout.status();
    let mut text = render_headline(&releases(rollout), status);
    text.extend(status.reasons.iter().map(|reason| line(reason)));
    text + traffic + &render_advice(status)
}

#[cfg(test)]
mod tests {
    use trimtab_proto::v1::{Action, ActionKind, DeployStatus, NextMove, SuggestedAction};

    use super::*;
    use crate::testing::rollout;

    #[test]
    fn problem_comes_first_and_advice_last() {
        let suggest = |advice: &str, kind: Option<ActionKind>| SuggestedAction {
            advice: advice.into(),
            action: kind.map(|kind| Action::new(kind, "catalog", "v42")),
        };
        let mut held = rollout();
        held.status = Some(DeployStatus {
            problem: "v42 is doing worse than v41".into(),
            progress: "held at 25%".into(),
            reasons: vec!["v42 is slow. Very slow".into(), "It's a dry run".into()],
            traffic_summary: "v42 has 25% of traffic".into(),
            next_move: Some(NextMove {
                description: "Traffic won't move".into(),
                ..NextMove::default()
            }),
            actions: vec![
                suggest("Scale up v41 first", None),
                suggest("To roll back anyway", Some(ActionKind::Rollback)),
                suggest("", Some(ActionKind::Pause)),
            ],
            ..DeployStatus::default()
        });

        assert_eq!(
            anstream::adapter::strip_str(&render(&held)).to_string(),
            "\
v42 is doing worse than v41
catalog v42 held at 25%
  v42 is slow. Very slow
  It's a dry run
  v42 has 25% of traffic. Details: trimtab rollout status catalog
  Traffic won't move
  Scale up v41 first
  To roll back anyway: trimtab rollback catalog v42
"
        );
    }
}
