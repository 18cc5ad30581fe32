//! Collects the parts of a reply, and turns the calls of every format into parts: in pieces for a stream, and otherwise
//! whole.
//!
//! Invariant: the arguments of a call that is completed or voided are valid JSON, with the same value either way.

use std::collections::HashMap;
use std::mem::take;

use serde_json::Value;

use super::Part;
use super::checked::Checked;
use crate::text::grammar::violates;
use crate::text::tokenizer::BREAK;

#[derive(Debug, Clone, Default)]
pub(super) struct Outbox {
    pub parts: Vec<Part>,
    /// Whether calls are streamed while they are generated.
    pub streams_calls: bool,
    /// Whether to emit arguments as raw JSON when parsing them into a `Value` would change them.
    pub is_exact: bool,
    /// Whether the client can only receive arguments that are an object.
    pub needs_objects: bool,
    /// The schema of each strict tool, by name.
    pub strict: HashMap<String, Value>,
    call: Option<OpenCall>,
}

#[derive(Debug, Clone)]
struct OpenCall {
    name: String,
    /// A parameter of the tool, which carries the error if the call is voided before its first argument.
    spare_key: String,
    is_streamed: bool,
    json: Checked,
    /// The arguments that have been emitted.
    streamed: String,
    /// The arguments that have not been emitted.
    arguments: String,
    /// Whether the model's JSON has become invalid, so that the rest is not read.
    is_malformed: bool,
}

impl Outbox {
    pub fn text(&mut self, text: &str) {
        let text = text.replace(BREAK, "");
        self.parts.extend((!text.is_empty()).then_some(Part::Text(text)));
    }

    pub fn thought(&mut self, text: &str) {
        let text = text.replace(BREAK, "");
        self.parts.extend((!text.is_empty()).then_some(Part::Thought(text)));
    }

    pub fn has_open_call(&self) -> bool {
        self.call.is_some()
    }

    /// Whether the open call can only be voided.
    pub fn is_malformed(&self) -> bool {
        self.call.as_ref().is_some_and(|call| call.is_malformed)
    }

    /// Begins a call of the tool with this name and these `parameters`.
    pub fn begin(&mut self, name: &str, parameters: &Value) {
        let first_key = parameters["properties"].as_object().and_then(|properties| properties.keys().next());
        if self.streams_calls {
            self.parts.push(Part::Begun(name.to_owned()));
        }
        self.call = Some(OpenCall {
            name: name.to_owned(),
            spare_key: first_key.map_or("arguments", String::as_str).to_owned(),
            is_streamed: self.streams_calls,
            json: Checked::default(),
            streamed: String::new(),
            arguments: String::new(),
            is_malformed: false,
        });
    }

    /// Emits a whole call whose `arguments` are not an object, or voids it if the client or the tool needs one.
    pub fn call_without_object(&mut self, name: &str, parameters: &Value, arguments: Value) {
        if self.needs_objects || self.strict.contains_key(name) {
            self.begin(name, parameters);
            self.void();
        } else {
            self.parts.push(Part::Call { name: name.to_owned(), arguments });
        }
    }

    /// Adds compact JSON to the arguments of the open call.
    pub fn write(&mut self, json: &str) {
        let Some(call) = self.call.as_mut().filter(|call| !call.is_malformed) else { return };
        call.is_malformed = call.json.write(&json.replace(BREAK, ""), &mut call.arguments).is_err();
        if call.is_streamed && !call.arguments.is_empty() {
            let arguments = take(&mut call.arguments);
            call.streamed.push_str(&arguments);
            self.stream(arguments);
        }
    }

    /// Ends the open call, or voids it if its arguments are not JSON, or violate the schema of a strict tool.
    pub fn complete(&mut self) {
        let Some(mut call) = self.call.take() else { return };
        let is_invalid = self.strict.get(&call.name).is_some_and(|schema| {
            let mut json = format!("{}{}", call.streamed, call.arguments);
            call.json.clone().close(&mut json).is_ok()
                && serde_json::from_str::<Value>(&json).is_ok_and(|arguments| violates(schema, &arguments))
        });
        if call.is_malformed || is_invalid || call.json.close(&mut call.arguments).is_err() {
            self.call = Some(call);
            return self.void();
        }
        if call.is_streamed {
            return self.stream(call.arguments);
        }
        let value: Value = serde_json::from_str(&call.arguments).unwrap_or_default();
        let repeats_key = value.as_object().is_some_and(|fields| fields.len() < call.json.key_count());
        if self.is_exact && !repeats_key && serde_json::to_string(&value).is_ok_and(|json| json != call.arguments) {
            self.parts.extend([Part::Begun(call.name), Part::Arguments(call.arguments)]);
        } else {
            self.parts.push(Part::Call { name: call.name, arguments: value });
        }
    }

    /// Ends the open call with arguments that its tool refuses, so that the client answers with an error.
    pub fn void(&mut self) {
        let Some(mut call) = self.call.take() else { return };
        call.json.void(&call.spare_key, &mut call.arguments);
        if call.is_streamed {
            return self.stream(call.arguments);
        }
        let arguments = serde_json::from_str(&call.arguments).unwrap_or_default();
        self.parts.push(Part::Call { name: call.name, arguments });
    }

    /// Emits arguments of the latest call, in one part with any that have not been returned yet.
    fn stream(&mut self, arguments: String) {
        match self.parts.last_mut() {
            Some(Part::Arguments(earlier)) => earlier.push_str(&arguments),
            _ => self.parts.push(Part::Arguments(arguments)),
        }
    }

    /// Drops a call that the length limit has cut off. It becomes its `raw` text, unless its start has been streamed.
    pub fn abandon(&mut self, raw: &str) {
        if self.call.take().is_some_and(|call| !call.is_streamed) {
            self.text(raw);
        }
    }
}
