//! Leaves a reply free until it begins a call, and then hands it over to the grammar of the calls.
//!
//! The gate works on bytes, since an opening may span several tokens and the last of them may extend past it. An
//! opening that the grammar does not accept cannot be completed.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;

use llguidance::Matcher;
use serde_json::Value;

use super::{Allowed, Tokens};
use crate::text::answer::{CallFormat, LIST_MARKERS, WRAPPER};
use crate::text::markup::{deepseek, dsml, gemma, harmony, kimi, minimax};

/// Stands for the start of the answer and the white space after it. This byte never occurs in UTF-8.
const START: &[u8] = b"\xfe";
/// The start of a Harmony message, with which the prompt ends.
const HARMONY_ROLE: [&str; 2] = [harmony::START, "assistant"];

/// The position of a reply that has not begun a call.
#[derive(Clone)]
pub(super) struct Gate {
    openings: Arc<Openings>,
    /// The mask while nothing is pending.
    usual: Arc<Allowed>,
    /// The end of the reply, from the start of an incomplete opening.
    pending: Vec<u8>,
}

struct Openings {
    /// Each text that begins a call, with the grammar's spelling of it. None is a prefix of another.
    spellings: BTreeMap<Vec<u8>, Vec<u8>>,
    /// The tokens that contain the last byte of an opening.
    completing: Vec<u32>,
    tokens: Arc<Tokens>,
}

impl Gate {
    /// A gate before the grammar `calls`, of the tools with these `names`.
    pub fn new(calls: &Matcher, names: &[&str], format: CallFormat, tokens: Arc<Tokens>) -> Self {
        let spellings = spellings(names, format, &tokens);
        let mut is_last = [false; 256];
        spellings.keys().filter_map(|opening| opening.last()).for_each(|byte| is_last[usize::from(*byte)] = true);
        let may_complete = |token: &u32| tokens.bytes(*token).iter().any(|byte| is_last[usize::from(*byte)]);
        let completing = (0..tokens.trie().vocab_size() as u32).filter(may_complete).collect();
        let pending = if format == CallFormat::Harmony { tokens.spell(&HARMONY_ROLE) } else { START.to_vec() };
        let openings = Openings { spellings, completing, tokens };
        Self { usual: Arc::new(openings.mask(&[], calls)), openings: Arc::new(openings), pending }
    }

    /// Whether the answer has nothing but white space so far.
    pub fn is_at_start(&self) -> bool {
        self.pending == START
    }

    /// Forgets the text so far, because the answer begins only after the reasoning.
    pub fn restart(&mut self) {
        self.pending = START.to_vec();
    }

    pub fn allowed(&self, calls: &Matcher) -> Allowed {
        if self.pending.is_empty() { Allowed::clone(&self.usual) } else { self.openings.mask(&self.pending, calls) }
    }

    /// Advances by an allowed token. If it begins a call, returns the tokens that the grammar has to consume.
    pub fn accept(&mut self, token: u32) -> Option<Vec<u32>> {
        let text = self.openings.extended(&self.pending, token);
        let mut ends = (0..text.len()).map(|start| &text[start..]);
        self.pending = ends.find(|end| *end == START || self.openings.has_prefix(end)).unwrap_or_default().to_vec();
        self.openings.begun_call(&text)
    }
}

impl Openings {
    fn extended(&self, pending: &[u8], token: u32) -> Vec<u8> {
        let bytes = self.tokens.bytes(token);
        [pending, if pending == START { bytes.trim_ascii_start() } else { bytes }].concat()
    }

    fn has_prefix(&self, text: &[u8]) -> bool {
        let next = self.spellings.range::<[u8], _>((Bound::Included(text), Bound::Unbounded)).next();
        next.is_some_and(|(opening, _)| opening.starts_with(text))
    }

    /// The tokens of `text` from its first opening on, as the grammar spells it. `None` if it has no opening.
    fn begun_call(&self, text: &[u8]) -> Option<Vec<u32>> {
        (0..text.len()).map(|start| &text[start..]).find_map(|end| {
            let mut before = self.spellings.range::<[u8], _>((Bound::Unbounded, Bound::Included(end)));
            let (opening, spelling) = before.next_back()?;
            let rest = end.strip_prefix(opening.as_slice())?;
            Some(self.tokens.trie().greedy_tokenize(&[spelling.as_slice(), rest].concat()))
        })
    }

    /// The tokens that may follow `pending`: all but those that begin something that `calls` does not accept.
    fn mask(&self, pending: &[u8], calls: &Matcher) -> Allowed {
        let mut allowed = Allowed::uniform(self.tokens.trie().vocab_size(), true);
        for &token in &self.completing {
            if let Some(begun) = self.begun_call(&self.extended(pending, token)) {
                allowed.set(token as usize, calls.clone().consume_tokens(&begun).is_ok());
            }
        }
        allowed
    }
}

/// The texts that begin a call in `format`, including those that lack its first marker, with the usual text for each.
fn spellings(names: &[&str], format: CallFormat, tokens: &Tokens) -> BTreeMap<Vec<u8>, Vec<u8>> {
    let mut spellings = BTreeMap::new();
    let mut add = |opening: &[&str], usual: &[&str]| {
        spellings.insert(tokens.spell(opening), tokens.spell(usual));
    };
    let mut add_block = |calls, call| {
        add(&[calls], &[calls]);
        add(&[call], &[calls, call]);
    };
    match format {
        CallFormat::DeepSeek { .. } => add_block(deepseek::OPEN_CALLS, deepseek::OPEN_CALL),
        CallFormat::Kimi => add_block(kimi::OPEN_CALLS, kimi::OPEN_CALL),
        CallFormat::Hermes | CallFormat::Keyed { .. } => {}
        CallFormat::List(marker) => LIST_MARKERS.into_iter().for_each(|opening| add(&[opening], &[marker])),
        CallFormat::Tagged => add(&["<function="], &[WRAPPER.0, "\n<function="]),
        CallFormat::Gemma => add(&[gemma::OPEN_CALL], &[gemma::OPEN_CALL]),
        CallFormat::MiniMax => add(&[minimax::OPEN_CALLS], &[minimax::OPEN_CALLS]),
        CallFormat::Dsml(_) => add(&[dsml::PREFIX], &["<", dsml::PREFIX]),
        CallFormat::Harmony => {
            use harmony::CHANNEL;
            for [marker, word] in [HARMONY_ROLE, [CHANNEL, "analysis"], [CHANNEL, "commentary"]] {
                add(&[marker, word, " to="], &[CHANNEL, "commentary to="]);
            }
        }
    }
    // The parser reads this marker in every format.
    add(&[WRAPPER.0], &[WRAPPER.0]);
    // An answer that begins with the JSON of a call needs no marker.
    for name in names {
        let head = |key: &str| format!("{{\"name\": {}, \"{key}\":", Value::from(*name));
        let (bracket, usual) = match format {
            CallFormat::Hermes => ("", head("parameters")),
            CallFormat::List(marker) => ("[", format!("{marker}[{}", head("arguments"))),
            _ => break,
        };
        for key in ["arguments", "parameters"] {
            spellings.insert([START, bracket.as_bytes(), head(key).as_bytes()].concat(), usual.clone().into_bytes());
        }
    }
    spellings
}
