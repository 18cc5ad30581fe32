//! The metadata keys of a file's architecture, `ARCHITECTURE.key`, as values of `config.json`.

use serde_json::{Value, json};

use super::{Metadata, metadata::KeyError};

/// Largest size accepted, as in `config.json`. Products of two do not overflow.
const SIZE_MAX: i64 = 1 << 24;

/// Reads keys under one architecture's prefix. Every error names the whole key.
pub struct Keys<'a> {
    pub metadata: &'a Metadata,
    pub architecture: &'a str,
}

impl Keys<'_> {
    pub fn name(&self, key: &str) -> String {
        format!("{}.{key}", self.architecture)
    }

    /// A count, which may be 0.
    pub fn count(&self, key: &str) -> Result<Option<usize>, KeyError> {
        self.metadata.get_integer(&self.name(key))?.map(|value| self.bounded(key, value)).transpose()
    }

    /// A required count above 0.
    pub fn size(&self, key: &str) -> Result<usize, KeyError> {
        match self.count(key)? {
            None => Err(self.missing(key)),
            Some(0) => Err(KeyError::Zero { key: self.name(key) }),
            Some(size) => Ok(size),
        }
    }

    pub(crate) fn float(&self, key: &str) -> Result<Option<f64>, KeyError> {
        self.finite(key, self.metadata.get_float(&self.name(key))?)
    }

    fn finite(&self, key: &str, value: Option<f32>) -> Result<Option<f64>, KeyError> {
        match value {
            Some(value) if !value.is_finite() => Err(KeyError::NotFinite { key: self.name(key), value }),
            value => Ok(value.map(decimal)),
        }
    }

    pub fn required_float(&self, key: &str) -> Result<f64, KeyError> {
        self.float(key)?.ok_or_else(|| self.missing(key))
    }

    /// A float for which 0 means that it is not set.
    pub(crate) fn nonzero(&self, key: &str) -> Result<Option<f64>, KeyError> {
        Ok(self.float(key)?.filter(|value| *value != 0.0))
    }

    pub fn boolean(&self, key: &str) -> Result<Option<bool>, KeyError> {
        self.metadata.get_boolean(&self.name(key))
    }

    pub(crate) fn is_array(&self, key: &str) -> bool {
        self.metadata.get(&self.name(key)).is_some_and(super::Value::is_array)
    }

    /// A count for each of the first `layers` layers: an array, or one value for all.
    pub(crate) fn per_layer(&self, key: &str, layers: usize) -> Result<Option<Vec<usize>>, KeyError> {
        if !self.is_array(key) {
            return Ok(self.count(key)?.map(|count| vec![count; layers]));
        }
        let values = self.metadata.get_integers(&self.name(key))?.unwrap_or_default();
        if values.len() < layers {
            return Err(KeyError::TooFewLayers { key: self.name(key), entries: values.len(), layers });
        }
        values[..layers].iter().map(|value| self.bounded(key, *value)).collect::<Result<_, _>>().map(Some)
    }

    /// The value shared by all `values`, which came from `key`. `None` if there are no values.
    pub(crate) fn common<T: PartialEq>(
        &self,
        key: &str,
        values: impl IntoIterator<Item = T>,
    ) -> Result<Option<T>, KeyError> {
        let mut values = values.into_iter();
        let first = values.next();
        if values.all(|value| Some(value) == first) {
            Ok(first)
        } else {
            Err(KeyError::DiffersBetweenLayers { key: self.name(key) })
        }
    }

    /// A count that may be given per layer, but is the same in all.
    pub(crate) fn uniform(&self, key: &str, layers: usize) -> Result<Option<usize>, KeyError> {
        self.common(key, self.per_layer(key, layers)?.unwrap_or_default())
    }

    /// Like [`uniform`](Self::uniform), but ignores the zeros of layers that lack the block.
    pub(crate) fn where_present(&self, key: &str, layers: usize) -> Result<Option<usize>, KeyError> {
        self.common(key, self.per_layer(key, layers)?.into_iter().flatten().filter(|count| *count > 0))
    }

    /// Like [`uniform`](Self::uniform), for a float.
    pub(crate) fn uniform_float(&self, key: &str) -> Result<Option<f64>, KeyError> {
        if !self.is_array(key) {
            return self.float(key);
        }
        let values = self.metadata.get_floats(&self.name(key))?.unwrap_or_default();
        self.finite(key, self.common(key, values)?)
    }

    /// A required array of `length` integers from 0 to 2^63 - 1.
    pub(crate) fn list(&self, key: &str, length: usize) -> Result<Vec<u64>, KeyError> {
        let name = self.name(key);
        let values = self.metadata.get_integers(&name)?.ok_or_else(|| self.missing(key))?;
        if values.len() != length {
            return Err(KeyError::WrongLength { key: name, entries: values.len(), expected: length });
        }
        let unsigned =
            |value: i64| u64::try_from(value).map_err(|_| KeyError::NegativeEntry { key: name.clone(), value });
        values.into_iter().map(unsigned).collect()
    }

    pub(crate) fn missing(&self, key: &str) -> KeyError {
        KeyError::Missing { key: self.name(key) }
    }

    fn bounded(&self, key: &str, value: i64) -> Result<usize, KeyError> {
        match value {
            0..=SIZE_MAX => Ok(value as usize),
            _ => Err(KeyError::OutOfRange { key: self.name(key), value }),
        }
    }
}

/// The shortest decimal that rounds to `value`: 1e-5, not 9.99999974e-6. This recovers the number in the original
/// `config.json`.
pub(super) fn decimal(value: f32) -> f64 {
    value.to_string().parse().expect("Rust parses the floats that it prints")
}

/// The `partial_rotary_factor` from which `int(head_dim * factor)` gives `rotary_dim`, in f32 and in f64.
pub(super) fn rotary_factor(rotary_dim: usize, head_dim: usize) -> Value {
    let part = rotary_dim as f64;
    let whole = head_dim as f64;
    let is_exact = f64::from((part / whole) as f32) * whole == part;
    // A quotient that is rounded down would truncate to one dimension less, so aim at the middle of the interval.
    json!(if is_exact { part / whole } else { (part + 0.5) / whole })
}
