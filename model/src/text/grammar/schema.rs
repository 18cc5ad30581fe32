//! Rewrites a JSON schema into the keywords that llguidance compiles, and lists the keywords that cannot be enforced.
//!
//! The invariant: a value of the rewritten schema violates no keyword of the original except the listed ones. A rewrite
//! may allow fewer values than the original does. Keywords are looked for only in subschemas, so property names and the
//! data in `const`, `enum` and `default` are never taken for keywords.

mod combinators;
mod containers;
mod negation;
mod numbers;
mod pattern;
mod strings;

use std::collections::{HashMap, HashSet};
use std::panic::AssertUnwindSafe;

use llguidance::api::ParserLimits;
use llguidance::{GrammarBuilder, JsonCompileOptions, panic_utils};
use serde_json::{Map, Value, json};

use super::GrammarError;
use crate::text::json_schema::{Document, REFERENCES, items};

/// Annotation keywords, and those that hold definitions. None of them constrains a value.
const ANNOTATIONS: [&str; 25] = [
    "$schema",
    "$id",
    "id",
    "$anchor",
    "$dynamicAnchor",
    "$recursiveAnchor",
    "$vocabulary",
    "$comment",
    "$defs",
    "definitions",
    "components",
    "title",
    "description",
    "markdownDescription",
    "default",
    "example",
    "examples",
    "deprecated",
    "readOnly",
    "writeOnly",
    "externalDocs",
    "xml",
    "enumNames",
    "errorMessage",
    "propertyOrdering",
];
/// The keywords that a validator checks. It ignores all others, such as `discriminator` or a vendor's extension.
const ASSERTIONS: &str = "type enum const format pattern multipleOf minimum maximum exclusiveMinimum exclusiveMaximum \
    minLength maxLength items prefixItems additionalItems unevaluatedItems minItems maxItems uniqueItems contains \
    minContains maxContains properties patternProperties additionalProperties unevaluatedProperties propertyNames \
    minProperties maxProperties required dependencies dependentRequired dependentSchemas allOf anyOf oneOf not if then \
    else $ref $dynamicRef $recursiveRef";
/// The start of the entry that counts the unenforced keywords beyond [`LISTED_MAX`].
const MORE: &str = "… and ";
/// The keywords that llguidance intersects with their siblings.
const COMBINATORS: [&str; 3] = ["allOf", "anyOf", "oneOf"];
/// Expanded references, negations and translated patterns add at most this much to a schema.
const ADDED_BYTES_MAX: usize = 2 << 20;
/// The maximum number of unenforced keywords that are reported by path. The rest are only counted.
const LISTED_MAX: usize = 256;
/// A property's name is cut to this length in a path.
const NAME_CHARS_MAX: usize = 60;

/// A schema that llguidance compiles.
pub(super) struct Rewritten {
    pub schema: Value,
    /// Paths of keywords, such as `properties.tags.uniqueItems`.
    pub unenforced: Vec<String>,
}

/// Whether output can fail validation because of this entry of [`super::Form::try_unenforced`].
pub fn is_assertion(path: &str) -> bool {
    let keyword = path.rsplit('.').next().unwrap_or(path);
    keyword.starts_with(MORE) || ASSERTIONS.split(' ').any(|assertion| assertion == keyword)
}

/// Fallback levels of the rewrite, since keywords that compile individually may fail in combination. Each level is
/// tried only if the previous one fails.
#[derive(Clone, Copy, PartialEq, PartialOrd)]
enum Attempt {
    Whole,
    /// References are inlined, since llguidance cannot intersect a recursive reference with sibling keywords.
    Expanded,
    /// Without the keywords that need further intersections or alternatives.
    Simple,
    /// Also without patterns, formats, multiples and recursion.
    Minimal,
}

/// Rewrites `schema` into one that llguidance compiles. It recurses deeply, so call it on a thread with a large stack.
pub(super) fn rewrite(schema: &Value) -> Result<Rewritten, GrammarError> {
    let document = Document::new(schema);
    let mut first_error = None;
    for attempt in [Attempt::Whole, Attempt::Expanded, Attempt::Simple, Attempt::Minimal] {
        let rewritten = match Rewriter::new(&document, attempt).finish() {
            // Only the first attempt's error means that the schema is invalid. A fallback that fails is skipped.
            Err(_) if first_error.is_some() => continue,
            rewritten => rewritten?,
        };
        let mut trial = rewritten.schema.clone();
        drop_repeated_properties(&mut trial["allOf"][0]);
        match compile(&trial) {
            Ok(()) => return Ok(rewritten),
            Err(Failure::Unsatisfiable(cause)) => return Err(GrammarError(cause)),
            Err(Failure::Other(cause)) => _ = first_error.get_or_insert(cause),
        }
    }
    Err(GrammarError(first_error.unwrap_or_default()))
}

/// Whether the compiler proves that `value` does not match `schema`. Call it on a thread with a large stack.
pub(super) fn excludes(schema: &Value, value: &Value) -> Result<bool, GrammarError> {
    let mut schema = rewrite(schema)?.schema;
    drop_fractional_multiples(&mut schema);
    schema["allOf"] = json!([schema["allOf"][0], { "const": value }]);
    Ok(matches!(compile(&schema), Err(Failure::Unsatisfiable(_))))
}

/// llguidance tests a constant in floating point, where 0.3 is no multiple of 0.1.
fn drop_fractional_multiples(schema: &mut Value) {
    match schema {
        Value::Array(items) => items.iter_mut().for_each(drop_fractional_multiples),
        Value::Object(fields) => {
            fields.retain(|keyword, value| keyword != "multipleOf" || !value.is_f64());
            fields.values_mut().for_each(drop_fractional_multiples);
        }
        _ => {}
    }
}

/// Keeps one of the properties that differ only in name, wherever no other keyword refers to them. The schema then
/// compiles if it did before, and sooner: llguidance's time is quadratic in the properties of an object.
fn drop_repeated_properties(schema: &mut Value) {
    let plain = ["type", "properties", "required", "additionalProperties", "items", "minItems", "maxItems"];
    let Some(fields) = schema.as_object_mut() else { return };
    if fields.keys().any(|keyword| !plain.contains(&keyword.as_str())) {
        return;
    }
    let required = fields.get("required").cloned().unwrap_or_default();
    let required: HashSet<_> = items(&required).iter().filter_map(Value::as_str).collect();
    let mut kinds = HashSet::new();
    let mut dropped = HashSet::new();
    if let Some(Value::Object(properties)) = fields.get_mut("properties") {
        properties.retain(|name, property| {
            drop_repeated_properties(property);
            let is_first = kinds.insert((required.contains(name.as_str()), property.to_string()));
            dropped.extend((!is_first).then(|| name.clone()));
            is_first
        });
    }
    if let Some(Value::Array(names)) = fields.get_mut("required") {
        names.retain(|name| name.as_str().is_none_or(|name| !dropped.contains(name)));
    }
    if let Some(item) = fields.get_mut("items") {
        drop_repeated_properties(item);
    }
}

/// Why llguidance refuses a schema.
enum Failure {
    Unsatisfiable(String),
    Other(String),
}

/// Compiles a schema without a vocabulary, to see whether that works.
fn compile(schema: &Value) -> Result<(), Failure> {
    let options = JsonCompileOptions { coerce_one_of: true, ..JsonCompileOptions::default() };
    let builder = GrammarBuilder::new(None, ParserLimits::default());
    let compile = || options.json_to_llg_with_overrides(builder, schema.clone());
    panic_utils::catch_unwind(AssertUnwindSafe(compile)).map(drop).map_err(|error| {
        const UNSATISFIABLE: &str = "Unsatisfiable schema: ";
        let mut causes: Vec<_> = error.chain().map(ToString::to_string).collect();
        if !causes.iter().any(|cause| cause.starts_with(UNSATISFIABLE)) {
            return Failure::Other(error.to_string());
        }
        causes.iter_mut().for_each(|cause| *cause = cause.lines().next().unwrap_or("").replace(UNSATISFIABLE, ""));
        for cause in causes.iter_mut().filter(|cause| cause.starts_with("Regex is empty")) {
            *cause = "no string has the required pattern, format and length".into();
        }
        causes.dedup();
        Failure::Unsatisfiable(format!("no value satisfies the schema: {}", causes.join(": ")))
    })
}

/// One subschema while it is rewritten.
struct Node<'a> {
    source: &'a Value,
    /// The keywords that were not read yet, in their order.
    left: Vec<&'a str>,
    /// Its own keywords, rewritten.
    own: Map<String, Value>,
    /// Further schemas that a value must satisfy.
    also: Vec<Value>,
}

impl<'a> Node<'a> {
    /// Whether `keyword` is for another type, as `minimum` is on a string, and so cannot be violated.
    fn is_vacuous(&self, keyword: &str) -> bool {
        let types = self.source["type"].as_str().zip(type_of_keyword(keyword));
        types.is_some_and(|(declared, needed)| declared.replace("integer", "number") != needed)
    }

    /// Returns the value of `keyword` and marks it as read. Except for `const`, `null` counts as absent, since
    /// serializers write it for unset keywords. So does a keyword for another type.
    fn take(&mut self, keyword: &str) -> Option<&'a Value> {
        if self.is_vacuous(keyword) {
            return None;
        }
        self.left.retain(|left| *left != keyword);
        self.source.get(keyword).filter(|value| !value.is_null() || keyword == "const")
    }

    fn keep(&mut self, keyword: &str) {
        if let Some(value) = self.take(keyword) {
            self.set(keyword, value.clone());
        }
    }

    fn set(&mut self, keyword: &str, value: impl Into<Value>) {
        self.own.insert(keyword.into(), value.into());
    }

    fn has_subschemas_in_place(&self) -> bool {
        COMBINATORS.iter().chain(&REFERENCES).any(|keyword| self.source.get(keyword).is_some())
    }
}

struct Rewriter<'a> {
    document: &'a Document<'a>,
    attempt: Attempt,
    /// The rewritten definitions. One that is being rewritten is `null`.
    definitions: Map<String, Value>,
    /// The name of each definition, keyed by the address of its original subschema.
    names: HashMap<*const Value, String>,
    /// The references that are being expanded in place.
    expanding: Vec<*const Value>,
    path: Vec<String>,
    unenforced: Vec<String>,
    unlisted: usize,
    added_bytes: usize,
    conditionals: usize,
}

impl<'a> Rewriter<'a> {
    fn new(document: &'a Document<'a>, attempt: Attempt) -> Self {
        Self {
            document,
            attempt,
            definitions: Map::new(),
            names: HashMap::new(),
            expanding: Vec::new(),
            path: Vec::new(),
            unenforced: Vec::new(),
            unlisted: 0,
            added_bytes: 0,
            conditionals: 0,
        }
    }

    fn finish(mut self) -> Result<Rewritten, GrammarError> {
        self.define(self.document.root)?;
        // Definitions are numbered in order, and the root is the first.
        let root = self.definitions["0"].clone();
        if self.unlisted > 0 {
            self.unenforced.push(format!("{MORE}{} more", self.unlisted));
        }
        // Use the fixed white space of Python's `json.dumps`. A model that may emit unlimited white space between
        // fields may never finish.
        let options = json!({ "whitespace_flexible": false, "item_separator": ", ", "key_separator": ": ",
            "coerce_one_of": true });
        let schema = json!({ "allOf": [root], "$defs": self.definitions, "x-guidance": options });
        Ok(Rewritten { schema, unenforced: self.unenforced })
    }

    fn path_of(&self, keyword: &str) -> String {
        let names = self.path.iter().map(String::as_str).chain([keyword]).filter(|name| !name.is_empty());
        names.map(|name| name.chars().take(NAME_CHARS_MAX).collect::<String>()).collect::<Vec<_>>().join(".")
    }

    /// Notes that a keyword of the current subschema is not enforced.
    fn lose(&mut self, keyword: &str) {
        if self.unenforced.len() == LISTED_MAX {
            self.unlisted += 1;
            return;
        }
        let path = self.path_of(keyword);
        if !self.unenforced.contains(&path) {
            self.unenforced.push(path);
        }
    }

    fn invalid(&self, keyword: &str, problem: &str) -> GrammarError {
        match self.path_of(keyword).as_str() {
            "" => GrammarError(format!("the schema {problem}")),
            path => GrammarError(format!("`{path}` in the schema {problem}")),
        }
    }

    fn grow(&mut self, bytes: usize) -> Result<(), GrammarError> {
        self.added_bytes += bytes;
        if self.added_bytes > ADDED_BYTES_MAX {
            return Err(GrammarError(format!("the schema expands by more than {ADDED_BYTES_MAX} bytes")));
        }
        Ok(())
    }

    /// Runs `work` with `steps` appended to the current path.
    fn at<T>(&mut self, steps: &[&str], work: impl FnOnce(&mut Self) -> T) -> T {
        self.path.extend(steps.iter().map(|step| (*step).to_owned()));
        let done = work(self);
        self.path.truncate(self.path.len() - steps.len());
        done
    }

    /// A reference to the rewritten `source`.
    fn define(&mut self, source: &'a Value) -> Result<Value, GrammarError> {
        let name = match self.names.get(&std::ptr::from_ref(source)) {
            Some(name) => name.clone(),
            None => {
                let name = self.names.len().to_string();
                self.names.insert(source, name.clone());
                self.definitions.insert(name.clone(), Value::Null);
                let outer = std::mem::take(&mut self.expanding);
                self.definitions[&name] = self.in_place(source)?;
                self.expanding = outer;
                name
            }
        };
        Ok(match &self.definitions[&name] {
            // llguidance refuses a reference to `false` even where the value is optional.
            Value::Bool(allows) => (*allows).into(),
            // The definition is still being rewritten, so this reference is recursive.
            Value::Null if self.attempt == Attempt::Minimal => {
                self.lose("$ref");
                true.into()
            }
            _ => json!({ "$ref": format!("#/$defs/{name}") }),
        })
    }

    /// Rewrites the schema of an item or a property.
    fn child(&mut self, steps: &[&str], source: &'a Value) -> Result<Value, GrammarError> {
        // When references are expanded inline, a child that contains one becomes a definition, so that expansion ends.
        let needs_definition = self.expands_references() && source.is_object() && has_reference(source);
        self.at(steps, |this| if needs_definition { this.define(source) } else { this.in_place(source) })
    }

    fn expands_references(&self) -> bool {
        matches!(self.attempt, Attempt::Expanded | Attempt::Simple)
    }

    /// Rewrites a schema that applies to the same value as the current one.
    fn in_place(&mut self, source: &'a Value) -> Result<Value, GrammarError> {
        let fields = match source {
            Value::Bool(_) => return Ok(source.clone()),
            Value::Object(fields) => fields,
            _ => return Err(self.invalid("", "must be an object or a boolean")),
        };
        let left = fields.keys().map(String::as_str).filter(|key| !ANNOTATIONS.contains(key)).collect();
        let mut node = Node { source, left, own: Map::new(), also: Vec::new() };

        // Properties are generated in the order in which the parts declare them.
        let mut parts = Vec::new();
        let mut own_position = 0;
        for keyword in fields.keys().map(String::as_str) {
            if keyword == "properties" {
                own_position = parts.len();
            } else if COMBINATORS.contains(&keyword) {
                parts.extend(self.combinator(&mut node, keyword)?);
            } else if REFERENCES.contains(&keyword) {
                parts.extend(node.take(keyword).map(|target| self.reference(keyword, target)).transpose()?);
            }
        }
        node.keep("type");
        self.numbers(&mut node)?;
        self.strings(&mut node)?;
        self.arrays(&mut node)?;
        self.objects(&mut node)?;
        self.conditions(&mut node)?;
        let is_nullable = node.take("nullable").is_some_and(|nullable| *nullable == true);
        for keyword in node.left.iter().filter(|keyword| !source[**keyword].is_null() && !node.is_vacuous(keyword)) {
            self.lose(keyword);
        }
        if !node.own.is_empty() {
            parts.insert(own_position, node.own.into());
        }
        parts.append(&mut node.also);
        let schema = all_of(parts);
        Ok(if is_nullable { json!({ "anyOf": [schema, { "type": "null" }] }) } else { schema })
    }

    fn reference(&mut self, keyword: &str, reference: &Value) -> Result<Value, GrammarError> {
        let reference = reference.as_str().ok_or_else(|| self.invalid(keyword, "must be a string"))?;
        let Some(target) = self.document.resolve(reference) else {
            let shown: String = reference.chars().take(4 * NAME_CHARS_MAX).collect();
            return Err(self.invalid(keyword, &format!("refers to `{shown}`, which is not in the schema")));
        };
        let is_cyclic = self.expanding.contains(&std::ptr::from_ref(target));
        let is_known = self.names.contains_key(&std::ptr::from_ref(target));
        let expands = self.expands_references() && !is_cyclic;
        if is_known && !expands {
            return self.define(target);
        }
        if expands {
            self.grow(target.to_string().len())?;
        }
        // Keywords of the target are reported under the target's own path.
        let steps = reference.trim_start_matches('#').split('/').map(str::to_owned).collect();
        let outer = std::mem::replace(&mut self.path, steps);
        self.expanding.push(target);
        let rewritten = if expands { self.in_place(target) } else { self.define(target) };
        self.expanding.pop();
        self.path = outer;
        rewritten
    }

    /// Reads a count such as `maxLength`. An upper limit too large for any reply to reach is dropped.
    fn count(&self, node: &mut Node<'a>, keyword: &str) -> Result<Option<u64>, GrammarError> {
        let Some(value) = node.take(keyword) else { return Ok(None) };
        let count = value.as_f64().filter(|count| *count >= 0.0 && count.fract() == 0.0);
        let count = count.ok_or_else(|| self.invalid(keyword, "must be a whole number, at least 0"))? as u64;
        let is_unreachable_limit = !keyword.starts_with("min") && count >= i32::MAX as u64;
        Ok(if is_unreachable_limit { None } else { Some(count) })
    }

    fn keep_counts(&self, node: &mut Node<'a>, keywords: [&str; 2]) -> Result<(), GrammarError> {
        for keyword in keywords {
            if let Some(count) = self.count(node, keyword)? {
                node.set(keyword, count);
            }
        }
        Ok(())
    }
}

/// The only type that a keyword applies to.
fn type_of_keyword(keyword: &str) -> Option<&'static str> {
    Some(match keyword {
        "minimum" | "maximum" | "exclusiveMinimum" | "exclusiveMaximum" | "multipleOf" => "number",
        "minLength" | "maxLength" | "pattern" => "string",
        "items" | "prefixItems" | "minItems" | "maxItems" | "uniqueItems" | "contains" => "array",
        "properties" | "patternProperties" | "additionalProperties" | "required" => "object",
        "minProperties" | "maxProperties" | "propertyNames" => "object",
        _ => return None,
    })
}

/// Whether a schema has a reference at its top level or inside a combinator, as opposed to one in an item or a
/// property.
fn has_reference(schema: &Value) -> bool {
    let in_list = |keyword: &&str| schema[*keyword].as_array().is_some_and(|parts| parts.iter().any(has_reference));
    REFERENCES.iter().any(|keyword| schema.get(keyword).is_some()) || COMBINATORS.iter().any(in_list)
}

fn all_of(mut parts: Vec<Value>) -> Value {
    parts.retain(|part| *part != true);
    match parts.len() {
        0 => true.into(),
        1 => parts.remove(0),
        _ if parts.contains(&false.into()) => false.into(),
        _ => json!({ "allOf": parts }),
    }
}

fn any_of(mut alternatives: Vec<Value>) -> Value {
    alternatives.retain(|alternative| *alternative != false);
    match alternatives.len() {
        0 => false.into(),
        1 => alternatives.remove(0),
        _ => json!({ "anyOf": alternatives }),
    }
}

#[cfg(test)]
mod tests;
