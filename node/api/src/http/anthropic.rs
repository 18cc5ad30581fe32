//! Parses requests in Anthropic's format: `POST /v1/messages`.

mod billing;
mod content;
pub(super) mod signature;
mod tool_changes;

use coel_model::text::sampling::{SamplingParams, SamplingPreferences};
use coel_model::text::sequence::GenerateParams;
use serde_json::{Map, Value, json};

use super::error::ApiError;
use super::fields::{Fields, missing, outside, quote, shorten, whole};
use super::ignored::is_unset;
use super::images::TakesImages;
use super::openai::tools::{Choice, Offered, Tools};
use super::openai::{descriptions, memory_only, sampling};
use super::request::{ParsedRequest, ReasoningDisplay, Submission};
use super::thinking::Thinking;
use crate::service::CONTINUE_FINAL_MESSAGE;
pub(super) use billing::without_billing_line;
use content::Chat;
use tool_changes::ToolChanges;

/// Fields that label a request or configure Anthropic's servers.
const LABELS: &[&str] =
    &["metadata", "cache_control", "diagnostics", "inference_geo", "user_profile_id", "workspace_id"];

/// Type prefixes of Anthropic's predefined tools that the client runs. They are refused, because they come without a
/// schema and the client cannot work if they are silently omitted.
const PREDEFINED_TOOLS: [&str; 5] = ["bash_", "browser_", "computer_", "memory_", "text_editor_"];

/// The type prefix of Anthropic's tool for waiting on running calls. The client runs it, and must offer it once its
/// history has such a call.
const WAIT_TOOL: &str = "wait_";

/// Reads the body of `POST /v1/messages`.
pub(super) fn read(body: &[u8], seed: u64, takes_images: TakesImages<'_>) -> Result<Submission, ApiError> {
    let mut fields = Fields::parse(body)?;
    let Chat { mut messages, images, omitted, effort, mut tool_changes, .. } = Chat::take(&mut fields, takes_images)?;
    tool_changes.define(&mut fields);
    let mut tools = Tools::take(&mut fields, |given| tool(given, &tool_changes))?;
    tools.described.retain(|tool| tool_changes.offers(tool));
    (tools.choice, tools.several) = choice(&mut fields)?;
    let mut thinking = Thinking::default();
    if messages.last().is_some_and(|last| last.role == "assistant") {
        thinking.variables.insert(CONTINUE_FINAL_MESSAGE.into(), true.into());
    }
    let is_fraction = |value| (0.0..=1.0).contains(&value);
    let preferences = SamplingPreferences {
        temperature: fields.number("temperature", "from 0 to 1", is_fraction)?,
        top_p: fields.number("top_p", "from 0 to 1", is_fraction)?,
        top_k: fields.integer("top_k", 0, i64::from(u32::MAX))?.map(|count| count as usize),
        ..SamplingPreferences::default()
    };
    // Clients send `max_tokens: 0` to fill the prefix cache without generating.
    let only_warms_cache = whole(&fields.peek("max_tokens")) == Some(0);
    let max_tokens = if only_warms_cache {
        fields.take("max_tokens");
        Some(0)
    } else {
        sampling::token_limit(&mut fields, "max_tokens")?
    };
    let params = GenerateParams {
        max_tokens,
        sampling: SamplingParams { seed, ..SamplingParams::default() },
        stop: sampling::stops(&mut fields, "stop_sequences")?,
        ..GenerateParams::default()
    };
    let model = fields.string("model")?.filter(|name| !name.is_empty());
    let stream = fields.boolean("stream")?.unwrap_or(false);
    let memory_only = memory_only(&mut fields)?;
    let mut form = None;
    let is_strict = super::openai::tools::is_strict(&fields.peek("output_config")["format"]);
    if let Some(mut config) = fields.object("output_config")? {
        if let Some(format) = config.take("format") {
            form = super::openai::tools::format(&format, "output_config.format", &fields.ignored)?;
        }
        config.unsupported("task_budget", is_unset)?;
        thinking.variables.extend(config.take("effort").map(|effort| ("reasoning_effort".to_owned(), effort)));
    }
    thinking.variables.extend(effort.map(|effort| ("reasoning_effort".to_owned(), effort)));
    let reasoning_display = take_display(&mut fields);
    thinking.read(&mut fields)?;
    thinking.read_context_management(&mut fields, &mut messages)?;
    let budget = sampling::reasoning_budget(&mut fields, &sampling::BUDGETS).into_iter().chain(thinking.budget).min();
    if fields.peek("thread")["type"] == "continue" {
        let message = "`thread` cannot be continued, because this node keeps no threads: leave it out, and send the \
                       whole conversation in `messages`";
        return Err(ApiError::unsupported("thread", message));
    }
    for name in ["mcp_servers", "container", "compaction"] {
        fields.unsupported(name, |value| value.as_array().is_some_and(Vec::is_empty))?;
    }
    fields.unsupported("resumption", |resumption| resumption["type"] == "disabled")?;
    fields.labels(LABELS);
    fields.no_effect("service_tier", |tier| tier == "auto" || tier == "standard_only");
    fields.no_effect("speed", |speed| speed == "standard");
    let form = tools.form()?.or(form);
    let one_call = !tools.several;
    let mut ignored = std::mem::take(&mut tools.ignored);
    ignored.extend(omitted);
    ignored.extend(fields.finish());
    let asked = ParsedRequest {
        model,
        prompts: vec![tools.into_chat(messages, thinking.variables)],
        answers: 1,
        params,
        sampling: preferences,
        form,
        strict_format: is_strict.then_some("output_config.format"),
        one_call,
        echo: false,
        reasoning_display,
        stream,
        include_usage: true,
        repeated: Map::new(),
        ignored,
    };
    Ok(Submission { images, ..Submission::new(asked, budget, memory_only) })
}

/// Takes `thinking.display`, unless its value is unknown.
fn take_display(fields: &mut Fields) -> ReasoningDisplay {
    let Some(thinking) = fields.peek_mut("thinking").and_then(Value::as_object_mut) else {
        return ReasoningDisplay::Text;
    };
    let display = match thinking.get("display").and_then(Value::as_str) {
        Some("summarized") => ReasoningDisplay::Text,
        // Open models write no updates or titles, so those modes have nothing to show.
        Some("omitted" | "updates" | "titles") => ReasoningDisplay::Omitted,
        _ => return ReasoningDisplay::Text,
    };
    thinking.shift_remove("display");
    display
}

/// Converts a custom tool or the wait tool to OpenAI's format, which templates expect. Any other type is either
/// predefined, and so refused, or hosted by Anthropic.
fn tool(tool: &mut Fields, changes: &ToolChanges) -> Result<Offered, ApiError> {
    if let Some(kind) = tool.string("type")?.filter(|kind| kind != "custom") {
        if kind.starts_with(WAIT_TOOL) {
            return wait_tool(tool);
        }
        let is_predefined = PREDEFINED_TOOLS.iter().any(|prefix| kind.starts_with(prefix));
        return if is_predefined { Offered::other(tool, kind) } else { Ok(Offered::Hosted(shorten(&kind))) };
    }
    let name = tool.string("name")?.ok_or_else(|| missing(&tool.path("name"), "name the tool"))?;
    let mut function = json!({ "name": name });
    for (from, to) in [("description", "description"), ("input_schema", "parameters")] {
        if let Some(value) = tool.take(from) {
            function[to] = value;
        }
    }
    descriptions::add_to_function(&mut function, tool);
    if changes.defers {
        tool.consume(&["defer_loading"]);
    }
    Ok(Offered::Function(json!({ "type": "function", "function": function })))
}

fn wait_tool(tool: &mut Fields) -> Result<Offered, ApiError> {
    let name = tool.string("name")?.ok_or_else(|| missing(&tool.path("name"), "name the tool"))?;
    let mut timeout = json!({ "type": "integer", "description": "The longest time to wait, in seconds." });
    if let Some(seconds) = tool.integer("max_wait_seconds", 0, i64::MAX)? {
        timeout["maximum"] = seconds.into();
    }
    let function = json!({
        "name": name,
        "description": "Waits until a running tool call has a result. Call it when there is nothing else to do.",
        "parameters": { "type": "object", "properties": { "timeout_seconds": timeout } },
    });
    Ok(Offered::Function(json!({ "type": "function", "function": function })))
}

/// Reads `tool_choice`, and whether parallel calls are allowed.
fn choice(fields: &mut Fields) -> Result<(Choice, bool), ApiError> {
    let Some(value) = fields.take("tool_choice") else { return Ok((Choice::Auto, true)) };
    let read_keys: &[&str] = if value["type"] == "tool" {
        &["type", "name", "disable_parallel_tool_use"]
    } else {
        &["type", "disable_parallel_tool_use"]
    };
    fields.ignored.unread(value.as_object(), "tool_choice", read_keys);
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
