//! Declares tools in TypeScript, as Kimi K2.5 was trained to read them.
//!
//! The Python code of Kimi's tokenizer passes this text to the template. Without the declarations, the template lists
//! the tools as JSON, which is also the fallback for a schema that this notation cannot express. The keys of the tools
//! must be sorted.

use std::collections::HashSet;

use serde_json::Value;

use super::jinja::json_text;
use crate::text::json_schema::items;

/// The template's variable.
pub(super) const VARIABLE: &str = "tools_ts_str";

pub(super) fn declare(tools: &[Value]) -> Option<String> {
    let mut text = "# Tools\n\n## functions\nnamespace functions {\n".to_owned();
    for function in tools.iter().map(|tool| &tool["function"]) {
        let parameters = &function["parameters"];
        let types = Types { definitions: &parameters["$defs"] };
        for (name, schema) in types.definitions.as_object().into_iter().flatten() {
            text.extend([&description(schema, ""), "interface ", name, " ", &types.of(schema, "")?, "\n"]);
        }
        // The declaration would show no parameters for such a schema, so fall back to JSON.
        if ["$ref", "anyOf", "oneOf", "allOf"].iter().any(|keyword| parameters.get(keyword).is_some()) {
            return None;
        }
        let name = function["name"].as_str()?;
        let parameters = types.object(parameters, "")?;
        text.extend([&description(function, ""), "type ", name, " = (_: ", &parameters, ") => any;\n"]);
    }
    (!tools.is_empty()).then(|| text + "}\n")
}

struct Types<'a> {
    definitions: &'a Value,
}

impl Types<'_> {
    /// The TypeScript type of `schema`, or `None` if it cannot be expressed.
    fn of(&self, schema: &Value, indent: &str) -> Option<String> {
        if let Some(reference) = schema.get("$ref") {
            let name = reference.as_str()?.strip_prefix("#/$defs/")?;
            let is_word = name.chars().all(|letter| letter.is_alphanumeric() || "_-.".contains(letter));
            let is_defined = self.definitions.get(name).is_some();
            return (is_word && is_defined).then(|| name.to_owned());
        }
        match (&schema["anyOf"], &schema["enum"], &schema["type"]) {
            (Value::Array(all), ..) => union(all, |one| self.of(one, indent)),
            (_, Value::Array(values), _) => {
                union(values, |value| Some(value.as_str().map_or_else(|| python(value), |text| format!("\"{text}\""))))
            }
            (.., Value::Array(names)) => union(names, named),
            (.., name) if name == "object" => self.object(schema, indent),
            (.., name) if name == "array" && schema["items"].is_object() => {
                let item = &schema["items"];
                let inner = format!("{indent}  ");
                Some(match comments(item, &inner).as_str() {
                    "" => format!("Array<{}>", self.of(item, indent)?),
                    comments => format!("Array<\n{comments}{inner}{}\n{indent}>", self.of(item, &inner)?),
                })
            }
            _ if *schema == true || schema.as_object()?.is_empty() => Some("any".into()),
            (.., name) if !schema["items"].is_array() => named(name),
            // A list in `items` is a tuple, which this notation lacks.
            _ => None,
        }
    }

    fn object(&self, schema: &Value, indent: &str) -> Option<String> {
        let inner = format!("{indent}  ");
        let required: HashSet<_> = items(&schema["required"]).iter().filter_map(Value::as_str).collect();
        let mut properties: Vec<_> = schema["properties"].as_object().into_iter().flatten().collect();
        // Required properties come first.
        properties.sort_by_key(|(name, _)| !required.contains(name.as_str()));
        let mut fields = Vec::new();
        for (name, property) in properties {
            let mut field = comments(property, &inner);
            if !property["default"].is_null() {
                field.extend([&inner, "// Default: ", &python(&property["default"]), "\n"]);
            }
            let colon = if required.contains(name.as_str()) { ": " } else { "?: " };
            fields.push(format!("{field}{inner}{name}{colon}{}", self.of(property, &inner)?));
        }
        match &schema["additionalProperties"] {
            Value::Null => {}
            Value::Bool(false) => fields.push(format!("{inner}[k: string]: never")),
            others => fields.push(format!("{inner}[k: string]: {}", self.of(others, &inner)?)),
        }
        Some(if fields.is_empty() { "{}".into() } else { format!("{{\n{}\n{indent}}}", fields.join(",\n")) })
    }
}

fn union(all: &[Value], write: impl Fn(&Value) -> Option<String>) -> Option<String> {
    Some(all.iter().map(write).collect::<Option<Vec<_>>>()?.join(" | "))
}

fn named(name: &Value) -> Option<String> {
    let written = match name.as_str()? {
        "integer" => "number",
        "object" => "{}",
        "array" => "Array<any>",
        same @ ("string" | "number" | "boolean" | "null") => same,
        _ => return None,
    };
    Some(written.into())
}

fn description(schema: &Value, indent: &str) -> String {
    let Some(text) = schema["description"].as_str().filter(|text| !text.is_empty()) else { return String::new() };
    text.split('\n').map(|line| if line.is_empty() { "\n".into() } else { format!("{indent}// {line}\n") }).collect()
}

/// A schema's description and bounds, as TypeScript comments.
fn comments(schema: &Value, indent: &str) -> String {
    if ["$ref", "anyOf", "enum"].iter().any(|keyword| schema.get(keyword).is_some()) {
        // References and unions show no bounds.
        return description(schema, indent);
    }
    let keywords: &[&str] = match schema["type"].as_str() {
        Some("string") => &["maxLength", "minLength", "pattern"],
        Some("number" | "integer") => &["maximum", "minimum"],
        Some("array") => &["maxItems", "minItems"],
        _ => &[],
    };
    let bound = |keyword: &&str| {
        let value = schema.get(keyword)?;
        Some(format!("{keyword}: {}", value.as_str().map_or_else(|| python(value), str::to_owned)))
    };
    let mut text = description(schema, indent);
    let bounds = keywords.iter().filter_map(bound).collect::<Vec<_>>();
    if !bounds.is_empty() {
        text.extend([indent, "// ", &bounds.join(", "), "\n"]);
    }
    text
}

/// A value as JSON, but with Python's `None`, `True` and `False` at the top level.
fn python(value: &Value) -> String {
    match value {
        Value::Null => "None".into(),
        Value::Bool(true) => "True".into(),
        Value::Bool(false) => "False".into(),
        _ => json_text(value),
    }
}
