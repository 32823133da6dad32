//! Human-readable names for enum values, such as `rolled-back`.

use std::fmt;

use crate::v1;

macro_rules! display {
    ($($enumeration:ident),*) => {$(
        impl fmt::Display for v1::$enumeration {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.pad(&to_kebab_case(self.as_str_name(), Self::Unspecified.as_str_name()))
            }
        }
    )*};
}

display!(ChangeKind, GroupState, InstanceStatus, ReplicaRole);

/// Converts a protobuf enum value's name to kebab case, dropping the prefix it shares with
/// `unspecified`, the name of the zero value.
fn to_kebab_case(value: &str, unspecified: &str) -> String {
    if value == unspecified {
        return "unknown".to_owned();
    }

    let prefix = unspecified.trim_end_matches("UNSPECIFIED");
    let name = value.strip_prefix(prefix).unwrap_or(value);
    name.to_ascii_lowercase().replace('_', "-")
}
