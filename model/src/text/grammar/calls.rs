//! Builds the Lark grammar of constrained tool calls, in each family's format.
//!
//! Several families do not write their arguments as JSON. A family's native syntax is used where it can enforce the
//! whole schema. Otherwise the grammar requires JSON, which the parsers of these formats also accept, so every format
//! enforces the same constraints.

mod dsml;
mod hy3;
mod shape;

use std::collections::HashMap;

use serde_json::{Value, json};

use super::{GrammarError, Tokens, lark_string as literal, schema};
use crate::text::answer::{ARGUMENT_KEY, ARGUMENT_VALUE, CallFormat};
use crate::text::markup::{self, deepseek, gemma, harmony, kimi, minimax, mistral};
use shape::{Member, Schema, Shape};

/// Maximum depth to which values use Gemma's native syntax; deeper values are JSON. This also bounds the expansion of
/// recursive schemas.
const DEPTH_MAX: usize = 6;
/// Once the grammar reaches this size, the remaining tools use JSON arguments. Native syntax makes the grammar grow,
/// because each JSON value within it repeats the definitions that it uses.
const NATIVE_BYTES_MAX: usize = 2 << 20;
/// The largest string length bound that is enforced in tag syntax. Larger bounds make the lexer run out of states.
const TAG_LENGTH_MAX: u64 = 256;

/// A terminal that matches any byte string, including invalid UTF-8. This lets the lexer detect immediately that its
/// complement is empty.
const ANY: &str = "ANY: ~/[^\\s\\S]/\n";

/// Stands before the JSON of a call that has no marker, and so may be only an example in the text.
pub(super) const UNMARKED: &str = "\n";

/// Options for the syntax of calls.
#[derive(Clone, Copy)]
pub(super) struct Style {
    pub format: CallFormat,
    /// Whether all arguments are JSON, whatever the format.
    pub is_json_only: bool,
    /// Whether a preamble has written the channel of a Harmony call.
    pub has_channel: bool,
    /// Whether the reply may be either calls or an answer. The grammar must then accept every way in which the model
    /// naturally begins a call.
    pub is_optional: bool,
    /// Whether the grammar also accepts the JSON of one call after [`UNMARKED`].
    pub has_unmarked: bool,
}

/// Builds the grammar for calls of `tools`. Each tool's arguments are compiled as a separate schema, so that its
/// `$ref`s stay valid.
pub(super) fn grammar(
    tools: &[(String, Value)],
    several: bool,
    style: Style,
    tokens: &Tokens,
) -> Result<String, GrammarError> {
    let mut rules = Rules { style, tokens, text: ANY.into(), count: 0, schemas: HashMap::new() };
    let mut calls = Vec::new();
    let mut bare_calls = String::new();
    for (tool, schema) in tools {
        let rewritten = schema::rewrite(schema).map_err(|error| GrammarError(format!("tool `{tool}`: {error}")))?;
        let mut arguments = rewritten.schema;
        // A rewritten schema has its root as the only item of `allOf`.
        if arguments["allOf"][0] == true {
            // The arguments must be an object even if the schema allows any value.
            arguments["type"] = "object".into();
        } else if let Some(root) = arguments["allOf"][0].as_object_mut()
            && root.contains_key("properties")
        {
            root.entry("type").or_insert("object".into());
        }
        let call = rules.call(tool, &Schema::new(&arguments));
        calls.push(rules.rule(&call));
        if style.is_optional && style.format == CallFormat::Hermes {
            // Llama 3 writes a call without markers.
            let head = literal(&format!("{{\"name\": {}, \"parameters\": ", Value::from(tool.as_str())));
            bare_calls.push_str(&format!(" | {head} {} \"}}\"", rules.json(&arguments)));
        }
        if style.has_unmarked {
            let head = literal(&format!("{UNMARKED}{{\"name\": {}, \"arguments\": ", Value::from(tool.as_str())));
            bare_calls.push_str(&format!(" | {head} {} \"}}\"", rules.json(&arguments)));
        }
    }
    let marker = |name| tokens.marker(name);
    // The syntax before the first call, between two calls and after the last one.
    let (open, separator, close) = match style.format {
        CallFormat::Hermes => {
            (literal("<tool_call>\n"), Some(literal("\n</tool_call>\n<tool_call>\n")), literal("\n</tool_call>"))
        }
        CallFormat::List(marker) => {
            // Granite 3.1 often writes Hermes' marker instead of its own.
            let other = if style.is_optional { " | \"<tool_call>\"" } else { "" };
            (format!("({}{other}) \" \"? \"[\"", literal(marker)), Some(literal(", ")), literal("]"))
        }
        // These models write line breaks between the reasoning and a call.
        CallFormat::Tagged | CallFormat::Keyed { has_newlines: true } => {
            // Nemotron 3 also writes one after its last call, which must not force another call.
            let close = if style.format == CallFormat::Tagged { r#""\n"?"# } else { "" };
            (r"/\n{1,2}/?".into(), Some(literal("\n")), close.into())
        }
        CallFormat::Keyed { has_newlines: false } | CallFormat::Gemma | CallFormat::Mistral => {
            (String::new(), None, String::new())
        }
        CallFormat::Harmony if style.has_channel => (String::new(), None, String::new()),
        CallFormat::Harmony => (format!("{} \"commentary\"", marker(harmony::CHANNEL)), None, String::new()),
        CallFormat::DeepSeek { is_fenced } => {
            (marker(deepseek::OPEN_CALLS), is_fenced.then(|| literal("\n")), marker(deepseek::CLOSE_CALLS))
        }
        CallFormat::Hy3 => {
            (format!(r#"{} "\n""#, marker(markup::hy3::OPEN_CALLS)), None, marker(markup::hy3::CLOSE_CALLS))
        }
        CallFormat::Kimi => (marker(kimi::OPEN_CALLS), None, marker(kimi::CLOSE_CALLS)),
        CallFormat::MiniMax => {
            (format!(r#"/\n{{1,3}}/? {} "\n""#, marker(minimax::OPEN_CALLS)), None, marker(minimax::CLOSE_CALLS))
        }
        CallFormat::Dsml(version) => {
            let calls = version.calls();
            let open = rules.dsml(&format!("<@{calls}>\n"));
            let close = rules.dsml(&format!("</@{calls}>"));
            (format!(r"/\n{{1,2}}/? {open}"), None, close)
        }
    };
    // A Harmony reply ends with its first call.
    let has_more = several && style.format != CallFormat::Harmony;
    let more = if has_more { format!("({} call)*", separator.unwrap_or_default()) } else { String::new() };
    Ok(format!("start: {open} call {more} {close}{bare_calls}\ncall: {}\n{}", calls.join(" | "), rules.text))
}

/// A tool's schema with only the names of its properties, for a tool whose schema need not be enforced.
pub(super) fn outline(schema: &Value) -> Value {
    let names = schema["properties"].as_object().into_iter().flat_map(|properties| properties.keys());
    let properties: Value = names.map(|name| (name.as_str(), true)).collect();
    let is_declared = |name: &&Value| name.as_str().is_some_and(|name| properties.get(name).is_some());
    let required: Vec<_> = schema["required"].as_array().into_iter().flatten().filter(is_declared).collect();
    json!({"type": "object", "properties": properties, "required": required})
}

/// A regular expression for text whose length is within `counts`, such as `*` or `{1,3}`.
fn any_text(counts: &str) -> String {
    format!("/(?s:.{counts})/")
}

/// Collects the rules of a grammar as Lark text. Each rule is named after its number.
struct Rules<'a> {
    style: Style,
    tokens: &'a Tokens,
    text: String,
    count: usize,
    /// The name of each JSON rule, by its body. Many tools have equal schemas.
    schemas: HashMap<String, String>,
}

impl Rules<'_> {
    fn rule(&mut self, body: &str) -> String {
        self.define("rule", body)
    }

    fn define(&mut self, kind: &str, body: &str) -> String {
        self.count += 1;
        let name = format!("{kind}_{}", self.count);
        self.text.extend([&name, ": ", body, "\n"]);
        name
    }

    fn json(&mut self, schema: &Value) -> String {
        let body = format!("%json {schema}");
        let name = self.schemas.get(&body).cloned().unwrap_or_else(|| self.rule(&body));
        self.schemas.insert(body, name.clone());
        name
    }

    fn may_be_native(&self) -> bool {
        !self.style.is_json_only && self.text.len() < NATIVE_BYTES_MAX
    }

    fn call(&mut self, tool: &str, schema: &Schema) -> String {
        let tokens = self.tokens;
        let head = format!("{{\"name\": {}, \"arguments\": ", Value::from(tool));
        match self.style.format {
            CallFormat::Hermes | CallFormat::List(_) => {
                format!("{} {} \"}}\"", literal(&head), self.json(schema.whole))
            }
            CallFormat::Tagged | CallFormat::Keyed { .. } => {
                let native = self.call_in_tags(tool, schema);
                let open = literal(&format!("<tool_call>\n{head}"));
                let close = literal("}\n</tool_call>");
                self.or_json(native, schema, |json| format!("{open} {json} {close}"))
            }
            CallFormat::MiniMax => {
                let native = self.call_in_tags(tool, schema);
                let open = literal(&format!("<invoke name=\"{tool}\">\n"));
                let close = literal("\n</invoke>\n");
                self.or_json(native, schema, |json| format!("{open} {json} {close}"))
            }
            CallFormat::Dsml(_) => self.dsml_call(tool, schema),
            CallFormat::Hy3 => self.hy3_call(tool, schema),
            CallFormat::Kimi => {
                use kimi::{CLOSE_CALL, NAMESPACE, OPEN_CALL, SEPARATOR};
                let [open, separator, close] = [OPEN_CALL, SEPARATOR, CLOSE_CALL].map(|name| tokens.marker(name));
                let name = literal(&format!("{NAMESPACE}{tool}:"));
                format!("{open} {name} /[0-9]{{1,6}}/ {separator} {} {close}", self.json(schema.whole))
            }
            CallFormat::Mistral => {
                let [open, separator] = [mistral::OPEN_CALL, mistral::SEPARATOR].map(|name| tokens.marker(name));
                format!("{open} {} {separator} {}", literal(tool), self.json(schema.whole))
            }
            CallFormat::Harmony => {
                let [constrain, message] = [harmony::CONSTRAIN, harmony::MESSAGE].map(|name| tokens.marker(name));
                let recipient = literal(&format!(" to=functions.{tool} "));
                format!("{recipient} {constrain} \"json\" {message} {}", self.json(schema.whole))
            }
            CallFormat::Gemma => {
                let [open, close] = [gemma::OPEN_CALL, gemma::CLOSE_CALL].map(|name| tokens.marker(name));
                let arguments = self.gemma_value(schema.root(), schema, 0).unwrap_or_else(|| self.json(schema.whole));
                format!("{open} {} {arguments} {close}", literal(&format!("call:{tool}")))
            }
            CallFormat::DeepSeek { is_fenced } => {
                use deepseek::{CLOSE_CALL, OPEN_CALL, SEPARATOR};
                let [open, separator, close] = [OPEN_CALL, SEPARATOR, CLOSE_CALL].map(|name| tokens.marker(name));
                let arguments = self.json(schema.whole);
                if is_fenced {
                    let name = literal(&format!("{tool}\n```json\n"));
                    format!("{open} \"function\" {separator} {name} {arguments} \"\\n```\" {close}")
                } else {
                    format!("{open} {} {separator} {arguments} {close}", literal(tool))
                }
            }
        }
    }

    /// Adds JSON as an alternative where the `native` syntax cannot express all arguments.
    fn or_json(&mut self, native: Option<String>, schema: &Schema, wrap: impl Fn(&str) -> String) -> String {
        let is_closed_object = matches!(schema.shape(schema.root()), Shape::Object { is_free: false, .. });
        match native {
            Some(native) if is_closed_object => native,
            Some(native) => format!("{native} | {}", wrap(&self.json(schema.whole))),
            None => wrap(&self.json(schema.whole)),
        }
    }

    /// A call of Qwen3.5, GLM or MiniMax, if tags can express its schema.
    fn call_in_tags(&mut self, tool: &str, schema: &Schema) -> Option<String> {
        let Shape::Object { members, .. } = schema.shape(schema.root()) else { return None };
        let format = self.style.format;
        let newline = if format == (CallFormat::Keyed { has_newlines: false }) { "" } else { "\n" };
        let (open, close) = match format {
            CallFormat::Tagged => (format!("<tool_call>\n<function={tool}>\n"), "</function>\n</tool_call>"),
            CallFormat::MiniMax => (format!("<invoke name=\"{tool}\">\n"), "</invoke>\n"),
            _ => (format!("<tool_call>{tool}{newline}"), "</tool_call>"),
        };
        let mut parts = vec![literal(&open)];
        for Member { name, schema: value, is_required } in members {
            if !self.may_be_native() || name.contains(['<', '>']) || name.trim() != name {
                return None;
            }
            let (open_value, close_value) = match format {
                CallFormat::Tagged => (format!("<parameter={name}>\n"), "\n</parameter>\n".to_owned()),
                CallFormat::MiniMax if name.contains(['"', '\n']) => return None,
                CallFormat::MiniMax => (format!("<parameter name=\"{name}\">"), "</parameter>\n".to_owned()),
                _ => {
                    let (key_start, key_end) = ARGUMENT_KEY;
                    let (value_start, value_end) = ARGUMENT_VALUE;
                    ([key_start, name, key_end, newline, value_start].concat(), [value_end, newline].concat())
                }
            };
            let closed_value = if schema.allows_strings(value) {
                self.text_in_tags(value, schema, &close_value, false)?
            } else {
                format!("{} {}", self.json(&schema.part(value)), literal(&close_value))
            };
            let optional = if is_required { "" } else { "?" };
            parts.push(format!("({} ({closed_value})){optional}", literal(&open_value)));
        }
        parts.push(literal(close));
        self.may_be_native().then(|| parts.join(" "))
    }

    /// The grammar for a value that may be a string, followed by the tag that closes it. Strings have no quotes in this
    /// syntax, so the only non-string alternatives supported are `null` and enumerated values.
    fn text_in_tags<'s>(
        &mut self,
        value: &'s Value,
        schema: &Schema<'s>,
        close: &str,
        is_in_union: bool,
    ) -> Option<String> {
        let mut text = |regex: &str| {
            let without_tag = format!("~(ANY {} ANY)", literal(close.trim()));
            self.define("TEXT", &format!("({regex} & {without_tag}) {}", literal(close)))
        };
        let alternatives: Option<Vec<_>> = match schema.shape(value) {
            Shape::Any => Some(vec![text(&any_text("*"))]),
            Shape::Text { lengths, is_nullable } if lengths.most.unwrap_or(lengths.least) <= TAG_LENGTH_MAX => {
                let null = is_nullable.then(|| literal(&format!("null{close}")));
                Some([text(&any_text(&lengths.repetition()))].into_iter().chain(null).collect())
            }
            Shape::Pattern { regex, .. } => Some(vec![text(&regex)]),
            Shape::Listed(values) => {
                let mut literals = Vec::new();
                for listed in values {
                    let written = listed.as_str().map_or_else(|| listed.to_string(), str::to_owned);
                    if written.contains(close.trim()) {
                        return None;
                    }
                    literals.push(literal(&(written + close)));
                }
                Some(literals)
            }
            Shape::Union(all) if !is_in_union => {
                all.iter().map(|one| self.text_in_tags(one, schema, close, true)).collect()
            }
            _ => None,
        };
        Some(alternatives?.join(" | "))
    }

    /// The grammar for a value in Gemma's syntax; `None` if it has to be JSON.
    fn gemma_value<'s>(&mut self, value: &'s Value, schema: &Schema<'s>, depth: usize) -> Option<String> {
        if depth > DEPTH_MAX || !self.may_be_native() {
            return None;
        }
        let quote = self.tokens.marker(gemma::QUOTE);
        let inner = |this: &mut Self, value| {
            this.gemma_value(value, schema, depth + 1).unwrap_or_else(|| this.json(&schema.part(value)))
        };
        let body = match schema.shape(value) {
            Shape::Text { lengths, is_nullable } => {
                let optional = if lengths.least == 0 { "?" } else { "" };
                let text = match lengths.most {
                    Some(0) => String::new(),
                    _ => format!("{}{optional}", any_text(&lengths.at_least_one().repetition())),
                };
                format!("{quote} {text} {quote}{}", if is_nullable { " | \"null\"" } else { "" })
            }
            Shape::Pattern { regex, may_be_empty: false } => format!("{quote} {regex} {quote}"),
            Shape::Listed(values) => {
                let written = |value: &Value| match value {
                    Value::String(text) => format!("{quote} {} {quote}", literal(text)),
                    other => literal(&other.to_string()),
                };
                values.into_iter().map(written).collect::<Vec<_>>().join(" | ")
            }
            Shape::Union(all) => {
                let each = all.iter().map(|one| self.gemma_value(one, schema, depth + 1));
                each.collect::<Option<Vec<_>>>()?.join(" | ")
            }
            Shape::Array { items, counts } if counts.most != Some(0) => {
                let item = inner(self, items);
                let more = match counts.after_first() {
                    more if more.most == Some(0) => String::new(),
                    more => format!("(\",\" {item}){}", more.repetition()),
                };
                format!("\"[\" ({item} {more}){} \"]\"", if counts.least == 0 { "?" } else { "" })
            }
            Shape::Object { mut members, is_free: false } => {
                let is_bare = |name: &str| {
                    !name.is_empty() && name.trim() == name && !name.contains([':', ',', '"', '{', '}', '['])
                };
                if !members.iter().all(|member| is_bare(member.name)) {
                    return None;
                }
                // The template sorts the properties.
                members.sort_by_key(|member| member.name.to_lowercase());
                // Build the rules from the last member backwards. `first` matches the remaining members at the start of
                // the object, and `later` matches them after an earlier member, each with a leading comma.
                let mut first = "\"\"".to_owned();
                let mut later = String::new();
                for Member { name, schema: value, is_required } in members.into_iter().rev() {
                    let member = format!("{} {}", literal(&format!("{name}:")), inner(self, value));
                    let skipped = if is_required { String::new() } else { format!(" | {first}") };
                    let optional = if is_required { "" } else { "?" };
                    first = self.rule(&format!("{member} {later}{skipped}"));
                    later = self.rule(&format!("(\",\" {member}){optional} {later}"));
                }
                format!("\"{{\" {first} \"}}\"")
            }
            _ => return None,
        };
        Some(self.rule(&body))
    }
}
