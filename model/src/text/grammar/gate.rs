//! Leaves a reply free until it begins a call, and then hands it over to the grammar of the calls. The name of a tool
//! that is not strict frees it again. The parser checks the strict calls whose opening the gate does not know.
//!
//! The gate works on bytes, since an opening may span several tokens and the last of them may extend past it. An
//! opening that the grammar does not accept cannot be completed.
//!
//! Without a marker, the JSON of a strict call is a call or an example, depending on the text around it. So its
//! arguments are constrained in any case, and its last brace frees the reply.
//!
//! The parser reads a marker that is no control token as text, unless a call follows it. So the token after such a
//! marker may free the reply again, too, but only if no text after that token can make the marker open a strict call.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::{Arc, OnceLock};

use llguidance::Matcher;
use llguidance::toktrie::TokTrie;
use serde_json::Value;

use super::callable::name_delimiters;
use super::calls::UNMARKED;
use super::{Allowed, Tokens};
use crate::text::answer::{ARGUMENT_KEY, CallFormat, LIST_MARKERS, WRAPPER};
use crate::text::markup::{deepseek, dsml, gemma, harmony, hy3, kimi, minimax, mistral};

/// Stands for the start of the answer, after which white space is ignored. This byte never occurs in UTF-8.
const START: &[u8] = b"\xfe";
/// The start of a Harmony message, with which the prompt ends.
const HARMONY_ROLE: [&str; 2] = [harmony::START, "assistant"];

/// The position of a reply that has not begun a call.
#[derive(Clone)]
pub(super) struct Gate {
    openings: Arc<Openings>,
    /// The mask while no token can complete what is pending.
    usual: Arc<Allowed>,
    /// The end of the reply, from the start of an incomplete opening.
    pending: Vec<u8>,
    /// The text that the grammar has consumed, with control tokens by name.
    consumed: Vec<u8>,
}

struct Openings {
    /// Each text that begins a call, with the grammar's spelling of it. None is a prefix of another.
    spellings: BTreeMap<Vec<u8>, Vec<u8>>,
    /// The tokens that contain the last byte of an opening.
    completing: Vec<u32>,
    /// The texts that name a tool that is not strict.
    exits: Vec<String>,
    /// Whether a call has its tool's name right after the marker, as in GLM's format.
    has_bare_names: bool,
    /// The names of the strict tools.
    strict: Vec<String>,
    /// The tokens that make the marker before them a mention.
    prose: OnceLock<Allowed>,
    tokens: Arc<Tokens>,
}

impl Gate {
    /// A gate before the grammar `calls`, of the `strict` tools and the `others`.
    pub fn new(calls: &Matcher, strict: &[String], others: &[String], format: CallFormat, tokens: Arc<Tokens>) -> Self {
        let spellings = spellings(strict, format, &tokens);
        let (leads, ends) = name_delimiters(format);
        let mut exits = Vec::new();
        for name in others {
            exits.push(head(name, "arguments"));
            exits.extend(leads.iter().flat_map(|lead| ends.iter().map(move |end| format!("{lead}{name}{end}"))));
        }
        let mut is_last = [false; 256];
        spellings.keys().filter_map(|opening| opening.last()).for_each(|byte| is_last[usize::from(*byte)] = true);
        let may_complete = |token: &u32| tokens.bytes(*token).iter().any(|byte| is_last[usize::from(*byte)]);
        let completing = (0..tokens.trie().vocab_size() as u32).filter(may_complete).collect();
        let pending = if format == CallFormat::Harmony { tokens.spell(&HARMONY_ROLE) } else { START.to_vec() };
        let has_bare_names = matches!(format, CallFormat::Keyed { .. });
        let (strict, prose) = (strict.to_vec(), OnceLock::new());
        let openings = Openings { spellings, completing, exits, has_bare_names, strict, prose, tokens };
        Self { usual: Arc::new(openings.mask(&[], calls)), openings: Arc::new(openings), pending, consumed: Vec::new() }
    }

    /// Whether any token may come next.
    pub fn allows_all(&self) -> bool {
        !self.openings.is_near(&self.pending) && self.usual.count() == self.usual.vocab()
    }

    /// Follows the `tokens` that the grammar consumes, after which it `is_complete` or not. Returns whether they free
    /// the reply again.
    pub fn follow(&mut self, tokens: &[u32], is_complete: bool) -> bool {
        let bytes = tokens.iter().flat_map(|token| self.openings.tokens.bytes(*token));
        for &byte in bytes.filter(|byte| **byte != TokTrie::SPECIAL_TOKEN_MARKER) {
            self.consumed.push(byte);
            if self.openings.exits.iter().any(|exit| self.consumed.ends_with(exit.as_bytes())) {
                self.reset();
                return true;
            }
        }
        let is_unmarked = self.consumed.strip_prefix(UNMARKED.as_bytes()).is_some_and(|call| call.starts_with(b"{"));
        let is_free = is_complete && is_unmarked;
        if is_free {
            self.reset();
        }
        is_free
    }

    /// Returns to free text.
    pub fn reset(&mut self) {
        self.consumed.clear();
        self.pending.clear();
    }

    /// Whether the grammar has consumed only a marker, which may still turn out to be a mention in prose.
    pub fn is_undecided(&self) -> bool {
        is_text_marker(self.consumed.trim_ascii_end())
    }

    /// The tokens that make the marker before them a mention. Of the tokens without text, only an end token does: the
    /// parser would read on past any other.
    pub fn prose(&self) -> &Allowed {
        self.openings.prose.get_or_init(|| {
            let tokens = &self.openings.tokens;
            let ends = tokens.trie().eos_tokens();
            let is_prose = |token: u32| ends.contains(&token) || self.openings.is_prose(tokens.text(token));
            let mut allowed = Allowed::clone(&self.usual);
            (0..allowed.vocab()).filter(|token| !is_prose(*token as u32)).for_each(|token| allowed.set(token, false));
            allowed
        })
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
        if self.openings.is_near(&self.pending) {
            self.openings.mask(&self.pending, calls)
        } else {
            Allowed::clone(&self.usual)
        }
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
    /// `pending` and then `token`, without white space while they may be an opening at the start of the answer.
    fn extended(&self, pending: &[u8], token: u32) -> Vec<u8> {
        let text = [pending, self.tokens.bytes(token)].concat();
        if !pending.starts_with(START) {
            return text;
        }
        let compact: Vec<u8> = text.iter().copied().filter(|byte| !byte.is_ascii_whitespace()).collect();
        if compact == START || self.has_prefix(&compact) || self.opening(&compact).is_some() { compact } else { text }
    }

    /// The opening that `text` begins with, and its spelling.
    fn opening(&self, text: &[u8]) -> Option<(&Vec<u8>, &Vec<u8>)> {
        let mut before = self.spellings.range::<[u8], _>((Bound::Unbounded, Bound::Included(text)));
        before.next_back().filter(|(opening, _)| text.starts_with(opening))
    }

    /// `text` up to the name of a tool that is not strict, if it has one.
    fn up_to_exit<'a>(&self, text: &'a [u8]) -> &'a [u8] {
        let has_exit = |start: &&[u8]| self.exits.iter().any(|exit| start.ends_with(exit.as_bytes()));
        (1..text.len()).map(|end| &text[..end]).find(has_exit).unwrap_or(text)
    }

    fn has_prefix(&self, text: &[u8]) -> bool {
        let next = self.spellings.range::<[u8], _>((Bound::Included(text), Bound::Unbounded)).next();
        next.is_some_and(|(opening, _)| opening.starts_with(text))
    }

    /// Whether a single token may complete an opening that begins in `pending`. Openings begin with common characters,
    /// so this spares prose most of its masks.
    fn is_near(&self, pending: &[u8]) -> bool {
        let trie = self.tokens.trie();
        let may_complete = |begun: &[u8]| {
            let later = self.spellings.range::<[u8], _>((Bound::Included(begun), Bound::Unbounded));
            let mut rests = later.map_while(|(opening, _)| opening.strip_prefix(begun));
            rests.any(|rest| trie.child_at_bytes(trie.root(), rest).is_some())
        };
        // At the start of the answer, the token may also have white space.
        pending.starts_with(START) || (0..pending.len()).any(|start| may_complete(&pending[start..]))
    }

    /// Whether `text` cannot begin a strict call after a marker. The parser skips any white space there, and takes a
    /// tool's name for the start of a call in every format.
    fn is_prose(&self, text: &[u8]) -> bool {
        let start = text.utf8_chunks().next().map_or("", |chunk| chunk.valid()).trim_start();
        let may_name = |name: &String| name.starts_with(start) || start.starts_with(name.as_str());
        match start.as_bytes() {
            [] | [b'{' | b'[', ..] | [b'<'] | [b'<', b'a'..=b'z', ..] => false,
            _ if self.has_bare_names && (text[0].is_ascii_alphanumeric() || text[0] == b'_') => false,
            _ => !self.strict.iter().any(may_name),
        }
    }

    /// The tokens of `text` from its first opening on, as the grammar spells it. `None` if it has no opening.
    fn begun_call(&self, text: &[u8]) -> Option<Vec<u32>> {
        (0..text.len()).map(|start| &text[start..]).find_map(|end| {
            let (opening, spelling) = self.opening(end)?;
            let rest = &end[opening.len()..];
            let is_mention = is_text_marker(opening) && self.is_prose(rest);
            (!is_mention)
                .then(|| self.tokens.trie().greedy_tokenize(self.up_to_exit(&[spelling.as_slice(), rest].concat())))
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

/// Whether `text` is a marker that the parser finds in the text of a reply, where prose may have it too.
fn is_text_marker(text: &[u8]) -> bool {
    LIST_MARKERS.iter().chain([&WRAPPER.0]).any(|marker| marker.as_bytes() == text)
}

/// The JSON of a call up to its arguments, which are under `key`.
fn head(name: &str, key: &str) -> String {
    format!("{{\"name\": {}, \"{key}\":", Value::from(name))
}

/// The texts that begin a call in `format`, including those that lack its first marker, with the usual text for each.
fn spellings(strict: &[String], format: CallFormat, tokens: &Tokens) -> BTreeMap<Vec<u8>, Vec<u8>> {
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
        CallFormat::Hermes | CallFormat::Keyed { .. } => add(&[WRAPPER.0], &[WRAPPER.0]),
        CallFormat::List(marker) => {
            LIST_MARKERS.into_iter().for_each(|opening| add(&[opening], &[marker]));
            add(&[WRAPPER.0], &[WRAPPER.0]);
        }
        CallFormat::Tagged => {
            add(&[WRAPPER.0], &[WRAPPER.0]);
            // Without its marker, the tag may be a mention until its line ends.
            for name in strict {
                let tag = format!("<function={name}>\n");
                add(&[tag.as_str()], &[WRAPPER.0, "\n", tag.as_str()]);
            }
        }
        CallFormat::Gemma => add(&[gemma::OPEN_CALL], &[gemma::OPEN_CALL]),
        CallFormat::Mistral => add(&[mistral::OPEN_CALL], &[mistral::OPEN_CALL]),
        CallFormat::Hy3 => {
            add(&[hy3::OPEN_CALLS], &[hy3::OPEN_CALLS]);
            add(&[hy3::OPEN_CALL], &[hy3::OPEN_CALLS, "\n", hy3::OPEN_CALL]);
        }
        CallFormat::MiniMax => {
            add(&[minimax::OPEN_CALLS], &[minimax::OPEN_CALLS]);
            add(&["</invoke>\n<invoke name="], &[minimax::OPEN_CALLS, "\n<invoke name="]);
        }
        CallFormat::Dsml(version) => add(
            &[dsml::PREFIX, "invoke name="],
            &["<", dsml::PREFIX, version.calls(), ">\n<", dsml::PREFIX, "invoke name="],
        ),
        CallFormat::Harmony => {
            use harmony::CHANNEL;
            for [marker, word] in [HARMONY_ROLE, [CHANNEL, "analysis"], [CHANNEL, "commentary"]] {
                add(&[marker, word, " to="], &[CHANNEL, "commentary to="]);
            }
        }
    }
    // GLM's first tag shows that the name before it begins a call, at the start of a line or of a sentence.
    if let CallFormat::Keyed { has_newlines } = format {
        let newline = if has_newlines { "\n" } else { "" };
        for name in strict {
            let call = format!("{name}{newline}{}", ARGUMENT_KEY.0);
            let usual = format!("{}{call}", WRAPPER.0).into_bytes();
            spellings.insert([START, name.as_bytes(), ARGUMENT_KEY.0.as_bytes()].concat(), usual.clone());
            for lead in ["\n", ".", ":"] {
                spellings.insert(format!("{lead}{call}").into_bytes(), usual.clone());
            }
        }
    }
    for name in strict {
        let unmarked = format!("{UNMARKED}{}", head(name, "arguments"));
        spellings.insert(head(name, "arguments").into_bytes(), unmarked.clone().into_bytes());
        // An answer that begins with the JSON of a call needs no marker.
        let (brackets, usual): (&[&str], _) = match format {
            CallFormat::Hermes => (&[""], head(name, "parameters")),
            CallFormat::List(marker) => (&["", "["], format!("{marker}[{}", head(name, "arguments"))),
            _ => (&["", "["], unmarked),
        };
        for bracket in brackets {
            for key in ["arguments", "parameters"] {
                let compact = format!("{bracket}{}", head(name, key)).replace(' ', "");
                spellings.insert([START, compact.as_bytes()].concat(), usual.clone().into_bytes());
            }
        }
        // Neither does a call that follows a free one in a list.
        if matches!(format, CallFormat::List(_)) {
            spellings.insert(format!("}}, {}", head(name, "arguments")).into_bytes(), usual.into_bytes());
        }
    }
    spellings
}
