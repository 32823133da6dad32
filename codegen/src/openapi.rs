//! Generates `openapi.json` from the operations in `openapi.toml` and the protobuf messages, whose
//! comments become schema descriptions.

use std::collections::{BTreeMap, HashMap};

use heck::ToShoutySnakeCase as _;
use prost_types::field_descriptor_proto::{Label, Type};
use prost_types::{
    DescriptorProto, EnumDescriptorProto, FieldDescriptorProto, FileDescriptorProto,
};
use serde_json::{Map, Value, json};

use crate::json;
use crate::protos::TRIMTAB_PROTOS;

const SCHEMA_REF_PREFIX: &str = "#/components/schemas/";

// Field numbers from `descriptor.proto`. A descriptor path identifies a declaration by alternating
// these numbers with indexes into the corresponding repeated fields.
const MESSAGE_TYPE_TAG: i32 = 4;
const ENUM_TYPE_TAG: i32 = 5;
const FIELD_TAG: i32 = 2;
const ONEOF_DECL_TAG: i32 = 8;

/// A `.proto` file's leading comments, keyed by descriptor path.
struct Comments(HashMap<Vec<i32>, String>);

/// A field whose `inner` message is serialized as part of the `outer` message.
struct FlattenedField {
    outer: String,
    inner: String,
}

pub(crate) fn generate() -> Value {
    let source = crate::read("server/src/api/http/openapi.toml");
    let source: Value = toml::from_str(&source).expect("failed to parse openapi.toml");

    let mut paths = json!({});
    for definition in source["operation"].as_array().expect("operations") {
        let route = definition["route"]
            .as_str()
            .expect("operation should have a route");
        let (method, path) = route
            .split_once(' ')
            .expect("route should be `METHOD PATH`");
        paths[path][method.to_lowercase()] = build_operation(path, definition, &source);
    }

    let mut all_schemas = message_schemas();
    all_schemas.extend(to_object(&source["schemas"]));
    let mut used_schemas = Map::new();
    add_referenced(&paths, &all_schemas, &mut used_schemas);

    json!({
        "openapi": "3.1.0",
        "info": source["info"],
        "paths": paths,
        "components": {"schemas": used_schemas},
    })
}

fn build_operation(path: &str, definition: &Value, common: &Value) -> Value {
    let content = |media_type: &str, schema: Value| json!({media_type: {"schema": schema}});
    let response = match definition["response"]
        .as_str()
        .expect("operation should have a response")
    {
        media_type if media_type.contains('/') => content(media_type, json!({})),
        message => content("application/json", schema_ref(message)),
    };
    let error = content("application/json", schema_ref("Error"));

    let mut operation = json!({
        "operationId": definition["id"],
        "summary": definition["summary"],
        "description": definition["description"].as_str().unwrap_or_default(),
        "parameters": build_parameters(path, definition, common),
        "responses": {
            "200": {"description": "Success", "content": response},
            "default": {"description": "Error", "content": error},
        },
    });

    if definition["body"].is_object() {
        let mut properties = to_object(&common["options"]);
        properties.extend(to_object(&definition["body"]));
        let schema = json!({
            "type": "object",
            "properties": properties,
            "required": definition["required"].as_array().cloned().unwrap_or_default(),
            "additionalProperties": false,
        });
        let content = content("application/json", schema);
        operation["requestBody"] = json!({"required": true, "content": content});
    }
    operation
}

/// Returns an operation's path parameters, followed by its query parameters.
fn build_parameters(path: &str, definition: &Value, common: &Value) -> Vec<Value> {
    let mut parameters = Vec::new();
    for (name, schema) in to_object(&common["path"]) {
        if path.contains(&format!("{{{name}}}")) {
            parameters
                .push(json!({"name": name, "in": "path", "required": true, "schema": schema}));
        }
    }
    for (name, schema) in to_object(&definition["query"]) {
        parameters.push(json!({"name": name, "in": "query", "schema": schema}));
    }
    parameters
}

/// Adds every schema that `value` references, directly or transitively, to `used_schemas`.
fn add_referenced(
    value: &Value,
    all_schemas: &Map<String, Value>,
    used_schemas: &mut Map<String, Value>,
) {
    match value {
        Value::String(text) => {
            if let Some(name) = text.strip_prefix(SCHEMA_REF_PREFIX)
                && used_schemas
                    .insert(name.to_owned(), all_schemas[name].clone())
                    .is_none()
            {
                add_referenced(&all_schemas[name], all_schemas, used_schemas);
            }
        }
        Value::Array(values) => values
            .iter()
            .for_each(|inner| add_referenced(inner, all_schemas, used_schemas)),
        Value::Object(fields) => fields
            .values()
            .for_each(|inner| add_referenced(inner, all_schemas, used_schemas)),
        _ => {}
    }
}

fn message_schemas() -> Map<String, Value> {
    let files = protox::compile(TRIMTAB_PROTOS, [crate::root().join("proto")])
        .expect("failed to compile .proto files");
    let public = files.file.iter().filter(|file| {
        json::PACKAGES
            .iter()
            .any(|(name, _)| file.package() == *name)
    });

    let mut schemas = Map::new();
    let mut flattened = Vec::new();
    for file in public {
        let comments = Comments::from_file(file);
        for (index, message) in (0..).zip(&file.message_type) {
            let schema = message_schema(message, &comments, index, &mut flattened);
            schemas.insert(message.name().to_owned(), schema);
        }
        for (index, enumeration) in (0..).zip(&file.enum_type) {
            let schema = comments.describe(&[ENUM_TYPE_TAG, index], enum_schema(enumeration));
            schemas.insert(enumeration.name().to_owned(), schema);
        }
    }

    for FlattenedField { outer, inner } in flattened {
        let mut properties = to_object(&schemas[&inner]["properties"]);
        properties.extend(to_object(&schemas[&outer]["properties"]));
        schemas[&outer]["required"] = json!(Vec::from_iter(properties.keys()));
        schemas[&outer]["properties"] = properties.into();
    }
    schemas
}

/// Returns a message's schema. Flattened fields are left out, and recorded in `flattened` to be
/// merged later.
fn message_schema(
    message: &DescriptorProto,
    comments: &Comments,
    index: i32,
    flattened: &mut Vec<FlattenedField>,
) -> Value {
    let mut properties = Map::new();
    let mut oneofs: BTreeMap<i32, Map<String, Value>> = BTreeMap::new();
    for (field_index, field) in (0..).zip(&message.field) {
        let attribute = json::attribute(&format!("{}.{}", message.name(), field.name()), field);
        match attribute.as_str() {
            "skip" => continue,
            "flatten" => {
                flattened.push(FlattenedField {
                    outer: message.name().to_owned(),
                    inner: type_name(field).to_owned(),
                });
                continue;
            }
            _ => {}
        }

        let name = renamed_to(&attribute).unwrap_or(field.name()).to_owned();
        let schema = field_schema(message, field, &attribute);
        let schema = comments.describe(&[MESSAGE_TYPE_TAG, index, FIELD_TAG, field_index], schema);
        match field.oneof_index.filter(|_| !field.proto3_optional()) {
            Some(oneof) => oneofs.entry(oneof).or_default().insert(name, schema),
            None => properties.insert(name, schema),
        };
    }

    for (oneof, fields) in oneofs {
        let schema = json!({"type": ["object", "null"], "properties": fields, "maxProperties": 1});
        let name = message.oneof_decl[oneof as usize].name().to_owned();
        properties.insert(
            name,
            comments.describe(&[MESSAGE_TYPE_TAG, index, ONEOF_DECL_TAG, oneof], schema),
        );
    }

    let required = Vec::from_iter(properties.keys());
    let schema = json!({"type": "object", "required": required, "properties": properties});
    comments.describe(&[MESSAGE_TYPE_TAG, index], schema)
}

/// Returns the new name if a serde attribute starts with `rename = "NAME"`.
fn renamed_to(attribute: &str) -> Option<&str> {
    attribute.strip_prefix("rename = \"")?.split('"').next()
}

/// Returns a field's schema, taking into account the serializer named in its serde `attribute`.
fn field_schema(message: &DescriptorProto, field: &FieldDescriptorProto, attribute: &str) -> Value {
    let uses = |function: &str| attribute.contains(&format!("::{function}"));
    let map_of = |values: Value| json!({"type": "object", "additionalProperties": values});

    // Protobuf represents a map as a nested entry message, whose second field is the value.
    let mut entries = message.nested_type.iter();
    if let Some(entry) = entries.find(|entry| entry.name() == type_name(field)) {
        return map_of(field_schema(entry, &entry.field[1], ""));
    }

    let schema = match field.r#type() {
        _ if uses("weights") => return map_of(json!({"type": "integer"})),
        _ if uses("timestamp") || uses("unix_seconds") => {
            json!({"type": "string", "format": "date-time"})
        }
        _ if uses("milliseconds") => json!({"type": "number"}),
        _ if uses("hexadecimal") => json!({"type": "string"}),
        Type::Enum | Type::Message => schema_ref(type_name(field)),
        Type::String => json!({"type": "string"}),
        Type::Bool => json!({"type": "boolean"}),
        Type::Double | Type::Float => json!({"type": "number"}),
        _ => json!({"type": "integer"}),
    };

    let is_optional =
        field.proto3_optional() || (field.r#type() == Type::Message && field.oneof_index.is_none());
    let is_nullable = (is_optional && !uses("milliseconds_or_zero"))
        || uses("null_if_empty")
        || uses("unix_seconds");
    if field.label() == Label::Repeated {
        json!({"type": "array", "items": schema})
    } else if is_nullable {
        json!({"anyOf": [schema, {"type": "null"}]})
    } else {
        schema
    }
}

fn enum_schema(enumeration: &EnumDescriptorProto) -> Value {
    let prefix = format!("{}_", enumeration.name().to_shouty_snake_case());
    let is_kebab_case = json::KEBAB_CASE.contains(&enumeration.name());
    let names = enumeration.value.iter().map(|value| {
        let name = value.name().trim_start_matches(&prefix).to_lowercase();
        let name = name.replace("unspecified", "unknown");
        if is_kebab_case {
            name.replace('_', "-")
        } else {
            name
        }
    });
    json!({"type": "string", "enum": names.collect::<Vec<_>>()})
}

fn type_name(field: &FieldDescriptorProto) -> &str {
    field.type_name().rsplit('.').next().unwrap_or_default()
}

fn schema_ref(name: &str) -> Value {
    json!({"$ref": format!("{SCHEMA_REF_PREFIX}{name}")})
}

fn to_object(value: &Value) -> Map<String, Value> {
    value.as_object().cloned().unwrap_or_default()
}

impl Comments {
    fn from_file(file: &FileDescriptorProto) -> Comments {
        let locations = file.source_code_info.iter().flat_map(|info| &info.location);
        let comments = locations.filter_map(|location| {
            let words = location.leading_comments.as_ref()?.split_whitespace();
            Some((location.path.clone(), words.collect::<Vec<_>>().join(" ")))
        });
        Comments(comments.collect())
    }

    fn describe(&self, path: &[i32], mut schema: Value) -> Value {
        if let Some(comment) = self.0.get(path) {
            schema["description"] = comment.as_str().into();
        }
        schema
    }
}
