//! The global functions of a template, except `strftime_now`, which each rendering supplies.

use std::sync::Arc;

use minijinja::value::{Kwargs, Object, ObjectRepr, Rest, ValueKind, ValueOrKwargs, from_args};
use minijinja::{Environment, Error, ErrorKind, State, Value};

use super::arguments::bind;
use super::sandbox::{apply_filter, record, weigh_items};
use super::values::{Dict, Namespace, pairs};
use super::{invalid, printing};

pub(super) fn add_to(environment: &mut Environment<'static>) {
    environment.remove_global("debug");
    environment.add_global("dict", Value::from_object(DictType));
    environment.add_function("namespace", namespace);
    environment.add_function("raise_exception", raise_exception);
    environment.add_function("cycler", |state: &State, items: Rest<Value>| {
        weigh_items(state, &items)?;
        minijinja_contrib::globals::cycler(items.0)
    });
    environment.add_function("joiner", |state: &State, separator: Option<Value>| {
        weigh_items(state, separator.as_slice()).map(|_| minijinja_contrib::globals::joiner(separator))
    });
}

/// Only positional arguments are weighed, because nothing recurses into a namespace.
fn namespace(state: &State, args: Rest<ValueOrKwargs>) -> Result<Value, Error> {
    let args = args.into_values();
    let positional = args.iter().take_while(|argument| !argument.is_kwargs()).count();
    weigh_items(state, &args[..positional])?;
    let attributes = entries(&args)?.into_iter().filter_map(|(name, value)| Some((name.to_str()?, value)));
    let namespace = Value::from_object(Namespace::new(attributes.collect()));
    record(&namespace)?;
    Ok(namespace)
}

/// The message that a template passed to `raise_exception`.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(super) struct Refusal(pub String);

fn raise_exception(state: &State, message: &Value) -> Result<Value, Error> {
    let message = printing::str(state, message)?.into_owned();
    Err(invalid(message.clone()).with_source(Refusal(message)))
}

/// `dict(..)` and `dict.fromkeys(..)`.
#[derive(Debug)]
struct DictType;

impl Object for DictType {
    fn repr(self: &Arc<Self>) -> ObjectRepr {
        ObjectRepr::Plain
    }

    fn call(self: &Arc<Self>, state: &mut State, args: &[Value]) -> Result<Value, Error> {
        weigh_items(state, args)?;
        Dict::of(entries(args)?)
    }

    fn call_method(self: &Arc<Self>, state: &mut State, method: &str, args: &[Value]) -> Result<Value, Error> {
        if method != "fromkeys" {
            return Err(ErrorKind::UnknownMethod.into());
        }
        let [keys, value] = bind(args, ["iterable", "value"])?;
        weigh_items(state, args)?;
        let keys = apply_filter(state, "list", keys.required()?, &[])?;
        let value = Value::from(value.0);
        Dict::of(keys.try_iter()?.map(|key| (key, value.clone())))
    }
}

/// The entries that Python's `dict(..)` takes from its arguments: a map or pairs, and then keyword arguments.
fn entries(args: &[Value]) -> Result<Vec<(Value, Value)>, Error> {
    let (initial, named): (Option<Value>, Kwargs) = from_args(args)?;
    let mut entries = Vec::new();
    for source in initial.into_iter().chain([named.into()]) {
        match source.kind() {
            ValueKind::Map => entries.extend(pairs(&source)),
            ValueKind::Seq | ValueKind::Iterable => {
                for pair in source.try_iter()? {
                    if pair.len() != Some(2) {
                        return Err(invalid("dict needs pairs of a key and a value"));
                    }
                    entries.push((pair.get_item_by_index(0)?, pair.get_item_by_index(1)?));
                }
            }
            kind => return Err(invalid(format!("dict needs a map or pairs, got {kind}"))),
        }
    }
    Ok(entries)
}
