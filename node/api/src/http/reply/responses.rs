//! Builds replies of OpenAI's Responses API: one completion, as a list of items.

mod custom;

use coel_model::text::sequence::{Emitted, FinishReason};
use serde::de::IgnoredAny;
use serde_json::{Map, Value, json};

use super::{Answer, Block, Call, Callable, Chunk, Reply, with_extension};
use crate::http::error::ApiError;
use crate::http::request::ReasoningDisplay;
use crate::http::responses::{Keeper, Names, Target, ToolKind};
use crate::service::Usage;

const CUSTOM_DELTA: &str = "response.custom_tool_call_input.delta";

/// The names that differ between the kinds of text in an item.
struct TextKind {
    /// The item's field that lists its parts.
    list: &'static str,
    /// The events' field for the position in that list.
    index: &'static str,
    part_type: &'static str,
    part_added: &'static str,
    delta: &'static str,
    text_done: &'static str,
    part_done: &'static str,
}

const OUTPUT: TextKind = TextKind {
    list: "content",
    index: "content_index",
    part_type: "output_text",
    part_added: "response.content_part.added",
    delta: "response.output_text.delta",
    text_done: "response.output_text.done",
    part_done: "response.content_part.done",
};

const REASONING: TextKind = TextKind {
    part_type: "reasoning_text",
    delta: "response.reasoning_text.delta",
    text_done: "response.reasoning_text.done",
    ..OUTPUT
};

const SUMMARY: TextKind = TextKind {
    list: "summary",
    index: "summary_index",
    part_type: "summary_text",
    part_added: "response.reasoning_summary_part.added",
    delta: "response.reasoning_summary_text.delta",
    text_done: "response.reasoning_summary_text.done",
    part_done: "response.reasoning_summary_part.done",
};

impl TextKind {
    fn part(&self, text: &str) -> Value {
        let mut part = json!({ "type": self.part_type, "text": text });
        if self.part_type == OUTPUT.part_type {
            part["annotations"] = json!([]);
            part["logprobs"] = json!([]);
        }
        part
    }
}

/// The builder of one reply.
pub struct Response {
    id: String,
    model: String,
    created: u64,
    answer: Answer,
    /// The kind of text in reasoning items.
    reasoning: &'static TextKind,
    usage: Option<Usage>,
    /// The request fields that the reply echoes, such as `instructions` and `tools`.
    repeated: Map<String, Value>,
    ignored: Vec<String>,
    names: Names,
    /// The progress of the custom tool call that is being streamed.
    progress: custom::Progress,
    events_sent: u64,
    keeper: Keeper,
}

/// Stores a cancelled stream, because its client may still refer to the items that it has seen.
impl Drop for Response {
    fn drop(&mut self) {
        if self.events_sent > 0 && self.keeper.is_pending() {
            let mut response = self.response(self.output(true));
            response["status"] = "cancelled".into();
            self.keeper.keep(&response);
        }
    }
}

impl Response {
    /// `entropy` makes ids unique; `created` is in Unix seconds.
    pub fn new(
        model: &str,
        entropy: u128,
        created: u64,
        mut callable: Callable,
        repeated: Map<String, Value>,
        ignored: Vec<String>,
        keeper: Keeper,
    ) -> Self {
        let names = Names::new(repeated.get("tools").and_then(Value::as_array).map_or(&[], Vec::as_slice));
        for tools in [&mut callable.tools, &mut callable.withheld] {
            let aliases: Vec<_> = tools.iter().flat_map(|tool| aliases(tool, &names)).collect();
            tools.extend(aliases);
        }
        let answer = Answer::new(Some(callable), entropy as u64);
        // The id gives access to the stored response, so it has more digits than logs and lists of requests show.
        let id = format!("resp_{entropy:032x}{:016x}", rand::random::<u64>());
        let model = model.to_owned();
        let progress = custom::Progress::default();
        Self {
            id,
            model,
            created,
            answer,
            reasoning: &REASONING,
            usage: None,
            repeated,
            ignored,
            names,
            progress,
            events_sent: 0,
            keeper,
        }
    }

    pub fn with_display(mut self, display: ReasoningDisplay) -> Self {
        self.reasoning = if display == ReasoningDisplay::Summary { &SUMMARY } else { &REASONING };
        self
    }

    fn response(&self, output: Vec<Value>) -> Value {
        let (status, incomplete) = match self.answer.finish {
            None => ("in_progress", Value::Null),
            Some(FinishReason::Length) => ("incomplete", json!({ "reason": "max_output_tokens" })),
            Some(FinishReason::Stop) => ("completed", Value::Null),
        };
        let usage = self.usage.as_ref().map(|usage| {
            let counts = json!({
                "input_tokens": usage.prompt_tokens,
                // `cache_write_tokens` is a billing category. It is always 0, because the prefix cache is best-effort
                // and does not guarantee to keep a prompt.
                "input_tokens_details": { "cached_tokens": usage.cached_tokens, "cache_write_tokens": 0 },
                "output_tokens": usage.completion_tokens,
                "output_tokens_details": { "reasoning_tokens": self.answer.reasoning_tokens() },
                "total_tokens": usage.prompt_tokens + usage.completion_tokens,
            });
            with_extension(counts, usage)
        });
        let mut response = json!({
            "id": self.id,
            "object": "response",
            "created_at": self.created,
            "status": status,
            "error": null,
            "incomplete_details": incomplete,
            "model": self.model,
            "output": output,
            "usage": usage,
        });
        if let Value::Object(fields) = &mut response {
            fields.extend(self.repeated.clone());
            let ignored = self.answer.ignored(&self.ignored);
            if !ignored.is_empty() {
                fields.insert("coel".into(), json!({ "ignored": ignored }));
            }
        }
        response
    }

    /// All items so far. If the completion was `cut` off, its last item is incomplete, unless that is a complete call.
    fn output(&self, cut: bool) -> Vec<Value> {
        (0..self.answer.blocks.len()).map(|index| self.ended_item(index, cut)).collect()
    }

    /// An item that has ended, with the status that [`Self::output`] describes.
    fn ended_item(&self, index: usize, cut: bool) -> Value {
        let is_complete_call = |block: &Block| match block {
            Block::Call(call) => serde_json::from_str::<IgnoredAny>(&call.arguments).is_ok(),
            Block::Text(_) | Block::Thought(_) => false,
        };
        let block = &self.answer.blocks[index];
        let is_last = index + 1 == self.answer.blocks.len();
        let incomplete = cut && is_last && !is_complete_call(block);
        self.item(index, if incomplete { "incomplete" } else { "completed" })
    }

    fn is_cut(&self) -> bool {
        self.answer.finish == Some(FinishReason::Length)
    }

    fn kind(&self, call: &Call) -> ToolKind {
        self.names.target(&call.name).map_or(ToolKind::Function, |target| target.kind)
    }

    /// `None` for a call.
    fn text_kind(&self, block: &Block) -> Option<&'static TextKind> {
        match block {
            Block::Thought(_) => Some(self.reasoning),
            Block::Text(_) => Some(&OUTPUT),
            Block::Call(_) => None,
        }
    }

    /// An item of the output. One that is in progress has no content yet.
    fn item(&self, index: usize, status: &str) -> Value {
        let block = &self.answer.blocks[index];
        let has_content = status != "in_progress";
        let id = |kind: &str| format!("{kind}_{}_{index}", &self.id["resp_".len()..]);
        let parts = |kind: &TextKind, text: &str| Value::from_iter(has_content.then(|| kind.part(text)));
        match block {
            Block::Thought(text) => {
                let mut item =
                    json!({ "type": "reasoning", "id": id("rs"), "summary": [], "status": status, "content": [] });
                item[self.reasoning.list] = parts(self.reasoning, text);
                item
            }
            Block::Text(text) => {
                let content = parts(&OUTPUT, text);
                json!({ "type": "message", "id": id("msg"), "role": "assistant", "status": status, "content": content })
            }
            Block::Call(call) if self.kind(call) == ToolKind::Search => {
                let arguments: Option<Value> =
                    has_content.then(|| serde_json::from_str(&call.arguments).ok()).flatten();
                json!({
                    "type": "tool_search_call",
                    "id": id("tsc"),
                    "call_id": call.id,
                    "execution": "client",
                    "arguments": arguments.unwrap_or_else(|| json!({})),
                    "status": status,
                })
            }
            Block::Call(call) => {
                let arguments = if has_content { call.arguments.as_str() } else { "" };
                let mut item = if self.kind(call) == ToolKind::Custom {
                    json!({ "type": "custom_tool_call", "id": id("ctc"), "input": custom::input(arguments) })
                } else {
                    json!({ "type": "function_call", "id": id("fc"), "arguments": arguments })
                };
                let target = self.names.target(&call.name);
                item["call_id"] = call.id.as_str().into();
                item["name"] = target.map_or(&call.name, |target| &target.name).as_str().into();
                if let Some(Target { namespace: Some(namespace), .. }) = target {
                    item["namespace"] = namespace.as_str().into();
                }
                item["status"] = status.into();
                item
            }
        }
    }

    fn event(&mut self, name: &'static str, mut data: Value) -> Chunk {
        data["type"] = name.into();
        data["sequence_number"] = self.events_sent.into();
        self.events_sent += 1;
        Chunk::new(Some(name), &data)
    }

    /// The events that begin an item.
    fn begin(&mut self, index: usize) -> Vec<Chunk> {
        let item = self.item(index, "in_progress");
        let id = item["id"].clone();
        let mut events = vec![self.event("response.output_item.added", json!({ "output_index": index, "item": item }))];
        if let Some(kind) = self.text_kind(&self.answer.blocks[index]) {
            let data = json!({ "item_id": id, "output_index": index, (kind.index): 0, "part": kind.part("") });
            events.push(self.event(kind.part_added, data));
        }
        events
    }

    /// The event that adds `content` to an item. `None` for a call that has no new input.
    fn delta(&mut self, index: usize, content: Block) -> Option<Chunk> {
        let id = self.item(index, "in_progress")["id"].clone();
        let text_kind = self.text_kind(&content);
        let (name, delta) = match (content, &self.answer.blocks[index]) {
            (Block::Thought(text), _) => (self.reasoning.delta, text),
            (Block::Text(text), _) => (OUTPUT.delta, text),
            // A search has no events for its arguments.
            (_, Block::Call(call)) if self.kind(call) == ToolKind::Search => return None,
            // A custom tool's input is decoded from all of the call's arguments so far.
            (_, Block::Call(call)) if self.kind(call) == ToolKind::Custom => {
                (CUSTOM_DELTA, self.progress.next(&call.arguments))
            }
            (Block::Call(call), _) => ("response.function_call_arguments.delta", call.arguments),
        };
        if text_kind.is_none() && delta.is_empty() {
            return None;
        }
        let mut data = json!({ "item_id": id, "output_index": index, "delta": delta });
        if let Some(kind) = text_kind {
            data[kind.index] = 0.into();
            data["logprobs"] = json!([]);
        }
        Some(self.event(name, data))
    }

    /// The events that end an item.
    fn end(&mut self, index: usize) -> Vec<Chunk> {
        let item = self.ended_item(index, self.is_cut());
        // An event's data: the item's id and index, then `fields`.
        let about_item = |fields: Value| {
            let mut data = json!({ "item_id": item["id"], "output_index": index });
            if let Value::Object(data) = &mut data
                && let Value::Object(fields) = fields
            {
                data.extend(fields);
            }
            data
        };
        let block = self.answer.blocks[index].clone();
        let mut events = match &block {
            Block::Call(call) if self.kind(call) == ToolKind::Custom => {
                let rest = std::mem::take(&mut self.progress).rest(&call.arguments);
                let mut events = Vec::new();
                if !rest.is_empty() {
                    events.push(self.event(CUSTOM_DELTA, about_item(json!({ "delta": rest }))));
                }
                events.push(
                    self.event("response.custom_tool_call_input.done", about_item(json!({ "input": item["input"] }))),
                );
                events
            }
            Block::Call(call) if self.kind(call) == ToolKind::Search => Vec::new(),
            Block::Call(call) => {
                let done = about_item(json!({ "name": item["name"], "arguments": call.arguments }));
                vec![self.event("response.function_call_arguments.done", done)]
            }
            Block::Text(text) | Block::Thought(text) => {
                let kind = self.text_kind(&block).expect("it is no call");
                let text_done = about_item(json!({ (kind.index): 0, "text": text, "logprobs": [] }));
                let part_done = about_item(json!({ (kind.index): 0, "part": kind.part(text) }));
                vec![self.event(kind.text_done, text_done), self.event(kind.part_done, part_done)]
            }
        };
        events.push(self.event("response.output_item.done", json!({ "output_index": index, "item": item })));
        events
    }
}

/// Copies of a tool under its other names, so that the parser recognizes calls that use them.
fn aliases(tool: &Value, names: &Names) -> Vec<Value> {
    let function = &tool["function"];
    let (parameters, strict) = (&function["parameters"], &function["strict"]);
    let copy = |alias| json!({ "function": { "name": alias, "parameters": parameters, "strict": strict } });
    names.aliases(function["name"].as_str().unwrap_or_default()).iter().map(copy).collect()
}

impl Reply for Response {
    fn push(&mut self, _: usize, emitted: &Emitted) {
        self.answer.push(&emitted.text);
    }

    fn finish(&mut self, _: usize, reason: FinishReason, usage: Usage) -> bool {
        self.usage = Some(usage);
        self.answer.finish(reason);
        true
    }

    fn whole(&mut self) -> Value {
        let response = self.response(self.output(self.is_cut()));
        self.keeper.keep(&response);
        response
    }

    fn opening(&mut self) -> Vec<Chunk> {
        self.answer.stream();
        let response = json!({ "response": self.response(Vec::new()) });
        vec![self.event("response.created", response.clone()), self.event("response.in_progress", response)]
    }

    fn next(&mut self, _: usize) -> Vec<Chunk> {
        let mut events = Vec::new();
        for added in std::mem::take(&mut self.answer.added) {
            if added.begins {
                if added.block > 0 {
                    events.extend(self.end(added.block - 1));
                }
                events.extend(self.begin(added.block));
            }
            if let Some(event) = self.delta(added.block, added.what) {
                events.push(event);
            }
        }
        if self.answer.finish.is_some()
            && let Some(last) = self.answer.blocks.len().checked_sub(1)
        {
            events.extend(self.end(last));
        }
        events
    }

    fn closing(&mut self) -> Vec<Chunk> {
        let response = self.whole();
        let name = match self.answer.finish {
            Some(FinishReason::Length) => "response.incomplete",
            _ => "response.completed",
        };
        vec![self.event(name, json!({ "response": response }))]
    }

    fn fault(&self, error: &ApiError) -> Chunk {
        let mut response = self.response(self.output(true));
        response["status"] = "failed".into();
        // OpenAI's SDK accepts only its own error codes here. Codex also recognizes `context_length_exceeded`.
        let code = match error.code {
            Some(code @ ("rate_limit_exceeded" | "context_length_exceeded")) => code,
            _ if error.status.is_client_error() => "invalid_prompt",
            _ => "server_error",
        };
        response["error"] = json!({ "code": code, "message": error.message, "coel": { "code": error.code } });
        self.keeper.keep(&response);
        let data = json!({ "type": "response.failed", "sequence_number": self.events_sent, "response": response });
        Chunk::new(Some("response.failed"), &data)
    }

    fn heartbeat(&mut self) -> Chunk {
        let response = self.response(Vec::new());
        self.event("response.in_progress", json!({ "response": response }))
    }
}
