//! The names of enum values in text for people, such as `rolled-back`.

use std::fmt;

use crate::v1;

macro_rules! display {
    ($($enumeration:ident),*) => {$(
        impl fmt::Display for v1::$enumeration {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.pad(&name(self.as_str_name(), Self::Unspecified.as_str_name()))
            }
        }
    )*};
}

display!(ChangeKind, GroupState, InstanceStatus, ReplicaRole);

/// Converts the name of a value in the `.proto` file. `unspecified` is the name of the value 0.
fn name(value: &str, unspecified: &str) -> String {
    if value == unspecified {
        return "unknown".to_owned();
    }

    let prefix = unspecified.trim_end_matches("UNSPECIFIED");
    let name = value.strip_prefix(prefix).unwrap_or(value);
    name.to_ascii_lowercase().replace('_', "-")
}
