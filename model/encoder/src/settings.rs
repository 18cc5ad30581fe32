//! Reads settings from a checkpoint's JSON files. A getter takes a key's alternative spellings.

use coel_weights::input::json;
use serde::de::DeserializeOwned;
use serde_json::{Map, Value};

/// The largest size or length of an embedding model, as for language models.
pub(crate) const SIZE_MAX: usize = 1 << 24;

/// A JSON object. Nested keys are separated by `/`.
pub(crate) struct Settings {
    /// The name in messages.
    pub name: &'static str,
    pub values: Value,
}

impl Settings {
    /// A missing file has no keys.
    pub fn parse(name: &'static str, bytes: Option<&[u8]>) -> Result<Self, String> {
        let values = bytes.map_or(Ok(Map::new()), json::parse);
        Ok(Self { name, values: values.map_err(|error| format!("{name}: {error}"))?.into() })
    }

    pub fn find<'k>(&self, keys: &[&'k str]) -> Option<(&'k str, &Value)> {
        keys.iter().find_map(|key| Some((*key, self.values.pointer(&format!("/{key}")).filter(|it| !it.is_null())?)))
    }

    pub fn get<T: DeserializeOwned>(&self, keys: &[&str]) -> Result<T, String> {
        let (key, value) = self.find(keys).ok_or_else(|| format!("{} lacks {}", self.name, keys.join(" or ")))?;
        T::deserialize(value).map_err(|error| format!("{key} in {}: {error}", self.name))
    }

    pub fn or<T: DeserializeOwned>(&self, keys: &[&str], default: T) -> Result<T, String> {
        self.find(keys).map_or(Ok(default), |_| self.get(keys))
    }

    pub fn size(&self, keys: &[&str]) -> Result<usize, String> {
        Some(self.get(keys)?).filter(|size| *size <= SIZE_MAX).ok_or_else(|| self.unsupported(keys))
    }

    /// Fails if a key of the object `supported` is set to another value.
    pub fn require(&self, supported: Value) -> Result<(), String> {
        for (key, wanted) in supported.as_object().into_iter().flatten() {
            let is_equal = |found: &Value| found == wanted || (found.is_number() && found.as_f64() == wanted.as_f64());
            if self.find(&[key]).is_some_and(|(_, found)| !is_equal(found)) {
                return Err(self.unsupported(&[key]));
            }
        }
        Ok(())
    }

    pub fn unsupported(&self, keys: &[&str]) -> String {
        let (key, value) = self.find(keys).unwrap_or((keys[0], &Value::Null));
        format!("{key} in {} is {value}, which coel does not support", self.name)
    }
}
