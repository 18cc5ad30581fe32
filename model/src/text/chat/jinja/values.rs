//! Template values that behave as Python's do: dicts, namespaces and generators.

use std::collections::{BTreeMap, VecDeque};
use std::fmt;
use std::sync::{Arc, Mutex, MutexGuard};

use coel_os::sync::lock;
use minijinja::value::{DynObject, Enumerator, Object, ObjectRepr};
use minijinja::{Error, State, Value};
use serde_json::Value as Json;

use super::sandbox::tick;

pub(in crate::text::chat) fn from_json(value: &Json) -> Value {
    match value {
        Json::Null => Value::from(()),
        Json::Bool(value) => Value::from(*value),
        Json::Number(number) => match (number.as_i64(), number.as_u64()) {
            (Some(number), _) => Value::from(number),
            (None, Some(number)) => Value::from(number),
            (None, None) => Value::from(number.as_f64()),
        },
        Json::String(text) => Value::from(text.as_str()),
        Json::Array(items) => items.iter().map(from_json).collect(),
        Json::Object(fields) => {
            Dict::wrap(&Value::from_pairs(fields.iter().map(|(name, value)| (name.as_str(), from_json(value)))))
        }
    }
}

/// The entries of a map, or the items of a list with their indices.
pub(super) fn pairs(value: &Value) -> impl Iterator<Item = (Value, Value)> + use<> {
    value.as_object().and_then(DynObject::try_iter_pairs).into_iter().flatten()
}

pub(super) const DICT_METHODS: [&str; 5] = ["copy", "get", "items", "keys", "values"];

/// A map in which methods shadow keys in attribute lookups: `schema.items` is the method, `schema['items']` the entry.
#[derive(Debug)]
pub(super) struct Dict(DynObject);

impl Dict {
    pub fn wrap(map: &Value) -> Value {
        map.as_object().map_or(Value::UNDEFINED, |map| Value::from_object(Self(map.clone())))
    }

    /// Builds a dict during a rendering. That is quadratic if the keys collide, as NaNs do.
    pub fn of(entries: impl IntoIterator<Item = (Value, Value)>) -> Result<Value, Error> {
        let map = Value::from_pairs(entries.into_iter().take_while(|_| tick().is_ok()));
        tick().map(|()| Self::wrap(&map))
    }
}

impl Object for Dict {
    fn get_value(self: &Arc<Self>, key: &Value) -> Option<Value> {
        self.0.get_value(key)
    }

    fn get_value_by_str(self: &Arc<Self>, key: &str) -> Option<Value> {
        match key {
            _ if DICT_METHODS.contains(&key) => Some(Method::of(Value::from_dyn_object(self.clone()), key)),
            // The sandbox hides the methods that modify a dict.
            "clear" | "pop" | "popitem" | "setdefault" | "update" => None,
            _ => self.0.get_value_by_str(key),
        }
    }

    fn enumerate(self: &Arc<Self>) -> Enumerator {
        self.0.enumerate()
    }
}

/// The only mutable value. As in Jinja2, it is not a map, and is compared by identity.
pub(super) struct Namespace(Mutex<Attributes>);

type Attributes = BTreeMap<Arc<str>, Value>;

impl Namespace {
    pub fn new(attributes: Attributes) -> Self {
        Self(Mutex::new(attributes))
    }

    pub fn attributes(&self) -> MutexGuard<'_, Attributes> {
        lock(&self.0)
    }
}

/// Omits the attributes, which may lead back to the namespace.
impl fmt::Debug for Namespace {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("<Namespace>")
    }
}

impl Object for Namespace {
    fn repr(self: &Arc<Self>) -> ObjectRepr {
        ObjectRepr::Plain
    }

    fn get_value(self: &Arc<Self>, key: &Value) -> Option<Value> {
        self.get_value_by_str(key.as_str()?)
    }

    fn get_value_by_str(self: &Arc<Self>, key: &str) -> Option<Value> {
        self.attributes().get(key).cloned()
    }
}

/// A bound method.
#[derive(Debug)]
pub(super) struct Method {
    of: Value,
    name: String,
}

impl Method {
    pub fn of(value: Value, name: &str) -> Value {
        Value::from_object(Self { of: value, name: name.to_owned() })
    }

    pub fn receiver(&self) -> &Value {
        &self.of
    }
}

impl Object for Method {
    fn repr(self: &Arc<Self>) -> ObjectRepr {
        ObjectRepr::Plain
    }

    fn call(self: &Arc<Self>, state: &mut State, args: &[Value]) -> Result<Value, Error> {
        self.of.call_method(state, &self.name, args)
    }
}

/// The result of `select`, `map` and similar filters: true even if it is empty, and consumed by iteration.
#[derive(Debug)]
pub(super) struct Generator(Mutex<VecDeque<Value>>);

impl Generator {
    pub fn over(items: &Value) -> Result<Value, Error> {
        let items = items.try_iter()?.checked().collect::<Result<_, _>>()?;
        Ok(Value::from_object(Self(Mutex::new(items))))
    }

    pub fn remaining(&self) -> MutexGuard<'_, VecDeque<Value>> {
        lock(&self.0)
    }
}

impl Object for Generator {
    fn repr(self: &Arc<Self>) -> ObjectRepr {
        ObjectRepr::Iterable
    }

    fn enumerate(self: &Arc<Self>) -> Enumerator {
        Enumerator::Iter(Box::new(Consuming(self.clone())))
    }

    fn is_true(self: &Arc<Self>) -> bool {
        true
    }
}

struct Consuming(Arc<Generator>);

impl Iterator for Consuming {
    type Item = Value;

    fn next(&mut self) -> Option<Value> {
        self.0.remaining().pop_front()
    }

    // `loop.last` and `loop.length` need the exact length.
    fn size_hint(&self) -> (usize, Option<usize>) {
        let length = self.0.remaining().len();
        (length, Some(length))
    }
}
