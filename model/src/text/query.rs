//! Sampling and prompt scoring on the last stage of a pipeline, so that logits never cross a link.
//!
//! A [`Query`] has no state: the sampler's position in its random stream is the number of tokens after the prompt. It
//! yields the token that a local [`Sequence`](super::sequence::Sequence) would choose, so a request can switch between
//! local and remote sampling at any token. For the same reason, sampling each row of a window of draft tokens yields
//! the tokens that decoding them one by one would.

use std::time::Duration;

use coel_common::CHUNK_ROWS;

use super::{
    grammar::Allowed,
    sampling::{self, Choice, Logprobs, ParamError, Ranges, Sampler, SamplingError, SamplingParams},
    sequence::LOGPROBS_MAX,
};
use crate::{
    nn::batch::Want,
    serve::{Advanced, verify::Verify},
};

mod wire;

/// The most rows that one query may sample, and the most drafts that it may ask for.
pub(crate) const WINDOW_ROWS_MAX: usize = 16;

/// The most memory for the logits of one query.
const LOGITS_BYTES_MAX: usize = 32 << 20;

/// The most rows that one [`Query::Score`] may have.
pub fn score_rows_max(vocab: usize) -> usize {
    (LOGITS_BYTES_MAX / size_of::<f32>() / vocab.max(1)).clamp(1, CHUNK_ROWS)
}

/// Why a query or an answer was refused.
#[derive(Clone, Debug, PartialEq, thiserror::Error)]
pub enum QueryError {
    #[error("malformed query or answer: {0}")]
    Malformed(String),
    #[error(transparent)]
    Params(#[from] ParamError),
    #[error(transparent)]
    Sampling(#[from] SamplingError),
}

fn malformed<T>(why: impl Into<String>) -> Result<T, QueryError> {
    Err(QueryError::Malformed(why.into()))
}

/// The operation that the last stage applies to the logits of a run.
#[derive(Clone, Debug, PartialEq)]
pub enum Query {
    /// No logits are needed, because the prompt continues.
    Nothing,
    /// Choose the next token, or the token after each row of a window.
    Sample(SampleQuery),
    /// Report the log-probability of each of `targets`, with the `top` likeliest tokens. A row's target is the token
    /// after it.
    Score { targets: Vec<u32>, top: usize },
}

/// Everything that choosing a token depends on, besides the logits and the tokens so far.
#[derive(Clone, Debug, PartialEq)]
pub struct SampleQuery {
    params: SamplingParams,
    penalty_window: Option<usize>,
    prompt_tokens: usize,
    /// One mask for each sampled row. Never empty.
    masks: Vec<Option<Allowed>>,
    logprobs: Option<usize>,
    /// The most drafts to return in [`Verdict::proposed`].
    proposals: usize,
}

/// The result of a [`Query`].
#[derive(Clone, Debug, PartialEq)]
pub enum Answer {
    Nothing,
    Token(Choice),
    /// One for each target.
    Scores(Vec<Logprobs>),
    /// For a query that samples several rows or asks for drafts.
    Window(Verdict),
}

/// The tokens that were sampled from a window.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Verdict {
    /// One choice for each row, up to and including the first choice that differs from the draft token in the next row.
    pub choices: Vec<Choice>,
    /// Draft tokens from the model's MTP layer that follow the last choice, with their probabilities. The code that
    /// runs the session fills them in.
    pub proposed: Vec<(u32, f32)>,
    /// The time spent on those drafts.
    pub proposing: Duration,
}

impl Answer {
    /// The sampled tokens, if it answers a [`Query::Sample`].
    pub fn into_verdict(self) -> Option<Verdict> {
        match self {
            Self::Token(choice) => Some(Verdict { choices: vec![choice], ..Verdict::default() }),
            Self::Window(verdict) => Some(verdict),
            Self::Nothing | Self::Scores(_) => None,
        }
    }
}

impl SampleQuery {
    /// The number of top logits that decide the token. `None` if all are needed.
    fn top(&self) -> Option<usize> {
        let top = self.params.top()?;
        let needs_all = self.masks.iter().any(Option::is_some) || self.logprobs.is_some();
        if needs_all { None } else { Some(top) }
    }

    fn is_window(&self) -> bool {
        self.masks.len() > 1 || self.proposals > 0
    }

    /// Samples from `rows`, which holds the logits after each of the last `rows.len()` tokens.
    fn answer(&self, tokens: &[u32], rows: &[Advanced]) -> Result<Answer, QueryError> {
        let count = rows.len();
        let wanted = self.masks.len();
        if count != wanted || count > tokens.len() + 1 {
            return malformed(format!("{count} rows of logits and {} tokens for a window of {wanted}", tokens.len()));
        }
        // The number of tokens that the first row's logits follow.
        let first_end = tokens.len() + 1 - count;
        if !self.is_window() {
            return self.choose(tokens, &rows[0], self.masks[0].as_ref()).map(Answer::Token);
        }
        let mut verdict = Verdict::default();
        for ((end, row), mask) in (first_end..).zip(rows).zip(&self.masks) {
            let choice = match self.choose(&tokens[..end], row, mask.as_ref()) {
                // Do not fail yet, since the reply may end before this row. If the reply continues, the next query
                // samples the row again and fails then.
                Err(QueryError::Sampling(_)) if end > first_end => break,
                choice => choice?,
            };
            let confirms_draft = tokens.get(end) == Some(&choice.token);
            verdict.choices.push(choice);
            if !confirms_draft {
                break;
            }
        }
        Ok(Answer::Window(verdict))
    }

    fn check_choices(&self, choices: &[Choice], vocab: usize) -> Result<(), QueryError> {
        if !(1..=self.masks.len()).contains(&choices.len()) {
            return malformed(format!("{} tokens for a window of {}", choices.len(), self.masks.len()));
        }
        choices.iter().zip(&self.masks).try_for_each(|(Choice { token, logprobs }, mask)| {
            check_tokens([*token], vocab)?;
            if mask.as_ref().is_some_and(|allowed| !allowed.contains(*token as usize)) {
                return malformed(format!("token {token} is not allowed by the grammar"));
            }
            match (logprobs, self.logprobs) {
                (None, None) => Ok(()),
                (Some(logprobs), Some(top)) => check_logprobs(logprobs, top, vocab),
                _ => malformed("log-probabilities are missing, or were not requested"),
            }
        })
    }

    fn choose(&self, tokens: &[u32], advanced: &Advanced, mask: Option<&Allowed>) -> Result<Choice, QueryError> {
        let Some((prompt, completion)) = tokens.split_at_checked(self.prompt_tokens) else {
            return malformed(format!("a prompt of {} tokens in a sequence of {}", self.prompt_tokens, tokens.len()));
        };
        let mut sampler = Sampler::new(self.params.clone()).with_penalty_window(self.penalty_window);
        sampler.seek(completion.len());
        Ok(match &advanced.shortlist {
            None => sampler.pick(&advanced.logits, prompt, completion, mask, self.logprobs)?,
            Some(shortlist) if self.top().is_some() && shortlist.len() == advanced.logits.len() => {
                sampler.pick_among(&advanced.logits, shortlist)?
            }
            Some(_) => return malformed("the shortlist of logits does not fit the query"),
        })
    }
}

impl Query {
    /// Chooses the token after a sequence whose first `prompt_tokens` are its prompt. See [`Sampler::pick`].
    pub fn sample(
        params: SamplingParams,
        prompt_tokens: usize,
        allowed: Option<Allowed>,
        logprobs: Option<usize>,
    ) -> Self {
        Self::sample_with(&Sampler::new(params), prompt_tokens, vec![allowed], logprobs, 0)
    }

    /// Like [`sample`](Self::sample), with all settings of `sampler`, and for as many rows as there are `masks`.
    pub(super) fn sample_with(
        sampler: &Sampler,
        prompt_tokens: usize,
        masks: Vec<Option<Allowed>>,
        logprobs: Option<usize>,
        proposals: usize,
    ) -> Self {
        let params = sampler.params().clone();
        let penalty_window = sampler.penalty_window();
        Self::Sample(SampleQuery { params, penalty_window, prompt_tokens, masks, logprobs, proposals })
    }

    /// The number of rows at the end of a run whose logits the query needs.
    pub fn rows(&self) -> usize {
        match self {
            Self::Nothing => 0,
            Self::Sample(sample) => sample.masks.len(),
            Self::Score { targets, .. } => targets.len(),
        }
    }

    /// The maximum number of drafts that the query asks for in [`Verdict::proposed`].
    pub fn proposals(&self) -> usize {
        if let Self::Sample(sample) = self { sample.proposals } else { 0 }
    }

    /// The position and the token from which to propose drafts, if the query asks for any. `sequence_len` is the length
    /// of the sequence including the window.
    pub fn proposal_point(&self, sequence_len: usize, verdict: &Verdict) -> Option<(usize, u32)> {
        if self.proposals() == 0 {
            return None;
        }
        let last = verdict.choices.last()?;
        let window_start = sequence_len.checked_sub(self.rows())?;
        Some((window_start + verdict.choices.len(), last.token))
    }

    /// The [`Verify`] request that yields the logits for [`answer_rows`](Self::answer_rows). The first `verified`
    /// tokens are final.
    pub fn verify(&self, verified: usize) -> Verify {
        Verify::new(verified, self.rows(), if let Self::Sample(sample) = self { sample.top() } else { None })
    }

    /// The logits that [`answer`](Self::answer) needs. A window needs them for each of its rows.
    pub fn want(&self) -> Want {
        match self {
            Self::Nothing => Want::Nothing,
            Self::Sample(sample) => sample.top().map_or(Want::Last, Want::Top),
            Self::Score { .. } => Want::All,
        }
    }

    /// Checks the query against a run of `rows` rows. Call it before the run: it bounds the memory of the logits.
    pub fn check(&self, rows: usize, vocab: usize) -> Result<(), QueryError> {
        self.validate()?;
        let count = self.rows();
        let most = score_rows_max(vocab);
        let Self::Score { targets, .. } = self else {
            if count > rows.clamp(1, most) {
                return malformed(format!("a window of {count} in a run of {rows} rows; the limit is {most}"));
            }
            return Ok(());
        };
        if count != rows || count > most {
            return malformed(format!(
                "{count} targets for {rows} rows; each row needs one target, and the limit is {most}"
            ));
        }
        check_tokens(targets.iter().copied(), vocab)
    }

    /// Evaluates the query on the logits of a run. `sequence_tokens` is the whole sequence, including the run's tokens.
    pub fn answer(&self, sequence_tokens: &[u32], advanced: &Advanced) -> Result<Answer, QueryError> {
        self.answer_rows(sequence_tokens, std::slice::from_ref(advanced))
    }

    /// Like [`answer`](Self::answer), from the logits of each sampled row.
    pub fn answer_rows(&self, sequence_tokens: &[u32], sampled: &[Advanced]) -> Result<Answer, QueryError> {
        self.validate()?;
        match self {
            Self::Nothing => Ok(Answer::Nothing),
            Self::Sample(sample) => sample.answer(sequence_tokens, sampled),
            Self::Score { targets, top } => {
                let [advanced] = sampled else { return malformed("a window cannot be scored") };
                let values = advanced.logits.len();
                let rows = targets.len();
                if values == 0 || !values.is_multiple_of(rows) {
                    return malformed(format!("{values} logits do not divide into rows for {rows} targets"));
                }
                let vocab = values / rows;
                check_tokens(targets.iter().copied(), vocab)?;
                let each = advanced.logits.chunks_exact(vocab).zip(targets);
                let scores = each.map(|(logits, target)| sampling::logprobs(logits, *target, *top));
                Ok(Answer::Scores(scores.collect::<Result<_, _>>()?))
            }
        }
    }

    /// Checks that a peer's `answer` could be the answer to this query.
    pub fn check_answer(&self, answer: &Answer, vocab: usize) -> Result<(), QueryError> {
        match (self, answer) {
            (Self::Nothing, Answer::Nothing) => Ok(()),
            (Self::Sample(sample), Answer::Token(choice)) if !sample.is_window() => {
                sample.check_choices(std::slice::from_ref(choice), vocab)
            }
            (Self::Sample(sample), Answer::Window(Verdict { choices, proposed, .. }))
                if sample.is_window() && proposed.len() <= sample.proposals =>
            {
                check_tokens(proposed.iter().map(|(token, _)| *token), vocab)?;
                sample.check_choices(choices, vocab)
            }
            (Self::Score { targets, top }, Answer::Scores(scores)) if scores.len() == targets.len() => {
                scores.iter().try_for_each(|logprobs| check_logprobs(logprobs, *top, vocab))
            }
            _ => malformed("the answer is not of the query's kind or length"),
        }
    }

    /// The checks that need no model.
    fn validate(&self) -> Result<(), QueryError> {
        let top = match self {
            Self::Nothing => 0,
            Self::Sample(sample) => {
                sample.params.check(&Ranges::SUPPORTED)?;
                sample.logprobs.unwrap_or(0)
            }
            Self::Score { targets, .. } if targets.is_empty() => return malformed("no targets to score"),
            Self::Score { top, .. } => *top,
        };
        if top > LOGPROBS_MAX {
            return Err(ParamError::new("top_logprobs", top, "between 0 and 20").into());
        }
        Ok(())
    }
}

fn check_logprobs(logprobs: &Logprobs, top: usize, vocab: usize) -> Result<(), QueryError> {
    let count = logprobs.top.len();
    if count > top {
        return malformed(format!("{count} alternatives, but {top} were requested"));
    }
    check_tokens(logprobs.top.iter().map(|(token, _)| *token), vocab)
}

fn check_tokens(tokens: impl IntoIterator<Item = u32>, vocab: usize) -> Result<(), QueryError> {
    match tokens.into_iter().find(|token| *token as usize >= vocab) {
        Some(token) => malformed(format!("token {token} is outside the vocabulary of {vocab}")),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests;
