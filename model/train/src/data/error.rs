//! The reasons that a record gives no example. Each message includes its cause.

use coel_model::text::{chat::ChatError, tokenizer::TokenizerError};

/// A record in no known format. A `path` names one of its fields, such as `messages[2].content`.
#[derive(Debug, thiserror::Error)]
pub(crate) enum RecordError {
    #[error(r#"a record must be an object, such as {{"messages": [...]}} or {{"text": "..."}}"#)]
    NotAnObject,
    #[error("expected `messages`, `prompt` and `completion`, or `text`, but found {}", listed(.keys))]
    UnknownKeys { keys: Vec<String> },
    #[error("`{path}` is empty")]
    Empty { path: String },
    #[error("`{path}` must be a string or a list of text parts")]
    NotText { path: String },
    #[error("`{path}` has a part of type `{kind}`, but only text can be trained")]
    PartType { path: String, kind: String },
    #[error("`{path}` has a part without text")]
    PartWithoutText { path: String },
    #[error("`tools` must be a list")]
    ToolsNotAList,
    #[error("`{path}` must be a list of messages")]
    MessagesNotAList { path: String },
    #[error(r#"`{path}` has no role; write a message as {{"role": "user", "content": "..."}}"#)]
    NoRole { path: String },
    #[error("`{path}` has the role `{role}`; expected system, user, assistant or tool")]
    UnknownRole { path: String, role: String },
    #[error("`{path}` has no content")]
    NoContent { path: String },
    #[error("`{path}` is an assistant message without content or tool calls")]
    EmptyReply { path: String },
    #[error("there is no assistant message to train on")]
    NoReply,
    #[error("a tool call of `{path}` has no name")]
    UnnamedCall { path: String },
    #[error("the arguments of the call of `{name}` in `{path}` are not a JSON object")]
    CallArguments { path: String, name: String },
}

fn listed(keys: &[String]) -> String {
    if keys.is_empty() { "nothing".into() } else { format!("only `{}`", keys.join("`, `")) }
}

/// A failure to turn a record into examples for one model.
#[derive(Debug, thiserror::Error)]
pub(crate) enum EncodeError {
    #[error(transparent)]
    Record(#[from] RecordError),
    #[error(transparent)]
    Tokenizer(#[from] TokenizerError),
    #[error("the model has no chat template; use `prompt` and `completion`, or `text`")]
    NoTemplate,
    #[error(transparent)]
    Render(ChatError),
    #[error("the model's chat template does not show how message {index} would be generated")]
    UnknownGeneration { index: usize },
    #[error("there is no token to train on")]
    NoTargets,
    #[error(
        "it has {length} tokens, but the limit is {limit} (--max-length, or the model's context); shorten it, or use \
         --overlong skip or --overlong truncate"
    )]
    TooLong { length: usize, limit: usize },
}
