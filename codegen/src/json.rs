//! Selects the serde attributes of the messages of the API. `proto/src/json.rs` describes the
//! resulting JSON.
//!
//! The attributes follow from the type and the name of a field. So a new field needs no entry
//! here, unless it is an exception.

use heck::{ToSnakeCase, ToUpperCamelCase};
use prost_types::field_descriptor_proto::Type;
use prost_types::{DescriptorProto, EnumDescriptorProto, FieldDescriptorProto, FileDescriptorSet};
use tonic_prost_build::Builder;

const PUBLIC: &str = "trimtab.v1";

/// The packages that have a JSON form, each with its Rust module.
pub(super) const PACKAGES: [(&str, &str); 2] = [
    (PUBLIC, "crate::v1"),
    ("trimtab.screens.v1alpha1", "crate::screens::v1alpha1"),
];

const NULL_IF_EMPTY: &str = r#"serialize_with = "crate::json::null_if_empty""#;

/// Fields that do not follow the rules, with their serde attributes.
const EXCEPTIONS: &[(&str, &str)] = &[
    // 0 or the empty string means "none".
    ("ConnectedClient.role", NULL_IF_EMPTY),
    ("InstanceDetail.capacity_override", NULL_IF_EMPTY),
    ("MassExpiry.via_replica", NULL_IF_EMPTY),
    ("MassExpiry.zone", NULL_IF_EMPTY),
    ("RouteChange.restored_revision", NULL_IF_EMPTY),
    ("RouteChange.subject", NULL_IF_EMPTY),
    ("RoutePolicy.subset_size", NULL_IF_EMPTY),
    ("StatusResponse.leader_id", NULL_IF_EMPTY),
    ("ThirdPartyCaller.nack_message", NULL_IF_EMPTY),
    ("View.canary", NULL_IF_EMPTY),
    // The outer message only adds some fields to the inner one.
    ("AddReplicaResponse.members", "flatten"),
    ("GetRouteResponse.route", "flatten"),
    ("InstanceDetail.instance", "flatten"),
    ("PromoteReplicaResponse.members", "flatten"),
    ("ReadmitReplicaResponse.members", "flatten"),
    ("RemoveReplicaResponse.members", "flatten"),
    // A policy has the same JSON as `trimtab_client::policy::Policy`.
    (
        "OutlierPolicy.disabled",
        r#"rename = "enabled", serialize_with = "crate::json::negated""#,
    ),
    (
        "RoutePolicy.slow_start",
        r#"rename = "slow_start_ms", serialize_with = "crate::json::milliseconds_or_zero""#,
    ),
    // These only make sense for the protobuf encoding.
    ("GetRouteResponse.policy_checksum", "skip"),
    ("GetRouteResponse.rules_checksum", "skip"),
    // It is empty in a decoded view.
    ("View.shared_metadata", "skip"),
];

/// Enums whose values are written with hyphens, as the flags of the command line take them.
pub(super) const KEBAB_CASE: &[&str] = &["Balancing"];

/// Messages and enums that the HTTP API also reads, in the same JSON.
const DESERIALIZABLE: &[&str] = &[
    "CounterDirection",
    "CounterRule",
    "IfHeld",
    "IfNoData",
    "IgnoreRule",
    "NamedValue",
    "RolloutPlan",
    "Rule",
    "SignalThreshold",
];

/// Makes all types of the [`PACKAGES`] derive `Serialize`.
pub(super) fn derive(mut builder: Builder, descriptors: &FileDescriptorSet) -> Builder {
    for (package, _) in PACKAGES {
        builder = builder.type_attribute(format!(".{package}"), "#[derive(serde::Serialize)]");
    }
    for name in DESERIALIZABLE {
        let derive = "#[derive(serde::Deserialize)] #[serde(deny_unknown_fields)]";
        builder = builder.type_attribute(format!(".{PUBLIC}.{name}"), derive);
    }
    for name in ["IgnoreRule", "RolloutPlan"] {
        builder = builder.type_attribute(format!(".{PUBLIC}.{name}"), "#[serde(default)]");
    }

    let mut fields = Vec::new();
    for (package, _) in PACKAGES {
        let mut attributes = Attributes::default();
        for file in descriptors
            .file
            .iter()
            .filter(|file| file.package() == package)
        {
            attributes.add_scope("", &file.message_type, &file.enum_type);
        }

        let path = |name: &str| format!(".{package}.{name}");
        for (name, attribute) in attributes.types {
            builder = builder.type_attribute(path(&name), format!("#[serde({attribute})]"));
        }
        for (name, attribute) in attributes.fields {
            if !attribute.is_empty() {
                builder = builder.field_attribute(path(&name), format!("#[serde({attribute})]"));
            }
            fields.push(name);
        }
    }

    for (field, _) in EXCEPTIONS {
        let exists = fields.iter().any(|name| name == field);
        assert!(exists, "EXCEPTIONS has {field}, which is not in the API");
    }
    builder
}

/// Names within the package, each with the content of its `#[serde()]`.
#[derive(Default)]
struct Attributes {
    types: Vec<(String, String)>,
    fields: Vec<(String, String)>,
}

impl Attributes {
    /// Adds the types of a file or a message. `scope` is empty, or a message's name and a dot.
    fn add_scope(
        &mut self,
        scope: &str,
        messages: &[DescriptorProto],
        enums: &[EnumDescriptorProto],
    ) {
        for message in messages {
            self.add_message(&format!("{scope}{}", message.name()), message);
        }
        for enumeration in enums {
            self.add_enum(&format!("{scope}{}", enumeration.name()), enumeration);
        }
    }

    fn add_message(&mut self, name: &str, message: &DescriptorProto) {
        for field in &message.field {
            let path = match field.oneof_index.filter(|_| !field.proto3_optional()) {
                Some(index) => {
                    let oneof = message.oneof_decl[index as usize].name();
                    let path = format!("{name}.{oneof}");
                    let case = (path.clone(), r#"rename_all = "snake_case""#.to_owned());
                    if !self.types.contains(&case) {
                        self.types.push(case);
                    }
                    format!("{path}.{}", field.name())
                }
                None => format!("{name}.{}", field.name()),
            };
            if DESERIALIZABLE.contains(&name) {
                self.fields
                    .push((path.clone(), deserialize_attribute(field)));
            }
            let attribute = attribute(&path, field);
            self.fields.push((path, attribute));
        }
        let scope = format!("{name}.");
        self.add_scope(&scope, &message.nested_type, &message.enum_type);
    }

    fn add_enum(&mut self, name: &str, enumeration: &EnumDescriptorProto) {
        let case = if KEBAB_CASE.contains(&name) {
            r#"rename_all = "kebab-case""#
        } else {
            r#"rename_all = "snake_case""#
        };
        self.types.push((name.to_owned(), case.to_owned()));
        // An unknown number becomes the first value. That value must not have a meaning.
        let first = enumeration.value[0].name();
        assert!(
            first.ends_with("_UNSPECIFIED"),
            "{name} starts with {first}, not with an _UNSPECIFIED value"
        );
        let mut unknown = r#"rename = "unknown""#.to_owned();
        if DESERIALIZABLE.contains(&name) {
            unknown += ", skip_deserializing";
        }
        self.fields.push((format!("{name}.{first}"), unknown));
    }
}

/// The content of the `#[serde()]` of a field, whose `path` is `Message.field`. May be empty.
pub(super) fn attribute(path: &str, field: &FieldDescriptorProto) -> String {
    match EXCEPTIONS.iter().find(|(field, _)| *field == path) {
        Some((_, attribute)) => (*attribute).to_owned(),
        None => default_attribute(field),
    }
}

/// The attribute of a field that is no exception. Empty if it needs none.
fn default_attribute(field: &FieldDescriptorProto) -> String {
    let with = |function: &str| format!(r#"serialize_with = "crate::json::{function}""#);
    let name = field.name();
    let last_word = name.rsplit('_').next().unwrap_or(name);
    match (field.r#type(), field.type_name(), last_word) {
        (Type::Enum, enumeration, _) => with(&format!("name::<{}, _, _>", rust_path(enumeration))),
        (_, ".google.protobuf.Duration", _) => {
            format!(r#"rename = "{name}_ms", {}"#, with("milliseconds"))
        }
        (_, ".google.protobuf.Timestamp", _) => with("timestamp"),
        (_, ".trimtab.v1.GroupWeight", _) => with("weights"),
        (Type::Uint64, _, "at") => with("unix_seconds"),
        (Type::String, _, "identity") => NULL_IF_EMPTY.to_owned(),
        (Type::Fixed64, ..) => with("hexadecimal"),
        (Type::Bytes, ..) => with("bytes"),
        _ => String::new(),
    }
}

/// The attribute that reads what [`default_attribute`] writes. Empty if the field needs none.
fn deserialize_attribute(field: &FieldDescriptorProto) -> String {
    let with = |function: &str| format!(r#"deserialize_with = "crate::json::{function}""#);
    match (field.r#type(), field.type_name()) {
        (Type::Enum, enumeration) => with(&format!("from_name::<{}, _>", rust_path(enumeration))),
        (_, ".google.protobuf.Duration") => with("from_milliseconds"),
        _ => String::new(),
    }
}

/// Converts `.trimtab.v1.Outer.Inner` to `crate::v1::outer::Inner`.
fn rust_path(type_name: &str) -> String {
    let (name, module) = PACKAGES
        .iter()
        .find_map(|(package, module)| {
            Some((type_name.strip_prefix(&format!(".{package}."))?, module))
        })
        .expect("a type of the API");

    let mut parts: Vec<&str> = name.split('.').collect();
    let name = parts.pop().unwrap_or_default().to_upper_camel_case();
    let modules = parts.iter().map(|outer| outer.to_snake_case() + "::");
    format!("{module}::{}{name}", modules.collect::<String>())
}
