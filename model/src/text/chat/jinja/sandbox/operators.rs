//! The operators that allocate, as filters: `a + b` is `a|ADD(b)`.

use std::sync::LazyLock;

use minijinja::{Environment, Error, State, Value};

use super::budget::allocate;
use super::guards::made;
use super::weight::SLOT_BYTES;
use crate::text::chat::jinja::filters::escape;
use crate::text::chat::jinja::printing::str;

pub const ADD: &str = "_add";
pub const MULTIPLY: &str = "_multiply";
pub const CONCATENATE: &str = "_concatenate";

pub fn add_to(environment: &mut Environment<'static>) {
    environment.add_filter(ADD, add);
    environment.add_filter(MULTIPLY, multiply);
    environment.add_filter(CONCATENATE, concatenate);
}

fn add(state: &mut State, left: &Value, right: &Value) -> Result<Value, Error> {
    allocate(own_bytes(left) + own_bytes(right))?;
    let sum = if let Some(sum) = integers(left, right, i64::checked_add) {
        sum
    } else if let (Some(left), Some(right)) = (list(left), list(right)) {
        [left, right].concat().into()
    } else {
        match (left.as_str(), right.as_str()) {
            // A string that is added to an HTML-safe one (Jinja2's `Markup`) is escaped.
            (Some(_), Some(_)) if left.is_safe() || right.is_safe() => {
                Value::from_safe_string(format!("{}{}", escape(state, left, &[])?, escape(state, right, &[])?))
            }
            (Some(left), Some(right)) => [left, right].concat().into(),
            _ => evaluate("left + right", left, right)?,
        }
    };
    made(&sum)
}

fn multiply(left: &Value, right: &Value) -> Result<Value, Error> {
    if let Some(product) = integers(left, right, i64::checked_mul) {
        return Ok(product);
    }
    for (repeated, count) in [(left, right), (right, left)] {
        let count =
            i128::try_from(count.clone()).map_or(0, |count| usize::try_from(count.max(0)).unwrap_or(usize::MAX));
        allocate(own_bytes(repeated).saturating_mul(count))?;
    }
    made(&evaluate("left * right", left, right)?)
}

/// `left ~ right`, which prints floats and containers as Python does.
fn concatenate(state: &State, left: &Value, right: &Value) -> Result<Value, Error> {
    let left = str(state, left)?;
    let right = str(state, right)?;
    made(&[left, right].concat().into())
}

fn integers(left: &Value, right: &Value, operator: fn(i64, i64) -> Option<i64>) -> Option<Value> {
    let integer = |value: &Value| value.as_i64().filter(|_| value.is_integer());
    operator(integer(left)?, integer(right)?).map(Value::from)
}

fn list(value: &Value) -> Option<&[Value]> {
    value.downcast_object_ref::<Vec<Value>>().map(Vec::as_slice)
}

/// The size of a string, or of a list without its items.
fn own_bytes(value: &Value) -> usize {
    value.as_str().map_or_else(|| value.len().unwrap_or(0) * SLOT_BYTES, str::len)
}

/// Leaves the rare types, and the errors, to `minijinja`, which exposes its operators only through expressions.
fn evaluate(expression: &'static str, left: &Value, right: &Value) -> Result<Value, Error> {
    static ENVIRONMENT: LazyLock<Environment<'static>> = LazyLock::new(Environment::empty);
    let operands = Value::from_pairs([("left", left.clone()), ("right", right.clone())]);
    let result = ENVIRONMENT.compile_expression(expression)?.eval(operands);
    // An error without a location gets that of the template.
    result.map_err(|error| Error::new(error.kind(), error.detail().unwrap_or_default().to_owned()))
}
