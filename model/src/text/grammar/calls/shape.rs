//! Recognizes the simple parts of a rewritten schema, which a syntax other than JSON can enforce completely.

use std::collections::HashSet;

use regex_syntax::hir::Look;
use serde_json::{Map, Value, json};

use crate::text::json_schema::{Document, items};

/// The maximum number of consecutive references that are followed, so that a cycle terminates.
const REFERENCES_MAX: usize = 16;
/// Larger counts of items or characters are left to the JSON compiler.
const COUNT_MAX: u64 = 1 << 20;
/// A pattern that counts more bytes than this is left to the JSON compiler, like a long length bound in tags.
const PATTERN_BYTES_MAX: usize = 1024;
const DEFINITION: &str = "#/$defs/";

pub(super) enum Shape<'a> {
    Any,
    /// One of these values, of which there is at least one.
    Listed(Vec<&'a Value>),
    Text {
        lengths: Counts,
        is_nullable: bool,
    },
    /// A string that matches a regular expression.
    Pattern {
        /// In Lark's syntax, for the whole string.
        regex: String,
        may_be_empty: bool,
    },
    Array {
        items: &'a Value,
        counts: Counts,
    },
    Object {
        members: Vec<Member<'a>>,
        /// Whether it declares no properties and allows any.
        is_free: bool,
    },
    Union(&'a [Value]),
    Other,
}

pub(super) struct Member<'a> {
    pub name: &'a str,
    pub schema: &'a Value,
    pub is_required: bool,
}

#[derive(Clone, Copy)]
pub(super) struct Counts {
    pub least: u64,
    pub most: Option<u64>,
}

impl Counts {
    /// Reads the bounds from these two keywords. `None` if one is invalid or too large, or if they contradict.
    fn read(schema: &Value, [least, most]: [&str; 2]) -> Option<Self> {
        // The inner `None` is an absent keyword.
        let count = |keyword| match &schema[keyword] {
            Value::Null => Some(None),
            count => count.as_u64().filter(|count| *count <= COUNT_MAX).map(Some),
        };
        let least = count(least)?.unwrap_or(0);
        let most = count(most)?;
        most.is_none_or(|most| least <= most).then_some(Self { least, most })
    }

    /// Formats the counts as `{min,max}`, the repetition syntax of regular expressions and Lark.
    pub fn repetition(self) -> String {
        format!("{{{},{}}}", self.least, self.most.map(|most| most.to_string()).unwrap_or_default())
    }

    pub fn at_least_one(self) -> Self {
        Self { least: self.least.max(1), ..self }
    }

    pub fn after_first(self) -> Self {
        Self { least: self.least.saturating_sub(1), most: self.most.map(|most| most.saturating_sub(1)) }
    }
}

/// A schema as [`rewrite`](crate::text::grammar::schema::rewrite) returns it.
pub(super) struct Schema<'a> {
    pub whole: &'a Value,
    document: Document<'a>,
}

impl<'a> Schema<'a> {
    pub fn new(whole: &'a Value) -> Self {
        Self { whole, document: Document::new(whole) }
    }

    pub fn root(&self) -> &'a Value {
        &self.whole["allOf"][0]
    }

    pub fn allows_strings(&self, schema: &'a Value) -> bool {
        self.document.values(schema).has_type("string")
    }

    /// A subschema as a schema of its own, with the definitions that it uses.
    pub fn part(&self, schema: &Value) -> Value {
        let mut definitions = Map::new();
        let mut pending = vec![schema];
        while let Some(next) = pending.pop() {
            let name = next["$ref"].as_str().and_then(|reference| reference.strip_prefix(DEFINITION));
            if let Some(name) = name
                && let Some(target) = self.whole["$defs"].get(name)
                && !definitions.contains_key(name)
            {
                definitions.insert(name.to_owned(), target.clone());
                pending.push(target);
            }
            pending.extend(items(next).iter().chain(next.as_object().into_iter().flat_map(Map::values)));
        }
        json!({"allOf": [schema], "$defs": definitions, "x-guidance": self.whole["x-guidance"]})
    }

    pub fn shape(&self, schema: &'a Value) -> Shape<'a> {
        // Follow references that have no sibling keywords.
        let target = |schema: &&'a Value| {
            if !has_only(schema, &["$ref"]) {
                return None;
            }
            self.document.resolve(schema["$ref"].as_str()?)
        };
        let schema = std::iter::successors(Some(schema), target).take(REFERENCES_MAX).last().unwrap_or(schema);
        match schema {
            // The root describes a call's arguments, which are always an object.
            Value::Bool(true) if std::ptr::eq(schema, self.root()) => {
                Shape::Object { members: Vec::new(), is_free: true }
            }
            Value::Bool(true) => Shape::Any,
            _ => self.simple_shape(schema).unwrap_or(Shape::Other),
        }
    }

    fn simple_shape(&self, schema: &'a Value) -> Option<Shape<'a>> {
        // `type` is one name or a list of names.
        let types: Vec<_> =
            [&schema["type"]].into_iter().chain(items(&schema["type"])).filter_map(Value::as_str).collect();
        if has_only(schema, &["anyOf"]) {
            let alternatives = items(&schema["anyOf"]);
            return (!alternatives.is_empty()).then_some(Shape::Union(alternatives));
        }
        if let [kind, rule] = items(&schema["allOf"])
            && has_only(schema, &["allOf"])
            && *kind == json!({"type": "string"})
            && has_only(rule, &["pattern"])
        {
            return pattern(rule["pattern"].as_str()?);
        }
        if schema.get("enum").or(schema.get("const")).is_some() {
            let allowed = self.document.values(schema);
            let listed = items(&schema["enum"]).iter().chain(schema.get("const")).filter(|value| allowed.lists(value));
            let listed: Vec<_> = listed.collect();
            return (has_only(schema, &["type", "enum", "const"]) && !listed.is_empty())
                .then_some(Shape::Listed(listed));
        }
        match types[..] {
            ["null"] if has_only(schema, &["type"]) => Some(Shape::Listed(vec![&Value::Null])),
            ["string"] | ["string", "null"] | ["null", "string"]
                if has_only(schema, &["type", "minLength", "maxLength"]) =>
            {
                let lengths = Counts::read(schema, ["minLength", "maxLength"])?;
                Some(Shape::Text { lengths, is_nullable: types.len() > 1 })
            }
            ["array"] if has_only(schema, &["type", "items", "minItems", "maxItems"]) => {
                let items = schema.get("items").filter(|items| **items != false)?;
                Some(Shape::Array { items, counts: Counts::read(schema, ["minItems", "maxItems"])? })
            }
            [] | ["object"] if has_only(schema, &["type", "properties", "required", "additionalProperties"]) => {
                object(schema)
            }
            _ => None,
        }
    }
}

/// The shape of a string with this `pattern`. `None` if only some of its alternatives have an anchor.
fn pattern(source: &str) -> Option<Shape<'static>> {
    let regex = llguidance::regex_to_lark(source, "dw");
    let parsed = regex_syntax::parse(&regex).ok()?;
    let properties = parsed.properties();
    let least_bytes = properties.minimum_len()?;
    if properties.maximum_len().unwrap_or(least_bytes) > PATTERN_BYTES_MAX {
        return None;
    }
    // A schema's pattern may match anywhere in the string.
    let padding = |anchor: Look, is_anchored: bool| {
        if is_anchored { Some("") } else { (!properties.look_set().contains(anchor)).then_some("(?s:.*)") }
    };
    let before = padding(Look::Start, properties.look_set_prefix().contains(Look::Start))?;
    let after = padding(Look::End, properties.look_set_suffix().contains(Look::End))?;
    Some(Shape::Pattern { regex: format!("/{before}(?:{regex}){after}/"), may_be_empty: least_bytes == 0 })
}

/// The shape of an object. `None` if it requires or explicitly allows undeclared properties, since the model's own
/// syntax is generated only for declared ones.
fn object(schema: &Value) -> Option<Shape<'_>> {
    let required: HashSet<_> = items(&schema["required"]).iter().filter_map(Value::as_str).collect();
    let declared = schema["properties"].as_object().into_iter().flatten().filter(|(_, schema)| **schema != false);
    let members: Vec<_> =
        declared.map(|(name, schema)| Member { name, schema, is_required: required.contains(name.as_str()) }).collect();
    let others = &schema["additionalProperties"];
    let is_complete = members.iter().filter(|member| member.is_required).count() == required.len();
    let is_free = members.is_empty() && *others != false;
    let allows_undeclared = others.is_object() || (*others == true && !is_free);
    (is_complete && !allows_undeclared).then_some(Shape::Object { members, is_free })
}

fn has_only(schema: &Value, keywords: &[&str]) -> bool {
    schema.as_object().is_some_and(|fields| fields.keys().all(|key| keywords.contains(&key.as_str())))
}
