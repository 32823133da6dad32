//! Generates the alarm and HTTP API reference pages.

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

    let mut page = ALARMS_HEADER.to_owned();
    let mut comment = String::new();
    for line in kinds.lines().map(str::trim) {
        if let Some(path) = line.strip_prefix("// See docs/") {
            comment += &format!("[Details](../{path})\n");
        } else if let Some(text) = line.strip_prefix("// ") {
            comment += &format!("{text}\n");
        } else if let Some((kind, _)) = line.trim_start_matches("ALARM_KIND_").split_once(" = ") {
            page += &render_alarm(kind, &comment);
            comment.clear();
        }
    }
    page
}

fn render_alarm(kind: &str, comment: &str) -> String {
    let (description, action) = comment.split_once("Action: ").expect(kind);
    let (severity, cause) = description.split_once(' ').expect(kind);
    let kind = kind.to_lowercase();
    format!("\n## `{kind}`\n\n**{severity}** {cause}\n**Action:** {action}")
}

pub(crate) fn render_http_api(api: &Value) -> String {
    let mut page = HTTP_API_HEADER.to_owned();
    for (path, methods) in sorted_entries(&api["paths"]) {
        for (method, operation) in sorted_entries(methods) {
            let method = method.to_uppercase();
            let summary = text(&operation["summary"]);
            page += &format!("\n## `{method} {path}`\n\n{summary}.\n");

            let rows = field_rows(api, operation);
            if !rows.is_empty() {
                page += "\n| Field | Type | Description |\n|---|---|---|\n";
                page += &rows;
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
        let is_required = body["required"]
            .as_array()
            .is_some_and(|names| names.contains(&name.into()));
        let required = if is_required { ", required" } else { "" };

        let schema = resolve_ref(api, schema).unwrap_or(schema);
        let kind = match schema["enum"].as_array() {
            Some(values) => Vec::from_iter(values.iter().map(text)).join(", "),
            None => text(&schema["type"]).to_owned(),
        };
        let description = text(&schema["description"]);
        rows += &format!("| `{name}` | {kind}{required} | {description} |\n");
    }
    rows
}

/// Returns the target of a schema's `$ref`, if it has one.
fn resolve_ref<'a>(api: &'a Value, schema: &Value) -> Option<&'a Value> {
    let pointer = text(&schema["$ref"]).strip_prefix('#')?;
    api.pointer(pointer)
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
