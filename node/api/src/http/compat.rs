//! The released parsers of request bodies, as adapters over those that the server uses, and the reader of the released
//! error for a node that is not ready.

use coel_model::text::grammar::Form;
use coel_model::text::sampling::SamplingPreferences;
use coel_model::text::sequence::GenerateParams;
use serde_json::{Map, Value};

use super::error::ApiError;
use super::request::Submission;
use super::{anthropic, ignored, openai};
use crate::service::callable::{CALLABLE_TOOLS, partition_tools};
use crate::service::{Prompt, Readiness};

/// A parsed request in any dialect.
#[derive(Debug, Clone)]
pub struct Asked {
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
    /// Whether a completion may have at most one tool call.
    pub one_call: bool,
    /// Whether each completion begins with its prompt.
    pub echo: bool,
    /// Whether the reply is streamed.
    pub stream: bool,
    /// Whether a stream ends with a chunk that holds the usage.
    pub include_usage: bool,
    /// The request fields that the reply echoes, in dialects that do so.
    pub repeated: Map<String, Value>,
    /// Fields that were not applied.
    pub ignored: Vec<String>,
}

fn to_released(submission: Submission) -> Asked {
    let mut request = submission.asked;
    // In the released form, a chat has only the tools that may be called.
    if let Some(Prompt::Chat(chat)) = request.prompts.first_mut() {
        chat.tools = partition_tools(chat).0.into_iter().cloned().collect();
        chat.variables.shift_remove(CALLABLE_TOOLS);
    }
    Asked {
        model: request.model,
        prompts: request.prompts,
        answers: request.answers,
        params: request.params,
        sampling: request.sampling,
        form: request.form,
        one_call: request.one_call,
        echo: request.echo,
        stream: request.stream,
        include_usage: request.include_usage,
        repeated: request.repeated,
        ignored: ignored::texts(request.ignored),
    }
}

/// Reads the body of `POST /v1/chat/completions`, for a model that reads only text.
///
/// # Errors
/// 400, naming the field at fault.
pub fn chat(body: &[u8], seed: u64) -> Result<Asked, ApiError> {
    openai::read_chat(body, seed, &|_| false).map(to_released)
}

/// Reads the body of `POST /v1/completions`.
///
/// # Errors
/// 400, naming the field at fault.
pub fn completion(body: &[u8], seed: u64) -> Result<Asked, ApiError> {
    openai::read_completion(body, seed).map(to_released)
}

/// Reads the body of `POST /v1/messages`, for a model that reads only text.
///
/// # Errors
/// 400, naming the field at fault.
pub fn messages(body: &[u8], seed: u64) -> Result<Asked, ApiError> {
    anthropic::read(body, seed, &|_| false).map(to_released)
}

/// Reads the body of `POST /v1/responses`, for a model that reads only text and without stored responses.
///
/// # Errors
/// 400, naming the field at fault, or 404 for a reference.
pub fn responses(body: &[u8], seed: u64) -> Result<Asked, ApiError> {
    super::responses::read_without_store(body, seed).map(to_released)
}

impl Readiness {
    /// Whether the `message` of a `ServiceError::NotReady` includes this state's `Display` form. A service may build
    /// the one from the other, and the released variant has no field that says so.
    pub(crate) fn is_quoted_in(&self, message: &str) -> bool {
        message.contains(&self.to_string())
    }
}
