//! The wire format of values: MessagePack, in which every extension type means "unknown".

use rmpv::Value as Packed;

use super::messages::DynamicValue;
use crate::diagnostic::{Diagnostic, Result};
use crate::value::Value;

/// Limit on nesting, which protects the stack. No schema nests more than a few levels.
const DEPTH_MAX: usize = 64;

/// Decodes a value from Terraform. An absent one is null.
pub(crate) fn decode(value: Option<DynamicValue>) -> Result<Value> {
    let DynamicValue { msgpack, json } = value.unwrap_or_default();
    if !msgpack.is_empty() {
        let packed = rmpv::decode::read_value_with_max_depth(&mut msgpack.as_slice(), DEPTH_MAX);
        return unpack(packed.map_err(malformed)?);
    }
    if json.is_empty() { Ok(Value::Null) } else { decode_json(&json) }
}

/// Decodes a value in the format of the state file.
pub(crate) fn decode_json(json: &[u8]) -> Result<Value> {
    serde_json::from_slice(json).map(from_json).map_err(malformed)
}

/// Encodes a value for Terraform.
pub(crate) fn encode(value: &Value) -> Option<DynamicValue> {
    let mut msgpack = Vec::new();
    rmpv::encode::write_value(&mut msgpack, &pack(value)).ok()?;
    Some(DynamicValue { msgpack, json: Vec::new() })
}

fn malformed(cause: impl std::fmt::Display) -> Diagnostic {
    Diagnostic::error("Malformed value", format!("could not decode a value: {cause}"))
}

fn text(packed: Packed) -> Result<String> {
    String::try_from(packed).map_err(|_| malformed("expected text"))
}

fn unpack(packed: Packed) -> Result<Value> {
    Ok(match packed {
        Packed::Nil => Value::Null,
        Packed::Ext(..) => Value::Unknown,
        Packed::Boolean(flag) => Value::Bool(flag),
        Packed::Integer(_) | Packed::F32(_) | Packed::F64(_) => {
            number(packed.as_u64(), packed.as_f64())
        }
        Packed::String(_) | Packed::Binary(_) => Value::String(text(packed)?),
        Packed::Array(items) => Value::List(items.into_iter().map(unpack).collect::<Result<_>>()?),
        Packed::Map(entries) => {
            let entries = entries.into_iter().map(|(key, value)| Ok((text(key)?, unpack(value)?)));
            Value::Map(entries.collect::<Result<_>>()?)
        }
    })
}

fn from_json(json: serde_json::Value) -> Value {
    use serde_json::Value as Json;
    match json {
        Json::Null => Value::Null,
        Json::Bool(flag) => Value::Bool(flag),
        Json::Number(it) => number(it.as_u64(), it.as_f64()),
        Json::String(text) => Value::String(text),
        Json::Array(items) => Value::List(items.into_iter().map(from_json).collect()),
        Json::Object(entries) => {
            Value::Map(entries.into_iter().map(|(key, value)| (key, from_json(value))).collect())
        }
    }
}

fn number(whole: Option<u64>, any: Option<f64>) -> Value {
    whole.map_or(Value::Float(any.unwrap_or_default()), Value::Integer)
}

fn pack(value: &Value) -> Packed {
    match value {
        Value::Null => Packed::Nil,
        Value::Unknown => Packed::Ext(0, vec![0]),
        Value::Bool(flag) => Packed::from(*flag),
        Value::Integer(number) => Packed::from(*number),
        Value::Float(number) => Packed::from(*number),
        Value::String(text) => Packed::from(text.as_str()),
        Value::List(items) => Packed::Array(items.iter().map(pack).collect()),
        Value::Map(entries) => {
            Packed::Map(entries.iter().map(|(key, it)| (key.as_str().into(), pack(it))).collect())
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::value::object;

    fn from_bytes(msgpack: &[u8]) -> Result<Value> {
        decode(Some(DynamicValue { msgpack: msgpack.to_vec(), json: Vec::new() }))
    }

    #[test]
    fn values_round_trip() {
        let list = vec![Value::Null, Value::Unknown, "\"${x}\"\n".into(), Value::Float(-0.5)];
        let value = object! { list: list, largest: u64::MAX, nested: object! { flag: true } };
        assert_eq!(decode(encode(&value)).unwrap(), value);
        assert_eq!(encode(&Value::Unknown).unwrap().msgpack, [0xd4, 0, 0]);
    }

    #[test]
    fn refined_unknowns_are_unknown() {
        // Extension 12 with the refinement "not null".
        assert_eq!(from_bytes(&[0xc7, 3, 12, 0x81, 1, 0xc2]).unwrap(), Value::Unknown);
    }

    #[test]
    fn malformed_input_is_an_error() {
        for bytes in [&[0x81, 1, 1][..], &[0xa5, b'a'], &[0xa1, 0xff], &[0x91; 10_000]] {
            assert!(from_bytes(bytes).is_err(), "{bytes:?}");
        }
        assert!(decode_json(b"{").is_err());
    }
}
