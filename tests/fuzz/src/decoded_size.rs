//! Fuzzes the size check that counts a request's fields before decoding it.

use prost::Message as _;
use prost_types::value::Kind;
use prost_types::{ListValue, Value};
use trimtab_server::net::admission::decoded_size::{Shape, check};

use crate::Target;

/// Checks that an accepted message has no more nested values than the limit allows.
pub const TARGET: Target = Target {
    name: "decoded_size",
    run,
    seeds: || vec![list([list([]), list([list([])])]).encode_to_vec()],
};

/// Large enough for short inputs to hit the 8 MiB limit.
const FIELD_BYTES: usize = 1 << 20;
const FIELDS_MAX: usize = 8;

/// `google.protobuf.Value`, which xDS clients send.
static VALUE: Shape = Shape {
    field_bytes: FIELD_BYTES,
    nested: &[(6, &LIST)],
};
static LIST: Shape = Shape {
    field_bytes: FIELD_BYTES,
    nested: &[(1, &VALUE)],
};

fn run(input: &[u8]) -> Option<()> {
    check(input, &VALUE).ok()?;
    let value = Value::decode(input).ok()?;
    assert!(nested_values(&value) <= FIELDS_MAX);
    Some(())
}

fn nested_values(value: &Value) -> usize {
    let Some(Kind::ListValue(list)) = &value.kind else {
        return 0;
    };
    list.values.len() + list.values.iter().map(nested_values).sum::<usize>()
}

fn list(values: impl Into<Vec<Value>>) -> Value {
    let values = values.into();
    Kind::ListValue(ListValue { values }).into()
}
