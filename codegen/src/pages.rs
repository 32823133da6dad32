//! Generates the alarm and HTTP API reference pages.

use std::fmt::Write;

use serde_json::Value;

use crate::read;

const ALARMS_HEADER: &str = "# Alarms

This page lists service alarms first, followed by alarms about the registry itself. See the
[monitoring guide](../guides/monitoring.md#view-alarms) for what each severity means. The page is
generated from `alarm.proto`.
";

const HTTP_API_HEADER: &str = "# HTTP API reference

This page is generated from `/openapi.json`, which also contains the response schemas. See the
[HTTP API guide](../guides/http-api.md) for examples and error handling.
";

/// Renders the alarm reference from the `AlarmKind` comments.
///
/// Each comment must start with the severity and contain an `Action: ` line. An optional
/// `See docs/PATH` line becomes a link.
pub(crate) fn render_alarms() -> String {
    let proto = read("proto/trimtab/v1/alarm.proto");
    let (_, kinds) = proto.split_once("ALARM_KIND_UNSPECIFIED").expect("kinds");
    let (mut page, mut comment) = (ALARMS_HEADER.to_owned(), String::new());
    for line in kinds.lines().map(str::trim) {
        if let Some(path) = line.strip_prefix("// See docs/") {
            writeln!(comment, "[Details](../{path})").expect("written");
        } else if let Some(text) = line.strip_prefix("// ") {
            writeln!(comment, "{text}").expect("written");
        } else if let Some((kind, _)) = line.trim_start_matches("ALARM_KIND_").split_once(" = ") {
            let (cause, action) = comment.split_once("Action: ").expect(kind);
            let (severity, cause) = cause.split_once(' ').expect(kind);
            let kind = kind.to_lowercase();
            write!(
                page,
                "\n## `{kind}`\n\n**{severity}** {cause}\n**Action:** {action}"
            )
            .expect("written");
            comment.clear();
        }
    }
    page
}

pub(crate) fn render_http_api(api: &Value) -> String {
    let mut page = HTTP_API_HEADER.to_owned();
    for (path, methods) in sorted_entries(&api["paths"]) {
        for (method, operation) in sorted_entries(methods) {
            let (method, summary) = (method.to_uppercase(), text(&operation["summary"]));
            write!(page, "\n## `{method} {path}`\n\n{summary}.\n").expect("written");
            let rows = field_rows(api, operation);
            if !rows.is_empty() {
                write!(
                    page,
                    "\n| Field | Type | Description |\n|---|---|---|\n{rows}"
                )
                .expect("written");
            }
        }
    }
    page
}

/// Returns a Markdown table row for each query parameter and body field.
fn field_rows(api: &Value, operation: &Value) -> String {
    let parameters = operation["parameters"].as_array().into_iter().flatten();
    let query = parameters.filter(|parameter| parameter["in"] == "query");
    let query = query.map(|parameter| (text(&parameter["name"]), &parameter["schema"]));
    let body = &operation["requestBody"]["content"]["application/json"]["schema"];
    let mut rows = String::new();
    for (name, schema) in query.chain(sorted_entries(&body["properties"])) {
        let pointer = text(&schema["$ref"]).strip_prefix('#');
        let schema = pointer
            .and_then(|pointer| api.pointer(pointer))
            .unwrap_or(schema);
        let is_required = body["required"]
            .as_array()
            .is_some_and(|names| names.contains(&name.into()));
        let required = if is_required { ", required" } else { "" };
        let kind = match schema["enum"].as_array() {
            Some(values) => Vec::from_iter(values.iter().map(text)).join(", "),
            None => text(&schema["type"]).to_owned(),
        };
        let description = text(&schema["description"]);
        writeln!(rows, "| `{name}` | {kind}{required} | {description} |").expect("written");
    }
    rows
}

/// Returns an object's entries sorted by key, since `serde_json`'s own order depends on a Cargo
/// feature.
fn sorted_entries(object: &Value) -> Vec<(&str, &Value)> {
    let entries = object.as_object().into_iter().flatten();
    let mut entries = Vec::from_iter(entries.map(|(name, value)| (name.as_str(), value)));
    entries.sort_by_key(|(name, _)| *name);
    entries
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}
