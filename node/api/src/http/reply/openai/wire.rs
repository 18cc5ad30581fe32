//! The JSON of OpenAI's chats and completions.

use std::collections::{BTreeMap, BTreeSet};

use coel_common::rounding::WireMode;
use coel_store::Precision;
use serde::Serialize;

use super::timings::Timings;
use crate::http::reply::Call;
use crate::http::reply::logprobs::Listed;
use crate::service::{PrefillProgress, RouteUsage, Usage};

/// The endpoint of a reply.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Shape {
    Chat,
    Text,
}

/// The fields that are the same in every part of a reply.
#[derive(Debug, Clone)]
pub struct Head {
    pub id: String,
    pub shape: Shape,
    pub model: String,
    pub created: u64,
}

impl Head {
    pub fn new(shape: Shape, model: &str, entropy: u128, created: u64) -> Self {
        let prefix = match shape {
            Shape::Chat => "chatcmpl",
            Shape::Text => "cmpl",
        };
        Self { id: format!("{prefix}-{entropy:032x}"), shape, model: model.to_owned(), created }
    }

    pub fn envelope(&self, object: &'static str, choices: Vec<Choice>, usage: UsageField) -> Envelope {
        Envelope {
            id: self.id.clone(),
            object,
            created: self.created,
            model: self.model.clone(),
            system_fingerprint: concat!("coel-", env!("CARGO_PKG_VERSION")),
            choices,
            usage,
            timings: None,
            coel: None,
        }
    }
}

/// A reply, or a chunk of one, as it is serialised to JSON.
#[derive(Debug, Clone, Serialize)]
pub struct Envelope {
    pub id: String,
    pub object: &'static str,
    pub created: u64,
    pub model: String,
    pub system_fingerprint: &'static str,
    pub choices: Vec<Choice>,
    #[serde(skip_serializing_if = "UsageField::is_absent")]
    pub usage: UsageField,
    /// In the reply, or in a stream's last chunk.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub timings: Option<Timings>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub coel: Option<Remarks>,
}

/// The `coel` field, in the reply, in a stream's first chunk, in a heartbeat, or at the end of a completion that had a
/// call dropped.
#[derive(Debug, Clone, Serialize)]
pub struct Remarks {
    /// Fields of the request that were not applied.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub ignored: Vec<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub prefill: Option<PrefillProgress>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub waiting_for: Option<String>,
}

/// The three states of `usage` in OpenAI's streams: absent, `null` until the last chunk, or the counts.
#[derive(Debug, Clone, Serialize)]
#[serde(untagged)]
pub enum UsageField {
    Absent,
    Null,
    Counts(Box<UsageCounts>),
}

impl UsageField {
    pub fn is_absent(&self) -> bool {
        matches!(self, Self::Absent)
    }
}

#[derive(Debug, Clone, Serialize)]
pub struct UsageCounts {
    pub prompt_tokens: usize,
    pub completion_tokens: usize,
    pub total_tokens: usize,
    pub prompt_tokens_details: PromptTokens,
    /// Only chats separate reasoning from the text.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub completion_tokens_details: Option<CompletionTokens>,
    pub coel: CoelUsage,
}

#[derive(Debug, Clone, Serialize)]
pub struct CompletionTokens {
    pub reasoning_tokens: usize,
}

#[derive(Debug, Clone, Serialize)]
pub struct PromptTokens {
    pub cached_tokens: usize,
}

/// The extension `usage.coel`: the nodes and precisions that computed a completion.
#[derive(Debug, Clone, Serialize)]
pub struct CoelUsage {
    pub rows_local: u64,
    pub rows_remote: u64,
    pub precisions: BTreeSet<Precision>,
    /// The quantization type at each of these precisions, if the model has a precision ladder (several GGUF files).
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub rungs: BTreeMap<Precision, String>,
    /// The quantization type of the model's checkpoint, if it is quantized.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub source_type: Option<String>,
    pub other_classes: Vec<String>,
    /// Whether the result is bit-identical regardless of which other requests share its batches.
    pub batch_invariant: bool,
    /// Whether the router was biased towards this node's own experts.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub gate_biased: bool,
    /// The rounding of the activations that were exchanged with peers.
    #[serde(skip_serializing_if = "is_exact")]
    pub quality: WireMode,
    #[serde(flatten)]
    pub route: Option<Box<RouteUsage>>,
}

fn is_exact(precision: &WireMode) -> bool {
    *precision == WireMode::EXACT
}

impl UsageCounts {
    pub fn new(usage: Usage, reasoning_tokens: Option<usize>) -> Self {
        let batch_invariant = usage.is_batch_invariant();
        let Usage { prompt_tokens, cached_tokens, completion_tokens, .. } = usage;
        let Usage { rows_local, rows_remote, precisions, other_classes, gate_biased, quality, route, .. } = usage;
        Self {
            prompt_tokens,
            completion_tokens,
            total_tokens: prompt_tokens + completion_tokens,
            prompt_tokens_details: PromptTokens { cached_tokens },
            completion_tokens_details: reasoning_tokens.map(|reasoning_tokens| CompletionTokens { reasoning_tokens }),
            coel: CoelUsage {
                rows_local,
                rows_remote,
                precisions,
                rungs: BTreeMap::new(),
                source_type: None,
                other_classes,
                batch_invariant,
                gate_biased,
                quality,
                route,
            },
        }
    }
}

#[derive(Debug, Clone, Serialize)]
pub struct Choice {
    pub index: usize,
    #[serde(flatten)]
    pub said: Content,
    pub logprobs: Option<Listed>,
    pub finish_reason: Option<&'static str>,
}

#[derive(Debug, Clone, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Content {
    Message(Message),
    Delta(Delta),
    Text(String),
}

#[derive(Debug, Clone, Serialize)]
pub struct Message {
    pub role: &'static str,
    /// Null if the assistant only called tools.
    pub content: Option<String>,
    pub refusal: Option<()>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub reasoning_content: Option<String>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub tool_calls: Vec<ToolCall>,
}

#[derive(Debug, Clone, Serialize)]
pub struct ToolCall {
    /// Only in streams.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub index: Option<usize>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub id: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub r#type: Option<&'static str>,
    pub function: Function,
}

#[derive(Debug, Clone, Serialize)]
pub struct Function {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    pub arguments: String,
}

impl ToolCall {
    pub fn whole(call: Call) -> Self {
        let function = Function { name: Some(call.name), arguments: call.arguments };
        Self { index: None, id: Some(call.id), r#type: Some("function"), function }
    }

    /// The beginning of a call in a stream: everything but the arguments.
    pub fn begun(call: &Call, index: usize) -> Self {
        Self { index: Some(index), ..Self::whole(Call { arguments: String::new(), ..call.clone() }) }
    }

    /// The next arguments of a call in a stream.
    pub fn arguments(arguments: String, index: usize) -> Self {
        Self { index: Some(index), id: None, r#type: None, function: Function { name: None, arguments } }
    }
}

#[derive(Debug, Clone, Default, Serialize)]
pub struct Delta {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub role: Option<&'static str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub content: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub reasoning_content: Option<String>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub tool_calls: Vec<ToolCall>,
}

pub fn chunk_object(shape: Shape) -> &'static str {
    match shape {
        Shape::Chat => "chat.completion.chunk",
        Shape::Text => "text_completion",
    }
}
