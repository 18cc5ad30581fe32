//! Detects which parts of tool use a chat template renders, and writes the other parts into the messages as text.
//!
//! Support is detected by rendering probe chats and looking for their parts in the output. Parts that the template
//! renders natively are left unchanged. A template that lists no tools gets the Hermes format, which most families were
//! trained on: tools in the system message, calls between `<tool_call>` tags, results in a user message. Results never
//! produce two user messages in a row, since strict templates want the roles to alternate. DeepSeek's templates list no
//! tools either, but get DeepSeek's own format instead of Hermes.

use std::borrow::Cow;

use serde_json::{Value, json};

use super::jinja::json_text;
use super::markup::complete_harmony_tools;
use super::{Conversation, Message, ToolCall, results};
use crate::text::answer::{ARGUMENT_KEY, CallFormat, LIST_MARKERS};
use crate::text::markup::{Markup, deepseek, dsml, gemma, hy3, kimi, minimax, mistral};

const INSTRUCTIONS: &str = "You may call one or more of these functions to help with the user's request. Each line \
    between <tools> and </tools> describes one of them as JSON:";
const HOW_TO_CALL: &str = "To call a function, answer with its name and its arguments as a JSON object between \
    <tool_call> and </tool_call>:\n<tool_call>\n{\"name\": \"FUNCTION\", \"arguments\": {}}\n</tool_call>";

/// The strings that the probes look for in the output.
const PROBE_TOOL: &str = "probe_function";
const PROBE_ARGUMENT: &str = "probe argument";
const PROBE_RESULT: &str = "probe result";

/// The parts of tool use that a template renders natively.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub(super) struct ToolSupport {
    lists_tools: bool,
    calls: Calls,
    renders_results: bool,
    /// The format of the model's tool calls.
    pub format: CallFormat,
}

/// A template's handling of an assistant's earlier calls.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
enum Calls {
    #[default]
    Dropped,
    Rendered,
    /// It needs the arguments as a JSON string, and fails on an object.
    RenderedFromText,
}

/// A chat that offers one tool.
pub(super) fn probe() -> Conversation {
    let properties = json!({"query": {"type": "string", "description": "What to look up."}});
    let function = json!({"name": PROBE_TOOL, "description": "Looks something up.",
        "parameters": {"type": "object", "properties": properties, "required": ["query"]}});
    Conversation { tools: vec![json!({"type": "function", "function": function})], ..vec![Message::user("Hi")].into() }
}

/// A tool's result as a user message.
pub(super) fn result_as_text(result: &Message) -> Message {
    Message::user(format!("<tool_response>\n{}\n</tool_response>", result.content))
}

/// Detects a family-specific call format from two rendered probes: `offer`, which declares a tool, and `history`, which
/// contains a call.
fn own_format(markup: Option<Markup>, offer: &str, history: Option<&str>) -> Option<CallFormat> {
    let shows = |parts: &[&str]| history.is_some_and(|history| history.contains(&parts.concat()));
    Some(match markup {
        Some(Markup::DeepSeek) if shows(&[PROBE_TOOL, deepseek::SEPARATOR]) => {
            CallFormat::DeepSeek { is_fenced: false }
        }
        // The first V3 template renders calls only in a message whose content is null, so it has no `history` and is
        // recognized by its user marker.
        Some(Markup::DeepSeek)
            if shows(&[deepseek::SEPARATOR, PROBE_TOOL]) || (history.is_none() && offer.contains("<｜User｜>")) =>
        {
            CallFormat::DeepSeek { is_fenced: true }
        }
        // DeepSeek's templates above list no tools. Every format below needs a template that does.
        _ if !offer.contains(PROBE_TOOL) => return None,
        Some(Markup::Harmony) if shows(&["to=functions.", PROBE_TOOL]) => CallFormat::Harmony,
        Some(Markup::Gemma) if shows(&[gemma::OPEN_CALL, "call:", PROBE_TOOL]) => CallFormat::Gemma,
        Some(Markup::Kimi) if shows(&[kimi::SEPARATOR]) => CallFormat::Kimi,
        Some(Markup::Mistral) if shows(&[mistral::OPEN_CALL, PROBE_TOOL]) => CallFormat::Mistral,
        Some(Markup::Hy3) if shows(&[hy3::OPEN_CALL, PROBE_TOOL]) => CallFormat::Hy3,
        Some(Markup::MiniMax) if shows(&[minimax::OPEN_CALLS, "\n<invoke name=\"", PROBE_TOOL]) => CallFormat::MiniMax,
        Some(Markup::Dsml(version)) if shows(&[dsml::PREFIX, "invoke name=\"", PROBE_TOOL]) => {
            CallFormat::Dsml(version)
        }
        _ if shows(&["<tool_call>\n<function=", PROBE_TOOL]) => CallFormat::Tagged,
        _ if shows(&["<tool_call>", PROBE_TOOL, "\n", ARGUMENT_KEY.0]) => CallFormat::Keyed { has_newlines: true },
        _ if shows(&["<tool_call>", PROBE_TOOL, ARGUMENT_KEY.0]) => CallFormat::Keyed { has_newlines: false },
        _ => return None,
    })
}

/// The marker before a JSON list of calls in `history`. Without a history, a marker that `offer` mentions.
fn list_marker(offer: &str, history: Option<&str>) -> Option<&'static str> {
    LIST_MARKERS.into_iter().find(|&marker| match history {
        Some(history) => history.split(marker).skip(1).any(|call| call.trim_start().starts_with("[{")),
        None => offer.contains(marker),
    })
}

/// The tools and how to call them, for the system message.
fn describe(tools: &[Value], format: CallFormat) -> String {
    let CallFormat::DeepSeek { is_fenced } = format else {
        let lines: String = tools.iter().map(|tool| format!("{tool}\n")).collect();
        return format!("{INSTRUCTIONS}\n<tools>\n{lines}</tools>\n{HOW_TO_CALL}");
    };
    // The headings are those that DeepSeek-V3.1 was trained with.
    let section = |tool: &Value| {
        let function = &tool["function"];
        let [name, description] = ["name", "description"].map(|key| function[key].as_str().unwrap_or_default());
        let parameters = function.get("parameters").map_or_else(|| "{}".to_owned(), json_text);
        format!("### {name}\nDescription: {description}\n\nParameters: {parameters}\n\n")
    };
    let sections: String = tools.iter().map(section).collect();
    let example = deepseek_calls([("tool_call_name".into(), "tool_call_arguments".into())].into_iter(), is_fenced);
    format!(
        "## Tools\nYou can call these tools:\n\n{sections}To call a tool, write exactly this, with its name and with \
         JSON that follows its parameters:\n{example}"
    )
}

/// Writes calls with these names and arguments in DeepSeek's format.
fn deepseek_calls(calls: impl Iterator<Item = (String, String)>, is_fenced: bool) -> String {
    use deepseek::{CLOSE_CALL, CLOSE_CALLS, OPEN_CALL, OPEN_CALLS, SEPARATOR};
    let written = calls.map(|(name, arguments)| {
        if is_fenced {
            format!("{OPEN_CALL}function{SEPARATOR}{name}\n```json\n{arguments}\n```{CLOSE_CALL}")
        } else {
            format!("{OPEN_CALL}{name}{SEPARATOR}{arguments}{CLOSE_CALL}")
        }
    });
    format!("{OPEN_CALLS}{}{CLOSE_CALLS}", written.collect::<Vec<_>>().join(if is_fenced { "\n" } else { "" }))
}

impl ToolSupport {
    /// `render` returns the template's output, or `None` if it fails.
    pub fn detect(markup: Option<Markup>, render: impl Fn(&Conversation) -> Option<String>) -> Self {
        let mut chat = probe();
        // If the template fails without a system message, add one for this and all later probes.
        let offer = render(&chat).or_else(|| {
            chat.messages.insert(0, Message::new("system", "Be brief."));
            render(&chat)
        });
        let offer = offer.unwrap_or_default();

        // Mistral's templates accept only ids of nine letters and digits.
        let id = "probe0001".to_owned();
        let call = ToolCall { id: id.clone(), name: PROBE_TOOL.into(), arguments: json!({"query": PROBE_ARGUMENT}) };
        chat.messages.push(Message { calls: vec![call], ..Message::new("assistant", "") });
        let with_call = chat.clone();
        let result = Message { name: Some(PROBE_TOOL.into()), call_id: Some(id), ..Message::new("tool", PROBE_RESULT) };
        chat.messages.push(result);

        let native = Self { lists_tools: true, renders_results: true, ..Self::default() };
        // Find the form of arguments that the template prints. If it fails on the result, try the call alone.
        let history = [Calls::Rendered, Calls::RenderedFromText].into_iter().find_map(|calls| {
            let support = Self { calls, ..native };
            let history = render(&support.adapt(&chat)).or_else(|| render(&support.adapt(&with_call)))?;
            history.contains(PROBE_ARGUMENT).then_some((calls, history))
        });
        let lists_tools = offer.contains(PROBE_TOOL);
        let rendered = history.as_ref().map(|(_, history)| history.as_str());
        let marker = if lists_tools { list_marker(&offer, rendered) } else { None };
        let format = own_format(markup, &offer, rendered).or(marker.map(CallFormat::List)).unwrap_or_default();
        let calls = history.map_or(Calls::Dropped, |(calls, _)| calls);
        // A template without tool support may print any role, but its model was not trained on the `tool` role.
        let knows_tools = lists_tools || calls != Calls::Dropped || format != CallFormat::Hermes;
        let renders_results = knows_tools
            && render(&Self { calls, format, ..native }.adapt(&chat)).is_some_and(|text| text.contains(PROBE_RESULT));
        Self { lists_tools, calls, renders_results, format }
    }

    /// Rewrites the conversation's tools, calls and results into the form that the template and the model expect.
    pub fn adapt(self, conversation: &Conversation) -> Cow<'_, Conversation> {
        let mut conversation = self.complete(conversation);
        if matches!(self.format, CallFormat::Kimi | CallFormat::MiniMax | CallFormat::Dsml(_)) {
            results::sort(&mut conversation.to_mut().messages);
        }
        if self.format == CallFormat::Kimi {
            let Conversation { messages, tools, .. } = conversation.to_mut();
            results::number_for_kimi(messages);
            // Sort the keys, as the Python code of Kimi's tokenizer does.
            tools.iter_mut().for_each(Value::sort_all_objects);
        }
        conversation
    }

    /// The conversation, with everything that the template would drop written as text.
    fn complete(self, conversation: &Conversation) -> Cow<'_, Conversation> {
        let describes_tools = !self.lists_tools && !conversation.tools.is_empty();
        // If the tools are described in the Hermes format, write earlier calls and results in that format too, even if
        // the template could render them.
        let is_deepseek = matches!(self.format, CallFormat::DeepSeek { .. });
        let support = if describes_tools && !is_deepseek { Self::default() } else { self };
        if !describes_tools && support.calls == Calls::Rendered && support.renders_results {
            let mut conversation = Cow::Borrowed(conversation);
            if self.format == CallFormat::Harmony {
                complete_harmony_tools(conversation.to_mut());
            }
            return conversation;
        }
        let mut messages = Vec::<Message>::new();
        let mut follows_result = false;
        for message in &conversation.messages {
            let is_quoted_result = message.role == "tool" && !support.renders_results;
            let message = if is_quoted_result { result_as_text(message) } else { support.with_calls(message.clone()) };
            match messages.last_mut() {
                Some(last) if follows_result && message.role == "user" => last.content.extend(["\n", &message.content]),
                _ => messages.push(message),
            }
            follows_result = is_quoted_result;
        }
        let mut tools = conversation.tools.clone();
        if describes_tools {
            let described = describe(&std::mem::take(&mut tools), self.format);
            match messages.first_mut().filter(|first| first.role == "system") {
                Some(system) => system.content.extend(["\n\n", &described]),
                None => messages.insert(0, Message::new("system", described)),
            }
        }
        Cow::Owned(Conversation { messages, tools, variables: conversation.variables.clone() })
    }

    fn with_calls(self, mut message: Message) -> Message {
        match self.calls {
            Calls::Rendered => {}
            Calls::RenderedFromText => {
                for call in message.calls.iter_mut().filter(|call| !call.arguments.is_string()) {
                    call.arguments = json_text(&call.arguments).into();
                }
            }
            Calls::Dropped if message.calls.is_empty() => {}
            Calls::Dropped => {
                if let CallFormat::DeepSeek { is_fenced } = self.format {
                    let calls = message.calls.drain(..).map(|call| (call.name, json_text(&call.arguments)));
                    let written = deepseek_calls(calls, is_fenced);
                    message.content.push_str(&written);
                    return message;
                }
                let calls = message.calls.drain(..).map(|call| json!({"name": call.name, "arguments": call.arguments}));
                let written = match self.format {
                    CallFormat::List(marker) => format!("{marker}{}", json_text(&calls.collect::<Value>())),
                    _ => calls.map(|call| format!("<tool_call>\n{call}\n</tool_call>")).collect::<Vec<_>>().join("\n"),
                };
                let separator = if message.content.is_empty() { "" } else { "\n" };
                message.content.extend([separator, &written]);
            }
        }
        message
    }
}
