//! Evaluates a [`LocalModel`] against reference outputs, by perplexity, or by question answering.
//!
//! Results are plain values with a verdict, which the caller prints. Invariant: a metric that cannot be computed, for
//! example from a mismatched reference or an empty text, is an error and never a pass.

mod perplexity;
mod prompts;
mod qa;
mod reference;

use coel_weights::error::LoadError;
pub(crate) use perplexity::divergence;
pub use perplexity::{Closeness, TextReport, WINDOW_TOKENS, eval_text, eval_text_against};
pub use prompts::{PromptReport, RemoteExperts, eval_prompts};
pub use qa::eval_qa;
pub use reference::{ReferenceReport, eval_reference};

use crate::{
    serve::engine::EngineError,
    text::{model::TextError, sequence::SequenceError},
    tools::generate::{LocalError, LocalModel},
};

/// Rows whose logits are computed at once.
const ROWS_AT_ONCE: usize = 64;
/// The most logit rows in memory during an evaluation, counting the engine's copy. See `Purpose::Texts`.
pub const LOGIT_ROWS: usize = 2 * ROWS_AT_ONCE;

/// A failure to run an evaluation.
#[derive(Debug, thiserror::Error)]
pub enum EvalError {
    #[error(transparent)]
    Local(#[from] LocalError),
    #[error(transparent)]
    Engine(#[from] EngineError),
    #[error(transparent)]
    Sequence(#[from] SequenceError),
    #[error(transparent)]
    Text(#[from] TextError),
    #[error(transparent)]
    Load(#[from] LoadError),
    #[error("{}", coel_weights::input::fault::explain(file.as_ref(), source))]
    Io { file: String, source: std::io::Error },
    #[error("{file}: {why}")]
    Input { file: String, why: String },
}
