//! Rewrites a chat if a template would refuse its order of messages or drop some of its text.
//!
//! Templates are probed rather than recognized by name. An outline of the chat, with a short marker in place of each
//! text, is rendered first. If every marker appears in the output, the chat is left unchanged. Otherwise it gets a
//! minimal set of repairs that preserves as many markers as possible.
//!
//! A repair keeps every text and moves none past an assistant's turn, so the prompt of a growing chat keeps its prefix.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::mem::take;

use serde_json::{Value, json};

use super::tools::result_as_text;
use super::{Conversation, Message, ToolCall};

/// Placeholder text for a turn that the template requires, but that is missing or empty.
const FILLER: &str = "(no content)";
/// Precedes the number of each text in an outline.
const MARKER: &str = "probe_text_";
/// The maximum number of messages for which the repairs are minimized, since that takes one rendering per repair. A
/// longer chat that needs any repair gets all of them.
const SEARCHED_MESSAGES_MAX: usize = 8192;
/// Mistral's templates accept only call ids of this many letters and digits.
const ID_LENGTH: usize = 9;
const FNV_OFFSET_BASIS: u64 = 0xcbf2_9ce4_8422_2325;
const FNV_PRIME: u64 = 0x100_0000_01b3;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Repair {
    WrapArguments,
    IdentifyCalls,
    QuoteOrphanResults,
    SplitCalls,
    MergeLeadingSystems,
    FoldLateSystems,
    FoldLeadingSystem,
    MergeUsers,
    MergeAssistants,
    FoldReasoningBesideCalls,
    BeginWithUser,
    AlternateAroundTools,
    FillEmptyTurns,
}

/// The order in which the search tries to drop repairs. Of two repairs with the same effect, the later one is kept.
const LEAST_WANTED_FIRST: [Repair; 13] = [
    Repair::FoldLeadingSystem,
    Repair::BeginWithUser,
    Repair::AlternateAroundTools,
    Repair::FillEmptyTurns,
    Repair::QuoteOrphanResults,
    Repair::FoldReasoningBesideCalls,
    Repair::MergeAssistants,
    Repair::MergeUsers,
    Repair::FoldLateSystems,
    Repair::MergeLeadingSystems,
    Repair::SplitCalls,
    Repair::IdentifyCalls,
    Repair::WrapArguments,
];

/// The repairs that one chat needs for one template. They are applied in the order of their declaration.
#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct Repairs(BTreeSet<Repair>);

impl Repairs {
    /// `render` returns the template's output, or `None` if it fails.
    pub(super) fn find(conversation: &Conversation, render: impl Fn(&Conversation) -> Option<String>) -> Self {
        let (outline, marker_count) = outline(conversation);
        let mut repairs = Self(LEAST_WANTED_FIRST.into());
        let mut repaired = repairs.apply(Cow::Borrowed(&outline));
        // If no repair changes the outline, there is nothing to choose.
        if *repaired == outline {
            return Self::default();
        }
        // The number of markers that a rendering drops. A failed rendering is worse than any other.
        let lost = |chat: &Conversation| match render(chat) {
            Some(text) => marker_count.saturating_sub(markers(&text)),
            None => usize::MAX,
        };
        let lost_unrepaired = lost(&outline);
        if lost_unrepaired == 0 {
            return Self::default();
        }
        let mut fewest_lost = lost(&repaired);
        let searched = if outline.messages.len() <= SEARCHED_MESSAGES_MAX { &LEAST_WANTED_FIRST[..] } else { &[] };
        // Starting from all repairs, drop each one whose absence loses no further markers.
        for repair in searched {
            repairs.0.remove(repair);
            let trial = repairs.apply(Cow::Borrowed(&outline));
            let trial_lost = if trial == repaired { fewest_lost } else { lost(&trial) };
            if trial_lost <= fewest_lost {
                repaired = trial;
                fewest_lost = trial_lost;
            } else {
                repairs.0.insert(*repair);
            }
        }
        if fewest_lost < lost_unrepaired { repairs } else { Self::default() }
    }

    pub(super) fn apply<'a>(&self, mut conversation: Cow<'a, Conversation>) -> Cow<'a, Conversation> {
        for repair in &self.0 {
            repair.apply(&mut conversation.to_mut().messages);
        }
        conversation
    }
}

impl Repair {
    fn apply(self, messages: &mut Vec<Message>) {
        match self {
            Self::WrapArguments => {
                let calls = messages.iter_mut().flat_map(|message| &mut message.calls);
                for call in calls.filter(|call| !call.arguments.is_object()) {
                    call.arguments = json!({ "arguments": call.arguments.take() });
                }
            }
            Self::IdentifyCalls => identify_calls(messages),
            Self::QuoteOrphanResults => {
                let mut follows_call = false;
                for message in messages {
                    match message.role.as_str() {
                        "assistant" => follows_call = !message.calls.is_empty(),
                        "tool" if !follows_call => *message = result_as_text(message),
                        _ => {}
                    }
                }
            }
            Self::SplitCalls => split_calls(messages),
            Self::MergeLeadingSystems => merge_leading_systems(messages),
            Self::FoldLateSystems => fold_systems(messages, leading_systems(messages)),
            Self::FoldLeadingSystem => {
                merge_leading_systems(messages);
                match &mut messages[..] {
                    [system, user, ..] if system.role == "system" && user.role == "user" => {
                        prepend(&mut user.content, take(&mut system.content));
                        messages.remove(0);
                    }
                    [system, ..] if system.role == "system" => system.role = "user".into(),
                    _ => {}
                }
            }
            Self::MergeUsers => merge(messages, "user"),
            Self::MergeAssistants => merge(messages, "assistant"),
            Self::FoldReasoningBesideCalls => {
                for message in messages {
                    if !message.calls.is_empty() && !message.content.is_empty() {
                        prepend(&mut message.content, message.reasoning.take().unwrap_or_default());
                    }
                }
            }
            Self::BeginWithUser => {
                let first = leading_systems(messages);
                if messages.get(first).is_none_or(|message| message.role != "user") {
                    messages.insert(first, Message::user(FILLER));
                }
            }
            Self::AlternateAroundTools => alternate_around_tools(messages),
            Self::FillEmptyTurns => {
                for message in messages.iter_mut().filter(|message| is_turn(message) && is_blank(&message.content)) {
                    message.content = FILLER.into();
                }
            }
        }
    }
}

/// Returns an outline of the chat and its number of markers. The outline has markers in place of texts, and at most one
/// tool.
fn outline(conversation: &Conversation) -> (Conversation, usize) {
    let mut count = 0;
    let mut marker = || {
        count += 1;
        format!("{MARKER}{count}_")
    };
    let mut messages = Vec::new();
    for Message { role, content, name, reasoning, calls, call_id } in &conversation.messages {
        let content: String = if is_blank(content) {
            // One character is enough to keep empty text distinct from white space.
            content.chars().take(1).collect()
        } else if !calls.is_empty() {
            // Text beside a call gets no marker, and neither does earlier reasoning. A template may rightly drop both,
            // since several families were trained without such text.
            "text".into()
        } else {
            marker()
        };
        let call = |call: &ToolCall| {
            let arguments = match &call.arguments {
                Value::Object(_) => json!({ "query": marker() }),
                Value::String(_) => marker().into(),
                _ => json!([marker()]),
            };
            ToolCall { id: call.id.clone(), name: call.name.clone(), arguments }
        };
        messages.push(Message {
            name: name.clone(),
            reasoning: reasoning.as_ref().map(|_| "reasoning".into()),
            calls: calls.iter().map(call).collect(),
            call_id: call_id.clone(),
            ..Message::new(role, content)
        });
    }
    let tools = conversation.tools.iter().take(1).cloned().collect();
    (Conversation { messages, tools, variables: conversation.variables.clone() }, count)
}

/// Counts the distinct markers in a rendered outline.
fn markers(text: &str) -> usize {
    let after_markers = text.split(MARKER).skip(1);
    let numbers = after_markers.filter_map(|rest| rest.split_once('_')).map(|(number, _)| number);
    numbers.collect::<BTreeSet<_>>().len()
}

fn is_blank(text: &str) -> bool {
    text.trim_start().is_empty()
}

/// Whether the message takes part in the alternation of roles. Tool calls and results do not.
fn is_turn(message: &Message) -> bool {
    message.role == "user" || (message.role == "assistant" && message.calls.is_empty())
}

fn leading_systems(messages: &[Message]) -> usize {
    messages.iter().take_while(|message| message.role == "system").count()
}

/// Adds a paragraph.
fn append(text: &mut String, more: &str) {
    if !text.is_empty() && !more.is_empty() {
        text.push_str("\n\n");
    }
    text.push_str(more);
}

fn prepend(text: &mut String, mut before: String) {
    append(&mut before, text);
    *text = before;
}

fn merge_leading_systems(messages: &mut Vec<Message>) {
    let rest = messages.split_off(leading_systems(messages));
    merge(messages, "system");
    messages.extend(rest);
}

/// Joins consecutive messages of `role`.
fn merge(messages: &mut Vec<Message>, role: &str) {
    messages.dedup_by(|next, first| {
        if first.role != role || next.role != role {
            return false;
        }
        append(&mut first.content, &next.content);
        if let Some(reasoning) = &next.reasoning {
            append(first.reasoning.get_or_insert_default(), reasoning);
        }
        first.calls.append(&mut next.calls);
        true
    });
}

/// Folds each system message at index `start` or later into an adjacent user message, or else into the preceding tool
/// result. If there is neither, it becomes a user message. A new user turn after a tool result is avoided, because
/// templates would then drop that round's reasoning and change the prompt's prefix.
fn fold_systems(messages: &mut Vec<Message>, start: usize) {
    /// Places system text that no user message follows.
    fn settle(messages: &mut Vec<Message>, text: String) {
        if text.is_empty() {
            return;
        }
        match messages.last_mut() {
            Some(last) if last.role == "tool" => append(&mut last.content, &text),
            _ => messages.push(Message::user(text)),
        }
    }
    let mut pending = String::new();
    for mut message in messages.split_off(start) {
        match message.role.as_str() {
            "system" => {
                match messages.last_mut() {
                    Some(last) if last.role == "user" => append(&mut last.content, &message.content),
                    _ => append(&mut pending, &message.content),
                }
                continue;
            }
            "user" => prepend(&mut message.content, take(&mut pending)),
            "tool" => {}
            _ => settle(messages, take(&mut pending)),
        }
        messages.push(message);
    }
    settle(messages, pending);
}

/// Inserts a filler turn between two turns of the same role that have only tool calls and results between them.
fn alternate_around_tools(messages: &mut Vec<Message>) {
    let mut last_role = String::new();
    let mut after_tools = false;
    for message in take(messages) {
        if is_turn(&message) {
            if after_tools && message.role == last_role {
                messages.push(Message::new(if last_role == "user" { "assistant" } else { "user" }, FILLER));
            }
            last_role.clone_from(&message.role);
        }
        if message.role != "system" {
            after_tools = !is_turn(&message);
        }
        messages.push(message);
    }
}

/// Gives each call a message of its own, followed by one result. The results are first sorted into the order of their
/// calls.
fn split_calls(messages: &mut Vec<Message>) {
    let mut given = take(messages).into_iter().peekable();
    while let Some(mut message) = given.next() {
        let calls = take(&mut message.calls);
        if calls.len() < 2 {
            messages.push(Message { calls, ..message });
            continue;
        }
        let mut results: Vec<_> = std::iter::from_fn(|| given.next_if(|next| next.role == "tool")).collect();
        let positions: BTreeMap<_, _> = calls.iter().map(|call| &call.id).zip(0..).collect();
        results.sort_by_key(|result| result.call_id.as_ref().and_then(|id| positions.get(id)).unwrap_or(&usize::MAX));
        let mut results = results.into_iter();
        for call in calls {
            // Only the first call keeps the message's text and reasoning.
            let turn = std::mem::replace(&mut message, Message::new("assistant", ""));
            messages.push(Message { calls: vec![call], ..turn });
            messages.extend(results.next());
        }
        messages.extend(results);
    }
}

/// Gives every call and result an id that all templates accept, and every result the name of its tool.
fn identify_calls(messages: &mut [Message]) {
    let mut names = BTreeMap::new();
    let mut unanswered = Vec::new().into_iter();
    for message in messages {
        if message.role == "tool" {
            // A result without an id answers the call at the same position.
            let next = unanswered.next();
            let id = message.call_id.as_deref().map(short_id).or(next).unwrap_or_else(|| short_id(""));
            message.name = message.name.take().or_else(|| names.get(&id).cloned());
            message.call_id = Some(id);
        } else if !message.calls.is_empty() {
            for call in &mut message.calls {
                call.id = short_id(&call.id);
                names.insert(call.id.clone(), call.name.clone());
            }
            unanswered = message.calls.iter().map(|call| call.id.clone()).collect::<Vec<_>>().into_iter();
        }
    }
}

/// A valid id that is the same on every node: `id` itself, or 36 bits of its FNV-1a hash.
fn short_id(id: &str) -> String {
    if id.len() == ID_LENGTH && id.bytes().all(|byte| byte.is_ascii_alphanumeric()) {
        return id.to_owned();
    }
    let hash = id.bytes().fold(FNV_OFFSET_BASIS, |hash, byte| (hash ^ u64::from(byte)).wrapping_mul(FNV_PRIME));
    format!("{:0ID_LENGTH$x}", hash & ((1 << (4 * ID_LENGTH)) - 1))
}

#[cfg(test)]
mod tests;
