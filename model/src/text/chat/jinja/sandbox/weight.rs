//! Weighs a value: finds the size that it would have if nothing in it were shared.
//!
//! That size bounds the work of comparing, hashing or printing the value. It can be exponential in the value's memory.

use minijinja::value::ValueKind;
use minijinja::{Error, State, Value};

use super::budget;
use crate::text::chat::jinja::invalid;
use crate::text::chat::jinja::predicates::is_macro;
use crate::text::chat::jinja::values::{Dict, Generator, Method, Namespace, pairs};

/// Maximum nesting depth, which bounds stack use. A request's JSON has at most 128 levels.
pub const DEPTH_MAX: usize = 160;
/// The size of an item in a list, without its text.
pub const SLOT_BYTES: usize = 32;

/// The weight of `value` in bytes. Fails if it is too large or too deep.
pub fn weigh(state: &State, value: &Value) -> Result<usize, Error> {
    weigh_at(state, std::slice::from_ref(value), 0)
}

/// Like [`weigh`], for values that may become part of another.
pub fn weigh_items(state: &State, items: &[Value]) -> Result<usize, Error> {
    weigh_at(state, items, 1)
}

fn weigh_at(state: &State, values: &[Value], depth: usize) -> Result<usize, Error> {
    let mut scale = Scale { bytes: 0, items: 0, bytes_max: budget::value_bytes_max() };
    for value in values {
        scale.add(value, depth)?;
    }
    state.consume_fuel(scale.items)?;
    budget::tick()?;
    Ok(scale.bytes)
}

/// The weight of a request's variables.
pub fn input_bytes(value: &Value) -> usize {
    let own_bytes = SLOT_BYTES + value.as_str().map_or(0, str::len);
    let key_bytes = |key: Value| key.as_str().map_or(0, |key| SLOT_BYTES + key.len());
    own_bytes + pairs(value).map(|(key, item)| key_bytes(key) + input_bytes(&item)).sum::<usize>()
}

struct Scale {
    bytes: usize,
    items: u64,
    bytes_max: usize,
}

impl Scale {
    fn add(&mut self, value: &Value, depth: usize) -> Result<(), Error> {
        self.items += 1;
        self.bytes += SLOT_BYTES + value.as_str().map_or(0, str::len);
        if self.bytes > self.bytes_max {
            return Err(budget::too_large("one value", self.bytes_max));
        }
        let Some(object) = value.as_object() else { return Ok(()) };
        if depth > DEPTH_MAX {
            return Err(invalid(format!("a value is nested too deeply: the limit is {DEPTH_MAX} levels")));
        }
        if let Some(generator) = value.downcast_object_ref::<Generator>() {
            // Iterating would consume it.
            return generator.remaining().iter().try_for_each(|item| self.add(item, depth + 1));
        }
        if let Some(method) = value.downcast_object_ref::<Method>() {
            return self.add(method.receiver(), depth + 1);
        }
        if depth > 0 && hides_values(value) {
            return Err(invalid("a loop, a function or a cycler cannot be part of another value"));
        }
        if value.kind() != ValueKind::Map {
            return object.try_iter().into_iter().flatten().try_for_each(|item| self.add(&item, depth + 1));
        }
        for (key, item) in pairs(value) {
            self.add(&key, depth + 1)?;
            self.add(&item, depth + 1)?;
        }
        Ok(())
    }
}

/// Whether an object may hold values that cannot be weighed, such as the list of a loop.
fn hides_values(value: &Value) -> bool {
    match value.kind() {
        ValueKind::Plain => value.downcast_object_ref::<Namespace>().is_none(),
        ValueKind::Map => value.downcast_object_ref::<Dict>().is_none() && !value.is_kwargs() && !is_macro(value),
        _ => false,
    }
}
