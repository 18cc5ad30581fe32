//! Reads settings from a checkpoint's JSON files. A getter takes a key's alternative spellings.

use coel_weights::input::json;
use serde::de::DeserializeOwned;
use serde_json::{Map, Value};

/// The largest size or length of an embedding model, as for language models.
pub(crate) const SIZE_MAX: usize = 1 << 24;

/// A JSON file or a setting that cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum SettingsError {
    #[error("{file}: {cause}")]
    Malformed { file: &'static str, cause: serde_json::Error },
    #[error("{file} lacks {}", .spellings.join(" or "))]
    Missing { file: &'static str, spellings: Vec<String> },
    #[error("{key} in {file}: {cause}")]
    WrongType { file: &'static str, key: String, cause: serde_json::Error },
    #[error("{key} in {file} is {value}, which coel does not support")]
    Unsupported { file: &'static str, key: String, value: Box<Value> },
}

/// A JSON object. Nested keys are separated by `/`.
pub(crate) struct Settings {
    /// The name in messages.
    pub name: &'static str,
    pub values: Value,
}

impl Settings {
    /// A missing file has no keys.
    pub fn parse(name: &'static str, bytes: Option<&[u8]>) -> Result<Self, SettingsError> {
        let values = bytes.map_or(Ok(Map::new()), json::parse);
        let values = values.map_err(|cause| SettingsError::Malformed { file: name, cause })?;
        Ok(Self { name, values: values.into() })
    }

    /// The first of `keys` whose value is not null, and that value.
    pub fn find<'k>(&self, keys: &[&'k str]) -> Option<(&'k str, &Value)> {
        keys.iter().find_map(|key| {
            let value = self.values.pointer(&format!("/{key}"))?;
            (!value.is_null()).then_some((*key, value))
        })
    }

    pub fn get<T: DeserializeOwned>(&self, keys: &[&str]) -> Result<T, SettingsError> {
        let file = self.name;
        let Some((key, value)) = self.find(keys) else {
            return Err(SettingsError::Missing { file, spellings: keys.iter().copied().map(String::from).collect() });
        };
        T::deserialize(value).map_err(|cause| SettingsError::WrongType { file, key: key.into(), cause })
    }

    pub fn or<T: DeserializeOwned>(&self, keys: &[&str], default: T) -> Result<T, SettingsError> {
        if self.find(keys).is_some() { self.get(keys) } else { Ok(default) }
    }

    pub fn size(&self, keys: &[&str]) -> Result<usize, SettingsError> {
        let size: usize = self.get(keys)?;
        if size <= SIZE_MAX { Ok(size) } else { Err(self.unsupported(keys)) }
    }

    /// Fails if a key of the object `supported` is set to another value.
    pub fn require(&self, supported: Value) -> Result<(), SettingsError> {
        for (key, wanted) in supported.as_object().into_iter().flatten() {
            let is_equal = |found: &Value| found == wanted || (found.is_number() && found.as_f64() == wanted.as_f64());
            if self.find(&[key]).is_some_and(|(_, found)| !is_equal(found)) {
                return Err(self.unsupported(&[key]));
            }
        }
        Ok(())
    }

    pub fn unsupported(&self, keys: &[&str]) -> SettingsError {
        let (key, value) = self.find(keys).unwrap_or((keys[0], &Value::Null));
        SettingsError::Unsupported { file: self.name, key: key.into(), value: Box::new(value.clone()) }
    }
}
