//! Chooses serde attributes for the API's messages. See `proto/src/json.rs` for the resulting JSON.
//!
//! Attributes are derived from each field's type and name, so only exceptions need to be listed
//! here.

use heck::{ToSnakeCase, ToUpperCamelCase};
use prost_types::field_descriptor_proto::Type;
use prost_types::{DescriptorProto, EnumDescriptorProto, FieldDescriptorProto, FileDescriptorSet};
use tonic_prost_build::Builder;

const PUBLIC_PACKAGE: &str = "trimtab.v1";

/// Packages that serialize to JSON, and their Rust modules.
pub(super) const PACKAGES: [(&str, &str); 2] = [
    (PUBLIC_PACKAGE, "crate::v1"),
    ("trimtab.screens.v1alpha1", "crate::screens::v1alpha1"),
];

const NULL_IF_EMPTY: &str = r#"serialize_with = "crate::json::null_if_empty""#;

/// Fields whose serde attributes override the defaults.
const EXCEPTIONS: &[(&str, &str)] = &[
    // These fields use 0 or an empty string to mean "none".
    ("ConnectedClient.role", NULL_IF_EMPTY),
    ("MassExpiry.via_replica", NULL_IF_EMPTY),
    ("MassExpiry.zone", NULL_IF_EMPTY),
    ("RouteChange.restored_revision", NULL_IF_EMPTY),
    ("RouteChange.subject", NULL_IF_EMPTY),
    ("RoutePolicy.subset_size", NULL_IF_EMPTY),
    ("StatusResponse.leader_id", NULL_IF_EMPTY),
    ("ThirdPartyCaller.nack_message", NULL_IF_EMPTY),
    ("View.canary", NULL_IF_EMPTY),
    // Flattened because the outer message only adds a few fields to the inner one.
    ("AddReplicaResponse.members", "flatten"),
    ("GetRouteResponse.route", "flatten"),
    ("InstanceDetail.instance", "flatten"),
    ("PromoteReplicaResponse.members", "flatten"),
    ("ReadmitReplicaResponse.members", "flatten"),
    ("RemoveReplicaResponse.members", "flatten"),
    // Match the fields of `trimtab_client::policy::Policy`.
    (
        "OutlierPolicy.disabled",
        r#"rename = "enabled", serialize_with = "crate::json::negated""#,
    ),
    (
        "RoutePolicy.slow_start",
        r#"rename = "slow_start_ms", serialize_with = "crate::json::milliseconds_or_zero""#,
    ),
    // These checksums only apply to the protobuf encoding.
    ("GetRouteResponse.policy_checksum", "skip"),
    ("GetRouteResponse.rules_checksum", "skip"),
    // Always empty in a decoded view.
    ("View.shared_metadata", "skip"),
];

/// Enums that serialize in kebab case to match their CLI flag values.
pub(super) const KEBAB_CASE: &[&str] = &["Balancing"];

/// Messages and enums that are also read from JSON: HTTP request bodies and the rule test vectors.
const DESERIALIZABLE: &[&str] = &[
    "IfHeld",
    "IfNoData",
    "IgnoreRule",
    "NamedValue",
    "RolloutPlan",
    "Rule",
    "SignalThreshold",
];

/// Adds serde derives and attributes to every type in [`PACKAGES`].
pub(super) fn derive(mut builder: Builder, descriptors: &FileDescriptorSet) -> Builder {
    for (package, _) in PACKAGES {
        builder = builder.type_attribute(format!(".{package}"), "#[derive(serde::Serialize)]");
    }
    for name in DESERIALIZABLE {
        let derive = "#[derive(serde::Deserialize)] #[serde(deny_unknown_fields)]";
        builder = builder.type_attribute(format!(".{PUBLIC_PACKAGE}.{name}"), derive);
    }
    for name in ["IgnoreRule", "RolloutPlan"] {
        builder = builder.type_attribute(format!(".{PUBLIC_PACKAGE}.{name}"), "#[serde(default)]");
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
        for Attribute { name, arguments } in attributes.types {
            builder = builder.type_attribute(path(&name), format!("#[serde({arguments})]"));
        }
        for Attribute { name, arguments } in attributes.fields {
            if !arguments.is_empty() {
                builder = builder.field_attribute(path(&name), format!("#[serde({arguments})]"));
            }
            fields.push(name);
        }
    }

    for (field, _) in EXCEPTIONS {
        let exists = fields.iter().any(|name| name == field);
        assert!(exists, "EXCEPTIONS lists unknown field {field}");
    }
    builder
}

/// The serde attributes for one package.
#[derive(Default)]
struct Attributes {
    types: Vec<Attribute>,
    fields: Vec<Attribute>,
}

#[derive(PartialEq)]
struct Attribute {
    /// The type or field's name, relative to its package.
    name: String,
    /// The contents of `#[serde(...)]`, which may be empty.
    arguments: String,
}

impl Attribute {
    fn new(name: &str, arguments: &str) -> Self {
        Self {
            name: name.to_owned(),
            arguments: arguments.to_owned(),
        }
    }
}

impl Attributes {
    /// Adds the types declared in a file or message. `scope` is empty for a file, or `"Message."`
    /// for a message.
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
                    let case = Attribute::new(&path, r#"rename_all = "snake_case""#);
                    if !self.types.contains(&case) {
                        self.types.push(case);
                    }
                    format!("{path}.{}", field.name())
                }
                None => format!("{name}.{}", field.name()),
            };
            if DESERIALIZABLE.contains(&name) {
                self.fields
                    .push(Attribute::new(&path, &deserialize_attribute(field)));
            }
            self.fields
                .push(Attribute::new(&path, &attribute(&path, field)));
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
        self.types.push(Attribute::new(name, case));

        // Unknown numbers decode as the first value, so that value must be a placeholder.
        let first = enumeration.value[0].name();
        assert!(
            first.ends_with("_UNSPECIFIED"),
            "the first value of {name} must end in _UNSPECIFIED, found {first}"
        );

        let mut unknown = r#"rename = "unknown""#.to_owned();
        if DESERIALIZABLE.contains(&name) {
            unknown += ", skip_deserializing";
        }
        self.fields
            .push(Attribute::new(&format!("{name}.{first}"), &unknown));
    }
}

/// Returns the `#[serde(...)]` arguments for the field at `path` (`Message.field`), which may be
/// empty.
pub(super) fn attribute(path: &str, field: &FieldDescriptorProto) -> String {
    match EXCEPTIONS.iter().find(|(field, _)| *field == path) {
        Some((_, attribute)) => (*attribute).to_owned(),
        None => default_attribute(field),
    }
}

/// Returns the serde arguments implied by a field's type and name, which may be empty.
fn default_attribute(field: &FieldDescriptorProto) -> String {
    let serialize_with = |function: &str| format!(r#"serialize_with = "crate::json::{function}""#);
    let name = field.name();
    let last_word = name.rsplit('_').next().unwrap_or(name);

    match (field.r#type(), field.type_name(), last_word) {
        (Type::Enum, enumeration, _) => {
            serialize_with(&format!("name::<{}, _, _>", rust_path(enumeration)))
        }
        (_, ".google.protobuf.Duration", _) => {
            format!(
                r#"rename = "{name}_ms", {}"#,
                serialize_with("milliseconds")
            )
        }
        (_, ".google.protobuf.Timestamp", _) => serialize_with("timestamp"),
        (_, ".trimtab.v1.GroupWeight", _) => serialize_with("weights"),
        (Type::Uint64, _, "at") => serialize_with("unix_seconds"),
        (Type::String, _, "identity") => NULL_IF_EMPTY.to_owned(),
        (Type::Fixed64, ..) => serialize_with("hexadecimal"),
        (Type::Bytes, ..) => serialize_with("bytes"),
        _ => String::new(),
    }
}

/// Returns the deserialization counterpart of [`default_attribute`], which may be empty.
fn deserialize_attribute(field: &FieldDescriptorProto) -> String {
    let deserialize_with =
        |function: &str| format!(r#"deserialize_with = "crate::json::{function}""#);
    match (field.r#type(), field.type_name()) {
        (Type::Enum, enumeration) => {
            deserialize_with(&format!("from_name::<{}, _>", rust_path(enumeration)))
        }
        (_, ".google.protobuf.Duration") => deserialize_with("from_milliseconds"),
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
        .expect("type should be in one of PACKAGES");

    let mut parts: Vec<&str> = name.split('.').collect();
    let name = parts.pop().unwrap_or_default().to_upper_camel_case();
    let modules = parts.iter().map(|outer| outer.to_snake_case() + "::");
    format!("{module}::{}{name}", modules.collect::<String>())
}
