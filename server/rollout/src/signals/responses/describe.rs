//! The messages about the traits of responses. They name a trait only if it was lost.

use trimtab_proto::calls::{Status, method};
use trimtab_registry::plural::counted;

use super::{Responses, StepTotals, Trait, is_field};
use crate::assessment::{Assessment, Classification, Context};
use crate::sides::Sides;
use crate::signals::RESPONSES;
use crate::statistics::outliers::Compared;

/// The most traits or methods that a message lists.
const SHOWN_MAX: usize = 3;

impl Responses {
    pub(super) fn describe_loss(
        &self,
        context: &Context<'_>,
        classification: Classification,
        lost: Trait<'_>,
    ) -> Assessment {
        let Trait { method, name, .. } = lost;
        let step = &lost.count.step;
        let lacking = Sides::new(step.canary.all.mean(), step.control.mean());
        let has = lacking.map(|part| part.map(|part| 1.0 - part));

        let subject = match method {
            method::OTHER => "a method without a name".to_owned(),
            _ => format!("`{method}`"),
        };
        let mut message = format!("{subject} lost {}", describe_trait(name));
        if let Some(shown) = has.both().map(|has| has.map(|part| 100.0 * part)) {
            message += &format!(
                ": {} sends it in {:.0}% of its responses, and {} in {:.0}%",
                context.canary.control_names(),
                shown.control,
                context.canary.group,
                shown.canary,
            );
        }

        let mut assessment = Assessment::new(classification, message);
        assessment.remark(&format!(
            "callers have compared {:.0} such responses of {}{}",
            lost.count.all_steps.calls,
            context.name(),
            match lost.status {
                Status::OK => String::new(),
                status => format!(" with the status {status}"),
            },
        ));

        let others: Vec<String> = self
            .ranked()
            .into_iter()
            .filter(|other| {
                (other.method, other.status) == (method, lost.status)
                    && other.name != name
                    && other.count.step.excess() > 0.0
            })
            .map(|other| describe_trait(other.name))
            .collect();
        if !others.is_empty() {
            assessment.remark(&format!("they also lack {}", first_of(&others)));
            if is_field(name) {
                assessment.remark("so they may be errors that are sent as a success");
            }
        }

        let ignored = if others.is_empty() { name } else { method };
        assessment.remark(&match classification {
            Classification::WorseCount => format!(
                "if that is intended, start the rollout with --ignore '{RESPONSES}:{ignored}'"
            ),
            _ => "more calls must show whether that is chance".to_owned(),
        });
        assessment
            .metrics
            .push(step.metric(&format!("lack {name}")));
        assessment
    }

    /// Says what was compared, if nothing was lost.
    pub(super) fn describe_samples(&self, context: &Context<'_>) -> Assessment {
        let StepTotals {
            samples,
            with_fields,
            ..
        } = self.step;
        if samples == 0 {
            let message = "no response was compared. Only the client crate and Envoy do that, \
                           after they have seen some responses of the control";
            return Assessment::new(Classification::NotJudged, message);
        }

        let message = format!(
            "callers have compared {} of {} by their headers, cookies and media \
             type, and {} of them by their fields",
            counted(samples, "response"),
            context.name(),
            match with_fields {
                0 => "none".to_owned(),
                count => count.to_string(),
            },
        );
        let mut assessment = Assessment::new(Classification::Passes, message);

        if with_fields == 0 {
            assessment.remark("a lost field is found only in a JSON or gRPC body of up to 8 KiB that is not compressed");
        }

        let missed: Vec<String> = self
            .methods
            .iter()
            .filter(|(_, has_sample)| !**has_sample)
            .map(|(name, _)| format!("`{name}`"))
            .collect();
        if !missed.is_empty() {
            assessment.remark(&format!(
                "no response of {} was compared, because the control had too few with the same status",
                first_of(&missed)
            ));
        }
        assessment
    }

    /// Names an instance of the canary whose responses differ from those of its other instances.
    pub(super) fn faulty_instance(&self, context: &Context<'_>) -> Option<String> {
        let (id, Compared { own, others }) = self.outliers.proven().next()?;
        let ranked = self.ranked().into_iter();
        let most = ranked.max_by(|a, b| a.count.step.excess().total_cmp(&b.count.step.excess()))?;
        Some(format!(
            "{:.0}% of the sampled responses of instance {id} of {} lack a usual trait, such as {} \
             of `{}`, and {:.0}% of those of the other instances. To go on without it: trimtab \
             instance drain {} {id}",
            100.0 * own.mean()?,
            context.name(),
            describe_trait(most.name),
            most.method,
            100.0 * others.mean()?,
            context.canary.service,
        ))
    }
}

pub(super) fn loss_of_control(context: &Context<'_>, method: &str, name: &str) -> String {
    format!(
        "{} {} has lost {} of `{method}`, which {} still sends",
        context.canary.service,
        context.canary.control_names(),
        describe_trait(name),
        context.canary.group,
    )
}

/// Such as "a, b, c, and 2 more".
fn first_of(all: &[String]) -> String {
    match all.split_at(all.len().min(SHOWN_MAX)) {
        (shown, []) => shown.join(", "),
        (shown, more) => format!("{}, and {} more", shown.join(", "), more.len()),
    }
}

fn describe_trait(name: &str) -> String {
    let words: Vec<&str> = name.splitn(3, ' ').collect();
    match words[..] {
        ["cookie", cookie, attribute] => {
            format!("the attribute `{attribute}` of the cookie `{cookie}`")
        }
        ["type", family] => format!("the media type `{family}`"),
        ["field", number] if number.parse::<u32>().is_ok() => {
            format!("the protobuf field number {number}")
        }
        [kind @ ("header" | "cookie" | "field"), name] => format!("the {kind} `{name}`"),
        ["compression"] => "its compression".to_owned(),
        ["utf-8"] => "valid UTF-8".to_owned(),
        _ => format!("the trait `{name}`"),
    }
}
