//! Rewrites a Jinja2 template into one that means the same in `minijinja`, which has no hooks for tags or subscripts.
//!
//! | Jinja2 | becomes | because |
//! |---|---|---|
//! | `{% generation %}` | `{% with %}` | transformers' tag only marks text for training, in a scope of its own |
//! | `a['items']` | `a._subscript('items')` | a missing key falls back to the dict's method |
//! | `for a in b, c:` | `for a in (b, c)\|_sized` | bare tuples and colons are allowed, and `loop.last` works on strings |
//! | `set a = ns.b.append(c)`, `.pop(0)` | an assignment to `ns.b` | llama.cpp's templates for Kimi keep a queue in a namespace |
//! | `'\U0001F600'` | the character | the escapes of string literals differ |
//!
//! Line numbers are kept. A syntax error is left as it is, for the compiler to report.

use std::collections::BTreeSet;

use super::filters::SIZED;
use super::methods::{SUBSCRIPT, is_word};
use super::values::DICT_METHODS;

const KEYWORDS: [&str; 8] = ["and", "or", "not", "in", "is", "if", "elif", "else"];

pub(super) struct Adapted {
    pub source: String,
    /// The attribute names, the string literals that are a single word, and the fields of format strings.
    pub words: BTreeSet<String>,
}

pub(super) fn adapt(source: &str) -> Adapted {
    let source = source.replace("\r\n", "\n").replace('\r', "\n");
    let mut adapted = Adapted { source: String::with_capacity(source.len()), words: BTreeSet::new() };
    let mut rest = source.as_str();
    while let Some(start) = next_opening(rest) {
        let opening = &rest[start..start + 2];
        let body = start + 2 + usize::from(rest[start + 2..].starts_with(['-', '+']));
        adapted.source.push_str(&rest[..body]);
        rest = &rest[body..];
        let verbatim_length = if opening == "{#" {
            rest.find("#}").unwrap_or(rest.len())
        } else {
            let is_statement = opening == "{%";
            let tag = Tag::read(rest, if is_statement { "%}" } else { "}}" });
            rest = &rest[tag.length..];
            let is_raw = is_statement && tag.text(0) == "raw";
            tag.write(is_statement, &mut adapted);
            if is_raw { raw_length(rest) } else { 0 }
        };
        adapted.source.push_str(&rest[..verbatim_length]);
        rest = &rest[verbatim_length..];
    }
    adapted.source.push_str(rest);
    adapted
}

/// The offset of the first `{{`, `{%` or `{#` in `text`.
fn next_opening(text: &str) -> Option<usize> {
    text.match_indices('{').map(|(at, _)| at).find(|at| text[at + 1..].starts_with(['{', '%', '#']))
}

/// The length of `text` up to its `{% endraw %}`.
fn raw_length(text: &str) -> usize {
    let ends = |at: &usize| text[at + 2..].trim_start_matches(['-', '+']).trim_start().starts_with("endraw");
    text.match_indices("{%").map(|(at, _)| at).find(ends).unwrap_or(text.len())
}

struct Token<'a> {
    /// The white space before it.
    space: &'a str,
    text: &'a str,
    /// For an opening bracket, the index of the matching closing one. For any other token, its own index.
    closed_at: usize,
}

/// The tokens between the delimiters of one tag.
struct Tag<'a> {
    tokens: Vec<Token<'a>>,
    /// The number of source bytes that the tokens cover.
    length: usize,
}

impl<'a> Tag<'a> {
    fn read(source: &'a str, closing: &str) -> Self {
        let mut tokens = Vec::<Token>::new();
        let mut open = Vec::<usize>::new();
        let mut length = 0;
        loop {
            let rest = source[length..].trim_start();
            let is_closed = open.is_empty() && rest.strip_prefix(['-', '+']).unwrap_or(rest).starts_with(closing);
            if is_closed || rest.is_empty() {
                return Self { tokens, length };
            }
            let space = &source[length..source.len() - rest.len()];
            let text = &rest[..token_length(rest)];
            let index = tokens.len();
            if matches!(text, "(" | "[" | "{") {
                open.push(index);
            } else if let Some(opening) = open.pop_if(|_| matches!(text, ")" | "]" | "}")) {
                tokens[opening].closed_at = index;
            }
            tokens.push(Token { space, text, closed_at: index });
            length += space.len() + text.len();
        }
    }

    /// The text of the token at `index`, or the empty string if the index is out of range.
    fn text(&self, index: usize) -> &'a str {
        self.tokens.get(index).map_or("", |token| token.text)
    }

    /// The text of the token before `index`, or the empty string at the start.
    fn text_before(&self, index: usize) -> &'a str {
        index.checked_sub(1).map_or("", |previous| self.text(previous))
    }

    /// The index after the token at `index`, or after its closing bracket.
    fn skip(&self, index: usize) -> usize {
        self.tokens.get(index).map_or(index, |token| token.closed_at + 1)
    }

    /// Appends the rewritten tokens to `adapted`, and records their words.
    fn write(&self, is_statement: bool, adapted: &mut Adapted) {
        let mut texts: Vec<_> = self.tokens.iter().map(|token| python_literal(token.text)).collect();
        for (index, token) in self.tokens.iter().enumerate() {
            let before = self.text_before(index);
            self.collect_words(index, &mut adapted.words);
            let follows_operand = before.ends_with(|c| is_word(c) || "'\")]}.|".contains(c));
            // A statement's expression begins after the statement's name.
            let is_first = index == usize::from(is_statement);
            let may_begin_operand = is_first || !follows_operand || KEYWORDS.contains(&before);
            if !may_begin_operand
                && token.text == "["
                && token.closed_at == index + 2
                && is_method_name(self.text(index + 1))
            {
                texts[index] = format!(".{SUBSCRIPT}(");
                texts[index + 2].replace_range(..1, ")");
            }
        }
        if is_statement {
            self.adapt_statement(&mut texts);
        }
        adapted.source.extend(self.tokens.iter().zip(&texts).flat_map(|(token, text)| [token.space, text]));
    }

    /// Adds what the token at `index` contributes to [`Adapted::words`].
    fn collect_words(&self, index: usize, words: &mut BTreeSet<String>) {
        let text = self.text(index);
        let unquoted = if is_string(text) { text.trim_matches(['\'', '"']) } else { text };
        let is_attribute = self.text_before(index) == ".";
        let may_be_format_string = is_string(text) && matches!(self.text(index + 1), "." | "|" | "%");
        if (is_string(text) || is_attribute) && unquoted.chars().all(is_word) {
            words.insert(unquoted.to_owned());
        } else if may_be_format_string {
            let after_delimiters = unquoted.split(['{', '(', '[', '.']).skip(1);
            let fields = after_delimiters.filter_map(|field| field.split(|c| !is_word(c)).next());
            words.extend(fields.map(str::to_owned));
        }
    }

    fn adapt_statement(&self, texts: &mut [String]) {
        let mut length = self.tokens.len();
        if self.text_before(length) == ":" {
            length -= 1;
            texts[length].clear();
        }
        match self.text(0) {
            "generation" => texts[0] = "with".into(),
            "endgeneration" => texts[0] = "endwith".into(),
            // The tokens are numbered:  set a = ns . b . append ( c )
            //                           0   1 2 3  4 5 6 7      8 9
            "set" if [2, 4, 6, 8].map(|at| self.text(at)) == ["=", ".", ".", "("] && self.skip(8) == length => {
                let list = format!("{}.{}", self.text(3), self.text(5));
                let (start, end) = match (self.text(7), self.text(9), length) {
                    ("append", ..) => (format!("none %}}{{% set {list} = ({list} + ["), "])|list".to_owned()),
                    // With 11 tokens, the `0` is the only argument.
                    ("pop", "0", 11) => (format!("{list}["), format!("] %}}{{% set {list} = {list}[1:]|list")),
                    _ => return,
                };
                texts[3..8].fill(String::new());
                texts[8] = start;
                texts[length - 1] = end;
            }
            "for" => {
                // The indices of the tokens that are not inside brackets.
                let mut outermost =
                    std::iter::successors(Some(1), |at| Some(self.skip(*at))).take_while(|at| *at < length);
                let Some(start) = outermost.find(|at| self.text(*at) == "in") else { return };
                let is_end = |at: &usize| matches!(self.text(*at), "if" | "recursive") && self.text(at - 1) != ".";
                let end = outermost.find(is_end).unwrap_or(length);
                texts[start].push_str(" (");
                texts[end - 1].push_str(&format!(")|{SIZED} "));
            }
            _ => {}
        }
    }
}

fn is_method_name(token: &str) -> bool {
    is_string(token) && DICT_METHODS.contains(&token.trim_matches(['\'', '"']))
}

fn is_string(token: &str) -> bool {
    token.starts_with(['\'', '"'])
}

/// The length of the token that `source` begins with.
fn token_length(source: &str) -> usize {
    let mut characters = source.char_indices();
    let Some((_, first)) = characters.next() else { return 0 };
    if is_string(source) {
        while let Some((at, character)) = characters.next() {
            if character == first {
                return at + 1;
            } else if character == '\\' {
                characters.next();
            }
        }
        source.len()
    } else if is_word(first) {
        let is_exponent_sign = |at: usize| first.is_ascii_digit() && source[..at].ends_with(['e', 'E']);
        let continues = |at: usize, c: char| is_word(c) || (matches!(c, '-' | '+') && is_exponent_sign(at));
        characters.find(|&(at, c)| !continues(at, c)).map_or(source.len(), |(at, _)| at)
    } else if source.starts_with("**") || source.starts_with("//") {
        2
    } else {
        first.len_utf8()
    }
}

/// Rewrites a token's Python-specific escape sequences, so that `minijinja` reads the same string.
fn python_literal(token: &str) -> String {
    let mut literal = String::new();
    let mut rest = token;
    while let Some((before, escape)) = rest.split_once('\\') {
        literal.push_str(before);
        let mut after = escape.chars();
        let letter = after.next();
        rest = after.as_str();
        let code = || char::from_u32(u32::from_str_radix(rest.get(..8)?, 16).ok()?);
        match (letter, code()) {
            (Some('U'), Some(character)) => {
                literal.extend(character.encode_utf16(&mut [0; 2]).iter().map(|unit| format!("\\u{unit:04x}")));
                rest = &rest[8..];
            }
            (Some('a'), _) => literal.push('\x07'),
            (Some('v'), _) => literal.push('\x0b'),
            (Some('/'), _) => literal.push_str("\\\\/"),
            (Some('\n'), _) => {}
            _ => literal.extend(['\\'].into_iter().chain(letter)),
        }
    }
    literal + rest
}
