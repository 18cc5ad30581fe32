//! A request for a generation, in the form that every dialect parses into.

use coel_model::text::grammar::Form;
use coel_model::text::sampling::SamplingPreferences;
use coel_model::text::sequence::GenerateParams;
use serde_json::{Map, Value};

use super::ignored::Entry;
use super::images::Images;
use super::responses::Keeper;
use crate::service::{Prompt, SubmitOptions};

/// A parsed request in any dialect.
#[derive(Debug)]
pub(super) struct ParsedRequest {
    /// The id, name or alias of a model. `None` selects the default model.
    pub model: Option<String>,
    /// Each prompt gets its own completions.
    pub prompts: Vec<Prompt>,
    /// Completions per prompt.
    pub answers: usize,
    /// Generation parameters.
    pub params: GenerateParams,
    /// The sampling fields that the request sets. The others come from the model's defaults.
    pub sampling: SamplingPreferences,
    /// The structured output constraint.
    pub form: Option<Form>,
    /// The field of the response format, if its schema is strict.
    pub strict_format: Option<&'static str>,
    /// Whether a completion may have at most one tool call.
    pub one_call: bool,
    /// Whether each completion begins with its prompt.
    pub echo: bool,
    /// How the reply returns the model's reasoning.
    pub reasoning_display: ReasoningDisplay,
    /// Whether the reply is streamed.
    pub stream: bool,
    /// Whether a stream ends with a chunk that holds the usage.
    pub include_usage: bool,
    /// The request fields that the reply echoes, in dialects that do so.
    pub repeated: Map<String, Value>,
    /// Fields that were not applied.
    pub ignored: Vec<Entry>,
}

/// How a reply returns the model's reasoning.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ReasoningDisplay {
    Text,
    /// Responses: as the `summary` of its item, unabridged.
    Summary,
    /// Messages: only in the [signature](super::anthropic::signature) of its block.
    Omitted,
}

/// A request with its images, and the options of its submission and reply.
#[derive(Debug)]
pub(super) struct Submission {
    pub asked: ParsedRequest,
    pub images: Images,
    pub options: SubmitOptions,
    /// Whether a stream's keep-alives report the progress of its prefill, and what it waits for.
    pub include_progress: bool,
    /// Whether old turns are dropped from a chat that does not fit.
    pub truncates: bool,
    /// For a request of the Responses API.
    pub keeper: Keeper,
}

impl Submission {
    pub fn new(asked: ParsedRequest, reasoning_budget: Option<usize>, memory_only: bool) -> Self {
        let options =
            SubmitOptions { reasoning_budget, one_call: asked.one_call, memory_only, ..SubmitOptions::default() };
        Self {
            asked,
            images: Images::default(),
            options,
            include_progress: false,
            truncates: false,
            keeper: Keeper::default(),
        }
    }
}
