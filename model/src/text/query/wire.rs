//! The encoding of queries and answers. Integers are LEB128, floats are little-endian f32, and a list starts with its
//! length.
//!
//! | Tag | Query | Answer |
//! |---|---|---|
//! | 0 | nothing | nothing |
//! | 1 | six floats, top-k, seed, biases, prompt length, logprobs + 1 or 0, mask | token, then 0, or 1 and its logprobs |
//! | 2 | top, targets | list of logprobs |
//! | 3 | penalty window, then as for tag 1 | unused: the answer has tag 1 |
//! | 4 | drafts wanted, list of masks for the rows after the first, then a query with tag 1 or 3 | list of tokens as for tag 1, list of drafts with probabilities, microseconds of drafting |
//!
//! A mask is 0 if absent. Otherwise it is a format tag, its length in tokens, and then a bitset, the gaps between the
//! allowed tokens, or the gaps between the forbidden tokens, whichever is likely shortest. Decoding checks every length
//! before it allocates.

use std::time::Duration;

use super::{
    Allowed, Answer, CHUNK_ROWS, Choice, LOGPROBS_MAX, Logprobs, Query, QueryError, SampleQuery, SamplingParams,
    Verdict, WINDOW_ROWS_MAX, malformed,
};

/// Enough for a window's masks and a bias for every token of the largest vocabularies.
pub const QUERY_BYTES_MAX: usize = 4 << 20;
/// Enough for the scores of a whole batch.
pub const ANSWER_BYTES_MAX: usize = 64 << 10;
const MASK_TOKENS_MAX: usize = 1 << 22;
const BIASES_MAX: usize = 1 << 19;

// The tags of queries and answers. `WINDOW` is a window of draft tokens, unrelated to the penalty window.
const NOTHING: usize = 0;
const TOKEN: usize = 1;
const SCORES: usize = 2;
const TOKEN_WITH_PENALTY_WINDOW: usize = 3;
const WINDOW: usize = 4;

// The format tags of masks.
const NO_MASK: usize = 0;
const BITSET: usize = 1;
const ALLOWED_LIST: usize = 2;
const FORBIDDEN_LIST: usize = 3;

impl Query {
    pub fn encode(&self) -> Vec<u8> {
        let mut out = Writer::default();
        match self {
            Self::Nothing => out.size(NOTHING),
            Self::Sample(
                sample @ SampleQuery { params, penalty_window, prompt_tokens, masks, logprobs, proposals },
            ) => {
                if sample.is_window() {
                    out.size(WINDOW);
                    out.size(*proposals);
                    out.size(masks.len() - 1);
                    masks[1..].iter().for_each(|mask| out.mask(mask.as_ref()));
                }
                out.size(if penalty_window.is_some() { TOKEN_WITH_PENALTY_WINDOW } else { TOKEN });
                if let Some(tokens) = penalty_window {
                    out.size(*tokens);
                }
                out.params(params);
                out.size(*prompt_tokens);
                out.size(logprobs.map_or(0, |top| top.saturating_add(1)));
                out.mask(masks[0].as_ref());
            }
            Self::Score { targets, top } => {
                out.size(SCORES);
                out.size(*top);
                out.size(targets.len());
                targets.iter().for_each(|target| out.integer((*target).into()));
            }
        }
        out.0
    }

    /// Reads a peer's bytes, and checks the ranges of all parameters.
    pub fn decode(bytes: &[u8]) -> Result<Self, QueryError> {
        let mut input = Reader::new(bytes, QUERY_BYTES_MAX)?;
        let mut kind = input.size("kind", WINDOW)?;
        let mut proposals = 0;
        let mut later_masks = Vec::new();
        if kind == WINDOW {
            proposals = input.size("number of drafts", WINDOW_ROWS_MAX)?;
            later_masks = input.list("number of further rows", WINDOW_ROWS_MAX - 1, Reader::mask)?;
            kind = input.size("kind", TOKEN_WITH_PENALTY_WINDOW)?;
            if matches!(kind, NOTHING | SCORES) {
                return malformed("a window has no sampling parameters");
            }
        }
        let query = match kind {
            NOTHING => Self::Nothing,
            TOKEN | TOKEN_WITH_PENALTY_WINDOW => Self::Sample(SampleQuery {
                penalty_window: if kind == TOKEN_WITH_PENALTY_WINDOW {
                    Some(input.size("penalty window", usize::MAX)?)
                } else {
                    None
                },
                params: input.params()?,
                prompt_tokens: input.size("prompt length", usize::MAX)?,
                logprobs: input.size("number of alternatives", usize::MAX)?.checked_sub(1),
                masks: std::iter::once(input.mask()?).chain(later_masks).collect(),
                proposals,
            }),
            // `SCORES`, the only tag left.
            _ => Self::Score {
                top: input.size("number of alternatives", usize::MAX)?,
                targets: input.list("number of targets", CHUNK_ROWS, Reader::token)?,
            },
        };
        input.end()?;
        query.validate().map(|()| query)
    }
}

impl Answer {
    pub fn encode(&self) -> Vec<u8> {
        let mut out = Writer::default();
        match self {
            Self::Nothing => out.size(NOTHING),
            Self::Token(choice) => {
                out.size(TOKEN);
                out.choice(choice);
            }
            Self::Window(Verdict { choices, proposed, proposing }) => {
                out.size(WINDOW);
                out.size(choices.len());
                choices.iter().for_each(|choice| out.choice(choice));
                out.pairs(proposed.iter().copied());
                out.integer(proposing.as_micros() as u64);
            }
            Self::Scores(scores) => {
                out.size(SCORES);
                out.size(scores.len());
                scores.iter().for_each(|logprobs| out.logprobs(logprobs));
            }
        }
        out.0
    }

    /// Reads a peer's bytes. [`Query::check_answer`] checks the result against its query.
    pub fn decode(bytes: &[u8]) -> Result<Self, QueryError> {
        let mut input = Reader::new(bytes, ANSWER_BYTES_MAX)?;
        let answer = match input.size("kind", WINDOW)? {
            NOTHING => Self::Nothing,
            TOKEN => Self::Token(input.choice()?),
            SCORES => Self::Scores(input.list("number of scores", CHUNK_ROWS, Reader::logprobs)?),
            WINDOW => Self::Window(Verdict {
                choices: input.list("number of tokens", WINDOW_ROWS_MAX, Reader::choice)?,
                proposed: input.list("number of drafts", WINDOW_ROWS_MAX, Reader::pair)?,
                proposing: Duration::from_micros(input.integer()?),
            }),
            kind => return malformed(format!("unknown answer kind {kind}")),
        };
        input.end().map(|()| answer)
    }
}

#[derive(Default)]
struct Writer(Vec<u8>);

impl Writer {
    fn integer(&mut self, mut value: u64) {
        while value >= 0x80 {
            self.0.push(value as u8 | 0x80);
            value >>= 7;
        }
        self.0.push(value as u8);
    }

    fn size(&mut self, value: usize) {
        self.integer(value as u64);
    }

    fn float(&mut self, value: f32) {
        self.0.extend(value.to_le_bytes());
    }

    fn pairs(&mut self, pairs: impl ExactSizeIterator<Item = (u32, f32)>) {
        self.size(pairs.len());
        for (token, value) in pairs {
            self.integer(token.into());
            self.float(value);
        }
    }

    fn params(&mut self, params: &SamplingParams) {
        let SamplingParams {
            temperature,
            top_p,
            top_k,
            min_p,
            repetition_penalty,
            frequency_penalty,
            presence_penalty,
            logit_bias,
            seed,
        } = params;
        for value in [temperature, top_p, min_p, repetition_penalty, frequency_penalty, presence_penalty] {
            self.float(*value);
        }
        self.size(*top_k);
        self.integer(*seed);
        self.pairs(logit_bias.iter().map(|(token, bias)| (*token, *bias)));
    }

    fn mask(&mut self, mask: Option<&Allowed>) {
        let Some(mask) = mask else { return self.size(NO_MASK) };
        let length = mask.vocab();
        let allowed = mask.count();
        let lists_allowed = 2 * allowed <= length;
        let listed = allowed.min(length - allowed);
        // A list takes about one byte per token, so from this density on a bitset is shorter.
        if listed >= length / 8 {
            self.size(BITSET);
            self.size(length);
            return self.0.extend(mask.words().iter().flat_map(|word| word.to_le_bytes()).take(length.div_ceil(8)));
        }
        self.size(if lists_allowed { ALLOWED_LIST } else { FORBIDDEN_LIST });
        self.size(length);
        self.size(listed);
        let mut next = 0;
        for token in (0..length).filter(|token| mask.contains(*token) == lists_allowed) {
            self.size(token - next);
            next = token + 1;
        }
    }

    fn choice(&mut self, Choice { token, logprobs }: &Choice) {
        self.integer((*token).into());
        self.size(logprobs.is_some().into());
        if let Some(logprobs) = logprobs {
            self.logprobs(logprobs);
        }
    }

    fn logprobs(&mut self, logprobs: &Logprobs) {
        self.float(logprobs.chosen);
        self.pairs(logprobs.top.iter().copied());
    }
}

struct Reader<'a>(&'a [u8]);

impl<'a> Reader<'a> {
    fn new(bytes: &'a [u8], most: usize) -> Result<Self, QueryError> {
        match bytes.len() {
            length if length > most => malformed(format!("{length} bytes, but the limit is {most}")),
            _ => Ok(Self(bytes)),
        }
    }

    fn end(self) -> Result<(), QueryError> {
        if self.0.is_empty() { Ok(()) } else { malformed(format!("{} trailing bytes", self.0.len())) }
    }

    fn bytes(&mut self, count: usize) -> Result<&'a [u8], QueryError> {
        self.0.split_off(..count).map_or_else(|| malformed("it is truncated"), Ok)
    }

    fn integer(&mut self) -> Result<u64, QueryError> {
        let mut value = 0;
        for shift in (0..u64::BITS).step_by(7) {
            let byte = self.bytes(1)?[0];
            let bits = u64::from(byte & 0x7f);
            let overflows = bits.leading_zeros() < shift;
            if overflows {
                break;
            }
            value |= bits << shift;
            if byte < 0x80 {
                return Ok(value);
            }
        }
        malformed("an integer exceeds 64 bits")
    }

    /// Reads an integer of at most `most`. `name` describes it in the error.
    fn size(&mut self, name: &str, most: usize) -> Result<usize, QueryError> {
        match self.integer()? {
            value if value > most as u64 => malformed(format!("the {name} is {value}, but the limit is {most}")),
            value => Ok(value as usize),
        }
    }

    fn token(&mut self) -> Result<u32, QueryError> {
        Ok(self.size("token", u32::MAX as usize)? as u32)
    }

    fn float(&mut self) -> Result<f32, QueryError> {
        let bytes = self.bytes(4)?;
        let value = f32::from_le_bytes(std::array::from_fn(|index| bytes[index]));
        if value.is_nan() { malformed("a number is NaN") } else { Ok(value) }
    }

    fn pair(&mut self) -> Result<(u32, f32), QueryError> {
        Ok((self.token()?, self.float()?))
    }

    /// Reads a list of at most `most` items. It allocates as items are read, not for the length that the peer claims.
    fn list<T>(
        &mut self,
        name: &str,
        most: usize,
        mut item: impl FnMut(&mut Self) -> Result<T, QueryError>,
    ) -> Result<Vec<T>, QueryError> {
        (0..self.size(name, most)?).map(|_| item(self)).collect()
    }

    fn params(&mut self) -> Result<SamplingParams, QueryError> {
        Ok(SamplingParams {
            temperature: self.float()?,
            top_p: self.float()?,
            min_p: self.float()?,
            repetition_penalty: self.float()?,
            frequency_penalty: self.float()?,
            presence_penalty: self.float()?,
            top_k: self.size("top_k", usize::MAX)?,
            seed: self.integer()?,
            logit_bias: self.list("number of biases", BIASES_MAX, Self::pair)?.into_iter().collect(),
        })
    }

    fn mask(&mut self) -> Result<Option<Allowed>, QueryError> {
        let form = self.size("mask form", FORBIDDEN_LIST)?;
        if form == NO_MASK {
            return Ok(None);
        }
        let length = self.size("mask length", MASK_TOKENS_MAX)?;
        if form == BITSET {
            let bits = self.bytes(length.div_ceil(8))?;
            let allowed = (0..length).filter(|token| bits[token / 8] >> (token % 8) & 1 == 1);
            let mut mask = Allowed::uniform(length, false);
            allowed.for_each(|token| mask.set(token, true));
            return Ok(Some(mask));
        }
        let mut mask = Allowed::uniform(length, form == FORBIDDEN_LIST);
        let mut next = 0;
        for _ in 0..self.size("number of listed tokens", length)? {
            let token = next + self.size("gap between tokens", length)?;
            if token >= length {
                return malformed(format!("token {token} is outside the mask of {length}"));
            }
            mask.set(token, form == ALLOWED_LIST);
            next = token + 1;
        }
        Ok(Some(mask))
    }

    fn choice(&mut self) -> Result<Choice, QueryError> {
        let token = self.token()?;
        let has_logprobs = self.size("logprobs flag", 1)? == 1;
        let logprobs = if has_logprobs { Some(self.logprobs()?) } else { None };
        Ok(Choice { token, logprobs })
    }

    fn logprobs(&mut self) -> Result<Logprobs, QueryError> {
        Ok(Logprobs { chosen: self.float()?, top: self.list("number of alternatives", LOGPROBS_MAX, Self::pair)? })
    }
}
