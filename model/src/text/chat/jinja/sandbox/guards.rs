//! The filters that `rewrite` puts around a template's values, and guarded versions of its filters and tests.

use minijinja::value::{Rest, Tuple, ValueKind, ValueOrKwargs};
use minijinja::{Environment, Error, ErrorKind, State, Value, tests as stock};

use super::budget::{self, allocate};
use super::ledger::entries_bytes;
use super::weight::{SLOT_BYTES, weigh, weigh_items};
use crate::text::chat::jinja::filters::{PERCENT, SIZED};
use crate::text::chat::jinja::invalid;
use crate::text::chat::jinja::values::{Dict, Generator, Namespace, pairs};

/// `x|APPLY('name', a)` is `x|name(a)`.
pub const APPLY: &str = "_apply";
/// `ns|ASSIGN('name', x)` sets an attribute of a namespace, and is false.
pub const ASSIGN: &str = "_assign";
/// Follows a list, tuple or map literal.
pub const BUILT: &str = "_built";
/// Follows a call or a slice.
pub const MADE: &str = "_made";
/// Follows a value that is compared.
pub const WHOLE: &str = "_whole";
/// Follows a value that is hashed or stored.
pub const ITEM: &str = "_item";
/// Follows the right side of `in`.
pub const SEARCHED: &str = "_searched";
/// Follows the `x` of `f(*x)` and `f(**x)`.
pub const SPREAD: &str = "_spread";
/// Checks the time, and is false.
pub const TICK: &str = "_tick";
/// Replaces a statement that loads a template.
pub const LOAD: &str = "_load";

/// The most arguments of a filter, and the most that `*x` supplies.
const ARGUMENTS_MAX: usize = 1024;

/// The filters that do not look into the items of their input, or that charge for it themselves. Templates apply them
/// to all messages for each message, so weighing would make that quadratic.
const SHALLOW: [&str; 21] = [
    "attr",
    "bool",
    "count",
    "d",
    "default",
    "first",
    "items",
    "join",
    "last",
    "length",
    "list",
    "map",
    "pprint",
    "reject",
    "rejectattr",
    "reverse",
    "select",
    "selectattr",
    "string",
    "tojson",
    SIZED,
];
/// The filters that may collect the items or characters of their input, and apply their arguments to each.
const ITERATING: [&str; 20] = [
    "batch",
    "chain",
    "groupby",
    "join",
    "lines",
    "list",
    "map",
    "max",
    "min",
    "reject",
    "rejectattr",
    "select",
    "selectattr",
    "slice",
    "sort",
    "split",
    "sum",
    "unique",
    "zip",
    SIZED,
];

pub fn add_to(environment: &mut Environment<'static>) {
    environment.add_filter(APPLY, |state: &mut State, value: &Value, name: &str, args: Rest<ValueOrKwargs>| {
        made(&apply_filter(state, name, value, &args.into_values())?)
    });
    environment.add_filter(ASSIGN, assign);
    environment.add_filter(BUILT, built);
    environment.add_filter(MADE, made);
    environment.add_filter(WHOLE, |state: &State, value: &Value| weigh(state, value).map(|_| value.clone()));
    environment.add_filter(ITEM, item);
    environment.add_filter(SEARCHED, searched);
    environment.add_filter(SPREAD, spread);
    environment.add_filter(TICK, |_: &Value| budget::tick().map(|()| false));
    environment.add_filter(LOAD, |_: &Value| Err::<Value, _>(invalid("a chat template cannot load templates")));
    add_comparisons(environment);
}

/// Replaces the tests that compare or print their operands.
fn add_comparisons(environment: &mut Environment<'static>) {
    let comparisons: [(&[&str], Value); 9] = [
        (&["eq", "equalto", "=="], Value::from_function(stock::is_eq)),
        (&["ne", "!="], Value::from_function(stock::is_ne)),
        (&["lt", "lessthan", "<"], Value::from_function(stock::is_lt)),
        (&["le", "<="], Value::from_function(stock::is_le)),
        (&["gt", "greaterthan", ">"], Value::from_function(stock::is_gt)),
        (&["ge", ">="], Value::from_function(stock::is_ge)),
        (&["in"], Value::from_function(stock::is_in)),
        (&["startingwith"], Value::from_function(stock::is_startingwith)),
        (&["endingwith"], Value::from_function(stock::is_endingwith)),
    ];
    for (names, test) in comparisons {
        for name in names {
            let test = test.clone();
            environment.add_test(*name, move |state: &mut State, left: &Value, right: &Value| {
                weigh(state, left)?;
                weigh(state, right)?;
                Ok::<_, Error>(test.call(state, &[left.clone(), right.clone()])?.is_true())
            });
        }
    }
}

/// Applies the filter `name` as a part of the current operation.
pub fn apply_filter(state: &mut State, name: &str, value: &Value, args: &[Value]) -> Result<Value, Error> {
    let unknown = || Error::new(ErrorKind::UnknownFilter, format!("filter {name} is unknown"));
    if name.starts_with('_') && ![PERCENT, SIZED].contains(&name) {
        return Err(unknown());
    }
    check_arguments(args.len())?;
    let value_bytes = if SHALLOW.contains(&name) { 0 } else { weigh(state, value)? };
    let args_bytes = if matches!(name, "d" | "default") { 0 } else { weigh_items(state, args)? };
    let count = value.as_str().map(str::len).or_else(|| value.len()).unwrap_or(0);
    if ITERATING.contains(&name) {
        allocate(count * SLOT_BYTES)?;
        state.consume_fuel(count as u64 * args_bytes as u64 / 64)?;
    }
    match name {
        // Summing lists or strings copies the sum for each item.
        "sum" => state.consume_fuel(count as u64 * value_bytes.saturating_sub(count * SLOT_BYTES) as u64 / 2048)?,
        // The ledger cannot see into groups.
        "groupby" => budget::retain(entries_bytes(count)),
        _ => {}
    }
    let applied = state.apply_filter(name, &[std::slice::from_ref(value), args].concat());
    let result = applied.map_err(|error| match (error.kind(), error.detail()) {
        (ErrorKind::UnknownFilter, None) => unknown(),
        _ => error,
    })?;
    match (name, result.kind()) {
        // These results are lazy, although they are not mere iterables.
        ("chain", ValueKind::Map) => Dict::of(pairs(&result)),
        ("chain", _) => collect(&result),
        _ if is_lazy(&result) => collect(&result),
        _ => Ok(result),
    }
}

/// Ends an operation, and returns its result in full.
pub fn made(value: &Value) -> Result<Value, Error> {
    if is_lazy(value) {
        return made(&collect(value)?);
    }
    budget::record(value)?;
    budget::tick()?;
    Ok(value.clone())
}

fn is_lazy(value: &Value) -> bool {
    value.kind() == ValueKind::Iterable && value.downcast_object_ref::<Generator>().is_none()
}

fn collect(lazy: &Value) -> Result<Value, Error> {
    let mut items = Vec::new();
    for item in lazy.try_iter()?.checked() {
        let item = item?;
        // `zip` creates a tuple for each item.
        let tuple_length = item.downcast_object_ref::<Tuple>().map_or(0, |tuple| tuple.len());
        allocate((1 + tuple_length) * SLOT_BYTES)?;
        items.push(item);
    }
    Ok(items.into())
}

fn built(state: &State, literal: &Value) -> Result<Value, Error> {
    weigh(state, literal)?;
    if literal.kind() == ValueKind::Map { made(&Dict::wrap(literal)) } else { made(literal) }
}

fn item(state: &State, value: Value) -> Result<Value, Error> {
    weigh_items(state, std::slice::from_ref(&value))?;
    Ok(value)
}

fn searched(state: &State, container: &Value) -> Result<Value, Error> {
    if container.kind() != ValueKind::Map {
        weigh(state, container)?;
    }
    Ok(container.clone())
}

fn spread(state: &State, values: Value) -> Result<Value, Error> {
    check_arguments(values.len().unwrap_or(0))?;
    item(state, values)
}

fn check_arguments(count: usize) -> Result<(), Error> {
    if count > ARGUMENTS_MAX {
        return Err(invalid(format!("a call has more than {ARGUMENTS_MAX} arguments, the limit")));
    }
    Ok(())
}

fn assign(target: &Value, name: &Value, value: &Value) -> Result<bool, Error> {
    let (Some(namespace), Some(name)) = (target.downcast_object_ref::<Namespace>(), name.to_str()) else {
        return Err(invalid(format!("can only assign to namespaces, not {}", target.kind())));
    };
    let replaced = namespace.attributes().insert(name, value.clone());
    if replaced.is_none() {
        budget::retain(entries_bytes(1));
    }
    Ok(false)
}

/// Announces an upper bound on the size of `format` filled with `args`. Its fields begin with `opening`.
pub fn allocate_formatted(state: &State, format: &str, opening: char, args: &[Value]) -> Result<(), Error> {
    // A field with a name or an index may repeat an argument.
    let is_named = |field: &&str| match opening {
        '%' => field.starts_with('('),
        _ => !field.is_empty() && !field.starts_with(['}', ':']),
    };
    let uses = 1 + format.split(opening).skip(1).filter(is_named).count();
    allocate(weigh_items(state, args)?.saturating_mul(uses))?;
    // A number may be a width or a precision if only flags separate it from one of these.
    let before_width = if opening == '%' { "%)." } else { ":<>^=." };
    let mut rest = format;
    while let Some(start) = rest.find(|c: char| c.is_ascii_digit()) {
        let (before, number) = rest.split_at(start);
        let (digits, after) = number.split_at(number.find(|c: char| !c.is_ascii_digit()).unwrap_or(number.len()));
        let before = before.trim_end_matches(['-', '+', ' ', '#']);
        let follows_zero_flag = before.is_empty() && rest.len() < format.len();
        if follows_zero_flag || before.ends_with(|c| before_width.contains(c)) {
            allocate(digits.parse().unwrap_or(usize::MAX))?;
        }
        rest = after;
    }
    Ok(())
}
