//! Keeps an otherwise unconstrained reply from calling a tool that is in the prompt and may not be called.
//!
//! A grammar cannot do this, because the reply may have any text before a call. Instead, the text that leads up to a
//! tool's name may be followed only by an allowed name. If there is none, the marker of a call cannot be completed.

use std::collections::BTreeSet;
use std::ops::Bound;
use std::sync::Arc;

use llguidance::toktrie::TokTrie;

use super::{Allowed, Tokens};
use crate::text::answer::{CallFormat, LIST_MARKERS, WRAPPER};
use crate::text::markup::{deepseek, dsml, gemma, harmony, hy3, kimi, minimax, mistral};

/// The number of tokens at the end of a prompt that may begin a lead.
const TAIL_TOKENS: usize = 8;

/// The position of a reply relative to the names of its calls.
#[derive(Clone)]
pub(super) struct NameFilter {
    rules: Arc<Rules>,
    /// The mask while nothing is pending.
    usual: Arc<Allowed>,
    /// The end of the reply, from the start of an incomplete lead or name.
    pending: Vec<u8>,
}

struct Rules {
    leads: Vec<Vec<u8>>,
    /// Each allowed name, with the text that ends it.
    names: BTreeSet<Vec<u8>>,
    tokens: Arc<Tokens>,
}

impl NameFilter {
    /// A filter for the reply to `prompt`, which may call only the tools with these `names`.
    pub fn new(names: &[String], format: CallFormat, prompt: &[u32], tokens: Arc<Tokens>) -> Self {
        let (leads, ends) = if names.is_empty() { (markers(format), &[][..]) } else { name_delimiters(format) };
        let names = names.iter().flat_map(|name| ends.iter().map(move |end| format!("{name}{end}").into_bytes()));
        let leads = leads.into_iter().map(String::into_bytes).collect();
        let rules = Rules { leads, names: names.collect(), tokens };
        let mut filter = Self { usual: Arc::new(rules.mask(&[])), rules: Arc::new(rules), pending: Vec::new() };
        prompt[prompt.len().saturating_sub(TAIL_TOKENS)..].iter().for_each(|token| filter.accept(*token));
        filter
    }

    pub fn allowed(&self) -> Allowed {
        if self.pending.is_empty() { Allowed::clone(&self.usual) } else { self.rules.mask(&self.pending) }
    }

    pub fn accept(&mut self, token: u32) {
        self.pending.extend(self.rules.bytes(token));
        let settled = self.rules.settled_length(&self.pending).unwrap_or(self.pending.len());
        self.pending.drain(..settled);
    }
}

impl Rules {
    /// The bytes of a token, or the name of a control token.
    fn bytes(&self, token: u32) -> &[u8] {
        let bytes = self.tokens.bytes(token);
        bytes.strip_prefix(&[TokTrie::SPECIAL_TOKEN_MARKER]).unwrap_or(bytes)
    }

    /// The tokens that may follow `pending`. If the vocabulary cannot spell any allowed name, all of them may.
    fn mask(&self, pending: &[u8]) -> Allowed {
        let vocab = self.tokens.trie().vocab_size();
        let mut allowed = Allowed::uniform(vocab, true);
        let mut text = pending.to_vec();
        for token in 0..vocab {
            text.truncate(pending.len());
            text.extend(self.bytes(token as u32));
            if self.settled_length(&text).is_none() {
                allowed.set(token, false);
            }
        }
        if allowed.count() == 0 { Allowed::uniform(vocab, true) } else { allowed }
    }

    /// The length of `text` before its first incomplete lead or name. `None` if it has a forbidden call.
    fn settled_length(&self, text: &[u8]) -> Option<usize> {
        let mut settled = text.len();
        for start in 0..text.len() {
            let rest = &text[start..];
            for lead in self.leads.iter().filter(|lead| lead[0] == rest[0]) {
                let is_incomplete = match rest.strip_prefix(lead.as_slice()) {
                    Some(name) => !self.is_complete(name)?,
                    None => lead.starts_with(rest),
                };
                if is_incomplete {
                    settled = settled.min(start);
                }
            }
        }
        Some(settled)
    }

    /// Whether `text` begins with an allowed name, or is only the start of one. `None` if it is neither.
    fn is_complete(&self, text: &[u8]) -> Option<bool> {
        let before = self.names.range::<[u8], _>((Bound::Unbounded, Bound::Included(text))).next_back();
        if before.is_some_and(|name| text.starts_with(name)) {
            return Some(true);
        }
        let after = self.names.range::<[u8], _>((Bound::Excluded(text), Bound::Unbounded)).next();
        after.filter(|name| name.starts_with(text)).map(|_| false)
    }
}

/// The texts that begin a call.
fn markers(format: CallFormat) -> Vec<String> {
    let own: &[&str] = match format {
        CallFormat::Harmony => {
            let headers =
                [(harmony::START, "assistant"), (harmony::CHANNEL, "analysis"), (harmony::CHANNEL, "commentary")];
            return headers.map(|(marker, word)| format!("{marker}{word} to")).into();
        }
        CallFormat::Hermes | CallFormat::Keyed { .. } => &[],
        CallFormat::List(_) => &LIST_MARKERS,
        CallFormat::Tagged => &["<function="],
        CallFormat::Gemma => &[gemma::OPEN_CALL],
        CallFormat::DeepSeek { .. } => &[deepseek::OPEN_CALLS, deepseek::OPEN_CALL],
        CallFormat::Kimi => &[kimi::OPEN_CALLS, kimi::OPEN_CALL],
        CallFormat::MiniMax => &[minimax::OPEN_CALLS],
        CallFormat::Mistral => &[mistral::OPEN_CALL],
        CallFormat::Hy3 => &[hy3::OPEN_CALLS, hy3::OPEN_CALL],
        CallFormat::Dsml(_) => &[dsml::PREFIX],
    };
    own.iter().chain([&WRAPPER.0]).map(|marker| (*marker).to_owned()).collect()
}

/// The texts that precede a tool's name in a call, and those that end it.
pub(super) fn name_delimiters(format: CallFormat) -> (Vec<String>, &'static [&'static str]) {
    let wrapper = WRAPPER.0;
    let named = |starts: &[String]| starts.iter().map(|start| format!("{start}{{\"name\": \"")).collect();
    match format {
        CallFormat::Hermes => (named(&[wrapper.to_owned(), format!("{wrapper}\n")]), &["\""]),
        CallFormat::List(marker) => {
            (named(&[format!("{marker}["), format!("{marker} ["), format!("{wrapper}[")]), &["\""])
        }
        CallFormat::Tagged => (vec!["<function=".into()], &[">"]),
        CallFormat::Keyed { .. } => (vec![wrapper.into()], &["<", "\n"]),
        CallFormat::Harmony => (vec![" to=functions.".into()], &[" ", "<"]),
        CallFormat::Gemma => (vec![format!("{}call:", gemma::OPEN_CALL)], &["{"]),
        CallFormat::DeepSeek { is_fenced: true } => (vec![deepseek::SEPARATOR.into()], &["\n"]),
        CallFormat::DeepSeek { is_fenced: false } => (vec![deepseek::OPEN_CALL.into()], &["<"]),
        CallFormat::Kimi => (vec![format!("{}{}", kimi::OPEN_CALL, kimi::NAMESPACE)], &[":"]),
        CallFormat::Mistral => (vec![mistral::OPEN_CALL.into()], &["["]),
        CallFormat::Hy3 => (vec![hy3::OPEN_CALL.into()], &["<", "\n"]),
        CallFormat::MiniMax => (vec!["<invoke name=\"".into()], &["\""]),
        CallFormat::Dsml(_) => (vec![format!("<{}invoke name=\"", dsml::PREFIX)], &["\""]),
    }
}
