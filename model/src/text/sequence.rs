//! The state of one generation, from logits to visible text.
//!
//! A [`Sequence`] holds the prompt and the generated tokens, the sampler, the detokenizer and the stop strings. Each
//! step takes logits and returns the token and its text. Invariants: emitted text is never retracted; the emitted
//! pieces add up to the same completion however its characters are split over tokens; and nothing follows the piece
//! with the finish reason.
//!
//! It does not know the model, the cache, the clock or the connection. Given the same logits it takes the same steps,
//! on any node.

mod budget;
mod params;
mod phase;
mod stop;

use std::sync::Arc;

use budget::{Budget, Progress};
pub(crate) use params::LOGPROBS_MAX;
pub use params::{GenerateParams, STOP_BYTES_MAX, STOP_STRINGS_MAX};
use phase::Phase;
use stop::StopFilter;

use crate::text::answer::THOUGHT;
use crate::text::grammar::Allowed;
use crate::text::markup::{Output, Position, Reader};
use crate::text::query::Query;
use crate::text::reasoning::Reasoning;
use crate::text::sampling::{Choice, Logprobs, ParamError, Ranges, Sampler, SamplingError};
use crate::text::tokenizer::{Detokenizer, Tokenizer};

/// The number of tokens at the end of a prompt that are searched for `<think>` or `</think>`.
const TAIL_TOKENS: usize = 8;

/// The reason that a generation cannot start or continue.
#[derive(Debug, Clone, PartialEq, thiserror::Error)]
pub enum SequenceError {
    #[error(transparent)]
    Params(#[from] ParamError),
    #[error("the prompt is empty: send at least one token")]
    EmptyPrompt,
    #[error(
        "the prompt has {prompt_tokens} tokens, but the model's context is {context} and one must be left for the \
         completion: shorten the prompt to at most {} tokens",
        .context.saturating_sub(1)
    )]
    ContextOverflow { prompt_tokens: usize, context: usize },
    #[error(transparent)]
    Sampling(#[from] SamplingError),
    #[error("this generation has already finished")]
    Finished,
}

/// Why a generation ended, with OpenAI's names.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FinishReason {
    /// An end-of-text token or a stop string.
    Stop,
    /// `max_tokens`, or the end of the context.
    Length,
}

impl FinishReason {
    /// The value of `finish_reason` in OpenAI's responses.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Stop => "stop",
            Self::Length => "length",
        }
    }
}

/// The output of one decode step.
#[derive(Debug, Clone, PartialEq)]
pub struct Emitted {
    /// The token chosen, end-of-text included.
    pub token: u32,
    /// Text that may be shown now. It is empty if the token ends inside a character or may begin a stop string.
    pub text: String,
    /// Present if requested. For an end-of-text token, only with [`Sequence::with_eos_logprobs`] or `ignore_eos`.
    pub logprobs: Option<Logprobs>,
    /// Present on the last step only.
    pub finish: Option<FinishReason>,
    /// The stop string that ended the answer, on the last step only.
    pub stopped_by: Option<String>,
}

/// Token counts for OpenAI's `usage`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Usage {
    pub prompt_tokens: usize,
    /// Generated tokens, including an end-of-text token.
    pub completion_tokens: usize,
}

/// One generation.
pub struct Sequence {
    tokenizer: Arc<Tokenizer>,
    /// The prompt, then the generated tokens.
    tokens: Vec<u32>,
    prompt_tokens: usize,
    /// The number of `tokens` that the model had been given when it returned the last logits.
    seen: usize,
    /// The length of `tokens` at which the generation ends.
    tokens_max: usize,
    logprobs: Option<usize>,
    ignore_eos: bool,
    eos_logprobs: bool,
    sampler: Sampler,
    detokenizer: Detokenizer,
    /// For a chat reply of a model that has a markup.
    reader: Option<Reader>,
    phase: Phase,
    budget: Option<Budget>,
    stop: StopFilter,
    /// Whether stop strings are currently ignored.
    stops_suspended: bool,
    finish: Option<FinishReason>,
}

impl Sequence {
    /// Begins a generation in a context of `context_len` tokens.
    ///
    /// A prompt that leaves no room for a token is refused. `max_tokens` is capped at the remaining context, as on
    /// OpenAI's servers, so that a client that always asks for 4096 tokens need not count its prompt. Reaching the cap
    /// ends the generation with [`FinishReason::Length`].
    pub fn new(
        prompt_tokens: Vec<u32>,
        params: GenerateParams,
        context_len: usize,
        tokenizer: Arc<Tokenizer>,
    ) -> Result<Self, SequenceError> {
        params.validate()?;
        Self::lenient(prompt_tokens, params, context_len, tokenizer)
    }

    /// Like [`new`](Self::new), but accepts any temperature and penalties that the sampler supports.
    pub fn lenient(
        prompt_tokens: Vec<u32>,
        params: GenerateParams,
        context_len: usize,
        tokenizer: Arc<Tokenizer>,
    ) -> Result<Self, SequenceError> {
        params.check(&Ranges::SUPPORTED)?;
        if prompt_tokens.is_empty() {
            return Err(SequenceError::EmptyPrompt);
        }
        if prompt_tokens.len() >= context_len {
            let prompt_tokens = prompt_tokens.len();
            return Err(SequenceError::ContextOverflow { prompt_tokens, context: context_len });
        }
        let room = context_len - prompt_tokens.len();
        let tokens_max = prompt_tokens.len() + params.max_tokens.map_or(room, |asked| asked.min(room));
        Ok(Self {
            prompt_tokens: prompt_tokens.len(),
            seen: 0,
            tokens_max,
            logprobs: params.logprobs,
            ignore_eos: params.ignore_eos,
            eos_logprobs: params.ignore_eos,
            sampler: Sampler::new(params.sampling),
            detokenizer: Detokenizer::continuing(tokenizer.clone()),
            reader: None,
            phase: Phase::new(Reasoning::Over, false),
            budget: None,
            stop: StopFilter::new(params.stop),
            stops_suspended: false,
            finish: None,
            tokens: prompt_tokens,
            tokenizer,
        })
    }

    /// Decodes the completion as the start of a new text, such as a chat reply. This drops the space that SentencePiece
    /// puts before the first word. Call it before the first step.
    #[must_use]
    pub fn starting_text(mut self) -> Self {
        self.detokenizer = Detokenizer::new(self.tokenizer.clone());
        self
    }

    /// Reads the completion as a reply in a chat. Reasoning and calls that the model marks with control tokens
    /// (gpt-oss, Gemma 4, DeepSeek, Kimi, MiniMax) become the tags that [`AnswerParser`](super::answer::AnswerParser)
    /// reads. Stop strings apply only after the reasoning. Call it before the first step.
    #[must_use]
    pub fn chat_reply(self) -> Self {
        let (opening_tag, _) = THOUGHT;
        let is_reasoning = self.prompt_ends_with(opening_tag);
        self.chat_reply_within(is_reasoning, None)
    }

    /// Like [`chat_reply`](Self::chat_reply), for a caller that knows whether the prompt ends inside `<think>`. After
    /// `budget` tokens, the reasoning is closed.
    pub fn chat_reply_within(mut self, is_reasoning: bool, budget: Option<usize>) -> Self {
        self.reader = Reader::after(self.prompt(), &self.tokenizer);
        let (opening_tag, closing_tag) = THOUGHT;
        let may_reason = self.tokenizer.token_named(opening_tag).is_some() && !self.prompt_ends_with(closing_tag);
        let reasoning = if is_reasoning { Reasoning::Open(Vec::new()) } else { Reasoning::Possible(Vec::new()) };
        self.phase = Phase::new(reasoning, may_reason);
        self.budget = budget.and_then(|tokens| Budget::new(tokens, self.is_reasoning(), &self.tokenizer));
        self
    }

    fn prompt_ends_with(&self, tag: &str) -> bool {
        let tail = &self.prompt()[self.prompt_tokens.saturating_sub(TAIL_TOKENS)..];
        self.tokenizer.decode(tail).trim_end().ends_with(tag)
    }

    /// Whether the next token belongs to the reasoning of a chat reply.
    fn is_reasoning(&self) -> bool {
        self.phase.is_reasoning() || self.reader.as_ref().is_some_and(|reader| reader.position() == Position::Reasoning)
    }

    /// The token mask that closes the reasoning once its budget is spent. It is a subset of `allowed`.
    fn closing_mask(&self, allowed: Option<&Allowed>) -> Option<Allowed> {
        self.budget.as_ref()?.mask(allowed, self.tokenizer.vocab_size())
    }

    /// `allowed` without the model's suppressed tokens. `None` if it has none, or if no token would remain.
    fn without_suppressed(&self, allowed: Option<&Allowed>) -> Option<Allowed> {
        if self.tokenizer.suppressed.is_empty() {
            return None;
        }
        let mut mask = allowed.cloned().unwrap_or_else(|| Allowed::uniform(self.tokenizer.vocab_size(), true));
        for token in self.tokenizer.suppressed.iter().map(|token| *token as usize) {
            if mask.contains(token) {
                mask.set(token, false);
            }
        }
        (mask.count() > 0).then_some(mask)
    }

    /// Reports log-probabilities for an end-of-text token too. Clients that score a prompt drop the last entry of the
    /// list, whichever token it is.
    #[must_use]
    pub fn with_eos_logprobs(mut self) -> Self {
        self.eos_logprobs = true;
        self
    }

    /// Makes all three penalties count the last `tokens` of prompt and completion, like llama.cpp's `repeat_last_n`.
    /// With `None`, the repetition penalty counts all tokens, and the other two count the completion.
    #[must_use]
    pub fn with_penalty_window(mut self, tokens: Option<usize>) -> Self {
        self.sampler = self.sampler.with_penalty_window(tokens);
        self
    }

    /// The prompt's tokens.
    pub fn prompt(&self) -> &[u32] {
        &self.tokens[..self.prompt_tokens]
    }

    /// The tokens chosen so far, end-of-text included.
    pub(crate) fn completion(&self) -> &[u32] {
        &self.tokens[self.prompt_tokens..]
    }

    /// The prompt and the completion.
    pub fn tokens(&self) -> &[u32] {
        &self.tokens
    }

    /// The tokens the model has not been given yet: the whole prompt before the first step, then the last
    /// token chosen. The logits after the last of them go to [`accept`](Self::accept).
    pub fn next_input(&self) -> &[u32] {
        &self.tokens[self.seen..]
    }

    /// Records that the KV cache was lost, so that the next input is the whole sequence.
    pub fn forget_cache(&mut self) {
        self.seen = 0;
    }

    /// Records that the model already has the first `count` tokens, for example because it scored them. The last token
    /// is always part of the next input.
    pub fn set_cached(&mut self, count: usize) {
        self.seen = count.min(self.tokens.len() - 1);
    }

    /// The maximum length of prompt and completion together, which the KV cache must hold.
    pub fn tokens_max(&self) -> usize {
        self.tokens_max
    }

    /// The sequence length at which speculative windows must stop. A window's masks ignore the reasoning budget, so the
    /// window must end before the budget runs out.
    pub(crate) fn window_tokens_max(&self) -> usize {
        let free = self.budget.as_ref().map_or(usize::MAX, Budget::free_tokens);
        self.tokens_max.min(self.tokens.len().saturating_add(free))
    }

    /// The tokenizer, to spell out the tokens of [`Logprobs`].
    pub(crate) fn tokenizer(&self) -> &Tokenizer {
        &self.tokenizer
    }

    /// Why the generation ended, once it has.
    pub fn finish(&self) -> Option<FinishReason> {
        self.finish
    }

    pub fn usage(&self) -> Usage {
        Usage { prompt_tokens: self.prompt_tokens, completion_tokens: self.completion().len() }
    }

    /// Samples the next token from `logits` `[vocab]`, and returns its output. An error leaves the sequence unchanged.
    pub fn accept(&mut self, logits: &[f32]) -> Result<Emitted, SequenceError> {
        self.accept_allowed(logits, None)
    }

    /// Like [`accept`](Self::accept), among the tokens that are allowed.
    pub(crate) fn accept_allowed(
        &mut self,
        logits: &[f32],
        allowed: Option<&Allowed>,
    ) -> Result<Emitted, SequenceError> {
        self.check_open()?;
        let closing = self.closing_mask(allowed);
        let allowed = closing.as_ref().or(allowed);
        let narrowed = self.without_suppressed(allowed);
        let (prompt, answer) = self.tokens.split_at(self.prompt_tokens);
        let choice = self.sampler.pick(logits, prompt, answer, narrowed.as_ref().or(allowed), self.logprobs)?;
        Ok(self.emit(choice))
    }

    /// The number of top logits that decide the next step. `None` if it needs all.
    pub(crate) fn top(&self) -> Option<usize> {
        let is_masked = self.budget.as_ref().is_some_and(Budget::is_closing);
        let top = self.sampler.top().filter(|_| self.logprobs.is_none() && !is_masked)?;
        Some(top.saturating_add(self.tokenizer.suppressed.len()))
    }

    /// Like [`accept`](Self::accept), from the `logits` of only the tokens in `shortlist`. These must be ascending and
    /// include the [`top`](Self::top) ones.
    pub(crate) fn accept_among(&mut self, logits: &[f32], shortlist: &[u32]) -> Result<Emitted, SequenceError> {
        self.check_open()?;
        let kept = logits.iter().zip(shortlist).filter(|(_, token)| !self.tokenizer.suppressed.contains(*token));
        let (kept_logits, kept): (Vec<f32>, Vec<u32>) = kept.map(|(logit, token)| (*logit, *token)).unzip();
        let (logits, shortlist) = if kept.is_empty() { (logits, shortlist) } else { (&kept_logits[..], &kept[..]) };
        let choice = self.sampler.pick_among(logits, shortlist)?;
        Ok(self.emit(choice))
    }

    /// Builds a query that lets another node sample the next token. The result is the same as that of
    /// [`accept_allowed`](Self::accept_allowed).
    pub fn query(&self, allowed: Option<Allowed>) -> Query {
        self.window_query(vec![self.closing_mask(allowed.as_ref()).or(allowed)], 0)
    }

    /// The query that samples one row for each of `masks`, which must not be empty, and asks for `proposals` drafts.
    pub(crate) fn window_query(&self, masks: Vec<Option<Allowed>>, proposals: usize) -> Query {
        let masks = masks.into_iter().map(|mask| self.without_suppressed(mask.as_ref()).or(mask)).collect();
        Query::sample_with(&self.sampler, self.prompt_tokens, masks, self.logprobs, proposals)
    }

    /// Like [`accept`](Self::accept), with the answer to [`query`](Self::query).
    pub fn accept_choice(&mut self, choice: Choice) -> Result<Emitted, SequenceError> {
        self.check_open()?;
        self.sampler.seek(self.completion().len() + 1);
        Ok(self.emit(choice))
    }

    /// Sets whether the next tokens are exempt from stop strings.
    pub(crate) fn suspend_stops(&mut self, is_suspended: bool) {
        self.stops_suspended = is_suspended;
    }

    /// Applies the stop strings to `piece`, and returns the text that can be shown.
    fn apply_stops(&mut self, piece: &str) -> String {
        self.phase.push(piece, self.stops_suspended, &mut self.stop)
    }

    /// Like `apply_stops`, but passes `piece` and then `marker` through the markup reader first, if there is one.
    fn read(&mut self, piece: &str, marker: Option<&str>) -> String {
        let Some(reader) = &mut self.reader else { return self.apply_stops(piece) };
        let outputs = [Some(reader.push(piece, None)), marker.map(|marker| reader.push("", Some(marker)))];
        outputs.into_iter().flatten().map(|output| self.show(&output)).collect()
    }

    /// The text to show for an output of the markup reader. Its tags and calls are exempt from stop strings.
    fn show(&mut self, output: &Output) -> String {
        self.phase.push(&output.structure, true, &mut self.stop) + &self.apply_stops(&output.text)
    }

    /// The name of the hidden `token`, if a stop string contains it. A stop string that equals an end-of-text token
    /// does not count, since that token ends the reply anyway.
    fn name_in_stop(&self, token: u32) -> Option<String> {
        let name = self.tokenizer.token_text(token);
        let ends_reply = self.tokenizer.is_eos(token) && !self.ignore_eos;
        let stops_apply = !self.stops_suspended && !self.is_reasoning();
        let is_redundant = |stop: &str| ends_reply && stop == name;
        let is_in_stop = stops_apply && self.stop.containing(&name).any(|stop| !is_redundant(stop));
        is_in_stop.then_some(name)
    }

    fn check_open(&self) -> Result<(), SequenceError> {
        if self.finish.is_some() { Err(SequenceError::Finished) } else { Ok(()) }
    }

    /// Returns the text that was held back. It may complete a stop string, which changes the finish reason.
    fn flush(&mut self) -> String {
        let rest = self.detokenizer.finish();
        let mut text = self.read(&rest, None);
        if let Some(held) = self.reader.as_mut().map(Reader::finish) {
            text.push_str(&self.show(&held));
        }
        text.push_str(&self.phase.flush(&mut self.stop));
        text.push_str(&self.stop.finish());
        if self.stop.found() {
            self.finish = Some(FinishReason::Stop);
        }
        text
    }

    /// Ends a generation as if its latest token had reached `max_tokens`. If text was held back, returns it as a further
    /// output of that token.
    pub fn cut_short(&mut self) -> Option<Emitted> {
        self.check_open().ok()?;
        let token = *self.completion().last()?;
        self.finish = Some(FinishReason::Length);
        let text = self.flush();
        let stopped_by = self.stop.which().map(str::to_owned);
        let is_needed = !text.is_empty() || stopped_by.is_some();
        is_needed.then_some(Emitted { token, text, logprobs: None, finish: self.finish, stopped_by })
    }

    fn emit(&mut self, choice: Choice) -> Emitted {
        let token = choice.token;
        let was_reasoning = self.is_reasoning();
        self.seen = self.tokens.len();
        self.tokens.push(token);

        let is_eos = self.tokenizer.is_eos(token);
        let marker = match self.tokenizer.markers() {
            Some(markers) if self.reader.is_some() => markers.name(token),
            _ => None,
        };
        // An ignored end-of-text token is not shown either, special or not.
        let is_hidden = is_eos || marker.is_some() || self.tokenizer.is_special(token);
        let mut text = String::new();
        if is_hidden && let Some(name) = self.name_in_stop(token) {
            // The stop filter must see the token's name, after all the text that precedes it.
            let before = self.detokenizer.finish();
            text = self.read(&before, None);
            text.push_str(&self.phase.flush(&mut self.stop));
            text.push_str(&self.stop.push_hidden(&name));
        }
        let piece = match marker {
            Some(_) => self.detokenizer.finish(),
            None if is_eos => String::new(),
            None => self.detokenizer.push(token),
        };
        text.push_str(&self.read(&piece, marker));
        let progress =
            Progress { was_reasoning, is_reasoning: self.is_reasoning(), is_answering: self.phase.is_answering() };
        if let Some(budget) = &mut self.budget {
            budget.accept(token, progress);
        }
        self.finish = if self.stop.found() || (is_eos && !self.ignore_eos) {
            Some(FinishReason::Stop)
        } else if self.tokens.len() >= self.tokens_max {
            Some(FinishReason::Length)
        } else {
            None
        };
        if self.finish.is_some() && !self.stop.found() {
            text.push_str(&self.flush());
        }
        let logprobs = if is_eos && !self.eos_logprobs { None } else { choice.logprobs };
        let stopped_by = self.stop.which().map(str::to_owned);
        Emitted { token, text, logprobs, finish: self.finish, stopped_by }
    }
}

#[cfg(test)]
mod tests;
