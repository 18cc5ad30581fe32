//! Jinja2's tests, where `minijinja` lacks them or answers differently.

use minijinja::value::ValueKind::{Bool, Iterable, Map, Number, Plain, Seq, String, Undefined};
use minijinja::{Environment, Error, Value};

use super::sandbox::tick;
use super::values::{Dict, Generator, Namespace};

pub(super) fn add_to(environment: &mut Environment<'static>) {
    environment.add_test("iterable", is_iterable);
    // In Jinja2, anything with a length and subscripts is a sequence. `minijinja` makes list slices and concatenations
    // lazy iterables, so accept every iterable except a generator.
    environment
        .add_test("sequence", |value: &Value| is_iterable(value) && value.downcast_object_ref::<Generator>().is_none());
    environment.add_test("number", |value: &Value| matches!(value.kind(), Number | Bool));
    environment.add_test("mapping", |value: &Value| value.kind() == Map && !is_macro(value));
    environment.add_test("callable", is_callable);
    environment.add_test("lower", |value: &Value| has_only(value, char::is_lowercase, char::is_uppercase));
    environment.add_test("upper", |value: &Value| has_only(value, char::is_uppercase, char::is_lowercase));
}

fn is_callable(value: &Value) -> bool {
    value.downcast_object_ref::<Namespace>().is_none() && (matches!(value.kind(), Plain | Undefined) || is_macro(value))
}

fn is_iterable(value: &Value) -> bool {
    matches!(value.kind(), Undefined | String | Seq | Map | Iterable)
}

/// `minijinja` exposes a macro as a map with these attributes.
pub(super) fn is_macro(value: &Value) -> bool {
    let has = |name| value.get_attr(name).is_ok_and(|attribute| !attribute.is_undefined());
    value.downcast_object_ref::<Dict>().is_none() && ["name", "arguments", "caller"].into_iter().all(has)
}

fn has_only(value: &Value, case: fn(char) -> bool, other_case: fn(char) -> bool) -> Result<bool, Error> {
    tick()?;
    Ok(value.as_str().is_some_and(|text| text.contains(case) && !text.contains(other_case)))
}
