//! Sampling and prompt scoring on the last stage of a pipeline, so that logits never cross a link.
//!
//! A [`Query`] has no state: the sampler's position in its random stream is the number of tokens after the prompt. It yields the
//! token that a local [`Sequence`](super::sequence::Sequence) would choose, so a request can change sides at any token.

use super::{
    grammar::Allowed,
    sampling::{self, Choice, Logprobs, ParamError, Ranges, Sampler, SamplingError, SamplingParams},
    sequence::LOGPROBS_MAX,
};
use crate::{
    nn::batch::{CHUNK_ROWS, Want},
    serve::Advanced,
};

mod wire;

pub use wire::{ANSWER_BYTES_MAX, QUERY_BYTES_MAX};

/// The logits of one [`Query::Score`].
const LOGITS_BYTES_MAX: usize = 32 << 20;

/// The most rows that one [`Query::Score`] may have.
pub fn score_rows_max(vocab: usize) -> usize {
    (LOGITS_BYTES_MAX / size_of::<f32>() / vocab.max(1)).clamp(1, CHUNK_ROWS)
}

/// Why a query or an answer was refused.
#[derive(Clone, Debug, PartialEq, thiserror::Error)]
#[non_exhaustive]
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

/// What the last stage does with the logits of a run.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub enum Query {
    /// The prompt continues.
    Nothing,
    /// Choose the next token.
    Sample(SampleQuery),
    /// Report how likely each of `targets` was, with the `top` likeliest tokens. Each row has one target: the token after it.
    Score { targets: Vec<u32>, top: usize },
}

/// Everything that choosing a token depends on, besides the logits and the tokens so far.
#[derive(Clone, Debug, PartialEq)]
pub struct SampleQuery {
    params: SamplingParams,
    penalty_window: Option<usize>,
    prompt_tokens: usize,
    allowed: Option<Allowed>,
    logprobs: Option<usize>,
}

/// The result of a [`Query`].
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub enum Answer {
    Nothing,
    Token(Choice),
    /// One for each target.
    Scores(Vec<Logprobs>),
}

impl SampleQuery {
    /// How many of the largest logits decide, unless all are needed.
    fn top(&self) -> Option<usize> {
        self.params.top().filter(|_| self.allowed.is_none() && self.logprobs.is_none())
    }

    fn choose(&self, tokens: &[u32], advanced: &Advanced) -> Result<Choice, QueryError> {
        let Some((prompt, completion)) = tokens.split_at_checked(self.prompt_tokens) else {
            return malformed(format!("a prompt of {} tokens in a sequence of {}", self.prompt_tokens, tokens.len()));
        };
        let mut sampler = Sampler::new(self.params.clone()).with_penalty_window(self.penalty_window);
        sampler.seek(completion.len());
        Ok(match &advanced.shortlist {
            None => sampler.pick(&advanced.logits, prompt, completion, self.allowed.as_ref(), self.logprobs)?,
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
        Self::sample_with(&Sampler::new(params), prompt_tokens, allowed, logprobs)
    }

    /// Like [`sample`](Self::sample), with all settings of `sampler`.
    pub(super) fn sample_with(
        sampler: &Sampler,
        prompt_tokens: usize,
        allowed: Option<Allowed>,
        logprobs: Option<usize>,
    ) -> Self {
        let (params, penalty_window) = (sampler.params().clone(), sampler.penalty_window());
        Self::Sample(SampleQuery { params, penalty_window, prompt_tokens, allowed, logprobs })
    }

    /// The logits that [`answer`](Self::answer) needs.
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
        let Self::Score { targets, .. } = self else { return Ok(()) };
        let (count, most) = (targets.len(), score_rows_max(vocab));
        if count != rows || count > most {
            return malformed(format!("{count} targets for {rows} rows; each row needs one, and {most} are the most"));
        }
        check_tokens(targets.iter().copied(), vocab)
    }

    /// Answers from the logits of a run, after which the sequence consists of `sequence_tokens`.
    pub fn answer(&self, sequence_tokens: &[u32], advanced: &Advanced) -> Result<Answer, QueryError> {
        self.validate()?;
        match self {
            Self::Nothing => Ok(Answer::Nothing),
            Self::Sample(sample) => sample.choose(sequence_tokens, advanced).map(Answer::Token),
            Self::Score { targets, top } => {
                let (values, rows) = (advanced.logits.len(), targets.len());
                if values == 0 || !values.is_multiple_of(rows) {
                    return malformed(format!("{values} logits for {rows} targets"));
                }
                check_tokens(targets.iter().copied(), values / rows)?;
                let each = advanced.logits.chunks_exact(values / rows).zip(targets);
                let scores = each.map(|(logits, target)| sampling::logprobs(logits, *target, *top));
                Ok(Answer::Scores(scores.collect::<Result<_, _>>()?))
            }
        }
    }

    /// Checks that a peer's `answer` could be the answer to this query.
    pub fn check_answer(&self, answer: &Answer, vocab: usize) -> Result<(), QueryError> {
        let check_logprobs = |logprobs: &Logprobs, top: usize| match logprobs.top.len() {
            count if count > top => malformed(format!("{count} alternatives, but {top} were requested")),
            _ => check_tokens(logprobs.top.iter().map(|(token, _)| *token), vocab),
        };
        match (self, answer) {
            (Self::Nothing, Answer::Nothing) => Ok(()),
            (Self::Sample(sample), Answer::Token(Choice { token, logprobs })) => {
                check_tokens([*token], vocab)?;
                if sample.allowed.as_ref().is_some_and(|allowed| !allowed.contains(*token as usize)) {
                    return malformed(format!("token {token} is not allowed by the grammar"));
                }
                match (logprobs, sample.logprobs) {
                    (None, None) => Ok(()),
                    (Some(logprobs), Some(top)) => check_logprobs(logprobs, top),
                    _ => malformed("log-probabilities are missing, or were not requested"),
                }
            }
            (Self::Score { targets, top }, Answer::Scores(scores)) if scores.len() == targets.len() => {
                scores.iter().try_for_each(|logprobs| check_logprobs(logprobs, *top))
            }
            _ => malformed("the answer is not of the query's kind or length"),
        }
    }

    /// The checks that need no model.
    fn validate(&self) -> Result<(), QueryError> {
        let top = match self {
            Self::Nothing => 0,
            Self::Sample(sample) => sample.params.check(&Ranges::SUPPORTED).map(|()| sample.logprobs.unwrap_or(0))?,
            Self::Score { targets, .. } if targets.is_empty() => return malformed("no targets to score"),
            Self::Score { top, .. } => *top,
        };
        if top > LOGPROBS_MAX {
            return Err(ParamError::new("top_logprobs", top, "between 0 and 20").into());
        }
        Ok(())
    }
}

fn check_tokens(tokens: impl IntoIterator<Item = u32>, vocab: usize) -> Result<(), QueryError> {
    match tokens.into_iter().find(|token| *token as usize >= vocab) {
        Some(token) => malformed(format!("token {token} is outside the vocabulary of {vocab}")),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests;
