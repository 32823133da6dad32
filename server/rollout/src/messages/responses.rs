//! Messages about sampled responses. Response features are only named when they're missing.

use trimtab_proto::requests::{Status, method};
use trimtab_registry::plural::pluralize;

use super::{MessageFormatter, truncated_list};
use crate::finding::Response;

impl MessageFormatter<'_> {
    pub(super) fn format_response(&self, finding: &Response) -> String {
        let Self {
            full_name, control, ..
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
                    method::OTHER => {
                        format!("{full_name} is missing {feature} in an unnamed method's responses")
                    }
                    method => format!("{full_name} is missing {feature} in `{method}` responses"),
                };
                if *status != Status::OK {
                    message += &format!(" with status {status}");
                }
                if let Some(missing) = missing {
                    let percent = missing.map(|rate| 100.0 * rate);
                    message += &format!(
                        ": {:.0}% are affected, against {:.0}% for {control}",
                        percent.canary, percent.control
                    );
                }
                message + &format!(" ({samples:.0} sampled)")
            }
            Response::AlsoMissing(features) => {
                let features = Vec::from_iter(features.iter().map(|name| describe_feature(name)));
                format!("also missing: {}", truncated_list(&features))
            }
            Response::MayBeErrors => "these may be errors returned with a success status".into(),
            Response::MissingOnInstance {
                instance,
                method,
                feature,
                instance_rate,
                peer_rate,
            } => format!(
                "instance {instance} of {full_name} is missing features in {:.0}% of sampled \
                 responses (such as {} in `{method}`), against {:.0}% for the other \
                 instances",
                100.0 * instance_rate,
                describe_feature(feature),
                100.0 * peer_rate,
            ),
            Response::Compared {
                samples,
                with_fields,
            } => {
                let summary = format!(
                    "callers checked the headers, cookies and media type of {} from {full_name}",
                    pluralize(samples, "response")
                );
                match with_fields {
                    0 => format!(
                        "{summary}. No body fields were checked, which requires uncompressed \
                         JSON or gRPC of up to 8 KiB"
                    ),
                    count => format!("{summary}, and the body fields of {count}"),
                }
            }
            Response::NotSampled(methods) => {
                let methods = Vec::from_iter(methods.iter().map(|name| format!("`{name}`")));
                format!(
                    "responses to {} weren't checked because the control returned too few with \
                     the same status",
                    truncated_list(&methods)
                )
            }
        }
    }
}

/// Describes a response feature in prose.
///
/// A feature's name is its kind followed by any arguments, separated by spaces: for example,
/// `header etag` or `field 3`.
pub(super) fn describe_feature(name: &str) -> String {
    let words: Vec<&str> = name.splitn(3, ' ').collect();
    match words[..] {
        ["cookie", cookie, attribute] => {
            format!("the `{cookie}` cookie's `{attribute}` attribute")
        }
        ["type", family] => format!("the `{family}` media type"),
        ["field", number] if number.parse::<u32>().is_ok() => {
            format!("protobuf field {number}")
        }
        [kind @ ("header" | "cookie" | "field"), name] => format!("the `{name}` {kind}"),
        ["compression"] => "compression".to_owned(),
        ["utf-8"] => "valid UTF-8".to_owned(),
        _ => format!("the `{name}` feature"),
    }
}
