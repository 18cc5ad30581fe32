//! Perplexity on a text, and KL divergence from the same model at exact precision.

use std::path::Path;

use serde::Serialize;

use super::{EvalError, LocalModel, ROWS_AT_ONCE};
use crate::{nn::batch::Want, serve::engine::block_on, tools::text_file::TextTokens};

/// The default window length.
pub const WINDOW_TOKENS: usize = 512;

/// The result of a perplexity evaluation.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct TextReport {
    /// Tokens of the whole file.
    pub tokens: usize,
    /// Tokens whose probability was counted.
    pub predicted: usize,
    pub window: usize,
    /// The exponential of the mean negative log-likelihood.
    pub perplexity: f64,
    /// Set if the model was compared with the exact one.
    #[serde(flatten, skip_serializing_if = "Option::is_none")]
    pub closeness: Option<Closeness>,
    /// Whether every figure is a finite number.
    pub passed: bool,
}

/// Agreement with the exact model's predictions.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize)]
pub struct Closeness {
    /// The mean of `KL(exact || this model)`, in nats.
    pub kl_divergence: f64,
    /// Fraction of positions with the same top-1 token.
    pub same_top: f64,
}

impl TextReport {
    /// Combines reports, weighted by their predicted tokens. `None` if there are none.
    pub fn together(reports: &[TextReport]) -> Option<TextReport> {
        let window = reports.first()?.window;
        let sum = |of: fn(&TextReport) -> usize| reports.iter().map(of).sum::<usize>();
        let predicted = sum(|report| report.predicted);
        let mean = |of: &dyn Fn(&TextReport) -> f64| {
            reports.iter().map(|report| report.predicted as f64 * of(report)).sum::<f64>() / predicted as f64
        };
        let mean_closeness = |each: fn(&Closeness) -> f64| mean(&|report| report.closeness.as_ref().map_or(0.0, each));
        let closeness = reports.iter().all(|report| report.closeness.is_some()).then(|| Closeness {
            kl_divergence: mean_closeness(|closeness| closeness.kl_divergence),
            same_top: mean_closeness(|closeness| closeness.same_top),
        });
        Some(TextReport {
            tokens: sum(|report| report.tokens),
            predicted,
            window,
            perplexity: mean(&|report| report.perplexity.ln()).exp(),
            closeness,
            passed: reports.iter().all(|report| report.passed),
        })
    }
}

/// Measures perplexity on a whole file, in consecutive windows without overlap. The first token of each window is not
/// predicted, so a last window of one token contributes nothing. The file is read incrementally, and may be a pipe.
pub fn eval_text(model: &LocalModel, file: &Path, window: usize) -> Result<TextReport, EvalError> {
    measure(model, None, file, window)
}

/// Like [`eval_text`], and compares each prediction with that of `exact`, the same model at reference precision.
pub fn eval_text_against(
    model: &LocalModel,
    exact: &LocalModel,
    file: &Path,
    window: usize,
) -> Result<TextReport, EvalError> {
    let ours = model.engine.spec();
    let theirs = exact.engine.spec();
    let sizes = [
        ("tokens in their vocabularies", ours.vocab_size(), theirs.vocab_size()),
        ("layers", ours.num_hidden_layers(), theirs.num_hidden_layers()),
        ("hidden dimensions", ours.hidden_size(), theirs.hidden_size()),
        ("experts per layer", ours.num_experts(), theirs.num_experts()),
    ];
    if let Some((what, one, other)) = sizes.into_iter().find(|(_, one, other)| one != other) {
        let why = format!("the models have {one} and {other} {what}: they are not the same model");
        return Err(EvalError::Input { file: file.display().to_string(), why });
    }
    measure(model, Some(exact), file, window)
}

fn measure(
    model: &LocalModel,
    exact: Option<&LocalModel>,
    file: &Path,
    window: usize,
) -> Result<TextReport, EvalError> {
    let mut text = TextTokens::new(&model.text.tokenizer, [file]);
    let mut tokens = text.take(window.max(2))?;
    if window < 2 || tokens.len() < 2 {
        let why = format!(
            "nothing to predict with {} tokens and a window of {window}; both must be at least 2",
            tokens.len()
        );
        return Err(EvalError::Input { file: file.display().to_string(), why });
    }
    let open = |model: &LocalModel| model.engine.open_session(tokens.len());
    let mut session = open(model)?;
    let mut exact_session = exact.map(open).transpose()?;
    let mut negative_log_likelihood = 0.0f64;
    let mut predicted = 0usize;
    // It holds sums until the end of the loop, and means after that.
    let mut closeness = exact_session.is_some().then(Closeness::default);
    let mut tokens_read = tokens.len();
    while tokens.len() > 1 {
        session.truncate(0)?;
        if let Some(exact_session) = &mut exact_session {
            exact_session.truncate(0)?;
        }
        let inputs = &tokens[..tokens.len() - 1];
        let mut targets = tokens[1..].iter();
        for chunk in inputs.chunks(ROWS_AT_ONCE) {
            let logits = block_on(session.advance(chunk, Want::All))?.logits;
            let vocab = logits.len() / chunk.len();
            for (row, target) in logits.chunks_exact(vocab).zip(&mut targets) {
                negative_log_likelihood -= log_probability(row, *target);
            }
            if let Some((exact_session, closeness)) = exact_session.as_mut().zip(closeness.as_mut()) {
                let exact_logits = block_on(exact_session.advance(chunk, Want::All))?.logits;
                for (exact_row, row) in exact_logits.chunks_exact(vocab).zip(logits.chunks_exact(vocab)) {
                    closeness.kl_divergence += divergence(exact_row, row);
                    closeness.same_top += f64::from(top(exact_row) == top(row));
                }
            }
        }
        predicted += inputs.len();
        tokens = text.take(window)?;
        tokens_read += tokens.len();
    }
    if let Some(closeness) = &mut closeness {
        closeness.kl_divergence /= predicted as f64;
        closeness.same_top /= predicted as f64;
    }
    let perplexity = (negative_log_likelihood / predicted as f64).exp();
    let passed = perplexity.is_finite() && closeness.is_none_or(|closeness| closeness.kl_divergence.is_finite());
    Ok(TextReport { tokens: tokens_read, predicted, window, perplexity, closeness, passed })
}

/// Natural logarithm of the probability `logits` `[vocab]` give to `token`.
pub(super) fn log_probability(logits: &[f32], token: u32) -> f64 {
    f64::from(logits[token as usize]) - log_total(logits)
}

/// The log-sum-exp of `logits` `[vocab]`.
fn log_total(logits: &[f32]) -> f64 {
    let max = f64::from(logits.iter().copied().fold(f32::NEG_INFINITY, f32::max));
    let sum: f64 = logits.iter().map(|logit| (f64::from(*logit) - max).exp()).sum();
    max + sum.ln()
}

/// `KL(softmax(exact) || softmax(logits))`. Both are `[vocab]`.
pub(crate) fn divergence(exact: &[f32], logits: &[f32]) -> f64 {
    let exact_log_total = log_total(exact);
    let other_log_total = log_total(logits);
    let each = exact.iter().zip(logits).map(|(exact_logit, logit)| {
        let log_p = f64::from(*exact_logit) - exact_log_total;
        let log_q = f64::from(*logit) - other_log_total;
        log_p.exp() * (log_p - log_q)
    });
    each.sum()
}

/// The argmax. Ties go to the first token.
pub(super) fn top(logits: &[f32]) -> usize {
    (0..logits.len()).rev().max_by(|a, b| logits[*a].total_cmp(&logits[*b])).unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn kl_divergence_matches_a_known_value() {
        // Probabilities 1/2, 1/4, 1/4 against 1/4, 1/2, 1/4: 1/2 ln 2 - 1/4 ln 2.
        let logits = |p: [f32; 3]| p.map(|p| p.ln() + 5.0);
        let (p, q) = (logits([0.5, 0.25, 0.25]), logits([0.25, 0.5, 0.25]));
        assert!((divergence(&p, &q) - 0.25 * 2f64.ln()).abs() < 1e-6);
        assert_eq!(divergence(&p, &p), 0.0);
        assert_eq!((top(&p), top(&q), top(&[1.0, 3.0, 3.0])), (0, 1, 1));
    }

    #[test]
    fn combined_reports_are_weighted_by_predicted_tokens() {
        let report = |predicted, nats: f64, kl_divergence| TextReport {
            tokens: predicted + 1,
            predicted,
            window: 8,
            perplexity: nats.exp(),
            closeness: Some(Closeness { kl_divergence, same_top: 1.0 }),
            passed: true,
        };
        let (one, two) = (report(1, 2.0, 0.5), report(3, 6.0, 0.1));
        let both = TextReport::together(&[one.clone(), two.clone()]).unwrap();
        assert_eq!((both.tokens, both.predicted), (6, 4));
        assert!((both.perplexity.ln() - 5.0).abs() < 1e-12, "{both:?}");
        assert!((both.closeness.unwrap().kl_divergence - 0.2).abs() < 1e-12, "{both:?}");
        let alone = TextReport { closeness: None, passed: false, ..two };
        let mixed = TextReport::together(&[one, alone]).unwrap();
        assert!(mixed.closeness.is_none() && !mixed.passed, "a metric that one report lacks is absent from the total");
        assert_eq!(TextReport::together(&[]), None);
    }
}
