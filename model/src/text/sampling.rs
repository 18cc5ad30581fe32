//! Samples one token from logits.
//!
//! Invariant: the same logits, history, parameters and number of earlier choices give the same token on every platform.
//! Sums run in a fixed order in f64, the random stream is ChaCha, whose output is specified, and `exp` and `ln` come
//! from the `libm` crate.
//!
//! The filters apply in Hugging Face's order: penalties and biases, temperature, top-k, top-p, min-p. Temperature 0 is
//! greedy: the largest logit after the penalties, with ties going to the lowest token id. Log-probabilities are the
//! log-softmax of the raw logits, so they describe the model and not the sampler's settings.
//!
//! The module does not know which tokens end a text. Non-finite logits are an error, since they mean that the weights
//! are damaged or the forward pass went wrong.

mod grouped;
mod scores;
mod vectors;

use std::borrow::Cow;
use std::collections::BTreeMap;

use rand_chacha::ChaCha8Rng;
use rand_chacha::rand_core::{Rng, SeedableRng};

use crate::text::grammar::Allowed;
use scores::{BLOCK, Candidate, Scores, blocks, by_score};
use vectors::vectorized;

/// A request field outside its range. The message is meant for the client.
#[derive(Debug, Clone, PartialEq, thiserror::Error)]
#[error("`{field}` is {value}, but must be {range}")]
pub struct ParamError {
    /// The field's name, as requests spell it.
    pub field: &'static str,
    /// The given value.
    pub value: String,
    /// A description of the accepted range.
    pub range: &'static str,
}

impl ParamError {
    pub(crate) fn new(field: &'static str, value: impl ToString, range: &'static str) -> Self {
        Self { field, value: value.to_string(), range }
    }
}

/// Logits from which no token can be chosen.
#[derive(Debug, Clone, PartialEq, thiserror::Error)]
pub enum SamplingError {
    #[error("the model returned no logits: its vocabulary is empty")]
    Empty,
    #[error(
        "the logit of token {token} is {value}: the model has non-finite weights, or its computation produced \
         non-finite values; `coel model slice DIR OUT` scans a checkpoint and names the tensor, as an import does. \
         Quantized tensors are not scanned; compare such a file with its published checksum"
    )]
    NotFinite { token: u32, value: f32 },
}

/// Sampling parameters, named as in OpenAI's and vLLM's requests.
#[derive(Debug, Clone, PartialEq)]
pub struct SamplingParams {
    /// Divides the logits; 0 is greedy. In [0, 2].
    pub temperature: f32,
    /// Keeps the smallest set of tokens whose probabilities reach this sum, at least one. In [0, 1]; 1 keeps
    /// all.
    pub top_p: f32,
    /// Keeps this many of the most likely tokens; 0 keeps all.
    pub top_k: usize,
    /// Keeps tokens at least this fraction as likely as the likeliest. In [0, 1]; 0 keeps all.
    pub min_p: f32,
    /// Divides positive logits, and multiplies negative ones, of tokens already in the prompt or the answer.
    /// In (0, 10]; 1 changes nothing.
    pub repetition_penalty: f32,
    /// Subtracted from a token's logit for each occurrence in the completion. In [-2, 2]; 0 changes nothing.
    pub frequency_penalty: f32,
    /// Subtracted from the logit of a token that occurs in the completion. In [-2, 2]; 0 changes nothing.
    pub presence_penalty: f32,
    /// Added to the logits of these tokens. In [-100, 100].
    pub logit_bias: BTreeMap<u32, f32>,
    /// The seed of the random stream.
    pub seed: u64,
}

impl Default for SamplingParams {
    /// OpenAI's defaults: the model's own distribution.
    fn default() -> Self {
        Self {
            temperature: 1.0,
            top_p: 1.0,
            top_k: 0,
            min_p: 0.0,
            repetition_penalty: 1.0,
            frequency_penalty: 0.0,
            presence_penalty: 0.0,
            logit_bias: BTreeMap::new(),
            seed: 0,
        }
    }
}

/// Optional sampling parameters, from a request or from a model's `generation_config.json`.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub struct SamplingPreferences {
    pub temperature: Option<f32>,
    pub top_p: Option<f32>,
    pub top_k: Option<usize>,
    pub min_p: Option<f32>,
    pub repetition_penalty: Option<f32>,
    pub frequency_penalty: Option<f32>,
    pub presence_penalty: Option<f32>,
    /// See [`Sequence::with_penalty_window`](super::sequence::Sequence::with_penalty_window).
    pub penalty_window: Option<usize>,
}

impl SamplingPreferences {
    /// Fills the unset fields from `other`.
    #[must_use]
    pub fn or(self, other: Self) -> Self {
        Self {
            temperature: self.temperature.or(other.temperature),
            top_p: self.top_p.or(other.top_p),
            top_k: self.top_k.or(other.top_k),
            min_p: self.min_p.or(other.min_p),
            repetition_penalty: self.repetition_penalty.or(other.repetition_penalty),
            frequency_penalty: self.frequency_penalty.or(other.frequency_penalty),
            presence_penalty: self.presence_penalty.or(other.presence_penalty),
            penalty_window: self.penalty_window.or(other.penalty_window),
        }
    }

    /// Overrides `params` with the fields that are set.
    #[must_use]
    pub fn over(self, params: SamplingParams) -> SamplingParams {
        SamplingParams {
            temperature: self.temperature.unwrap_or(params.temperature),
            top_p: self.top_p.unwrap_or(params.top_p),
            top_k: self.top_k.unwrap_or(params.top_k),
            min_p: self.min_p.unwrap_or(params.min_p),
            repetition_penalty: self.repetition_penalty.unwrap_or(params.repetition_penalty),
            frequency_penalty: self.frequency_penalty.unwrap_or(params.frequency_penalty),
            presence_penalty: self.presence_penalty.unwrap_or(params.presence_penalty),
            ..params
        }
    }
}

impl SamplingParams {
    /// Always the likeliest token.
    pub fn greedy() -> Self {
        Self { temperature: 0.0, ..Self::default() }
    }

    /// See [`Sampler::top`].
    pub(super) fn top(&self) -> Option<usize> {
        let count = if self.temperature == 0.0 { 1 } else { self.top_k };
        (count > 0 && !self.has_penalty() && self.logit_bias.is_empty()).then_some(count)
    }

    fn has_penalty(&self) -> bool {
        self.repetition_penalty != 1.0 || self.frequency_penalty != 0.0 || self.presence_penalty != 0.0
    }

    /// The largest temperature or penalty that the sampler accepts. It keeps penalized logits finite.
    pub const MAGNITUDE_MAX: f32 = 1000.0;

    /// Refuses the first field outside its range, by name.
    pub fn validate(&self) -> Result<(), ParamError> {
        self.check(&Ranges::USUAL)
    }

    pub(super) fn check(&self, ranges: &Ranges) -> Result<(), ParamError> {
        let check = |field, value: f32, inside: bool, range| {
            // A NaN is in no range, so `inside` is false for it.
            if inside { Ok(()) } else { Err(ParamError::new(field, value, range)) }
        };
        let unit = 0.0..=1.0;
        let (max, range) = ranges.temperature;
        check("temperature", self.temperature, (0.0..=max).contains(&self.temperature), range)?;
        check("top_p", self.top_p, unit.contains(&self.top_p), "between 0 and 1")?;
        check("min_p", self.min_p, unit.contains(&self.min_p), "between 0 and 1")?;
        let penalty = self.repetition_penalty;
        let (max, range) = ranges.repetition;
        check("repetition_penalty", penalty, penalty > 0.0 && penalty <= max, range)?;
        let (max, range) = ranges.occurrence;
        for (field, penalty) in
            [("frequency_penalty", self.frequency_penalty), ("presence_penalty", self.presence_penalty)]
        {
            check(field, penalty, penalty.abs() <= max, range)?;
        }
        for &bias in self.logit_bias.values() {
            check("logit_bias", bias, (-100.0..=100.0).contains(&bias), "between -100 and 100")?;
        }
        Ok(())
    }
}

/// Upper bounds of the parameters that APIs limit differently, each with the text of its range for error messages.
pub(super) struct Ranges {
    temperature: (f32, &'static str),
    repetition: (f32, &'static str),
    /// Bounds the magnitude of both the frequency and the presence penalty.
    occurrence: (f32, &'static str),
}

impl Ranges {
    /// The ranges that the fields of [`SamplingParams`] document.
    pub const USUAL: Self = Self {
        temperature: (2.0, "between 0 and 2"),
        repetition: (10.0, "above 0 and at most 10"),
        occurrence: (2.0, "between -2 and 2"),
    };
    /// The ranges that the sampler supports. Ollama's API has no ranges of its own.
    pub const SUPPORTED: Self = Self {
        temperature: (SamplingParams::MAGNITUDE_MAX, "between 0 and 1000"),
        repetition: (SamplingParams::MAGNITUDE_MAX, "above 0 and at most 1000"),
        occurrence: (SamplingParams::MAGNITUDE_MAX, "between -1000 and 1000"),
    };
}

/// Natural-log probabilities of the model's unfiltered distribution at one position.
#[derive(Debug, Clone, PartialEq)]
pub struct Logprobs {
    /// The log-probability of the chosen token.
    pub chosen: f32,
    /// The requested number of likeliest tokens, best first, with ties by id.
    pub top: Vec<(u32, f32)>,
}

/// A sampled token.
#[derive(Debug, Clone, PartialEq)]
pub struct Choice {
    pub token: u32,
    /// Present if requested.
    pub logprobs: Option<Logprobs>,
}

/// Samples the tokens of one generation in order.
#[derive(Debug, Clone)]
pub struct Sampler {
    params: SamplingParams,
    penalty_window: Option<usize>,
    random: ChaCha8Rng,
}

impl Sampler {
    /// Does not check `params`. Validate them first, for example with [`SamplingParams::validate`].
    pub fn new(params: SamplingParams) -> Self {
        let random = ChaCha8Rng::seed_from_u64(params.seed);
        Self { params, penalty_window: None, random }
    }

    /// See [`Sequence::with_penalty_window`](super::sequence::Sequence::with_penalty_window).
    pub(super) fn with_penalty_window(self, tokens: Option<usize>) -> Self {
        Self { penalty_window: tokens.filter(|_| self.params.has_penalty()), ..self }
    }

    pub(super) fn penalty_window(&self) -> Option<usize> {
        self.penalty_window
    }

    /// Chooses the token that follows.
    ///
    /// `logits` is `[vocab]`. `prompt` and `answer` are the tokens so far, which only the penalties use. `allowed`
    /// restricts the choice. `logprobs` asks for the log-probabilities of the chosen token and of that many of the
    /// likeliest. Each call takes one draw from the random stream, unless sampling is greedy.
    pub fn pick(
        &mut self,
        logits: &[f32],
        prompt: &[u32],
        answer: &[u32],
        allowed: Option<&Allowed>,
        logprobs: Option<usize>,
    ) -> Result<Choice, SamplingError> {
        check_logits(logits)?;
        let mut adjusted = self.adjust(logits, prompt, answer);
        if let Some(allowed) = allowed {
            for (first, block) in (0..).step_by(BLOCK).zip(&mut adjusted) {
                for (token, score) in (first..).zip(block.to_mut()) {
                    *score = if allowed.contains(token) { *score } else { f32::NEG_INFINITY };
                }
            }
        }
        let scores = Scores::new(adjusted);
        let token = match self.params.temperature {
            0.0 => scores.argmax(),
            _ => draw(&scores, &self.params, uniform(&mut self.random)),
        };
        let logprobs = logprobs.map(|count| model_logprobs(logits, token, count));
        Ok(Choice { token, logprobs })
    }

    /// The number of top logits that the sampler needs. `None` if it needs all.
    pub fn top(&self) -> Option<usize> {
        self.params.top()
    }

    pub(super) fn params(&self) -> &SamplingParams {
        &self.params
    }

    /// Moves the random stream to where it is after `choices` tokens.
    pub(super) fn seek(&mut self, choices: usize) {
        // A draw takes two words of 32 bits.
        self.random.set_word_pos(2 * choices as u128);
    }

    /// Makes the same choice as [`pick`](Self::pick), from the `logits` of only the tokens in `shortlist`. These must
    /// be ascending and include the [`top`](Self::top) ones.
    pub fn pick_among(&mut self, logits: &[f32], shortlist: &[u32]) -> Result<Choice, SamplingError> {
        // `pick` sees only the shortlist's logits, so its tokens are indices into the shortlist.
        let id = |index: u32| shortlist[index as usize];
        match self.pick(logits, &[], &[], None, None) {
            Ok(choice) => Ok(Choice { token: id(choice.token), logprobs: None }),
            Err(SamplingError::NotFinite { token, value }) => Err(SamplingError::NotFinite { token: id(token), value }),
            Err(error) => Err(error),
        }
    }

    /// The logits after penalties and biases, in blocks of [`BLOCK`]. Only the blocks that change are copied.
    fn adjust<'a>(&self, logits: &'a [f32], prompt: &[u32], answer: &[u32]) -> Vec<Cow<'a, [f32]>> {
        let SamplingParams { repetition_penalty, frequency_penalty, presence_penalty, logit_bias, .. } = &self.params;
        let latest_tokens = |count: usize| prompt.iter().chain(answer).rev().take(count);
        let repetition_window = self.penalty_window.unwrap_or(usize::MAX);
        let occurrence_window = self.penalty_window.unwrap_or(answer.len());
        let mut scores = blocks(logits);
        // A client may supply the prompt as token ids, so skip ids outside the vocabulary.
        let mut change = |token: u32, adjusted: &dyn Fn(f32) -> f32| {
            if (token as usize) < logits.len() {
                let score = &mut scores[token as usize / BLOCK].to_mut()[token as usize % BLOCK];
                *score = adjusted(*score);
            }
        };
        if *repetition_penalty != 1.0 {
            // Computed from the raw logit, so that the penalty applies once however often the token occurred.
            for &token in latest_tokens(repetition_window) {
                change(token, &|_| {
                    let logit = logits[token as usize];
                    // Divide a positive logit and multiply a negative one, without a branch.
                    [logit * repetition_penalty, logit / repetition_penalty][usize::from(logit > 0.0)]
                });
            }
        }
        if *frequency_penalty != 0.0 || *presence_penalty != 0.0 {
            let mut tokens: Vec<_> = latest_tokens(occurrence_window).copied().collect();
            tokens.sort_unstable();
            for same in tokens.chunk_by(u32::eq) {
                change(same[0], &|score| score - frequency_penalty * same.len() as f32 - presence_penalty);
            }
        }
        for (token, bias) in logit_bias {
            change(*token, &|score| score + bias);
        }
        scores
    }
}

/// The token at the quantile `uniform` of the filtered distribution.
fn draw(scores: &Scores<'_>, params: &SamplingParams, uniform: f64) -> u32 {
    // Try the faster `grouped::draw` first. It does not support top-k, and may decline.
    if params.top_k == 0
        && let Some(token) = grouped::draw(scores, params.temperature, params.top_p, params.min_p, uniform)
    {
        return token;
    }
    let kept = weigh(scores, params);
    let total: f64 = kept.iter().map(|candidate| candidate.weight).sum();
    let mut left = uniform * total;
    for candidate in &kept {
        left -= candidate.weight;
        if left < 0.0 {
            return candidate.token;
        }
    }
    // Rounding can leave a small remainder, which goes to the last token with a nonzero weight.
    let last = kept.iter().rev().find(|candidate| candidate.weight > 0.0);
    last.map_or_else(|| scores.argmax(), |candidate| candidate.token)
}

/// Applies temperature, top-k, top-p and min-p. At least the likeliest token remains, with weight 1.
fn weigh(scores: &Scores<'_>, params: &SamplingParams) -> Vec<Candidate> {
    // Only top-k and top-p need the tokens sorted. Without them, the weights are summed in id order.
    let mut kept = if params.top_k > 0 { scores.likeliest(params.top_k) } else { scores.all().collect() };
    for candidate in &mut kept {
        candidate.weight = scores.weight(candidate.score, params.temperature);
    }
    if params.top_p < 1.0 {
        let enough = f64::from(params.top_p) * kept.iter().map(|candidate| candidate.weight).sum::<f64>();
        kept.sort_unstable_by(by_score);
        let mut sum = 0.0;
        let last = kept.iter().position(|candidate| {
            sum += candidate.weight;
            sum >= enough
        });
        kept.truncate(last.map_or(usize::MAX, |last| last + 1));
    }
    // Min-p is relative to the likeliest token, whose weight is 1, so the weights need no normalizing.
    kept.retain(|candidate| candidate.weight >= f64::from(params.min_p));
    kept
}

/// A uniform value in [0, 1) with 53 bits. The formula is spelled out so that it cannot change with a dependency.
fn uniform(random: &mut impl Rng) -> f64 {
    (random.next_u64() >> 11) as f64 * (1.0 / (1u64 << 53) as f64)
}

fn check_logits(logits: &[f32]) -> Result<(), SamplingError> {
    if logits.is_empty() {
        return Err(SamplingError::Empty);
    }
    // `x * 0.0` is zero only for a finite `x`. The loop has no early exit, so it is vectorized.
    let product_bits = vectorized(
        #[inline(always)]
        |_| {
            let mut bits = 0;
            for logit in logits {
                bits |= (logit * 0.0).to_bits();
            }
            bits
        },
    );
    // The shift drops the sign bit, since a negative logit gives -0.0.
    let are_all_finite = product_bits << 1 == 0;
    if are_all_finite {
        return Ok(());
    }
    // No model masks a token with -inf: it indicates an overflow, and would make the next sum NaN.
    match (0u32..).zip(logits).find(|(_, logit)| !logit.is_finite()) {
        Some((token, &value)) => Err(SamplingError::NotFinite { token, value }),
        None => Ok(()),
    }
}

/// The log-probability of `token`, with the `count` likeliest tokens.
pub(crate) fn logprobs(logits: &[f32], token: u32, count: usize) -> Result<Logprobs, SamplingError> {
    check_logits(logits)?;
    Ok(model_logprobs(logits, token, count))
}

fn model_logprobs(logits: &[f32], token: u32, count: usize) -> Logprobs {
    let best = f64::from(Scores::new(blocks(logits)).best);
    let normaliser = best + libm::log(logits.iter().map(|logit| libm::exp(f64::from(*logit) - best)).sum());
    let logprob = |logit: f32| (f64::from(logit) - normaliser) as f32;

    let count = count.min(logits.len());
    let mut top: Vec<_> = (0u32..).zip(logits.iter().copied()).collect();
    let likeliest_first = |(a_token, a_logit): &(u32, f32), (b_token, b_logit): &(u32, f32)| {
        b_logit.total_cmp(a_logit).then(a_token.cmp(b_token))
    };
    if count > 0 && count < top.len() {
        top.select_nth_unstable_by(count - 1, likeliest_first);
    }
    top.truncate(count);
    top.sort_unstable_by(likeliest_first);
    let top = top.into_iter().map(|(token, logit)| (token, logprob(logit))).collect();
    Logprobs { chosen: logprob(logits[token as usize]), top }
}

#[cfg(test)]
mod reference_tests;
#[cfg(test)]
mod tests;
