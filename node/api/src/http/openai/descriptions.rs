//! Puts guidance for the model into the prompt, where chat templates have no field for it.

use coel_model::text::chat::Message;
use serde_json::Value;

use crate::http::fields::Fields;
use crate::http::ignored::is_unset;

/// The fields of a tool that join its description, each with its heading.
const TOOL_NOTES: [(&str, &str); 2] =
    [("input_examples", "Examples of its input"), ("output_schema", "The schema of its output")];

/// Moves a tool's examples and output schema into the description of its `function`.
pub(in crate::http) fn add_to_function(function: &mut Value, tool: &mut Fields) {
    for (name, heading) in TOOL_NOTES {
        if let Some(note) = tool.take(name).filter(|note| !is_unset(note)) {
            let description = function["description"].as_str().unwrap_or_default();
            function["description"] = format!("{description}\n\n{heading}: {note}").trim_start().into();
        }
    }
}

/// Takes the description out of a response format, where it is either under `json_schema` or beside `type`.
pub(in crate::http) fn take_from_format(format: &mut Value) -> Option<String> {
    let pointer = if format.get("json_schema").is_some() { "/json_schema/description" } else { "/description" };
    let description = format.pointer_mut(pointer)?;
    let text = description.as_str().filter(|text| !text.is_empty())?.to_owned();
    *description = Value::Null;
    Some(text)
}

/// Adds a format's description to the first message, so that it keeps its place as the chat grows. A system message of
/// its own would displace the model's default one.
pub(in crate::http) fn add_to_chat(messages: &mut Vec<Message>, about_format: Option<String>) {
    let Some(description) = about_format else { return };
    let note = format!("About the format of the reply: {description}");
    match messages.first_mut() {
        Some(first) if matches!(first.role.as_str(), "system" | "user") => {
            first.content.extend(["\n\n", note.as_str()])
        }
        _ => messages.insert(0, Message::new("system", note)),
    }
}
