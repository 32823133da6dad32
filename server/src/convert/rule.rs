//! Converts routing rules.

use trimtab_proto::v1::{self, named_value};
use trimtab_registry::name::GroupName;
use trimtab_registry::rejection::Invalid;
use trimtab_registry::rule::{Condition, Rule, Rules, ValueMatch};

pub(super) fn rules(rules: &Rules) -> Vec<v1::Rule> {
    rules.iter().map(rule).collect()
}

fn rule(rule: &Rule) -> v1::Rule {
    let condition = match &rule.condition {
        Condition::Header(name, value) => v1::rule::Condition::Header(to_named_value(name, value)),
        Condition::Cookie(name, value) => v1::rule::Condition::Cookie(to_named_value(name, value)),
        Condition::PathPrefix(prefix) => v1::rule::Condition::PathPrefix(prefix.clone()),
    };
    v1::Rule {
        condition: Some(condition),
        group: rule.group.to_string(),
        fallback: rule.fallback,
    }
}

fn to_named_value(name: &str, value: &ValueMatch) -> v1::NamedValue {
    v1::NamedValue {
        name: name.to_owned(),
        value: Some(match value {
            ValueMatch::Exact(value) => named_value::Value::Exact(value.clone()),
            ValueMatch::Prefix(prefix) => named_value::Value::Prefix(prefix.clone()),
            ValueMatch::Present => named_value::Value::Present(true),
        }),
    }
}

pub(super) fn parse(rules: Vec<v1::Rule>) -> Result<Rules, Invalid> {
    let rules = rules.into_iter().map(parse_rule);
    Rules::new(rules.collect::<Result<_, _>>()?)
}

fn parse_rule(wire: v1::Rule) -> Result<Rule, Invalid> {
    let condition = match wire.condition {
        Some(v1::rule::Condition::Header(header)) => {
            Condition::Header(header.name, parse_value("rules.header", header.value)?)
        }
        Some(v1::rule::Condition::Cookie(cookie)) => {
            Condition::Cookie(cookie.name, parse_value("rules.cookie", cookie.value)?)
        }
        Some(v1::rule::Condition::PathPrefix(prefix)) => Condition::PathPrefix(prefix),
        None => {
            let rule = "must be header, cookie or path_prefix";
            return Err(Invalid::new("rules.condition", "", rule));
        }
    };
    Ok(Rule {
        condition,
        group: GroupName::parse(&wire.group).map_err(|invalid| invalid.at("rules.group"))?,
        fallback: wire.fallback,
    })
}

fn parse_value(field: &str, wire: Option<named_value::Value>) -> Result<ValueMatch, Invalid> {
    match wire {
        Some(named_value::Value::Exact(value)) => Ok(ValueMatch::Exact(value)),
        Some(named_value::Value::Prefix(prefix)) => Ok(ValueMatch::Prefix(prefix)),
        Some(named_value::Value::Present(true)) => Ok(ValueMatch::Present),
        Some(named_value::Value::Present(false)) | None => {
            let rule = "must set exact, prefix or present = true";
            Err(Invalid::new(field, "", rule))
        }
    }
}
