//! Jinja2's filters and transformers' `tojson`, where `minijinja` lacks them or takes other arguments.

use std::fmt::Write;

use minijinja::value::{Kwargs, Rest, ValueKind, ValueOrKwargs};
use minijinja::{Environment, Error, State, Value, filters as stock};

use super::arguments::{bind, text};
use super::methods::{is_space, is_word, lines, pad, string_method};
use super::printing::{JSON, REPR, Style, print, str};
use super::sandbox::{SLOT_BYTES, allocate, allocate_formatted, apply_filter};
use super::values::Generator;
use super::{invalid, reserve};

type Filter = fn(&mut State, &Value, &[Value]) -> Result<Value, Error>;

/// The filter that the sandbox substitutes for the operator `%`.
pub(super) const PERCENT: &str = "_percent";
/// The filter that the `source` module applies to the iterable of a loop.
pub(super) const SIZED: &str = "_sized";

/// The bytes reserved for each item of a result, in addition to its text.
const ITEM_BYTES: usize = 64;

pub(super) fn add_to(environment: &mut Environment<'static>) {
    let own: [(&str, Filter); 35] = [
        ("tojson", tojson),
        ("string", string),
        ("pprint", |state, value, _| Ok(print(state, value, &Style { sort_keys: true, ..REPR })?.into())),
        ("default", default),
        ("d", default),
        ("int", int),
        ("float", float),
        ("join", join),
        ("trim", |state, value, args| Ok(string_method(state, &str(state, value)?, "strip", args)?.into())),
        ("indent", indent),
        ("center", center),
        ("truncate", truncate),
        ("wordcount", |state, value, _| {
            Ok(str(state, value)?.split(|c| !is_word(c)).filter(|word| !word.is_empty()).count().into())
        }),
        ("escape", escape),
        ("e", escape),
        ("forceescape", |state, value, _| Ok(escaped(&str(state, value)?))),
        ("urlencode", urlencode),
        ("format", format),
        (PERCENT, percent),
        ("sort", |state, value, args| {
            let named = by_name(args, ["reverse", "case_sensitive", "attribute"])?;
            stock::sort(state, value.clone(), named)
        }),
        ("dictsort", |state, value, args| {
            state.consume_fuel(value.len().unwrap_or(0) as u64)?;
            stock::dictsort(value, by_name(args, ["case_sensitive", "by", "reverse"])?)
        }),
        ("min", |state, value, args| stock::min(state, value.clone(), by_name(args, ["case_sensitive", "attribute"])?)),
        ("max", |state, value, args| stock::max(state, value.clone(), by_name(args, ["case_sensitive", "attribute"])?)),
        ("unique", |state, value, args| {
            Generator::over(&stock::unique(state, value.clone(), by_name(args, ["case_sensitive", "attribute"])?)?)
        }),
        ("batch", |state, value, args| {
            let [count, fill] = bind(args, ["linecount", "fill_with"])?;
            let count = count.size_or(0)?;
            allocate(fill.value().map_or(0, |_| count.saturating_mul(SLOT_BYTES)))?;
            Generator::over(&stock::batch(state, value.clone(), count, fill.value().cloned())?)
        }),
        ("slice", |state, value, args| {
            let [count, fill] = bind(args, ["slices", "fill_with"])?;
            let count = count.size_or(0)?;
            allocate(count.saturating_mul(ITEM_BYTES))?;
            Generator::over(&stock::slice(state, value.clone(), count, fill.value().cloned())?)
        }),
        ("items", |state, value, _| {
            reserve(state, value.len().unwrap_or(0) * 2 * ITEM_BYTES)?;
            Generator::over(&stock::items(value)?)
        }),
        ("select", |state, value, args| lazy(state, Value::from_function(stock::select), value, args)),
        ("reject", |state, value, args| lazy(state, Value::from_function(stock::reject), value, args)),
        ("selectattr", |state, value, args| lazy(state, Value::from_function(stock::selectattr), value, args)),
        ("rejectattr", |state, value, args| lazy(state, Value::from_function(stock::rejectattr), value, args)),
        ("map", map),
        ("replace", replace),
        // A string becomes a list of its characters, so that `loop.last` works on it.
        (
            SIZED,
            |state, value, _| {
                if value.as_str().is_some() { stock::list(state, value.clone()) } else { Ok(value.clone()) }
            },
        ),
        ("safe", |state, value, _| Ok(Value::from_safe_string(str(state, value)?.into_owned()))),
    ];
    for (name, filter) in own {
        environment.add_filter(name, move |state: &mut State, value: &Value, args: Rest<ValueOrKwargs>| {
            filter(state, value, &args.into_values())
        });
    }
    environment.add_filter("striptags", minijinja_contrib::filters::striptags);
    environment.add_filter("filesizeformat", minijinja_contrib::filters::filesizeformat);
}

/// Converts the arguments to keyword arguments, for a built-in `minijinja` filter that accepts only those.
fn by_name<const N: usize>(args: &[Value], names: [&'static str; N]) -> Result<Kwargs, Error> {
    let bound = names.into_iter().zip(bind(args, names)?);
    Ok(bound.filter_map(|(name, argument)| Some((name, argument.value()?.clone()))).collect())
}

/// Applies a built-in `minijinja` filter and returns its result as a generator. As in Jinja2, any falsy input is
/// treated as empty.
fn lazy(state: &mut State, filter: Value, value: &Value, args: &[Value]) -> Result<Value, Error> {
    if !value.is_true() {
        return Generator::over(&Value::UNDEFINED);
    }
    Generator::over(&filter.call(state, &[std::slice::from_ref(value), args].concat())?)
}

/// Applies a filter to each item if the first argument names one, and otherwise looks up an attribute of each item.
fn map(state: &mut State, value: &Value, args: &[Value]) -> Result<Value, Error> {
    let items = if value.is_true() { stock::list(state, value.clone())? } else { Value::UNDEFINED };
    let mapped: Result<Value, Error> = if let Some(filter) = args.first().and_then(Value::as_str) {
        let apply = |item| {
            let mapped = apply_filter(state, filter, &item, &args[1..])?;
            let text_bytes = mapped.as_str().map_or(0, str::len);
            reserve(state, ITEM_BYTES + text_bytes).map(|()| mapped)
        };
        items.try_iter()?.map(apply).collect()
    } else {
        let [attribute, default] = bind(args, ["attribute", "default"])?;
        let path = str(state, attribute.required()?)?;
        let step = |item: Value, key: &str| {
            // A numeric part of the path is an index.
            let key = key.parse::<usize>().map_or_else(|_| Value::from(key), Value::from);
            let found = item.get_item(&key)?;
            Ok(match default.value() {
                Some(default) if found.is_undefined() => default.clone(),
                _ => found,
            })
        };
        items.try_iter()?.map(|item| path.split('.').try_fold(item, step)).collect()
    };
    Generator::over(&mapped?)
}

fn replace(state: &mut State, value: &Value, args: &[Value]) -> Result<Value, Error> {
    let [old, new, count] = bind(args, ["old", "new", "count"])?;
    let args = [str(state, old.required()?)?.into(), str(state, new.required()?)?.into(), count.0.into()];
    Ok(string_method(state, &str(state, value)?, "replace", &args)?.into())
}

fn tojson(state: &mut State, value: &Value, args: &[Value]) -> Result<Value, Error> {
    let [ensure_ascii, indent, separators, sort_keys] =
        bind(args, ["ensure_ascii", "indent", "separators", "sort_keys"])?;
    let indent = indent.value().map(|indent| indentation(state, indent)).transpose()?;
    let separators: Vec<_> = match separators.value() {
        // A third item is enough to reject anything longer than a pair.
        Some(pair) => pair.try_iter()?.take(3).collect(),
        None => vec![if indent.is_some() { "," } else { ", " }.into(), ": ".into()],
    };
    let [item_separator, key_separator] = separators.as_slice() else {
        return Err(invalid("separators must be a pair of strings"));
    };
    let style = Style {
        ensure_ascii: ensure_ascii.is_true(),
        sort_keys: sort_keys.is_true(),
        indent: indent.as_deref(),
        item_separator: text(item_separator)?,
        key_separator: text(key_separator)?,
        ..JSON
    };
    Ok(print(state, value, &style)?.into())
}

/// The indentation for `width`, which is either the string itself or a number of spaces.
fn indentation(state: &State, width: &Value) -> Result<String, Error> {
    if let Some(indent) = width.as_str() {
        return Ok(indent.to_owned());
    }
    let width = width.as_usize().unwrap_or(0);
    reserve(state, width)?;
    Ok(" ".repeat(width))
}

fn string(state: &mut State, value: &Value, _: &[Value]) -> Result<Value, Error> {
    Ok(if value.as_str().is_some() { value.clone() } else { str(state, value)?.into() })
}

fn default(_: &mut State, value: &Value, args: &[Value]) -> Result<Value, Error> {
    let [default, boolean] = bind(args, ["default_value", "boolean"])?;
    let is_missing = value.is_undefined() || (boolean.is_true() && !value.is_true());
    Ok(if is_missing { default.0.unwrap_or_else(|| "".into()) } else { value.clone() })
}

/// Trims a string before it is parsed as a number, because Python ignores surrounding white space.
fn numeric(value: &Value) -> Value {
    value.as_str().map_or_else(|| value.clone(), |number| number.trim_matches(is_space).into())
}

fn int(state: &mut State, value: &Value, args: &[Value]) -> Result<Value, Error> {
    let [default, base] = bind(args, ["default", "base"])?;
    let base = base.integer()?.and_then(|base| u32::try_from(base).ok());
    let number = stock::int(state, &numeric(value), None, base, by_name(&[], [])?).ok();
    match number {
        Some(number) if !value.is_none() => Ok(number),
        _ => Ok(default.0.unwrap_or_else(|| 0.into())),
    }
}

fn float(state: &mut State, value: &Value, args: &[Value]) -> Result<Value, Error> {
    let [default] = bind(args, ["default"])?;
    let number = stock::float(state, &numeric(value), None, by_name(&[], [])?).ok();
    match number {
        Some(number) if !value.is_none() => Ok(number),
        _ => Ok(default.0.unwrap_or_else(|| 0.0.into())),
    }
}

fn join(state: &mut State, value: &Value, args: &[Value]) -> Result<Value, Error> {
    let [separator, attribute] = bind(args, ["d", "attribute"])?;
    let items = match attribute.value() {
        Some(attribute) => {
            let named = Kwargs::from_iter([("attribute", attribute.clone())]);
            state.apply_filter("map", &[value.clone(), named.into()])?
        }
        None => value.clone(),
    };
    let separator = separator.0.unwrap_or_default();
    let separator = str(state, &separator)?;
    let mut joined = String::new();
    for (index, item) in items.try_iter()?.checked().enumerate() {
        let item = item?;
        let item = str(state, &item)?;
        reserve(state, ITEM_BYTES + separator.len() + item.len())?;
        if index > 0 {
            joined.push_str(&separator);
        }
        joined.push_str(&item);
    }
    Ok(joined.into())
}

fn indent(state: &mut State, value: &Value, args: &[Value]) -> Result<Value, Error> {
    let [width, first, blank] = bind(args, ["width", "first", "blank"])?;
    let indent = indentation(state, &width.0.unwrap_or_else(|| 4.into()))?;
    // Append a line break, so that `lines` preserves a trailing one.
    let input = format!("{}\n", str(state, value)?);
    let lines = lines(&input, false)?;
    reserve(state, lines.len().saturating_mul(indent.len()))?;
    let mut indented = String::new();
    for (index, line) in lines.into_iter().enumerate() {
        let is_indented = if index == 0 { first.is_true() } else { blank.is_true() || !line.is_empty() };
        if index > 0 {
            indented.push('\n');
        }
        if is_indented {
            indented.push_str(&indent);
        }
        indented.push_str(line);
    }
    Ok(indented.into())
}

fn center(state: &mut State, value: &Value, args: &[Value]) -> Result<Value, Error> {
    let [width] = bind(args, ["width"])?;
    let width = width.size_or(80)?;
    reserve(state, width)?;
    Ok(pad(&str(state, value)?, "center", width, ' ').into())
}

fn truncate(state: &mut State, value: &Value, args: &[Value]) -> Result<Value, Error> {
    let [length, cuts_words, end, leeway] = bind(args, ["length", "killwords", "end", "leeway"])?;
    let input = str(state, value)?;
    let length = length.size_or(255)?;
    let end = end.text()?.unwrap_or("...");
    if input.chars().count() <= length.saturating_add(leeway.size_or(5)?) {
        return Ok(value.clone());
    }
    let kept: String = input.chars().take(length.saturating_sub(end.chars().count())).collect();
    let kept = match kept.rsplit_once(' ') {
        Some((whole_words, _)) if !cuts_words.is_true() => whole_words,
        _ => kept.as_str(),
    };
    Ok(format!("{kept}{end}").into())
}

pub(super) fn escape(state: &mut State, value: &Value, _: &[Value]) -> Result<Value, Error> {
    Ok(if value.is_safe() { value.clone() } else { escaped(&str(state, value)?) })
}

fn escaped(input: &str) -> Value {
    let entities = [('&', "&amp;"), ('<', "&lt;"), ('>', "&gt;"), ('"', "&#34;"), ('\'', "&#39;")];
    Value::from_safe_string(entities.into_iter().fold(input.to_owned(), |text, (from, to)| text.replace(from, to)))
}

fn urlencode(state: &mut State, value: &Value, _: &[Value]) -> Result<Value, Error> {
    let quote = |value: &Value, in_query: bool| {
        let mut quoted = String::new();
        for byte in str(state, value)?.bytes() {
            match byte {
                b' ' if in_query => quoted.push('+'),
                b'/' if !in_query => quoted.push('/'),
                _ if byte.is_ascii_alphanumeric() || b"_.-~".contains(&byte) => quoted.push(byte.into()),
                _ => write!(quoted, "%{byte:02X}")?,
            }
        }
        reserve(state, ITEM_BYTES + quoted.len()).map(|()| quoted)
    };
    let pairs = match value.kind() {
        ValueKind::Map => stock::items(value)?,
        ValueKind::Seq | ValueKind::Iterable => value.clone(),
        _ => return Ok(quote(value, false)?.into()),
    };
    let field = |pair: Value| {
        let key = quote(&pair.get_item_by_index(0)?, true)?;
        let value = quote(&pair.get_item_by_index(1)?, true)?;
        Ok(format!("{key}={value}"))
    };
    Ok(pairs.try_iter()?.map(field).collect::<Result<Vec<_>, Error>>()?.join("&").into())
}

/// Converts the lists among a format string's arguments to text, as Python prints them. Maps are left unchanged,
/// because a format field may refer to their keys.
pub(super) fn printable(state: &State, args: &[Value]) -> Result<Vec<Value>, Error> {
    let printable = |argument: &Value| match argument.kind() {
        ValueKind::Seq | ValueKind::Iterable => Ok(str(state, argument)?.into()),
        _ => Ok(argument.clone()),
    };
    args.iter().map(printable).collect()
}

fn format(state: &mut State, value: &Value, args: &[Value]) -> Result<Value, Error> {
    let format = str(state, value)?;
    allocate_formatted(state, &format, '%', args)?;
    let args = [vec![format.into()], printable(state, args)?].concat();
    Value::from_function(stock::format).call(state, &args)
}

/// `left % right`: formatting for a string, and otherwise the remainder, which has the sign of `right`.
fn percent(state: &mut State, left: &Value, args: &[Value]) -> Result<Value, Error> {
    let [right] = bind(args, ["right"])?;
    let right = right.required()?;
    if left.as_str().is_some() {
        let args = if right.is_tuple() { right.try_iter()?.collect() } else { vec![right.clone()] };
        return format(state, left, &args);
    }
    if left.is_integer() && right.is_integer() {
        let left = i128::try_from(left.clone())?;
        let right = i128::try_from(right.clone())?;
        let rest = left.checked_rem(right).ok_or_else(|| invalid("modulo by zero"))?;
        let has_wrong_sign = rest != 0 && (rest < 0) != (right < 0);
        return Ok(Value::from(if has_wrong_sign { rest + right } else { rest }));
    }
    let left = f64::try_from(left.clone())?;
    let right = f64::try_from(right.clone())?;
    let rest = left % right;
    let has_wrong_sign = rest != 0.0 && (rest < 0.0) != (right < 0.0);
    Ok(Value::from(if has_wrong_sign { rest + right } else { rest }))
}
