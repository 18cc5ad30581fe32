//! The key-value metadata of a GGUF file.
//!
//! Writers disagree about the width of numbers, so the getters accept any integer type for an integer and any number
//! for a float. A key of another type is an error that names it.

use std::collections::BTreeMap;

/// A metadata key that is missing or has an unusable value. `key` is the whole key, with its prefix.
#[derive(Clone, Debug, PartialEq, thiserror::Error)]
pub enum KeyError {
    #[error("metadata key {key} is missing")]
    Missing { key: String },
    #[error("metadata key {key} is {found}, not {expected}")]
    WrongType { key: String, found: String, expected: &'static str },
    #[error("metadata key {key} is 0")]
    Zero { key: String },
    #[error("metadata key {key} is {value}; it must be between 0 and 2^24")]
    OutOfRange { key: String, value: i64 },
    #[error("metadata key {key} is {value}")]
    NotFinite { key: String, value: f32 },
    #[error("metadata key {key} has {entries} entries for {layers} layers")]
    TooFewLayers { key: String, entries: usize, layers: usize },
    #[error("metadata key {key} differs between layers, which coel does not compute")]
    DiffersBetweenLayers { key: String },
    #[error("metadata key {key} has {entries} entries, not {expected}")]
    WrongLength { key: String, entries: usize, expected: usize },
    #[error("metadata key {key} has the entry {value}")]
    NegativeEntry { key: String, value: i64 },
}

/// The type of a metadata value. The discriminant is its id in the file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    U8 = 0,
    I8 = 1,
    U16 = 2,
    I16 = 3,
    U32 = 4,
    I32 = 5,
    F32 = 6,
    Bool = 7,
    String = 8,
    Array = 9,
    U64 = 10,
    I64 = 11,
    F64 = 12,
}

impl Kind {
    pub fn of(id: u32) -> Option<Self> {
        use Kind::*;
        [U8, I8, U16, I16, U32, I32, F32, Bool, String, Array, U64, I64, F64].get(id as usize).copied()
    }

    /// Bytes of a value; `None` for strings and arrays.
    pub fn size(self) -> Option<usize> {
        match self {
            Kind::U8 | Kind::I8 | Kind::Bool => Some(1),
            Kind::U16 | Kind::I16 => Some(2),
            Kind::U32 | Kind::I32 | Kind::F32 => Some(4),
            Kind::U64 | Kind::I64 | Kind::F64 => Some(8),
            Kind::String | Kind::Array => None,
        }
    }

    /// `None` for floats, and for an unsigned value above `i64::MAX`.
    fn integer(self, bytes: &[u8]) -> Option<i64> {
        Some(match self {
            Kind::U8 | Kind::Bool => bytes[0].into(),
            Kind::I8 => (bytes[0] as i8).into(),
            Kind::U16 => u16::from_le_bytes(*bytes.first_chunk()?).into(),
            Kind::I16 => i16::from_le_bytes(*bytes.first_chunk()?).into(),
            Kind::U32 => u32::from_le_bytes(*bytes.first_chunk()?).into(),
            Kind::I32 => i32::from_le_bytes(*bytes.first_chunk()?).into(),
            Kind::U64 => u64::from_le_bytes(*bytes.first_chunk()?).try_into().ok()?,
            Kind::I64 => i64::from_le_bytes(*bytes.first_chunk()?),
            Kind::F32 | Kind::F64 | Kind::String | Kind::Array => return None,
        })
    }

    fn float(self, bytes: &[u8]) -> Option<f32> {
        match self {
            Kind::F32 => Some(f32::from_le_bytes(*bytes.first_chunk()?)),
            Kind::F64 => Some(f64::from_le_bytes(*bytes.first_chunk()?) as f32),
            _ => self.integer(bytes).map(|value| value as f32),
        }
    }
}

/// A metadata value. Read it through the getters of [`Metadata`], and build it with `From`.
#[derive(Clone, Debug, PartialEq)]
pub struct Value(pub(super) Stored);

/// A value's storage. Numbers are kept as raw bytes, so an array takes no more memory than it does in the file.
#[derive(Clone, Debug, PartialEq)]
pub(super) enum Stored {
    Number(Kind, Vec<u8>),
    Numbers(Kind, Vec<u8>),
    String(String),
    Strings(Vec<String>),
    /// An array of arrays. coel reads no key of this type, so its content is dropped.
    Nested,
}

impl Value {
    fn describe(&self) -> String {
        match &self.0 {
            Stored::Number(kind, _) => format!("a value of type {kind:?}"),
            Stored::Numbers(kind, _) => format!("an array of {kind:?}"),
            Stored::String(_) => "a string".into(),
            Stored::Strings(_) => "an array of strings".into(),
            Stored::Nested => "an array of arrays".into(),
        }
    }

    /// Whether this is an array of any type.
    pub fn is_array(&self) -> bool {
        !matches!(self.0, Stored::Number(..) | Stored::String(_))
    }
}

macro_rules! numbers {
    ($($number:ty => $kind:ident),*) => {$(
        impl From<$number> for Value {
            fn from(value: $number) -> Self {
                Self(Stored::Number(Kind::$kind, value.to_le_bytes().into()))
            }
        }

        impl From<Vec<$number>> for Value {
            fn from(values: Vec<$number>) -> Self {
                Self(Stored::Numbers(Kind::$kind, values.into_iter().flat_map(<$number>::to_le_bytes).collect()))
            }
        }
    )*};
}

numbers!(u16 => U16, u32 => U32, i32 => I32, f32 => F32);

impl From<bool> for Value {
    fn from(value: bool) -> Self {
        Self(Stored::Number(Kind::Bool, vec![value.into()]))
    }
}

impl From<Vec<bool>> for Value {
    fn from(values: Vec<bool>) -> Self {
        Self(Stored::Numbers(Kind::Bool, values.into_iter().map(u8::from).collect()))
    }
}

impl From<&str> for Value {
    fn from(value: &str) -> Self {
        value.to_owned().into()
    }
}

impl From<String> for Value {
    fn from(value: String) -> Self {
        Self(Stored::String(value))
    }
}

impl From<Vec<String>> for Value {
    fn from(values: Vec<String>) -> Self {
        Self(Stored::Strings(values))
    }
}

/// Values by key. Each getter returns `Ok(None)` for a missing key, and an error for a value of another type.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Metadata(BTreeMap<String, Value>);

impl Metadata {
    pub fn get(&self, key: &str) -> Option<&Value> {
        self.0.get(key)
    }

    /// All entries, in the order of their keys.
    pub fn iter(&self) -> impl Iterator<Item = (&str, &Value)> {
        self.0.iter().map(|(key, value)| (key.as_str(), value))
    }

    /// Sets `key`, and returns the value that it had.
    pub fn insert(&mut self, key: impl Into<String>, value: impl Into<Value>) -> Option<Value> {
        self.0.insert(key.into(), value.into())
    }

    pub fn remove(&mut self, key: &str) -> Option<Value> {
        self.0.remove(key)
    }

    pub fn get_string(&self, key: &str) -> Result<Option<&str>, KeyError> {
        self.read(key, "a string", |value| match value {
            Stored::String(text) => Some(text.as_str()),
            _ => None,
        })
    }

    pub fn get_integer(&self, key: &str) -> Result<Option<i64>, KeyError> {
        self.read(key, "an integer below 2^63", |value| match value {
            Stored::Number(kind, bytes) => kind.integer(bytes),
            _ => None,
        })
    }

    pub fn get_float(&self, key: &str) -> Result<Option<f32>, KeyError> {
        self.read(key, "a number", |value| match value {
            Stored::Number(kind, bytes) => kind.float(bytes),
            _ => None,
        })
    }

    pub(crate) fn get_boolean(&self, key: &str) -> Result<Option<bool>, KeyError> {
        self.read(key, "a boolean", |value| match value {
            Stored::Number(kind, bytes) => kind.integer(bytes).map(|value| value != 0),
            _ => None,
        })
    }

    pub fn get_strings(&self, key: &str) -> Result<Option<&[String]>, KeyError> {
        self.read(key, "an array of strings", |value| match value {
            Stored::Strings(texts) => Some(texts.as_slice()),
            _ => None,
        })
    }

    pub fn get_floats(&self, key: &str) -> Result<Option<Vec<f32>>, KeyError> {
        self.read(key, "an array of numbers", |value| match value {
            Stored::Numbers(kind, bytes) => bytes.chunks_exact(kind.size()?).map(|one| kind.float(one)).collect(),
            _ => None,
        })
    }

    /// An array of integers. Booleans count as 0 and 1.
    pub fn get_integers(&self, key: &str) -> Result<Option<Vec<i64>>, KeyError> {
        self.read(key, "an array of integers", |value| match value {
            Stored::Numbers(kind, bytes) => bytes.chunks_exact(kind.size()?).map(|one| kind.integer(one)).collect(),
            _ => None,
        })
    }

    fn read<'a, T>(
        &'a self,
        key: &str,
        expected: &'static str,
        convert: impl FnOnce(&'a Stored) -> Option<T>,
    ) -> Result<Option<T>, KeyError> {
        let Some(value) = self.0.get(key) else { return Ok(None) };
        match convert(&value.0) {
            Some(converted) => Ok(Some(converted)),
            None => Err(KeyError::WrongType { key: key.to_owned(), found: value.describe(), expected }),
        }
    }
}
