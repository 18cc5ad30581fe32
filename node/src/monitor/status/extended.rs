//! Adds fields to the JSON of a released struct without changing the struct.

use std::ops::Deref;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Deserializer, Serialize, Serializer, de, ser};
use serde_json::Value;

/// One JSON object with the fields of both `base` and `extra`.
///
/// Unlike `#[serde(flatten)]`, it also merges nested objects, and supports maps with integer keys.
#[derive(Debug, Clone, PartialEq)]
#[non_exhaustive]
pub struct Extended<B, E> {
    /// The released fields.
    pub base: B,
    /// The fields added since.
    pub extra: E,
}

impl<B, E> Deref for Extended<B, E> {
    type Target = B;

    fn deref(&self) -> &B {
        &self.base
    }
}

impl<B: Serialize, E: Serialize> Serialize for Extended<B, E> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut merged = serde_json::to_value(&self.base).map_err(ser::Error::custom)?;
        merge(&mut merged, serde_json::to_value(&self.extra).map_err(ser::Error::custom)?);
        merged.serialize(serializer)
    }
}

impl<'de, B: DeserializeOwned, E: DeserializeOwned> Deserialize<'de> for Extended<B, E> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let merged = Value::deserialize(deserializer)?;
        let base = B::deserialize(&merged).map_err(de::Error::custom)?;
        Ok(Self { base, extra: E::deserialize(&merged).map_err(de::Error::custom)? })
    }
}

fn merge(into: &mut Value, extra: Value) {
    match (into, extra) {
        (Value::Object(into), Value::Object(extra)) => {
            extra.into_iter().for_each(|(key, value)| merge(into.entry(key).or_insert(Value::Null), value));
        }
        (into, extra) => *into = extra,
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use serde_json::json;

    use super::*;

    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct Own<T> {
        own: T,
    }

    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct Old {
        by_node: BTreeMap<u64, u8>,
    }

    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct New {
        tokens: u8,
    }

    #[test]
    fn nested_objects_are_merged_and_read_back() {
        let base = Own { own: Old { by_node: [(7, 1)].into() } };
        let document = Extended { base, extra: Own { own: New { tokens: 2 } } };
        let text = serde_json::to_string(&document).unwrap();
        assert_eq!(text, json!({"own": {"by_node": {"7": 1}, "tokens": 2}}).to_string());
        assert_eq!(document, serde_json::from_str::<Extended<Own<Old>, Own<New>>>(&text).unwrap());
    }
}
