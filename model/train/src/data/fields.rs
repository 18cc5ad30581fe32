//! Tracks which fields of a record are read, so that no other is dropped silently.

use std::{cell::RefCell, collections::BTreeSet};

use serde_json::Value;

/// The parts of one record that the model does not see, described for the user.
pub(super) type LeftOut = RefCell<BTreeSet<String>>;

/// An object of a record. When it is dropped, the fields that were not taken count as left out.
pub(super) struct Fields<'a> {
    object: &'a Value,
    /// The key prefix in the report, such as `messages[].`.
    prefix: String,
    taken: RefCell<Vec<&'static str>>,
    left_out: &'a LeftOut,
}

impl<'a> Fields<'a> {
    pub fn new(object: &'a Value, left_out: &'a LeftOut) -> Self {
        Self { object, prefix: String::new(), taken: RefCell::default(), left_out }
    }

    /// An object that this one has at `path`.
    pub fn nested<'b>(&'b self, object: &'b Value, path: &str) -> Fields<'b> {
        Fields { object, prefix: format!("{}{path}.", self.prefix), taken: RefCell::default(), left_out: self.left_out }
    }

    /// A field, without taking it. Exports write null for a column that a row lacks.
    pub fn peek(&self, key: &str) -> Option<&'a Value> {
        self.object.get(key).filter(|value| !value.is_null())
    }

    /// Takes the first of `keys` that `read` accepts.
    pub fn first<T>(&self, keys: &[&'static str], read: impl Fn(&'a Value) -> Option<T>) -> Option<(&'static str, T)> {
        let (key, value) = keys.iter().find_map(|key| Some((*key, read(self.peek(key)?)?)))?;
        self.taken.borrow_mut().push(key);
        Some((key, value))
    }

    /// Null if the field is absent.
    pub fn take(&self, key: &'static str) -> &'a Value {
        self.taken.borrow_mut().push(key);
        &self.object[key]
    }

    /// Takes the first of `keys` that is not empty.
    pub fn filled(&self, keys: &[&'static str]) -> Option<(&'static str, &'a Value)> {
        self.first(keys, |value| (!is_empty(value)).then_some(value))
    }

    /// Takes the first of `keys` that is a string and not empty.
    pub fn string(&self, keys: &[&'static str]) -> Option<String> {
        self.first(keys, |value| value.as_str().filter(|text| !text.is_empty())).map(|(_, text)| text.to_owned())
    }

    pub fn leave_out(&self, what: impl Into<String>) {
        self.left_out.borrow_mut().insert(what.into());
    }
}

impl Drop for Fields<'_> {
    fn drop(&mut self) {
        for (key, value) in self.object.as_object().into_iter().flatten() {
            if !is_empty(value) && !self.taken.borrow().iter().any(|taken| taken == key) {
                self.leave_out(format!("`{}{key}`", self.prefix));
            }
        }
    }
}

fn is_empty(value: &Value) -> bool {
    match value {
        Value::Null => true,
        Value::String(text) => text.is_empty(),
        Value::Array(items) => items.is_empty(),
        Value::Object(fields) => fields.values().all(Value::is_null),
        Value::Bool(_) | Value::Number(_) => false,
    }
}
