//! Decides which fields of a call's JSON object are its name, its arguments and its own metadata.
//!
//! Invariant: a field that may be an argument is never dropped. It is in the arguments, or the call is voided.

use std::fmt;

use serde::de::{Deserialize, Deserializer, MapAccess, Visitor};
use serde_json::Value;
use serde_json::value::RawValue;

use crate::text::json_schema::Document;

/// The keys that hold the arguments in the formats that models are trained on.
const USUAL_HOLDERS: [&str; 2] = ["arguments", "parameters"];
/// The keys that hold them in some APIs. A tool may have a parameter of the same name.
const OTHER_HOLDERS: [&str; 3] = ["args", "input", "params"];

/// The fields of an object as they are written, including repeated keys.
pub(super) struct CallFields<'a>(Vec<Field<'a>>);

struct Field<'a> {
    key: String,
    json: &'a str,
}

impl Field<'_> {
    /// Whether the field describes the call, as Mistral's `id` and OpenAI's `type` do.
    fn is_metadata(&self) -> bool {
        match self.key.as_str() {
            "id" => self.json.starts_with('"'),
            "type" => ["\"function\"", "\"tool_use\""].contains(&self.json),
            _ => false,
        }
    }

    fn is_declared(&self, parameters: &Value) -> bool {
        parameters["properties"].get(&self.key).is_some()
    }

    fn has_holder_key(&self) -> bool {
        USUAL_HOLDERS.iter().chain(&OTHER_HOLDERS).any(|key| *key == self.key)
    }
}

impl<'a> CallFields<'a> {
    /// Reads a compact JSON object. A call inside `function`, as OpenAI's API has it, is unwrapped.
    pub fn parse(json: &'a str) -> Option<Self> {
        let fields: Self = serde_json::from_str(json).ok()?;
        let mut others = fields.0.iter().filter(|field| !field.is_metadata());
        match (others.next(), others.next()) {
            (Some(only), None) if only.key == "function" => serde_json::from_str(only.json).ok(),
            _ => Some(fields),
        }
    }

    /// Removes the tool's name. An empty one counts as missing, and one that is not a string stays among the fields.
    pub fn take_name(&mut self) -> Option<String> {
        let index = self.0.iter().position(|field| field.key == "name")?;
        let name: String = serde_json::from_str(self.0[index].json).ok()?;
        self.0.remove(index);
        (!name.is_empty()).then_some(name)
    }

    /// The arguments, if they are under one of their usual keys.
    pub fn usual_arguments(&self) -> Option<&'a str> {
        self.usual_holder().map(|index| self.0[index].json)
    }

    fn usual_holder(&self) -> Option<usize> {
        USUAL_HOLDERS.iter().find_map(|key| self.0.iter().position(|field| field.key == *key))
    }

    /// Whether there are arguments under a usual key, and no other field.
    pub fn has_only_arguments(&self) -> bool {
        self.usual_holder().is_some() && self.0.len() == 1
    }

    /// Whether any of these fields, which stand beside a call's arguments, may have been meant as an argument.
    pub fn has_stray_argument(&self, parameters: &Value) -> bool {
        let may_be_argument = |field: &Field<'_>| field.is_declared(parameters) || field.has_holder_key();
        self.0.iter().any(|field| !field.is_metadata() && may_be_argument(field))
    }

    /// The JSON of the arguments for a tool with these `parameters`. `None` if there is more than one reading.
    pub fn into_arguments(mut self, parameters: &Value) -> Option<String> {
        if let Some(index) = self.usual_holder().or_else(|| self.other_holder(parameters)) {
            let holder = self.0.remove(index);
            return (!self.has_stray_argument(parameters)).then(|| holder.json.to_owned());
        }
        // The arguments stand beside the name, where a declared `id` or `type` may as well be the call's own.
        let takes_any = parameters["properties"].as_object().is_none_or(|declared| declared.is_empty());
        let mut arguments = Vec::new();
        for field in &self.0 {
            match (field.is_metadata(), field.is_declared(parameters)) {
                (true, false) => {}
                (true, true) => return None,
                (false, false) if !takes_any => return None,
                (false, _) => arguments.push(format!("{}:{}", Value::from(field.key.as_str()), field.json)),
            }
        }
        Some(format!("{{{}}}", arguments.join(",")))
    }

    /// The index of a field that holds the arguments under an unusual key, and cannot be an argument itself.
    fn other_holder(&self, parameters: &Value) -> Option<usize> {
        self.0.iter().position(|field| {
            let takes_object = || Document::new(parameters).argument(&field.key).has_type("object");
            let may_be_argument = field.is_declared(parameters) && (!field.json.starts_with('{') || takes_object());
            field.has_holder_key() && !may_be_argument
        })
    }
}

impl<'de> Deserialize<'de> for CallFields<'de> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_map(FieldsVisitor)
    }
}

struct FieldsVisitor;

impl<'de> Visitor<'de> for FieldsVisitor {
    type Value = CallFields<'de>;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("an object")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Self::Value, A::Error> {
        let mut fields = Vec::new();
        while let Some((key, value)) = map.next_entry::<String, &'de RawValue>()? {
            fields.push(Field { key, json: value.get() });
        }
        Ok(CallFields(fields))
    }
}
