//! Wire format for routing rules.

use super::{DecodeError, Field, Message, Wire, message, oneof, required_message, unknown};
use crate::model::rule::{Condition, Rule, Rules, ValueMatch};

message!(Rule {
    1 condition: Option<Wire<Condition>> = [message, optional],
    2 group: String = [string],
    3 fallback: bool = [bool],
});

oneof!(ValueMatch {
    1 Exact: String = [string],
    2 Prefix: String = [string],
    ;
    3 Present,
});

/// Wire form of [`Condition`]. Exactly one of `header`, `cookie` and `path_prefix` is set.
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct ConditionFields {
    #[prost(string, optional, tag = 1)]
    header: Option<String>,
    #[prost(string, optional, tag = 2)]
    cookie: Option<String>,
    #[prost(string, optional, tag = 3)]
    path_prefix: Option<String>,
    #[prost(message, optional, tag = 4)]
    value: Option<Wire<ValueMatch>>,
}

impl Message for Condition {
    type Wire = ConditionFields;
}

impl Field<ConditionFields> for Condition {
    fn to_wire(&self) -> ConditionFields {
        let mut wire = ConditionFields::default();
        match self {
            Self::Header(name, value) => {
                wire.header = Some(name.clone());
                wire.value = value.to_wire();
            }
            Self::Cookie(name, value) => {
                wire.cookie = Some(name.clone());
                wire.value = value.to_wire();
            }
            Self::PathPrefix(prefix) => wire.path_prefix = Some(prefix.clone()),
        }
        wire
    }

    fn from_wire(wire: ConditionFields) -> Result<Self, DecodeError> {
        match (wire.header, wire.cookie, wire.path_prefix) {
            (Some(name), ..) => Ok(Self::Header(name, Field::from_wire(wire.value)?)),
            (_, Some(name), _) => Ok(Self::Cookie(name, Field::from_wire(wire.value)?)),
            (.., Some(prefix)) => Ok(Self::PathPrefix(prefix)),
            _ => Err(unknown("Condition")),
        }
    }
}

required_message!(Condition);

impl Field<Vec<Wire<Rule>>> for Rules {
    fn to_wire(&self) -> Vec<Wire<Rule>> {
        self.iter().map(Field::to_wire).collect()
    }

    fn from_wire(wire: Vec<Wire<Rule>>) -> Result<Self, DecodeError> {
        Ok(Self::new(Field::from_wire(wire)?)?)
    }
}

/// Wraps [`Rules`] in a message, to distinguish an empty list from an absent one.
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct RulesFields {
    #[prost(message, repeated, tag = 1)]
    rules: Vec<Wire<Rule>>,
}

impl Message for Rules {
    type Wire = RulesFields;
}

impl Field<RulesFields> for Rules {
    fn to_wire(&self) -> RulesFields {
        RulesFields {
            rules: Field::to_wire(self),
        }
    }

    fn from_wire(wire: RulesFields) -> Result<Self, DecodeError> {
        Field::from_wire(wire.rules)
    }
}
