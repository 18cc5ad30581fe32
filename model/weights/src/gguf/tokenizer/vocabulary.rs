//! The tokens of a GGUF file: their texts, which of them are control tokens, and which end a generation.

use std::borrow::Cow;
use std::collections::{BTreeSet, HashMap};

use serde::{Serialize, Serializer};
use serde_json::{Value, json};

use super::{KeyError, Metadata, TokenizerError};

/// Tokens that end generation in any model that has them. GGUF has keys for three end tokens, and converters often set
/// only one.
const END_TOKENS: [&str; 14] = [
    "</s>",
    "<eos>",
    "<|endoftext|>",
    "<|end_of_text|>",
    "<|im_end|>",
    "<|eot_id|>",
    "<|eom_id|>",
    "<|end|>",
    "<|return|>",
    "<|call|>",
    "<end_of_turn>",
    "<turn|>",
    "<|tool_response>",
    "<｜end▁of▁sentence｜>",
];

/// The full name of a tokenizer key.
pub(super) fn key(name: &str) -> String {
    format!("tokenizer.ggml.{name}")
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Kind {
    /// Produced by merges.
    Normal,
    /// `<0x0A>` and the like.
    Byte,
    /// Matched whole in the input, and omitted from decoded text.
    Control,
    /// Matched whole in the input, and kept in decoded text.
    UserDefined,
    /// Fills an id that has no token.
    Unused,
}

impl Kind {
    /// The values of `tokenizer.ggml.token_type`.
    const STORED_NORMAL: i64 = 1;
    const STORED_UNKNOWN: i64 = 2;
    const STORED_CONTROL: i64 = 3;
    const STORED_USER_DEFINED: i64 = 4;
    const STORED_UNUSED: i64 = 5;
    const STORED_BYTE: i64 = 6;

    fn of(stored: i64, text: &str) -> Self {
        // Converters store some control tokens as user-defined so that llama.cpp prints them. Gemma's have a bar on
        // only one side, as in `<|turn>` and `<turn|>`.
        let looks_like_control = text.starts_with('<') && text.ends_with('>') && text.contains(['|', '｜']);
        match stored {
            Self::STORED_UNKNOWN | Self::STORED_CONTROL => Self::Control,
            Self::STORED_USER_DEFINED if looks_like_control => Self::Control,
            Self::STORED_USER_DEFINED => Self::UserDefined,
            Self::STORED_UNUSED => Self::Unused,
            Self::STORED_BYTE => Self::Byte,
            _ => Self::Normal,
        }
    }
}

struct Token<'a> {
    text: Cow<'a, str>,
    kind: Kind,
}

pub(super) struct Vocabulary<'a> {
    /// Indexed by id. Unused tokens at the end are dropped.
    tokens: Vec<Token<'a>>,
    ids: HashMap<Cow<'a, str>, usize>,
    /// Tokens with this id or higher are left out of the BPE model, which could otherwise produce them from plain text.
    model_len: usize,
    pub bos: Option<usize>,
    pub eos: Option<usize>,
    pub unknown: Option<usize>,
    pub padding: Option<usize>,
    /// All tokens that end a generation.
    pub ends: BTreeSet<usize>,
}

impl<'a> Vocabulary<'a> {
    pub fn read(metadata: &'a Metadata, is_sentencepiece: bool) -> Result<Self, TokenizerError> {
        let kinds_key = key("token_type");
        let texts = metadata.get_strings(&key("tokens"))?.filter(|texts| !texts.is_empty());
        let Some(texts) = texts else { return Err(TokenizerError::NoTokens) };
        let kinds = metadata.get_integers(&kinds_key)?.unwrap_or_else(|| vec![Kind::STORED_NORMAL; texts.len()]);
        if kinds.len() < texts.len() {
            return Err(TokenizerError::TooFewEntries { key: kinds_key, entries: kinds.len(), tokens: texts.len() });
        }
        let token = |(id, (text, kind)): (usize, (&'a String, i64))| match text.as_str() {
            "" => Token { text: format!("[EMPTY_{id}]").into(), kind: Kind::Unused },
            text => Token { text: Cow::Borrowed(text), kind: Kind::of(kind, text) },
        };
        let mut tokens: Vec<_> = texts.iter().zip(kinds).enumerate().map(token).collect();

        // An id outside the vocabulary, such as -1, stands for none.
        let special_id = |name: &str, sentencepiece_default: Option<i64>| {
            let stored = metadata.get_integer(&key(&format!("{name}_token_id")))?;
            let id = if is_sentencepiece { stored.or(sentencepiece_default) } else { stored };
            Ok::<_, KeyError>(id.and_then(|id| usize::try_from(id).ok()).filter(|id| *id < texts.len()))
        };
        let bos = special_id("bos", Some(1))?;
        let eos = special_id("eos", Some(2))?;
        let unknown = special_id("unknown", Some(0))?;
        let padding = special_id("padding", None)?;
        let mut ends: BTreeSet<_> =
            [eos, special_id("eot", None)?, special_id("eom", None)?].into_iter().flatten().collect();
        // Require a control token, because `</s>` is an HTML tag in Qwen's and Gemma's vocabularies.
        let is_end = |token: &Token| token.kind == Kind::Control && END_TOKENS.contains(&token.text.as_ref());
        ends.extend((0..tokens.len()).filter(|id| is_end(&tokens[*id])));
        // GLM and Flint end a turn by emitting the next role's token.
        let find = |name: &str| tokens.iter().position(|token| token.kind == Kind::Control && token.text == name);
        if let (Some(user), Some(observation), Some(_)) = (find("<|user|>"), find("<|observation|>"), find("[gMASK]")) {
            ends.extend([user, observation]);
        }
        if metadata.get_string(&key("pre"))? == Some("flint") {
            let is_role = |id: &usize| ["<|user|>", "<|observation|>"].contains(&tokens[*id].text.as_ref());
            ends.extend((0..tokens.len()).filter(is_role));
        }
        for id in &ends {
            tokens[*id].kind = Kind::Control;
        }
        // Mark BOS as a control token, unless it is ordinary text: for a model without a BOS, some converters name an
        // ordinary token.
        let is_ordinary = |token: &Token| token.kind == Kind::Normal && !token.text.starts_with('<');
        if let Some(id) = bos
            && !is_ordinary(&tokens[id])
        {
            tokens[id].kind = Kind::Control;
        }
        if ends.iter().any(|id| tokens[*id].text == "<|return|>") {
            // In Harmony, `<|end|>` ends one message and not the whole reply.
            ends.retain(|id| tokens[*id].text != "<|end|>");
        }

        let after_last = |is_counted: fn(Kind) -> bool| {
            tokens.iter().rposition(|token| is_counted(token.kind)).map_or(0, |last| last + 1)
        };
        let model_len = after_last(|kind| matches!(kind, Kind::Normal | Kind::Byte));
        tokens.truncate(after_last(|kind| kind != Kind::Unused));
        let mut ids = HashMap::with_capacity(tokens.len());
        for (id, token) in tokens.iter().enumerate() {
            if let Some(first) = ids.insert(token.text.clone(), id) {
                return Err(TokenizerError::DuplicateToken { first, second: id });
            }
        }
        Ok(Self { tokens, ids, model_len, bos, eos, unknown, padding, ends })
    }

    pub fn len(&self) -> usize {
        self.tokens.len()
    }

    pub fn text(&self, id: usize) -> &str {
        &self.tokens[id].text
    }

    pub fn is_control(&self, id: usize) -> bool {
        self.tokens.get(id).is_some_and(|token| token.kind == Kind::Control)
    }

    /// Whether merges may use or produce this text. They never produce a control token.
    pub fn is_mergeable(&self, text: &str) -> bool {
        self.ids.get(text).is_some_and(|id| *id < self.model_len && !self.is_control(*id))
    }

    /// The `added_tokens` of `tokenizer.json`. Readers assign ids beyond the BPE model by position, so the list must
    /// have no gaps there.
    pub fn added_tokens(&self) -> Vec<Value> {
        let is_added = |(id, token): &(usize, &Token)| {
            *id >= self.model_len || matches!(token.kind, Kind::Control | Kind::UserDefined)
        };
        let describe = |(id, token): (usize, &Token)| {
            json!({"id": id, "content": token.text, "single_word": false, "lstrip": false, "rstrip": false,
                "normalized": false, "special": token.kind != Kind::UserDefined})
        };
        self.tokens.iter().enumerate().filter(is_added).map(describe).collect()
    }
}

/// The `vocab` of the BPE model, in the order of ids.
impl Serialize for Vocabulary<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_map((0..self.model_len).map(|id| (self.text(id), id)))
    }
}
