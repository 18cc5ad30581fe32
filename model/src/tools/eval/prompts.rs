//! Measures the effect of fusion and pruning on predictions and on prefill traffic.
//!
//! Fusion and pruning apply only to prompt rows, whose own predictions are never used. Each window of a text is
//! therefore split like a request, into a prompt and a scored continuation. Attention is causal, so no row sees later
//! ones.

use std::path::Path;

use super::{
    Closeness, EvalError, LocalModel, ROWS_AT_ONCE, TextReport, divergence,
    perplexity::{log_probability, top},
};
use crate::{
    lossy::{ReducedRows, Reduction},
    nn::batch::Want,
    serve::{engine::block_on, session::Session},
    tools::text_file::TextTokens,
};

/// A model whose experts are computed remotely, through the wire encoding.
pub trait RemoteExperts {
    fn model(&self) -> &LocalModel;

    /// Applies `reduction` to subsequent prompts. They must not reuse the prefix cache of earlier prompts.
    fn set_reduction(&self, reduction: Reduction);

    /// The bytes of all calls and replies so far.
    fn bytes(&self) -> u64;
}

/// The result of one setting.
#[derive(Clone, Debug, PartialEq)]
pub struct PromptReport {
    /// Metrics of the continuations.
    pub text: TextReport,
    pub prompt_tokens: usize,
    /// Bytes of the prompts' expert calls and replies.
    pub prompt_bytes: u64,
    pub rows: ReducedRows,
}

/// Totals of one setting.
#[derive(Clone, Default)]
struct Totals {
    negative_log_likelihood: f64,
    closeness: Closeness,
    bytes: u64,
    rows: ReducedRows,
}

/// Measures each of `reductions` against one shared run of `exact`, the same model with all its experts local. The
/// first `prompt` tokens of each `window` are its prompt. A shorter window is split in the same proportion.
pub fn eval_prompts(
    remote: &impl RemoteExperts,
    exact: &LocalModel,
    files: &[impl AsRef<Path>],
    [prompt, window]: [usize; 2],
    reductions: &[Reduction],
) -> Result<Vec<PromptReport>, EvalError> {
    let vocab = exact.engine.spec().vocab_size();
    let mut totals = vec![Totals::default(); reductions.len()];
    let mut count = 0;
    let mut prompt_tokens = 0;
    let mut predicted = 0;
    for file in files.iter().map(AsRef::as_ref) {
        let mut text = TextTokens::new(&exact.text.tokenizer, [file]);
        let mut tokens = text.take(window)?;
        if tokens.len() < 2 {
            let why = format!(
                "nothing to predict with {} tokens and a window of {window}; both must be at least 2",
                tokens.len()
            );
            return Err(EvalError::Input { file: file.display().to_string(), why });
        }
        count += tokens.len();
        while tokens.len() > 1 {
            let prompt_length = (prompt * tokens.len() / window).clamp(1, tokens.len() - 1);
            let (prompt, rest) = tokens.split_at(prompt_length);
            let mut session = exact.engine.open_session(tokens.len())?;
            let mut expected = block_on(session.advance(prompt, Want::Last))?.logits;
            continue_with(&mut session, rest, |logits| expected.extend_from_slice(logits))?;
            for (reduction, totals) in reductions.iter().zip(&mut totals) {
                remote.set_reduction(*reduction);
                let mut session = remote.model().engine.open_session(tokens.len())?;
                let before = remote.bytes();
                let first = block_on(session.advance(prompt, Want::Last))?.logits;
                totals.bytes += remote.bytes() - before;
                totals.rows += session.reduced().unwrap_or_default();
                let mut targets = expected.chunks_exact(vocab).zip(rest);
                let mut score = |logits: &[f32]| {
                    for (row, (expected, token)) in logits.chunks_exact(vocab).zip(&mut targets) {
                        totals.negative_log_likelihood -= log_probability(row, *token);
                        totals.closeness.kl_divergence += divergence(expected, row);
                        totals.closeness.same_top += f64::from(top(expected) == top(row));
                    }
                };
                score(&first);
                continue_with(&mut session, rest, score)?;
            }
            prompt_tokens += prompt.len();
            predicted += rest.len();
            tokens = text.take(window)?;
            count += tokens.len();
        }
    }
    let report = |Totals { negative_log_likelihood, closeness, bytes, rows }| {
        let mean = |total: f64| total / predicted as f64;
        let perplexity = mean(negative_log_likelihood).exp();
        let kl_divergence = mean(closeness.kl_divergence);
        let same_top = mean(closeness.same_top);
        let closeness = Some(Closeness { kl_divergence, same_top });
        let passed = perplexity.is_finite() && kl_divergence.is_finite();
        let text = TextReport { tokens: count, predicted, window, perplexity, closeness, passed };
        PromptReport { text, prompt_tokens, prompt_bytes: bytes, rows }
    };
    Ok(totals.into_iter().map(report).collect())
}

/// Calls `each` with the logits that predict each of `tokens` after the first.
fn continue_with(session: &mut Session, tokens: &[u32], mut each: impl FnMut(&[f32])) -> Result<(), EvalError> {
    for inputs in tokens[..tokens.len() - 1].chunks(ROWS_AT_ONCE) {
        each(&block_on(session.advance(inputs, Want::All))?.logits);
    }
    Ok(())
}
