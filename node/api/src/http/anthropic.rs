//! Reads requests in Anthropic's format: `POST /v1/messages`.

use coel_model::text::chat::{Conversation, Message, ToolCall};
use coel_model::text::sampling::{SamplingParams, SamplingPreferences};
use coel_model::text::sequence::GenerateParams;
use serde_json::{Map, Value, json};

use super::error::ApiError;
use super::fields::{Fields, missing, mistyped, outside, quote};
use super::openai::tools::{Choice, Offered, Tools};
use super::openai::{Asked, sampling};
use crate::service::{CONTINUE_FINAL_MESSAGE, Prompt};

/// Fields that label a request, or that say how it is computed elsewhere.
const LABELS: &[&str] = &[
    "metadata",
    "service_tier",
    "cache_control",
    "context_management",
    "diagnostics",
    "inference_geo",
    "speed",
    "user_profile_id",
    "workspace_id",
];

/// Reads the body of `POST /v1/messages`.
///
/// # Errors
/// 400, naming the field at fault.
pub fn messages(body: &[u8], seed: u64) -> Result<Asked, ApiError> {
    let mut fields = Fields::parse(body)?;
    let mut messages = Vec::new();
    if let Some(system) = fields.take("system") {
        let system = texts(system, "system")?;
        messages.extend((!system.is_empty()).then(|| Message::new("system", system)));
    }
    let given = match fields.take("messages") {
        Some(Value::Array(given)) if !given.is_empty() => given,
        Some(Value::Array(_)) | None => return Err(missing("messages", "give at least one message")),
        Some(other) => return Err(mistyped("messages", &other, "an array of messages")),
    };
    for (index, item) in given.into_iter().enumerate() {
        message(item, &format!("messages[{index}]"), &mut messages)?;
    }

    let mut tools = Tools::take(&mut fields, tool)?;
    (tools.choice, tools.several) = choice(&mut fields)?;
    let mut variables = Map::new();
    if messages.last().is_some_and(|last| last.role == "assistant") {
        variables.insert(CONTINUE_FINAL_MESSAGE.into(), true.into());
    }
    if let Some(thinking) = fields.take("thinking") {
        variables.insert("enable_thinking".into(), (thinking["type"] != "disabled").into());
    }
    let unit = |value| (0.0..=1.0).contains(&value);
    let preferences = SamplingPreferences {
        temperature: fields.number("temperature", "from 0 to 1", unit)?,
        top_p: fields.number("top_p", "from 0 to 1", unit)?,
        top_k: fields.integer("top_k", 0, i64::from(u32::MAX))?.map(|count| count as usize),
        ..SamplingPreferences::default()
    };
    let params = GenerateParams {
        max_tokens: sampling::token_limit(&mut fields, "max_tokens")?,
        sampling: SamplingParams { seed, ..SamplingParams::default() },
        stop: sampling::stops(&mut fields, "stop_sequences")?,
        ..GenerateParams::default()
    };
    let model = fields.string("model")?.filter(|name| !name.is_empty());
    let stream = fields.boolean("stream")?.unwrap_or(false);
    let mut form = None;
    if let Some(config) = fields.take("output_config") {
        let mut config = Fields::nested(config, "output_config")?;
        if let Some(format) = config.take("format") {
            form = super::openai::tools::format(&format, "output_config.format")?;
        }
        variables.extend(config.take("effort").map(|effort| ("reasoning_effort".to_owned(), effort)));
    }
    for name in ["mcp_servers", "container"] {
        fields.unsupported(name, |value| value.as_array().is_some_and(Vec::is_empty))?;
    }
    fields.ignore(LABELS);
    let (form, one_call) = (tools.form()?.or(form), !tools.several);
    let mut ignored = std::mem::take(&mut tools.elsewhere);
    ignored.extend(fields.finish());
    let conversation = Conversation { messages, tools: tools.callable(), variables };
    Ok(Asked {
        model,
        prompts: vec![Prompt::Chat(conversation)],
        answers: 1,
        params,
        sampling: preferences,
        form,
        one_call,
        echo: false,
        stream,
        include_usage: true,
        repeated: Map::new(),
        ignored,
    })
}

/// A tool in OpenAI's form, which templates expect.
fn tool(tool: &mut Fields) -> Result<Offered, ApiError> {
    if let Some(kind) = tool.string("type")?.filter(|kind| kind != "custom") {
        return Offered::other(tool, kind);
    }
    let name = tool.string("name")?.ok_or_else(|| missing(&tool.path("name"), "name the tool"))?;
    let mut function = json!({ "name": name });
    for (from, to) in [("description", "description"), ("input_schema", "parameters")] {
        if let Some(value) = tool.take(from) {
            function[to] = value;
        }
    }
    Ok(Offered::Here(json!({ "type": "function", "function": function })))
}

/// The choice of tools, and whether several may be called.
fn choice(fields: &mut Fields) -> Result<(Choice, bool), ApiError> {
    let Some(value) = fields.take("tool_choice") else { return Ok((Choice::Auto, true)) };
    let several = value["disable_parallel_tool_use"] != true;
    let choice = match (value["type"].as_str(), value["name"].as_str()) {
        (Some("auto"), _) => Choice::Auto,
        (Some("none"), _) => Choice::None,
        (Some("any"), _) => Choice::Required,
        (Some("tool"), Some(name)) => Choice::Named(name.to_owned()),
        _ => return Err(outside("tool_choice", quote(&value), "of the type auto, any, none, or tool with a name")),
    };
    Ok((choice, several))
}

/// Adds a message's turns: what tools answered are turns of their own.
fn message(item: Value, path: &str, messages: &mut Vec<Message>) -> Result<(), ApiError> {
    let mut fields = Fields::nested(item, path)?;
    let role = fields.string("role")?.ok_or_else(|| missing(&fields.path("role"), "user or assistant"))?;
    if !["user", "assistant", "system"].contains(&role.as_str()) {
        return Err(outside(&fields.path("role"), format_args!("\"{role}\""), "user or assistant"));
    }
    let path = fields.path("content");
    let blocks = match fields.take("content") {
        Some(Value::String(text)) => {
            messages.push(Message::new(role, text));
            return Ok(());
        }
        Some(Value::Array(blocks)) => blocks,
        Some(other) => return Err(mistyped(&path, &other, "a string or an array of blocks")),
        None => return Err(missing(&path, "give the message's text")),
    };
    let mut turn = Message::new(role, "");
    let mut thoughts = String::new();
    let mut answered = false;
    for (index, block) in blocks.into_iter().enumerate() {
        let mut block = Fields::nested(block, &format!("{path}[{index}]"))?;
        let kind =
            block.string("type")?.ok_or_else(|| missing(&block.path("type"), "text, tool_use or tool_result"))?;
        match kind.as_str() {
            "text" => turn.content.push_str(&block.string("text")?.unwrap_or_default()),
            "thinking" => thoughts.push_str(&block.string("thinking")?.unwrap_or_default()),
            // Nobody else can read it.
            "redacted_thinking" => {}
            "tool_use" => turn.calls.push(ToolCall {
                id: block.string("id")?.unwrap_or_default(),
                name: block.string("name")?.ok_or_else(|| missing(&block.path("name"), "name the tool"))?,
                arguments: block.take("input").unwrap_or_else(|| json!({})),
            }),
            "tool_result" => {
                let path = block.path("content");
                let content = block.take("content").map_or(Ok(String::new()), |content| texts(content, &path))?;
                let call_id = block.string("tool_use_id")?;
                messages.push(Message { call_id, ..Message::new("tool", content) });
                answered = true;
            }
            other => {
                let path = block.path("type");
                let message =
                    format!("`{path}` is \"{other}\", but models here read text only: send blocks of type text");
                return Err(ApiError::unsupported(path, message));
            }
        }
    }
    turn.reasoning = (!thoughts.is_empty()).then_some(thoughts);
    if !answered || !turn.content.is_empty() {
        messages.push(turn);
    }
    Ok(())
}

/// A string, or blocks of text.
fn texts(content: Value, path: &str) -> Result<String, ApiError> {
    let blocks = match content {
        Value::String(text) => return Ok(text),
        Value::Array(blocks) => blocks,
        other => return Err(mistyped(path, &other, "a string or an array of blocks of text")),
    };
    let text = |(index, block): (usize, Value)| {
        let mut block = Fields::nested(block, &format!("{path}[{index}]"))?;
        match block.string("type")?.as_deref() {
            None | Some("text") => Ok(block.string("text")?.unwrap_or_default()),
            Some(other) => {
                let path = block.path("type");
                let message =
                    format!("`{path}` is \"{other}\", but models here read text only: send blocks of type text");
                Err(ApiError::unsupported(path, message))
            }
        }
    };
    blocks.into_iter().enumerate().map(text).collect()
}
