//! Messages about sampled responses. They only name a response feature if it was lost.

use trimtab_proto::requests::{Status, method};
use trimtab_registry::plural::pluralize;

use super::{MessageFormatter, truncated_list};
use crate::finding::Response;

impl MessageFormatter<'_> {
    pub(super) fn response(&self, finding: &Response) -> String {
        let Self {
            name,
            canary,
            control,
            ..
        } = self;
        match finding {
            Response::MissingFeature {
                method,
                feature,
                missing,
                samples,
                status,
            } => {
                let feature = describe_feature(feature);
                let mut message = match method.as_str() {
                    method::OTHER => format!("a method without a name lost {feature}"),
                    method => format!("`{method}` lost {feature}"),
                };
                if let Some(missing) = missing {
                    let percent = missing.map(|rate| 100.0 * rate);
                    message += &format!(
                        ": it's missing from {:.0}% of {control}'s responses and {:.0}% of {canary}'s",
                        percent.control, percent.canary
                    );
                }

                message +=
                    &format!(". Callers have compared {samples:.0} such responses of {name}");
                if *status != Status::OK {
                    message += &format!(" with the status {status}");
                }
                message
            }
            Response::AlsoMissing(features) => {
                let features = Vec::from_iter(features.iter().map(|name| describe_feature(name)));
                format!("they also lack {}", truncated_list(&features))
            }
            Response::MayBeErrors => "so they may be errors that are sent as a success".into(),
            Response::MissingOnInstance {
                instance,
                method,
                feature,
                own,
                others,
            } => format!(
                "{:.0}% of the sampled responses of instance {instance} of {name} lack a usual \
                 trait, such as {} of `{method}`, and {:.0}% of those of the other instances",
                100.0 * own,
                describe_feature(feature),
                100.0 * others,
            ),
            Response::Compared {
                samples,
                with_fields,
            } => {
                let compared = format!(
                    "callers have compared {} of {name} by their headers, cookies and media type",
                    pluralize(samples, "response")
                );
                match with_fields {
                    0 => format!(
                        "{compared}, and none of them by their fields. A lost field is found \
                         only in a JSON or gRPC body of up to 8 KiB that is not compressed"
                    ),
                    count => format!("{compared}, and {count} of them by their fields"),
                }
            }
            Response::NotSampled(methods) => {
                let methods = Vec::from_iter(methods.iter().map(|name| format!("`{name}`")));
                format!(
                    "no response of {} was compared, because the control had too few with the \
                     same status",
                    truncated_list(&methods)
                )
            }
        }
    }
}

pub(super) fn describe_feature(name: &str) -> String {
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
