//! The negation of a schema, in keywords that llguidance compiles.

use serde_json::{Value, json};

use super::numbers::EXACT_MAX;
use super::{ANNOTATIONS, all_of, any_of, pattern};
use crate::text::json_schema::{Document, items};

/// The maximum number of subschemas in one negation. The limit also makes reference cycles terminate.
const SUBSCHEMAS_MAX: usize = 64;
const TYPES: [&str; 6] = ["null", "boolean", "number", "string", "array", "object"];

/// A schema whose values all violate `schema`. `None` if it has a keyword that cannot be negated.
pub(super) fn negate<'a>(document: &Document<'a>, schema: &'a Value) -> Option<Value> {
    let mut budget = SUBSCHEMAS_MAX;
    negate_within(document, schema, &mut budget)
}

fn negate_within<'a>(document: &Document<'a>, schema: &'a Value, budget: &mut usize) -> Option<Value> {
    *budget = budget.checked_sub(1)?;
    if let Some(allows) = schema.as_bool() {
        return Some((!allows).into());
    }
    let mut inner = |schema| negate_within(document, schema, budget);
    // A value violates a schema if it violates any keyword.
    let mut violations = Vec::new();
    for (keyword, value) in schema.as_object()? {
        let bound = |opposite: &str| {
            let is_exact = value.as_f64()?.abs() <= EXACT_MAX;
            is_exact.then(|| json!({ "type": "number", opposite: value }))
        };
        let kind = if keyword.ends_with("Length") { "string" } else { "array" };
        violations.push(match keyword.as_str() {
            keyword if ANNOTATIONS.contains(&keyword) => continue,
            "type" => {
                let has = |name: &str| value == name || items(value).iter().any(|listed| listed == name);
                let overlaps = |name: &str| has(name) || (name == "number" && has("integer"));
                let others = TYPES.into_iter().filter(|name| !overlaps(name));
                // The negation would include the non-integer numbers, which no keyword describes.
                if has("integer") && !has("number") && schema.as_object()?.len() == 1 {
                    return None;
                }
                any_of(others.map(|name| json!({ "type": name })).collect())
            }
            "const" => other_values(std::slice::from_ref(value))?,
            "enum" => other_values(value.as_array()?)?,
            "minimum" => bound("exclusiveMaximum")?,
            "maximum" => bound("exclusiveMinimum")?,
            "exclusiveMinimum" => bound("maximum")?,
            "exclusiveMaximum" => bound("minimum")?,
            "minLength" | "minItems" => match value.as_u64()?.checked_sub(1) {
                Some(most) => json!({ "type": kind, keyword.replace("min", "max"): most }),
                None => continue,
            },
            "maxLength" | "maxItems" => {
                json!({ "type": kind, keyword.replace("max", "min"): value.as_u64()?.checked_add(1)? })
            }
            "pattern" => json!({ "type": "string", "pattern": pattern::complement(value.as_str()?)? }),
            "required" => {
                let absent = |name: &Value| Some(json!({ "type": "object", "properties": { name.as_str()?: false } }));
                any_of(value.as_array()?.iter().map(absent).collect::<Option<_>>()?)
            }
            "properties" => {
                let wrong = |(name, schema): (&String, &'a Value)| {
                    Some(json!({ "type": "object", "properties": { name: inner(schema)? }, "required": [name] }))
                };
                any_of(value.as_object()?.iter().map(wrong).collect::<Option<_>>()?)
            }
            "allOf" => any_of(value.as_array()?.iter().map(&mut inner).collect::<Option<_>>()?),
            "anyOf" => all_of(value.as_array()?.iter().map(&mut inner).collect::<Option<_>>()?),
            "$ref" => inner(document.resolve(value.as_str()?)?)?,
            _ => return None,
        });
    }
    Some(any_of(violations))
}

/// Everything except the listed values, which must be scalars.
fn other_values(listed: &[Value]) -> Option<Value> {
    if listed.iter().any(|value| value.is_array() || value.is_object()) {
        return None;
    }
    let mut others = vec![json!({ "type": ["array", "object"] })];
    let constants = [Value::Null, true.into(), false.into()].into_iter().filter(|value| !listed.contains(value));
    others.extend(constants.map(|value| json!({ "const": value })));

    let words: Vec<_> = listed.iter().filter_map(Value::as_str).collect();
    if words.is_empty() {
        others.push(json!({ "type": "string" }));
    } else {
        others.push(json!({ "type": "string", "pattern": pattern::other_words(&words)? }));
    }

    // The open intervals below, between and above the listed numbers.
    let mut numbers: Vec<_> = listed.iter().filter_map(Value::as_f64).collect();
    numbers.sort_by(f64::total_cmp);
    let mut gap = json!({ "type": "number" });
    for number in numbers {
        if number.abs() > EXACT_MAX {
            return None;
        }
        gap["exclusiveMaximum"] = number.into();
        others.push(gap);
        gap = json!({ "type": "number", "exclusiveMinimum": number });
    }
    others.push(gap);
    Some(any_of(others))
}
