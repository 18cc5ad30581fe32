//! Removes the nulls that an export through Arrow adds: it gives each object in a column the keys of all the others.

use serde_json::Value;

/// Bounds the references and unions that are followed, since a schema may refer to itself.
const ALTERNATIVES_MAX: usize = 64;

/// `value` without its null fields, at any depth, except for `"default": null` in a nullable schema.
pub(super) fn without_nulls(value: &Value) -> Value {
    match value {
        Value::Array(items) => items.iter().map(without_nulls).collect(),
        Value::Object(fields) => {
            let is_null_default = |key: &str| key == "default" && allows_null(vec![value], value);
            let kept = fields.iter().filter(|(key, field)| !field.is_null() || is_null_default(key));
            kept.map(|(key, field)| (key.clone(), without_nulls(field))).collect()
        }
        other => other.clone(),
    }
}

/// The arguments of a call, with only those null fields that the tool's `parameters` declare as nullable.
pub(super) fn arguments(value: &Value, parameters: &Value) -> Value {
    within(value, vec![parameters], parameters)
}

/// `value` without the null fields that `schemas` do not declare as nullable. References are resolved in `root`.
fn within<'a>(value: &Value, schemas: Vec<&'a Value>, root: &'a Value) -> Value {
    let schemas = alternatives(schemas, root);
    match value {
        Value::Array(items) => {
            let item_schemas = || schemas.iter().filter_map(|schema| schema.get("items")).collect();
            items.iter().map(|item| within(item, item_schemas(), root)).collect()
        }
        Value::Object(fields) => {
            let field_schemas =
                |key: &str| schemas.iter().filter_map(|schema| schema["properties"].get(key)).collect::<Vec<_>>();
            let kept = fields.iter().filter(|(key, field)| !field.is_null() || allows_null(field_schemas(key), root));
            kept.map(|(key, field)| (key.clone(), within(field, field_schemas(key), root))).collect()
        }
        other => other.clone(),
    }
}

/// `schemas`, and those that they refer to or combine.
fn alternatives<'a>(mut schemas: Vec<&'a Value>, root: &'a Value) -> Vec<&'a Value> {
    for index in 0..ALTERNATIVES_MAX {
        let Some(&schema) = schemas.get(index) else { break };
        schemas.extend(schema["$ref"].as_str().and_then(|path| root.pointer(path.strip_prefix('#')?)));
        schemas.extend(["anyOf", "oneOf", "allOf"].into_iter().filter_map(|key| schema[key].as_array()).flatten());
    }
    schemas
}

fn allows_null<'a>(schemas: Vec<&'a Value>, root: &'a Value) -> bool {
    let lists = |list: &Value, item: Value| list.as_array().is_some_and(|items| items.contains(&item));
    alternatives(schemas, root).into_iter().any(|schema| {
        schema["type"] == "null"
            || schema["nullable"] == true
            || lists(&schema["type"], "null".into())
            || lists(&schema["enum"], Value::Null)
    })
}
