//! Queries on a JSON schema: where a reference leads, and which values a schema allows.
//!
//! Results over-approximate the allowed values, except that `Document::argument` ignores alternatives that do not
//! constrain the property. A schema that is malformed or too large to follow allows everything.

use std::cell::{Cell, OnceCell};
use std::collections::HashMap;

use llguidance::derivre::{Regex, RegexAst, RegexBuilder};
use percent_encoding::percent_decode_str;
use serde_json::{Map, Value};

/// One query visits at most this many subschemas, which also ends reference cycles.
const VISITS_MAX: usize = 4096;
/// All queries on one document together visit at most this many subschemas.
const DOCUMENT_VISITS_MAX: usize = 1 << 19;
/// The number of `enum` values that count as one visit. Values are charged because references can repeat a long `enum`
/// many times.
const LISTED_PER_VISIT: usize = 16;
/// Two lists with more pairs of values than this are intersected by type only.
const PAIRS_MAX: usize = 1 << 16;
/// References and combinators are followed this deep.
const DEPTH_MAX: usize = 32;
/// The fuel limit for analysing a pattern, which is the same as llguidance's.
const PATTERN_FUEL: u64 = 10_000;

/// The keywords that hold a reference. Within one document, dynamic and recursive references resolve like `$ref`.
pub(super) const REFERENCES: [&str; 3] = ["$ref", "$dynamicRef", "$recursiveRef"];

/// A set of JSON values.
#[derive(Debug, Clone, PartialEq)]
pub(super) struct Values<'a> {
    /// A bitmask of the types whose values are all in the set.
    types: u8,
    /// Further values, from `enum` and `const`.
    listed: Vec<&'a Value>,
}

const NULL: u8 = 1;
const BOOLEAN: u8 = 2;
const INTEGER: u8 = 4;
const FRACTION: u8 = 8;
const STRING: u8 = 16;
const ARRAY: u8 = 32;
const OBJECT: u8 = 64;

fn named_type(name: &str) -> u8 {
    match name.to_ascii_lowercase().as_str() {
        "null" => NULL,
        "boolean" => BOOLEAN,
        "integer" => INTEGER,
        "number" => INTEGER | FRACTION,
        "string" => STRING,
        "array" => ARRAY,
        "object" => OBJECT,
        _ => Values::ALL.types,
    }
}

fn type_of(value: &Value) -> u8 {
    match value {
        Value::Null => NULL,
        Value::Bool(_) => BOOLEAN,
        Value::Number(number) if number.as_f64().is_some_and(|number| number.fract() == 0.0) => INTEGER,
        Value::Number(_) => FRACTION,
        Value::String(_) => STRING,
        Value::Array(_) => ARRAY,
        Value::Object(_) => OBJECT,
    }
}

impl<'a> Values<'a> {
    pub const ALL: Self = Self::of_types(NULL | BOOLEAN | INTEGER | FRACTION | STRING | ARRAY | OBJECT);
    pub const NONE: Self = Self::of_types(0);

    const fn of_types(types: u8) -> Self {
        Self { types, listed: Vec::new() }
    }

    pub fn contains(&self, value: &Value) -> bool {
        // `Value` does not consider 1 and 1.0 equal.
        let same =
            |listed: &&Value| *listed == value || (value.is_f64() != listed.is_f64() && equal_numbers(listed, value));
        self.types & type_of(value) != 0 || self.listed.iter().any(same)
    }

    /// Whether `value` is listed in an `enum` or `const`, rather than only allowed by its type.
    pub fn lists(&self, value: &Value) -> bool {
        self.listed.contains(&value)
    }

    /// Whether any value of the type with this name is included.
    pub fn has_type(&self, name: &str) -> bool {
        self.all_types() & named_type(name) != 0
    }

    pub fn has_only_objects(&self) -> bool {
        self.all_types() & !OBJECT == 0
    }

    fn all_types(&self) -> u8 {
        self.listed.iter().fold(self.types, |types, value| types | type_of(value))
    }

    pub fn intersection(&self, other: &Self) -> Self {
        if self.listed.len().saturating_mul(other.listed.len()) > PAIRS_MAX {
            return self.intersection(&Self::of_types(other.all_types()));
        }
        let mine = self.listed.iter().filter(|value| other.contains(value));
        let theirs = other.listed.iter().filter(|value| self.types & type_of(value) != 0);
        Self { types: self.types & other.types, listed: mine.chain(theirs).copied().collect() }
    }

    fn union(mut self, other: Self) -> Self {
        self.types |= other.types;
        self.listed.extend(other.listed);
        self
    }
}

fn equal_numbers(a: &Value, b: &Value) -> bool {
    a.is_number() && a.as_f64() == b.as_f64()
}

/// A schema with the subschemas that its references lead to.
pub(super) struct Document<'a> {
    pub root: &'a Value,
    named: OnceCell<Index<'a>>,
    /// The visits of all queries so far.
    visits: Cell<usize>,
}

/// Subschemas, keyed by `$id` or by `#` plus their anchor. A key that several different subschemas share maps to
/// `None`.
type Index<'a> = HashMap<String, Option<&'a Value>>;

/// The subject of a query: the value that the schema describes, or one of its properties.
#[derive(Clone, Copy)]
enum Subject<'q> {
    Value,
    Property(&'q str),
    /// Like `Property`, but ignores alternatives that do not constrain the property.
    Argument(&'q str),
}

impl<'a> Document<'a> {
    pub fn new(root: &'a Value) -> Self {
        Self { root, named: OnceCell::new(), visits: Cell::new(0) }
    }

    /// The subschema that `reference` leads to. Other documents are never fetched.
    pub fn resolve(&self, reference: &str) -> Option<&'a Value> {
        let (id, fragment) = reference.split_once('#').unwrap_or((reference, ""));
        let named = |name: &str| {
            let index = self.named.get_or_init(|| {
                let mut index = HashMap::new();
                index_names(self.root, false, &mut index);
                index
            });
            *index.get(name)?
        };
        let base = if id.is_empty() { self.root } else { named(id)? };
        match fragment.strip_prefix('/') {
            None if fragment.is_empty() => Some(base),
            None => named(&format!("#{fragment}")),
            Some("") => Some(base),
            // Try the pointer without unescaping it first, since some generators do not escape names.
            Some(pointer) => pointer
                .split('/')
                .try_fold(base, |schema, name| schema.get(name))
                .or_else(|| base.pointer(&percent_decode_str(fragment).decode_utf8_lossy())),
        }
    }

    /// The values that `schema` allows.
    pub fn values(&self, schema: &'a Value) -> Values<'a> {
        self.query(schema, Subject::Value, 0, &mut 0)
    }

    /// The values that `schema` allows for a property of an object.
    pub fn property(&self, schema: &'a Value, name: &str) -> Values<'a> {
        self.query(schema, Subject::Property(name), 0, &mut 0)
    }

    /// The values that the root schema declares for a property.
    pub fn argument(&self, name: &str) -> Values<'a> {
        self.query(self.root, Subject::Argument(name), 0, &mut 0)
    }

    /// Properties that every object of `schema` has. Those that only its alternatives require are not listed.
    pub fn required(&self, schema: &'a Value) -> Vec<&'a str> {
        let mut names = Vec::new();
        let mut pending = vec![schema];
        // Here the limit bounds the number of subschemas, not their depth.
        for _ in 0..DEPTH_MAX {
            let Some(schema) = pending.pop() else { break };
            names.extend(items(&schema["required"]).iter().filter_map(Value::as_str));
            pending.extend(items(&schema["allOf"]).iter().chain(self.targets(schema)));
        }
        names
    }

    /// The subschemas that the references of `schema` lead to.
    fn targets(&self, schema: &'a Value) -> impl Iterator<Item = &'a Value> {
        REFERENCES.into_iter().filter_map(|keyword| self.resolve(schema[keyword].as_str()?))
    }

    /// Counts visits, and returns whether the query may go on.
    fn visit(&self, visits: &mut usize, count: usize) -> bool {
        *visits += count;
        self.visits.set(self.visits.get() + count);
        *visits < VISITS_MAX && self.visits.get() < DOCUMENT_VISITS_MAX
    }

    fn query(&self, schema: &'a Value, subject: Subject, depth: usize, visits: &mut usize) -> Values<'a> {
        let may_go_on = self.visit(visits, 1);
        let fields = match schema {
            Value::Bool(false) => return Values::NONE,
            Value::Object(fields) if depth < DEPTH_MAX && may_go_on => fields,
            _ => return Values::ALL,
        };
        self.visit(visits, items(&schema["enum"]).len() / LISTED_PER_VISIT);
        let mut values = match subject {
            Subject::Value => own_values(schema),
            Subject::Property(name) | Subject::Argument(name) => property_schema(fields, name)
                .map_or(Values::ALL, |schema| self.query(schema, Subject::Value, depth + 1, visits)),
        };
        for part in items(&schema["allOf"]).iter().chain(self.targets(schema)) {
            values = values.intersection(&self.query(part, subject, depth + 1, visits));
        }
        let is_argument = matches!(subject, Subject::Argument(_));
        // For an argument, `then` and `else` count as one more list of alternatives.
        let conditional = if is_argument { vec![&schema["then"], &schema["else"]] } else { Vec::new() };
        let lists: [Vec<_>; 2] = ["anyOf", "oneOf"].map(|keyword| items(&schema[keyword]).iter().collect());
        for alternatives in lists.into_iter().chain([conditional]) {
            let allowed_by_each = alternatives.into_iter().map(|one| self.query(one, subject, depth + 1, visits));
            // An argument ignores the alternatives that do not constrain it.
            let counted = allowed_by_each.filter(|allowed| !is_argument || *allowed != Values::ALL);
            if let Some(allowed_by_any) = counted.reduce(Values::union) {
                values = values.intersection(&allowed_by_any);
            }
        }
        if matches!(subject, Subject::Value) && schema["nullable"] == true {
            values.types |= NULL;
        }
        values
    }
}

/// The items of an array, and none for anything else.
pub(super) fn items(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}

/// The automaton of a schema's `pattern`, which may match anywhere in a string.
pub(super) fn automaton(pattern: &str) -> Option<Regex> {
    let mut builder = RegexBuilder::new();
    let search = builder.mk(&RegexAst::SearchRegex(llguidance::regex_to_lark(pattern, "dw"))).ok()?;
    builder.to_regex_limited(search, PATTERN_FUEL).ok()
}

/// The values that a schema allows, ignoring its references and combinators.
fn own_values(schema: &Value) -> Values<'_> {
    let forbids_everything = schema["not"] == true || schema["not"].as_object().is_some_and(Map::is_empty);
    if forbids_everything {
        return Values::NONE;
    }
    let typed = match &schema["type"] {
        Value::String(name) => Values::of_types(named_type(name)),
        Value::Array(names) => {
            Values::of_types(names.iter().fold(0, |types, name| types | named_type(name.as_str().unwrap_or("null"))))
        }
        _ => Values::ALL,
    };
    let listed = match (schema.get("const"), &schema["enum"]) {
        (Some(value), _) => vec![value],
        (None, Value::Array(values)) => values.iter().collect(),
        _ => return typed,
    };
    Values { types: 0, listed }.intersection(&typed)
}

/// The subschema that applies to a property, if that is known.
fn property_schema<'a>(schema: &'a Map<String, Value>, name: &str) -> Option<&'a Value> {
    if let Some(declared) = schema.get("properties").and_then(|properties| properties.get(name)) {
        return Some(declared);
    }
    for (pattern, matched) in schema.get("patternProperties").and_then(Value::as_object).into_iter().flatten() {
        if automaton(pattern)?.is_match(name) {
            return Some(matched);
        }
    }
    schema.get("additionalProperties")
}

/// Adds the `$id`s and anchors in `value` to `index`. `has_names` says that the keys of `value` are names chosen by the
/// schema's author, not keywords.
fn index_names<'a>(value: &'a Value, has_names: bool, index: &mut Index<'a>) {
    items(value).iter().for_each(|item| index_names(item, false, index));
    let add = |name: String, index: &mut Index<'a>| {
        // A name that a different subschema already has becomes ambiguous.
        index.entry(name).and_modify(|known| *known = known.filter(|known| *known == value)).or_insert(Some(value));
    };
    for (key, inner) in value.as_object().into_iter().flatten() {
        match (key.as_str(), inner) {
            _ if has_names => index_names(inner, false, index),
            ("$id" | "id", Value::String(id)) => add(id.trim_end_matches('#').into(), index),
            ("$anchor" | "$dynamicAnchor", Value::String(name)) => add(format!("#{name}"), index),
            ("const" | "enum" | "default" | "example" | "examples", _) => {}
            (key, _) => index_names(inner, matches!(key, "properties" | "$defs" | "definitions"), index),
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn references_do_not_multiply_an_enum_without_bound() {
        let mut schema = json!({"$ref": "#/0", "10": {"enum": (0..3000).collect::<Vec<_>>()}});
        for level in 0..10 {
            let next = json!({"$ref": format!("#/{}", level + 1)});
            schema[level.to_string()] = json!({"anyOf": [next, next]});
        }
        let document = Document::new(&schema);
        let values = document.values(&schema);
        assert!(values.listed.len() <= VISITS_MAX * LISTED_PER_VISIT + 3000 && values.contains(&json!(2999)));
        let all: usize = (0..400).map(|_| document.values(&schema).listed.len()).sum();
        assert!(all <= DOCUMENT_VISITS_MAX * LISTED_PER_VISIT, "{all}");
    }

    #[test]
    fn long_lists_are_intersected_by_type() {
        let numbers = |range: std::ops::Range<u32>| json!({"enum": range.collect::<Vec<_>>()});
        let both = |a, b| json!({"allOf": [a, b]});
        let words = json!({"enum": (0..1000).map(|number| number.to_string()).collect::<Vec<_>>()});
        for schema in [both(numbers(0..200), numbers(200..400)), both(numbers(0..1000), words)] {
            assert_eq!(Document::new(&schema).values(&schema), Values::NONE);
        }
        let overlapping = both(numbers(0..1000), numbers(999..2000));
        assert!(Document::new(&overlapping).values(&overlapping).contains(&json!(999)));
    }
}
