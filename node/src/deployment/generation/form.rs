//! Enforces structured output by computing token masks alongside the forward pass.
//!
//! Invariants:
//! - an unconstrained completion is sampled from unmodified logits;
//! - a reasoning block that the chat template has opened is unconstrained, but the completion cannot end before the
//!   constrained output that follows it.

use std::sync::Arc;

use coel_api::service::callable::{partition_tools, strict_tools};
use coel_api::service::{GenerateRequest, Prompt, ServiceError, SubmitOptions};
use coel_base::system::run_blocking;
use coel_model::generation;
use coel_model::text::grammar::{Allowed, Constraint, Form, GrammarError};
use coel_model::text::sequence::Emitted;

use super::completion::End;
use super::prompt::Encoding;
use crate::catalog::registry::ModelMeta;

/// Constraints up to this length compile in milliseconds; longer ones may take seconds.
const SHORT_BYTES: usize = 8 << 10;

/// Computes the token masks of one completion.
#[derive(Clone, Default)]
pub(super) struct Guide {
    constraint: Option<Constraint>,
    /// An alternative to `constraint` that forbids tool calls. It is kept until [`Guide::choose_branch`] has chosen one
    /// of the two.
    answer_only: Option<Constraint>,
    /// The request field to name in errors.
    param: &'static str,
}

/// The error for a constraint that cannot be enforced, which may arise mid-completion. For a JSON schema, the message
/// does not name the request field, because each API dialect calls it something else.
fn fault(param: &'static str, error: &GrammarError) -> ServiceError {
    let what = match param {
        "response_format" => "the JSON schema".to_owned(),
        _ => format!("`{param}`"),
    };
    let message = format!("cannot enforce {what}: {error}");
    ServiceError::Invalid { param: Some(param), message }
}

/// The constraint for the tool calls that the model may emit instead of a reply in the request's JSON schema, or in a
/// free reply if a tool is strict. `None` for a grammar, a regular expression or a choice, because those describe the
/// whole reply, including any calls.
pub(super) fn optional_calls(request: &GenerateRequest, options: SubmitOptions) -> Option<Form> {
    let Prompt::Chat(chat) = &request.prompt else { return None };
    let are_constrained = match &request.form {
        Some(form) => matches!(form, Form::Json(_)),
        None => !strict_tools(chat).is_empty(),
    };
    if are_constrained { Form::calls(partition_tools(chat).0, !options.one_call) } else { None }
}

/// The names of the strict tools that the reply may call.
pub(super) fn strict_names(prompt: &Prompt) -> Vec<String> {
    let Prompt::Chat(chat) = prompt else { return Vec::new() };
    strict_tools(chat).into_iter().filter_map(|tool| tool["function"]["name"].as_str()).map(str::to_owned).collect()
}

/// Whether the chat ends with a tool's result.
pub(super) fn follows_tool_result(prompt: &Prompt) -> bool {
    matches!(prompt, Prompt::Chat(chat) if chat.messages.last().is_some_and(|message| message.role == "tool"))
}

impl Guide {
    /// Compiles the constraint `form`. If `thinking`, the template has opened a reasoning block, and the constraint
    /// applies after it. For a chat, `chat` has the prompt's tokens, and the reply may match `calls` instead of `form`.
    /// Without a `form`, the reply is free until it begins `calls`. The schemas of the `strict` tools always hold.
    ///
    /// # Errors
    /// The constraint cannot be enforced. The error names its field.
    pub async fn new(
        meta: Arc<ModelMeta>,
        turns: &Encoding,
        form: Option<Form>,
        calls: Option<Form>,
        strict: Vec<String>,
        chat: Option<&[u32]>,
        thinking: bool,
    ) -> Result<Self, ServiceError> {
        let is_free = form.is_none();
        let (form, calls) = match (form, calls) {
            (Some(form), calls) => (form, calls),
            (None, Some(calls)) => (calls, None),
            (None, None) => return Ok(Self::default()),
        };
        let is_short = form.length() + calls.as_ref().map_or(0, Form::length) <= SHORT_BYTES;
        let turn = turns.turn(is_short).await?;
        let param = match form {
            Form::Json(_) => "response_format",
            Form::Regex(_) => "guided_regex",
            Form::Lark(_) => "grammar",
            Form::Calls { .. } => "tools",
        };
        let chat = chat.map(<[u32]>::to_vec);
        let constraint = run_blocking(move || {
            let _turn = turn;
            match (chat, calls) {
                _ if is_free => meta.text.constrain_strict_calls(&form, &strict),
                (Some(prompt), Some(calls)) => meta.text.constrain_reply_or_calls(&form, &calls, &strict, &prompt),
                (Some(prompt), None) => meta.text.constrain_reply(&form, &prompt),
                (None, _) => meta.text.constrain(&form),
            }
        })
        .await;
        let constraint = constraint.map_err(|error| fault(param, &error))?;
        let constraint = Some(if thinking { constraint.after_reasoning() } else { constraint });
        Ok(Self { constraint, answer_only: None, param })
    }

    /// A guide for a free reply to the chat `prompt` that may call only the tools with these `names`.
    pub async fn restricting_calls(
        meta: Arc<ModelMeta>,
        turns: &Encoding,
        names: Vec<String>,
        prompt: Vec<u32>,
    ) -> Result<Self, ServiceError> {
        let turn = turns.turn(true).await?;
        let constraint = run_blocking(move || {
            let _turn = turn;
            meta.text.restrict_calls(&names, &prompt)
        });
        // A model without an end-of-text token has no masks. The API still drops its forbidden calls.
        Ok(Self { constraint: constraint.await.ok(), answer_only: None, param: "tool_choice" })
    }

    /// Leaves the choice between this guide and `answer_only` to [`Self::choose_branch`].
    pub fn or(self, answer_only: Self) -> Self {
        Self { answer_only: answer_only.constraint, ..self }
    }

    pub fn has_branches(&self) -> bool {
        self.answer_only.is_some()
    }

    /// Rules out tool calls if the model's unconstrained `first` token begins neither a call nor an answer in the
    /// schema. Such a token shows that the model was about to answer in prose. If calls stayed allowed, the mask would
    /// push it into another call.
    pub fn choose_branch(&mut self, first: u32) {
        let answer_only = self.answer_only.take();
        let begins_prose =
            self.constraint.clone().is_some_and(|mut call_or_answer| call_or_answer.accept(first).is_err());
        if begins_prose {
            self.constraint = answer_only.or(self.constraint.take());
        }
    }
}

impl generation::Guide<End> for Guide {
    fn is_free(&self) -> bool {
        self.constraint.is_none()
    }

    fn allowed(&mut self) -> Result<Option<Allowed>, End> {
        let Some(constraint) = &mut self.constraint else { return Ok(None) };
        Ok(Some(constraint.allowed().map_err(|error| fault(self.param, &error))?))
    }

    fn is_reasoning(&self) -> bool {
        self.constraint.as_ref().is_some_and(Constraint::is_reasoning)
    }

    fn constraint(&self) -> Option<&Constraint> {
        self.constraint.as_ref()
    }

    fn accept(&mut self, emitted: &Emitted) -> Result<(), End> {
        let Some(constraint) = &mut self.constraint else { return Ok(()) };
        Ok(constraint.accept(emitted.token).map_err(|error| fault(self.param, &error))?)
    }
}

#[cfg(test)]
mod tests {
    use coel_model::text::chat::{Conversation, Message};
    use coel_model::text::sampling::SamplingPreferences;
    use coel_model::text::sequence::GenerateParams;
    use serde_json::json;

    use super::*;

    #[test]
    fn only_a_json_schema_allows_tool_calls_as_an_alternative() {
        let calls_beside = |form: Option<Form>| {
            let tools = vec![json!({"function": {"name": "f"}})];
            let request = GenerateRequest {
                model: String::new(),
                prompt: Prompt::Chat(Conversation { tools, ..Conversation::from(vec![Message::user("Hi")]) }),
                answers: 1,
                params: GenerateParams::default(),
                scores_prompt: false,
                sampling: SamplingPreferences::default(),
                form,
            };
            optional_calls(&request, SubmitOptions::default())
        };
        let calls = Form::Calls { tools: vec![("f".into(), json!({"type": "object"}))], several: true };
        assert_eq!(calls_beside(Some(Form::Json(json!({})))).as_ref(), Some(&calls));
        for form in [None, Some(calls), Some(Form::Regex("a".into())), Some(Form::choice(["a"]))] {
            assert_eq!(calls_beside(form), None);
        }
    }
}
