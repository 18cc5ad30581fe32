//! Translates a schema's regular expressions from JavaScript's and Python's syntax into llguidance's, which has no
//! lookaround.

use std::collections::{BTreeMap, BTreeSet};

use llguidance::derivre::RegexBuilder;

use crate::text::json_schema::automaton;

const ANY_TEXT: &str = r"[\s\S]*";
/// The maximum number of leading lookaheads that are enforced in one pattern.
const LOOKAHEADS_MAX: usize = 8;
/// A complement is built from an automaton with at most this many states.
const STATES_MAX: usize = 32;
/// The two states that are added to that automaton for state elimination.
const START: usize = STATES_MAX;
const END: usize = STATES_MAX + 1;
/// The maximum length of a complement pattern, and of each of its parts.
const COMPLEMENT_BYTES_MAX: usize = 16 << 10;

/// The enforceable part of a pattern.
#[derive(Debug, PartialEq)]
pub(super) struct Patterns {
    /// A string must match all of them: the pattern itself if it can be enforced, then its leading lookaheads.
    pub all: Vec<String>,
    /// Whether matching all of them implies matching the original pattern.
    pub is_exact: bool,
}

/// A malformed pattern.
#[derive(Debug, PartialEq, thiserror::Error)]
pub(super) enum PatternError {
    #[error("unclosed group")]
    UnclosedGroup,
    #[error("unopened group")]
    UnopenedGroup,
    #[error("unclosed character class")]
    UnclosedClass,
    #[error("an unclosed brace")]
    UnclosedBrace,
    #[error("a backslash at the end")]
    TrailingBackslash,
    /// The last line of llguidance's message.
    #[error("{0}")]
    Rejected(String),
}

pub(super) fn read(source: &str) -> Result<Patterns, PatternError> {
    if check(source).is_ok() {
        return Ok(Patterns { all: vec![source.into()], is_exact: true });
    }
    let mut translator = Translator { rest: source, lookaheads: Vec::new(), is_exact: true };
    let main = translator.group(true)?;
    let Translator { lookaheads, mut is_exact, .. } = translator;
    match check(&main) {
        Ok(()) => {}
        // These patterns are valid but cannot be enforced: they have an anchor in the middle, or a Unicode class,
        // escape or flag that only other engines support.
        Err(PatternError::Rejected(cause))
            if ["lookarounds", "Unicode", "escape", "flag"].iter().any(|part| cause.contains(part)) =>
        {
            return Ok(Patterns { all: Vec::new(), is_exact: false });
        }
        Err(error) => return Err(error),
    }
    let mut all = vec![main];
    for Lookahead { is_negative, body } in lookaheads {
        let anchored = format!("^(?:{body})");
        let enforced = if is_negative { complement(&anchored) } else { check(&anchored).is_ok().then_some(anchored) };
        match enforced {
            Some(pattern) => all.push(pattern),
            None => is_exact = false,
        }
    }
    Ok(Patterns { all, is_exact })
}

fn check(pattern: &str) -> Result<(), PatternError> {
    let built = RegexBuilder::new().mk_regex_for_serach(&llguidance::regex_to_lark(pattern, "dw"));
    let cause = |error: String| error.lines().last().unwrap_or_default().trim_start_matches("error: ").to_owned();
    built.map(drop).map_err(|error| PatternError::Rejected(cause(error.to_string())))
}

struct Lookahead {
    is_negative: bool,
    body: String,
}

struct Translator<'a> {
    rest: &'a str,
    /// The lookaheads at the start of the pattern.
    lookaheads: Vec<Lookahead>,
    is_exact: bool,
}

impl Translator<'_> {
    fn next(&mut self) -> Option<char> {
        let character = self.rest.chars().next()?;
        self.rest = &self.rest[character.len_utf8()..];
        Some(character)
    }

    fn eat(&mut self, prefix: &str) -> bool {
        let Some(rest) = self.rest.strip_prefix(prefix) else { return false };
        self.rest = rest;
        true
    }

    /// Reads up to the end of a group, or of the whole pattern. Unsupported constructs are replaced by more permissive
    /// ones.
    fn group(&mut self, is_whole: bool) -> Result<String, PatternError> {
        let mut out = String::new();
        loop {
            match self.next() {
                None if is_whole => return Ok(out),
                None => return Err(PatternError::UnclosedGroup),
                Some(')') if is_whole => return Err(PatternError::UnopenedGroup),
                Some(')') => return Ok(out),
                Some('(') => self.parenthesis(&mut out, is_whole)?,
                Some('[') => out += &self.class()?,
                Some('\\') => out += &self.escape(false)?,
                Some('{') if self.rest.starts_with(',') => out += "{0",
                Some('{') if !self.rest.starts_with(|next: char| next.is_ascii_digit()) => out += r"\{",
                Some('|') if is_whole && !self.lookaheads.is_empty() => {
                    // The leading lookaheads apply to the first alternative only, so they cannot be enforced.
                    self.lookaheads.clear();
                    self.is_exact = false;
                    out.push('|');
                }
                Some(other) => out.push(other),
            }
        }
    }

    /// Translates the group after a `(`. A leading lookahead is moved to `lookaheads`, other lookarounds are dropped,
    /// and a named backreference matches any text.
    fn parenthesis(&mut self, out: &mut String, is_outermost: bool) -> Result<(), PatternError> {
        let eaten = ["?=", "?!", "?<=", "?<!", "?P="].into_iter().find(|kind| self.eat(kind));
        let Some(kind) = eaten else {
            let open = if self.eat("?>") { "(?:" } else { "(" };
            out.extend([open, &self.group(false)?, ")"]);
            return Ok(());
        };
        let is_leading = is_outermost && matches!(out.as_str(), "" | "^");
        let is_lookahead = matches!(kind, "?=" | "?!");
        // Track the exactness of the body alone.
        let was_exact = self.is_exact;
        self.is_exact = true;
        let body = self.group(false)?;
        let is_enforceable = self.is_exact && is_lookahead && is_leading;
        if is_enforceable && self.lookaheads.len() < LOOKAHEADS_MAX {
            self.lookaheads.push(Lookahead { is_negative: kind == "?!", body });
            *out = "^".into();
            self.is_exact = was_exact;
        } else {
            out.extend(["(?:", if kind == "?P=" { ANY_TEXT } else { "" }, ")"]);
            self.is_exact = false;
        }
        Ok(())
    }

    /// Translates a character class. Rust's syntax for nested classes and set operations is escaped, since JavaScript
    /// and Python read it as literal characters.
    fn class(&mut self) -> Result<String, PatternError> {
        // In JavaScript, `[^]` matches any character.
        if self.eat("^]") {
            return Ok(r"[\s\S]".into());
        }
        let mut out = String::from(if self.eat("^") { "[^" } else { "[" });
        let is_set = |text: &str| {
            text.strip_prefix('\\').is_some_and(|name| name.starts_with(['d', 'D', 'w', 'W', 's', 'S', 'p', 'P']))
        };
        // Whether the previous item is a single character that a `-` could make the start of a range.
        let mut starts_range = false;
        loop {
            let is_set_now = is_set(self.rest);
            let is_range =
                starts_range && self.rest.strip_prefix('-').is_some_and(|end| !end.starts_with(']') && !is_set(end));
            let ends_range = out.ends_with('-') && !out.ends_with(r"\-");
            match self.next().ok_or(PatternError::UnclosedClass)? {
                ']' => return Ok(out + "]"),
                '-' if is_range => out.push('-'),
                '\\' => out += &self.escape(true)?,
                special @ ('[' | '&' | '~' | '-') => out.extend(['\\', special]),
                other => out.push(other),
            }
            starts_range = !(is_set_now || is_range || ends_range);
        }
    }

    fn escape(&mut self, in_class: bool) -> Result<String, PatternError> {
        let character = self.next().ok_or(PatternError::TrailingBackslash)?;
        Ok(match character {
            'b' if in_class => r"\x08".into(),
            // A word boundary is dropped.
            'b' | 'B' => {
                self.is_exact = false;
                "(?:)".into()
            }
            // A backreference, `\1` or `\k<name>`, is widened to any text.
            '1'..='9' | 'k' if !in_class => {
                if character == 'k' {
                    self.rest = self.rest.split_once('>').map_or(self.rest, |(_, rest)| rest);
                }
                self.is_exact = false;
                format!("(?:{ANY_TEXT})")
            }
            '0' => r"\x00".into(),
            'Z' => "$".into(),
            'p' | 'P' | 'u' | 'x' if self.rest.starts_with('{') => {
                let (name, rest) = self.rest.split_once('}').ok_or(PatternError::UnclosedBrace)?;
                self.rest = rest;
                format!("\\{character}{name}}}")
            }
            'u' => {
                // A surrogate pair is one character. A lone surrogate is refused as a Unicode error.
                // `rest` then begins with `XXXX\uXXXX`: 10 bytes, with the second code unit at offset 6.
                let unit = |at: usize| u16::from_str_radix(self.rest.get(at..at + 4)?, 16).ok();
                let pair = unit(0).zip(unit(6)).filter(|(high, _)| (0xd800..0xdc00).contains(high));
                match pair.and_then(|pair| char::decode_utf16(<[u16; 2]>::from(pair)).next()?.ok()) {
                    Some(whole) => {
                        self.rest = &self.rest[10..];
                        whole.into()
                    }
                    None => r"\u".into(),
                }
            }
            _ if character.is_ascii_alphanumeric() => format!("\\{character}"),
            _ => literal(character),
        })
    }
}

fn literal(character: char) -> String {
    // Do not escape `<` and `>`: in Rust's syntax, `\<` and `\>` are word boundaries.
    let needs_escape = character.is_ascii_punctuation() && !matches!(character, '<' | '>');
    if needs_escape { format!("\\{character}") } else { character.into() }
}

/// A pattern for all strings except `words`.
pub(super) fn other_words(words: &[&str]) -> Option<String> {
    if words.iter().map(|word| word.len().pow(2)).sum::<usize>() > COMPLEMENT_BYTES_MAX {
        return None;
    }
    // For each prefix of a word, the characters that follow it in some word.
    let mut continuations = BTreeMap::<&str, BTreeSet<char>>::new();
    for word in words {
        continuations.entry(word).or_default();
        for (at, next) in word.char_indices() {
            continuations.entry(&word[..at]).or_default().insert(next);
        }
    }
    // Matches the strings that diverge from all words right after `prefix`, and `prefix` itself unless it is a word.
    let leaving = |(prefix, next): (&str, BTreeSet<char>)| {
        let next: String = next.into_iter().map(literal).collect();
        let other = if next.is_empty() { r"[\s\S]".into() } else { format!("[^{next}]") };
        let optional = if words.contains(&prefix) { "" } else { "?" };
        format!("{}(?:{other}{ANY_TEXT}){optional}", prefix.chars().map(literal).collect::<String>())
    };
    Some(format!("^(?:{})$", continuations.into_iter().map(leaving).collect::<Vec<_>>().join("|")))
}

/// Builds a pattern for the strings that do not match `pattern`, by state elimination on its automaton. Non-ASCII
/// characters fall into just two classes, white space and the rest. Returns `None` if `pattern` may need finer classes,
/// or if the result is too large.
pub(super) fn complement(pattern: &str) -> Option<String> {
    if !pattern.is_ascii() || [r"\p", r"\P", r"\u", r"\U", r"\x", "(?i"].iter().any(|part| pattern.contains(part)) {
        return None;
    }
    let mut automaton = automaton(pattern)?;
    // A sample character of each non-ASCII class, and the pattern of that class.
    let beyond_ascii = [('\u{a0}', r"[\s&&[^\x00-\x7f]]"), ('é', r"[^\s\x00-\x7f]")];
    let mut states = vec![automaton.initial_state()];
    // Patterns by source and target state.
    let mut edges = BTreeMap::<(usize, usize), String>::new();
    edges.insert((START, 0), String::new());
    // Visit the states in the order of their discovery. `states` grows as their transitions are followed.
    for from in 0..=STATES_MAX {
        let Some(&state) = states.get(from) else { break };
        let mut target = |character: char| {
            let next = automaton.transition_bytes(state, character.encode_utf8(&mut [0; 4]).as_bytes());
            states.iter().position(|known| *known == next).unwrap_or_else(|| {
                states.push(next);
                states.len() - 1
            })
        };
        let ascii: Vec<_> = (0..128u8).map(|byte| (byte, target(byte.into()))).collect();
        let mut classes = BTreeMap::<usize, String>::new();
        for run in ascii.chunk_by(|(_, to), (_, next_to)| to == next_to) {
            let (first, to) = run[0];
            let (last, _) = run[run.len() - 1];
            *classes.entry(to).or_default() += &format!(r"\x{first:02x}-\x{last:02x}");
        }
        for (example, class) in beyond_ascii {
            *classes.entry(target(example)).or_default() += class;
        }
        if states.len() > STATES_MAX || automaton.alpha().has_error() {
            return None;
        }
        edges.extend(classes.into_iter().map(|(to, class)| ((from, to), format!("[{class}]"))));
        // The complement accepts wherever the automaton does not.
        if state.is_dead() || !automaton.is_accepting(state) {
            edges.insert((from, END), String::new());
        }
    }
    eliminate_states(edges, states.len())
}

/// Removes the states `0..count` one by one, and returns the pattern of all paths from [`START`] to [`END`]. `None` if
/// there is no path, or if a pattern grows too large.
fn eliminate_states(mut edges: BTreeMap<(usize, usize), String>, count: usize) -> Option<String> {
    for state in (0..count).rev() {
        let repeated = edges.remove(&(state, state)).map(|cycle| format!("(?:{cycle})*")).unwrap_or_default();
        let (touching, others) = edges.into_iter().partition(|((from, to), _)| *from == state || *to == state);
        edges = others;
        let (outgoing, incoming): (Vec<_>, Vec<_>) =
            BTreeMap::into_iter(touching).partition(|((from, _), _)| *from == state);
        for ((from, _), before) in &incoming {
            for ((_, to), after) in &outgoing {
                let through = format!("{before}{repeated}{after}");
                let edge = edges.entry((*from, *to)).and_modify(|edge| *edge = format!("(?:{edge}|{through})"));
                if edge.or_insert(through).len() > COMPLEMENT_BYTES_MAX {
                    return None;
                }
            }
        }
    }
    Some(format!("^(?:{})$", edges.get(&(START, END))?))
}
