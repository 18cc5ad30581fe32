//! Recognizes the format of a record. Messages are parsed as in the chat API, and unused fields are reported.

use coel_model::text::{
    answer::parse_arguments,
    chat::{Conversation, Message, ToolCall},
};
use serde_json::{Map, Value, json};

use super::{
    error::RecordError,
    fields::{Fields, LeftOut},
    padding,
};

/// Keys of a raw prompt and of its completion. They are read as plain text by default.
const RAW_PAIR: (&str, &str) = ("prompt", "completion");
/// Keys of a prompt and of its answer. All but [`RAW_PAIR`] are read as a chat if the model has a template.
const PAIRS: [(&str, &str); 7] = [
    RAW_PAIR,
    ("instruction", "output"),
    ("instruction", "response"),
    ("prompt", "response"),
    ("question", "answer"),
    ("question", "response"),
    ("input", "output"),
];
/// Further pairs, for a record that has no `text`.
const PAIRS_WITHOUT_TEXT: [(&str, &str); 2] = [("query", "response"), ("problem", "solution")];
const REASONING: [&str; 3] = ["reasoning_content", "reasoning", "thinking"];
/// Keys of context that accompanies a pair's prompt: text to append, or earlier messages.
const CONTEXT: [&str; 3] = ["input", "context", "contexts"];

/// A message, and whether to train on it.
struct Turn {
    message: Message,
    is_trained: bool,
}

impl Turn {
    fn untrained(message: Message) -> Self {
        Self { message, is_trained: false }
    }
}

type Turns = Vec<Turn>;

/// A parsed record.
pub(super) enum Content {
    /// With the indices of the messages to train on.
    Chat(Conversation, Vec<usize>),
    Completion {
        prompt: String,
        completion: String,
    },
    Text(String),
    /// A negative example from preference data, which is not trained.
    Undesirable,
}

/// Options that decide whether a prompt and its answer are read as a chat.
#[derive(Clone, Copy)]
pub(super) struct Reading {
    pub has_template: bool,
    /// Whether `prompt` and `completion` are a chat too.
    pub chat: bool,
}

pub(super) fn parse(value: &Value, reading: Reading, left_out: &LeftOut) -> Result<Content, RecordError> {
    // Unpaired preference data, as LLaMA-Factory and TRL store it.
    let is_rejected_completion = value["label"] == false && !value["completion"].is_null();
    if value["kto_tag"] == false || is_rejected_completion {
        left_out.borrow_mut().insert("all fields, where `label` or `kto_tag` is false".into());
        return Ok(Content::Undesirable);
    }
    let record = Fields::new(value, left_out);
    let list = record.first(&["messages", "conversations", "conversation"], Some);
    let bare_list = value.is_array().then_some(("messages", value));
    if let Some((key, list)) = list.or(bare_list) {
        let chat = Chat::new(&record)?;
        let turns = chat.messages(list, key)?;
        return chat.finish(turns);
    }
    let further_pairs: &[_] = if record.peek("text").is_none() { &PAIRS_WITHOUT_TEXT } else { &[] };
    let mut pairs = PAIRS.iter().chain(further_pairs);
    let present = pairs.find(|(prompt, answer)| record.peek(prompt).is_some() && record.peek(answer).is_some());
    if let Some(&(prompt_key, answer_key)) = present {
        return pair(&record, prompt_key, answer_key, reading);
    }
    if let Some((key, value)) = record.first(&["text"], Some) {
        return Ok(Content::Text(require_nonblank(column(value, key)?, key)?));
    }
    let Some(fields) = value.as_object() else {
        return Err(RecordError::NotAnObject);
    };
    let keys = fields.keys().filter(|key| record.peek(key).is_some()).take(8).cloned().collect();
    Err(RecordError::UnknownKeys { keys })
}

fn require_nonblank(text: String, path: &str) -> Result<String, RecordError> {
    if text.trim().is_empty() { Err(RecordError::Empty { path: path.into() }) } else { Ok(text) }
}

/// Parses a string that contains JSON, as exports often write nested values. Other values are returned unchanged.
fn unquoted(value: &Value) -> Value {
    value.as_str().and_then(|json| serde_json::from_str(json).ok()).unwrap_or_else(|| value.clone())
}

/// A field without the nulls that an export added. Nulls inside a JSON string are intentional, and stay.
fn unpadded(record: &Fields, key: &str, value: &Value) -> Value {
    let clean = padding::without_nulls(value);
    if clean != *value {
        record.leave_out(format!("null values in `{key}`"));
    }
    unquoted(&clean)
}

fn is_messages(value: &Value) -> bool {
    value[0]["role"].is_string() || value[0]["from"].is_string()
}

/// Parses a record with a prompt and its answer. Either may be a text or a list of messages.
fn pair(
    record: &Fields,
    prompt_key: &'static str,
    answer_key: &'static str,
    reading: Reading,
) -> Result<Content, RecordError> {
    let asked = record.take(prompt_key);
    let answered = record.take(answer_key);
    let is_raw = (prompt_key, answer_key) == RAW_PAIR;
    let has_messages = is_messages(asked) || is_messages(answered);
    let is_chat = has_messages || reading.chat || (!is_raw && reading.has_template);
    let prompt = || -> Result<String, RecordError> {
        let mut prompt = column(asked, prompt_key)?;
        // A raw prompt ends exactly where its completion begins.
        if is_raw && !is_chat {
            return Ok(prompt);
        }
        for key in CONTEXT.into_iter().filter(|key| *key != prompt_key) {
            let found = record.first(&[key], |value| (!is_messages(value)).then(|| passages(value)));
            let Some((_, context)) = found else { continue };
            // A `prompt` column often includes the context already.
            let is_included = prompt_key == "prompt" && prompt.contains(&context);
            if !context.is_empty() && !is_included {
                prompt.extend(["\n\n", &context]);
            }
        }
        Ok(prompt)
    };
    let answer = || require_nonblank(column(answered, answer_key)?, answer_key);
    if !is_chat {
        let prompt = if is_raw { prompt()? } else { prompt()? + "\n" };
        return Ok(Content::Completion { prompt, completion: answer()? });
    }
    let chat = Chat::new(record)?;
    // A context key may hold earlier messages. `input` can also be the prompt itself, which must not be added twice.
    let mut turns = match record.first(&CONTEXT, |value| (is_messages(value) && value != asked).then_some(value)) {
        Some((key, earlier)) => chat.earlier(earlier, key),
        None => Vec::new(),
    };
    if is_messages(asked) {
        turns.extend(chat.messages(asked, prompt_key)?);
    } else {
        turns.push(Turn::untrained(Message::user(require_nonblank(prompt()?, prompt_key)?)));
    }
    // Only the answer is trained, even if the prompt has assistant messages.
    for turn in &mut turns {
        turn.is_trained = false;
    }
    if is_messages(answered) {
        turns.extend(chat.messages(answered, answer_key)?);
    } else {
        turns.push(Turn { message: Message::new("assistant", answer()?), is_trained: true });
    }
    chat.finish(turns)
}

/// The context of a prompt. Each passage of a list is a paragraph, and other data is written as JSON.
fn passages(value: &Value) -> String {
    match value {
        Value::Null => String::new(),
        Value::String(text) => text.clone(),
        Value::Array(items) if !items.iter().any(|item| item.is_number() || item.is_array()) => {
            items.iter().map(passages).filter(|text| !text.is_empty()).collect::<Vec<_>>().join("\n\n")
        }
        other => padding::without_nulls(other).to_string(),
    }
}

/// The turns of a list of `[prompt, reply]` pairs. The replies are trained.
fn exchanges(list: &Value) -> Option<Turns> {
    let mut turns = Vec::new();
    for pair in list.as_array()? {
        let [prompt, reply] = pair.as_array()?.as_slice() else { return None };
        let prompt = text(prompt, "prompt").ok()?;
        let reply = text(reply, "reply").ok()?;
        let is_trained = !reply.trim().is_empty();
        turns.push(Turn::untrained(Message::user(prompt)));
        turns.push(Turn { message: Message::new("assistant", reply), is_trained });
    }
    Some(turns)
}

/// A record that is read as a chat.
struct Chat<'a> {
    record: &'a Fields<'a>,
    /// In OpenAI's form.
    tools: Vec<Value>,
}

impl<'a> Chat<'a> {
    fn new(record: &'a Fields<'a>) -> Result<Self, RecordError> {
        let in_openai_form = |tool: Value| {
            if tool["function"].is_object() { tool } else { json!({ "type": "function", "function": tool }) }
        };
        let tools = match record.filled(&["tools", "functions"]).map(|(key, tools)| unpadded(record, key, tools)) {
            None => Vec::new(),
            Some(Value::Array(tools)) => tools.iter().map(unquoted).map(in_openai_form).collect(),
            Some(_) => return Err(RecordError::ToolsNotAList),
        };
        Ok(Self { record, tools })
    }

    /// Builds the conversation from `turns` and the record's history, system prompt, reasoning and template variables.
    fn finish(self, mut turns: Turns) -> Result<Content, RecordError> {
        let record = self.record;
        let has_system = |turns: &Turns| turns.first().is_some_and(|first| first.message.role == "system");
        let after_system = usize::from(has_system(&turns));
        let list = |value| Some(unquoted(value)).filter(Value::is_array);
        if let Some((key, history)) = record.first(&["history", "chat_history"], list) {
            turns.splice(after_system..after_system, self.earlier(&history, key));
        }
        let system_text = |value| column(value, "system").ok().filter(|text| !text.is_empty());
        if !has_system(&turns)
            && let Some((_, system)) = record.first(&["system", "system_prompt"], system_text)
        {
            turns.insert(0, Turn::untrained(Message::new("system", system)));
        }
        // An opening assistant message has no prompt, so it is not trained.
        let trained: Vec<_> = (1..turns.len()).filter(|index| turns[*index].is_trained).collect();
        let &last = trained.last().ok_or(RecordError::NoReply)?;
        if turns.len() > last + 1 {
            record.leave_out("messages after the last trained reply");
            turns.truncate(last + 1);
        }
        let reply = &mut turns[last].message;
        if reply.reasoning.is_none() && !reply.content.contains("</think>") {
            reply.reasoning = record.string(&REASONING);
        }
        let field = |key| record.filled(&[key]).map(|(key, value)| unpadded(record, key, value));
        let mut variables = match field("chat_template_kwargs") {
            None => Map::new(),
            Some(Value::Object(variables)) => variables,
            Some(_) => {
                record.leave_out("`chat_template_kwargs`, which is not an object");
                Map::new()
            }
        };
        variables.extend(field("documents").map(|documents| ("documents".to_owned(), documents)));
        let messages = turns.into_iter().map(|turn| turn.message).collect();
        Ok(Content::Chat(Conversation { messages, tools: self.tools, variables }, trained))
    }

    /// The earlier turns: messages, or pairs of a prompt and its reply. Any other list is left out.
    fn earlier(&self, list: &Value, key: &str) -> Turns {
        let turns = if is_messages(list) { self.messages(list, key).ok() } else { exchanges(list) };
        turns.unwrap_or_else(|| {
            self.record.leave_out(format!("`{key}`, which is not a list of valid messages or [prompt, reply] pairs"));
            Vec::new()
        })
    }

    fn messages(&self, list: &Value, key: &str) -> Result<Turns, RecordError> {
        let Value::Array(items) = unquoted(list) else {
            return Err(RecordError::MessagesNotAList { path: key.into() });
        };
        let mut turns = Vec::new();
        for (index, item) in items.iter().enumerate() {
            let fields = self.record.nested(item, &format!("{key}[]"));
            turns.push(self.message(&fields, &format!("{key}[{index}]"))?);
        }
        Ok(turns)
    }

    fn message(&self, item: &Fields, path: &str) -> Result<Turn, RecordError> {
        let Some(name) = item.string(&["role", "from"]) else {
            return Err(RecordError::NoRole { path: path.into() });
        };
        let name = name.trim().to_lowercase();
        let role = match name.as_str() {
            "system" | "developer" => "system",
            "user" | "human" => "user",
            "assistant" | "gpt" | "chatgpt" | "model" | "bot" | "ai" | "function_call" => "assistant",
            "tool" | "function" | "observation" | "ipython" => "tool",
            _ => return Err(RecordError::UnknownRole { path: path.into(), role: name }),
        };
        let mut message = Message {
            name: item.string(&["name"]),
            reasoning: item.string(&REASONING),
            call_id: item.string(&["tool_call_id"]),
            ..Message::new(role, "")
        };
        let mut calls = item.filled(&["tool_calls", "function_call"]);
        match item.first(&["content", "value", "parts"], Some) {
            // A message with the role `function_call` has its calls in place of its content.
            Some(content) if name == "function_call" => calls = Some(content),
            Some((key, value)) if role == "tool" && value.is_object() => {
                message.content = unpadded(item, key, value).to_string()
            }
            Some((key, Value::Array(parts))) => {
                let thoughts: String = parts.iter().filter_map(thought).collect();
                if message.reasoning.is_none() && !thoughts.is_empty() {
                    message.reasoning = Some(thoughts);
                }
                let others = parts.iter().filter(|part| thought(part).is_none()).cloned().collect();
                message.content = text(&others, &format!("{path}.{key}"))?;
            }
            Some((key, value)) => message.content = text(value, &format!("{path}.{key}"))?,
            None if matches!(role, "assistant" | "tool") => {}
            None => return Err(RecordError::NoContent { path: path.into() }),
        }
        if let Some((key, given)) = calls {
            let was_quoted = given.is_string();
            let one_or_many = unquoted(given);
            for call in one_or_many.as_array().map_or(std::slice::from_ref(&one_or_many), Vec::as_slice) {
                let fields = item.nested(call, &format!("{key}[]"));
                message.calls.push(self.call(&fields, was_quoted, path)?);
            }
        }
        // Weights other than 0 and 1 are not applied, and are reported as left out.
        let flag = |value: &Value| {
            let binary_weight = value.as_f64().filter(|weight| [0.0, 1.0].contains(weight));
            value.as_bool().or(binary_weight.map(|weight| weight > 0.0))
        };
        let is_enabled = item.first(&["weight", "train", "training", "loss"], flag).is_none_or(|(_, flag)| flag);
        let is_trained = is_enabled && role == "assistant";
        if is_trained && message.content.trim().is_empty() && message.calls.is_empty() {
            return Err(RecordError::EmptyReply { path: path.into() });
        }
        Ok(Turn { message, is_trained })
    }

    /// Parses a tool call. If it `was_quoted` as a JSON string, its nulls are intentional and are kept.
    fn call(&self, call: &Fields, was_quoted: bool, path: &str) -> Result<ToolCall, RecordError> {
        call.take("type");
        let inner = call.filled(&["function"]).map(|(key, function)| call.nested(function, key));
        let function = inner.as_ref().unwrap_or(call);
        let name = function.string(&["name"]).ok_or_else(|| RecordError::UnnamedCall { path: path.into() })?;
        let arguments = match function.first(&["arguments", "parameters", "args"], Some).map(|(_, value)| value) {
            None => Map::new().into(),
            Some(Value::String(json)) if json.trim().is_empty() => Map::new().into(),
            Some(Value::String(json)) => parse_arguments(json)
                .ok()
                .filter(Value::is_object)
                .ok_or_else(|| RecordError::CallArguments { path: path.into(), name: name.clone() })?,
            Some(given) if was_quoted => given.clone(),
            Some(given) => {
                let tool = self.tools.iter().find(|tool| tool["function"]["name"] == name).unwrap_or(&Value::Null);
                let arguments = padding::arguments(given, &tool["function"]["parameters"]);
                if arguments != *given {
                    call.leave_out("null arguments that their tool does not declare as nullable");
                }
                arguments
            }
        };
        Ok(ToolCall { id: call.string(&["id"]).unwrap_or_default(), name, arguments })
    }
}

/// The text of a content part, if that is reasoning.
fn thought(part: &Value) -> Option<&str> {
    let is_thought = part["type"] == "thinking" || part["type"] == "reasoning" || part["thought"] == true;
    if !is_thought {
        return None;
    }
    ["thinking", "reasoning", "text"].into_iter().find_map(|key| part[key].as_str())
}

/// Like [`text`], for a top-level field, where a list of strings is joined as lines.
fn column(value: &Value, key: &str) -> Result<String, RecordError> {
    let strings = value.as_array().and_then(|items| items.iter().map(Value::as_str).collect::<Option<Vec<_>>>());
    let Some(strings) = strings else { return text(value, key) };
    let lines: Vec<_> = strings.iter().map(|line| line.strip_suffix('\n').unwrap_or(line)).collect();
    Ok(lines.join("\n"))
}

/// Converts a string, a list of text parts, or a number or boolean (as spreadsheets export them) to text.
fn text(value: &Value, path: &str) -> Result<String, RecordError> {
    let part = |part: &Value| match (part.as_str().or(part["text"].as_str()), part["type"].as_str()) {
        (Some(text), None | Some("text" | "input_text" | "output_text")) => Ok(text.to_owned()),
        (_, Some(kind)) if kind != "text" => Err(RecordError::PartType { path: path.into(), kind: kind.into() }),
        _ => Err(RecordError::PartWithoutText { path: path.into() }),
    };
    match value {
        Value::String(text) => Ok(text.clone()),
        Value::Number(_) | Value::Bool(_) => Ok(value.to_string()),
        Value::Array(parts) => parts.iter().map(part).collect(),
        _ => Err(RecordError::NotText { path: path.into() }),
    }
}
