//! Parses GBNF, the grammar format of llama.cpp.
//!
//! It also accepts what grammars written for other engines use: underscores in names, a `|` at the start of a line, and
//! a backslash before any punctuation.

use std::collections::HashMap;
use std::ops::RangeInclusive;

use crate::text::grammar::GrammarError;

/// Groups are nested at most this deep, as in llama.cpp.
const DEPTH_MAX: usize = 256;
/// The most repetition operators after one item, as in `a+?`. Each one nests the item a level deeper.
const OPERATORS_MAX: usize = 16;
/// The largest count in `{m,n}`.
const REPEATS_MAX: u32 = 1_000_000;

#[derive(Debug, Clone)]
pub(super) enum Expr<'a> {
    Text(String),
    /// One character in these ranges, or outside them.
    Class {
        ranges: Vec<RangeInclusive<char>>,
        is_negated: bool,
    },
    /// One token in these ranges, or outside them.
    Token {
        ranges: Vec<RangeInclusive<u32>>,
        is_negated: bool,
    },
    Rule(&'a str),
    Sequence(Vec<Self>),
    Choice(Vec<Self>),
    Repeat {
        body: Box<Self>,
        min: u32,
        max: Option<u32>,
    },
}

/// The tokens that a grammar may name.
pub(in crate::text::grammar) trait Vocabulary {
    fn size(&self) -> u32;
    fn token(&self, text: &str) -> Option<u32>;
    /// The end-of-text tokens.
    fn ends(&self) -> &[u32];
}

/// Parses a grammar into its rules by name. Fails unless `root` and every referenced rule are defined.
pub(super) fn parse<'a>(
    source: &'a str,
    vocabulary: &dyn Vocabulary,
) -> Result<HashMap<&'a str, Expr<'a>>, GrammarError> {
    let mut parser = Parser { source, rest: source, vocabulary, used: Vec::new() };
    let mut rules = HashMap::new();
    parser.skip_space(true);
    while !parser.rest.is_empty() {
        let name = parser.name().ok_or_else(|| parser.unexpected("the name of a rule"))?;
        parser.skip_space(false);
        parser.expect("::=")?;
        parser.skip_space(true);
        // The last definition counts, as in llama.cpp.
        rules.insert(name, parser.choice(0)?);
        if !parser.rest.is_empty() && !parser.rest.starts_with(['\r', '\n']) {
            return Err(parser.unexpected("the end of the line"));
        }
        parser.skip_space(true);
    }
    if let Some((name, place)) = parser.used.iter().find(|(name, _)| !rules.contains_key(name)) {
        return Err(parser.error_at(place, &format!("the rule `{name}` is not defined")));
    }
    if !rules.contains_key("root") {
        return Err(GrammarError("a GBNF grammar needs a rule named `root`".into()));
    }
    Ok(rules)
}

fn is_name_character(character: char) -> bool {
    character.is_ascii_alphanumeric() || matches!(character, '-' | '_')
}

struct Parser<'a, 'v> {
    source: &'a str,
    rest: &'a str,
    vocabulary: &'v dyn Vocabulary,
    /// The name of each referenced rule, with the rest of the source from that reference on, to locate errors.
    used: Vec<(&'a str, &'a str)>,
}

impl<'a> Parser<'a, '_> {
    /// Builds an error with its line and column. `place` is the rest of the source, starting at the error.
    fn error_at(&self, place: &str, problem: &str) -> GrammarError {
        let before = &self.source[..self.source.len() - place.len()];
        let line = before.matches('\n').count() + 1;
        let column = before.chars().rev().take_while(|character| *character != '\n').count() + 1;
        GrammarError(format!("GBNF line {line}, column {column}: {problem}"))
    }

    fn unexpected(&self, expected: &str) -> GrammarError {
        let found = match self.rest.chars().next() {
            None => "the end of the grammar".into(),
            Some('\r' | '\n') => "the end of the line".into(),
            Some(character) => format!("`{character}`"),
        };
        self.error_at(self.rest, &format!("expected {expected}, found {found}"))
    }

    fn eat(&mut self, prefix: &str) -> bool {
        let Some(rest) = self.rest.strip_prefix(prefix) else { return false };
        self.rest = rest;
        true
    }

    fn expect(&mut self, prefix: &str) -> Result<(), GrammarError> {
        if self.eat(prefix) { Ok(()) } else { Err(self.unexpected(&format!("`{prefix}`"))) }
    }

    fn take_while(&mut self, belongs: impl Fn(char) -> bool) -> &'a str {
        let end = self.rest.find(|next| !belongs(next)).unwrap_or(self.rest.len());
        let (taken, rest) = self.rest.split_at(end);
        self.rest = rest;
        taken
    }

    /// Skips spaces and comments.
    fn skip_space(&mut self, across_lines: bool) {
        loop {
            self.take_while(|next| matches!(next, ' ' | '\t') || (across_lines && matches!(next, '\r' | '\n')));
            if !self.eat("#") {
                return;
            }
            self.take_while(|next| !matches!(next, '\r' | '\n'));
        }
    }

    fn name(&mut self) -> Option<&'a str> {
        Some(self.take_while(is_name_character)).filter(|name| !name.is_empty())
    }

    fn number(&mut self, max: u32, what: &str) -> Result<u32, GrammarError> {
        let place = self.rest;
        let digits = self.take_while(|next| next.is_ascii_digit());
        if digits.is_empty() {
            return Err(self.unexpected(what));
        }
        let number = digits.parse().ok().filter(|number| *number <= max);
        number.ok_or_else(|| self.error_at(place, &format!("{what} must be at most {max}")))
    }

    /// Parses alternatives. Outside groups, where `depth` is 0, a line break ends them unless it is next to a `|`.
    fn choice(&mut self, depth: usize) -> Result<Expr<'a>, GrammarError> {
        let mut alternatives = Vec::new();
        loop {
            let mut items = Vec::new();
            while let Some(item) = self.item(depth)? {
                items.push(self.repeated(item, depth > 0)?);
            }
            alternatives.push(Expr::Sequence(items));
            // Look for a `|` on later lines too. If there is none, the line break is left for the caller.
            let end = self.rest;
            self.skip_space(true);
            if !self.eat("|") {
                self.rest = end;
                return Ok(Expr::Choice(alternatives));
            }
            self.skip_space(true);
        }
    }

    fn item(&mut self, depth: usize) -> Result<Option<Expr<'a>>, GrammarError> {
        let place = self.rest;
        Ok(Some(if self.eat("\"") {
            let mut text = String::new();
            while !self.eat("\"") {
                let at = self.rest;
                let character = char::from_u32(self.code_point(place, "string")?);
                text.push(character.ok_or_else(|| self.error_at(at, "this escape is not a Unicode character"))?);
            }
            Expr::Text(text)
        } else if self.eat("[") {
            self.class(place)?
        } else if self.eat(".") {
            let any_character = char::MIN..=char::MAX;
            Expr::Class { ranges: vec![any_character], is_negated: false }
        } else if self.eat("(") {
            if depth == DEPTH_MAX {
                return Err(self.error_at(place, &format!("groups are nested more than {DEPTH_MAX} deep")));
            }
            self.skip_space(true);
            let group = self.choice(depth + 1)?;
            if !self.eat(")") {
                return Err(self.error_at(place, "this group is not closed"));
            }
            group
        } else if self.rest.starts_with(['<', '!']) {
            self.token()?
        } else if let Some(name) = self.name() {
            self.used.push((name, place));
            Expr::Rule(name)
        } else {
            return Ok(None);
        }))
    }

    /// `item` with the repetitions that follow it.
    fn repeated(&mut self, mut item: Expr<'a>, is_nested: bool) -> Result<Expr<'a>, GrammarError> {
        let mut operators = 0;
        loop {
            self.skip_space(is_nested);
            let place = self.rest;
            let (min, max) = match ["*", "+", "?", "{"].into_iter().find(|operator| self.eat(operator)) {
                None => return Ok(item),
                Some("*") => (0, None),
                Some("+") => (1, None),
                Some("?") => (0, Some(1)),
                Some(_) => self.counts(is_nested)?,
            };
            if max.is_some_and(|max| max < min) {
                return Err(self.error_at(place, "the maximum of this repetition is below its minimum"));
            }
            operators += 1;
            if operators > OPERATORS_MAX {
                return Err(
                    self.error_at(place, &format!("an item has more than {OPERATORS_MAX} repetition operators"))
                );
            }
            item = Expr::Repeat { body: Box::new(item), min, max };
        }
    }

    /// Parses the rest of `{m}`, `{m,}` or `{m,n}` after the `{`, into a minimum and an optional maximum.
    fn counts(&mut self, is_nested: bool) -> Result<(u32, Option<u32>), GrammarError> {
        let count = |this: &mut Self| {
            this.skip_space(is_nested);
            let count = this.number(REPEATS_MAX, "a count");
            this.skip_space(is_nested);
            count
        };
        let min = count(self)?;
        let mut max = Some(min);
        if self.eat(",") {
            self.skip_space(is_nested);
            max = if self.rest.starts_with('}') { None } else { Some(count(self)?) };
        }
        self.expect("}").map(|()| (min, max))
    }

    fn class(&mut self, place: &str) -> Result<Expr<'a>, GrammarError> {
        let is_negated = self.eat("^");
        let mut ranges = Vec::new();
        while !self.eat("]") {
            let first = self.code_point(place, "character class")?;
            let is_range = !self.rest.starts_with("-]") && self.eat("-");
            let last = if is_range { self.code_point(place, "character class")? } else { first };
            // Keep the parts of the range below and above the surrogates, which occur in no text. A reversed range
            // matches nothing.
            for (low, high) in [(0, 0xd7ff), (0xe000, u32::from(char::MAX))] {
                let ends = char::from_u32(first.max(low)).zip(char::from_u32(last.min(high)));
                ranges.extend(ends.map(|(first, last)| first..=last).filter(|range| !range.is_empty()));
            }
        }
        if ranges.is_empty() {
            return Err(self.error_at(place, "this character class is empty"));
        }
        Ok(Expr::Class { ranges, is_negated })
    }

    /// The next character of the string or class that begins at `opening`.
    fn code_point(&mut self, opening: &str, what: &str) -> Result<u32, GrammarError> {
        let place = self.rest;
        let mut characters = place.chars();
        let unclosed = || self.error_at(opening, &format!("this {what} is not closed"));
        let code = match characters.next().ok_or_else(unclosed)? {
            '\\' => match characters.next().ok_or_else(unclosed)? {
                'n' => '\n'.into(),
                'r' => '\r'.into(),
                't' => '\t'.into(),
                kind @ ('x' | 'u' | 'U') => {
                    let length = match kind {
                        'x' => 2,
                        'u' => 4,
                        _ => 8,
                    };
                    let code = (0..length).try_fold(0, |code, _| Some(code << 4 | characters.next()?.to_digit(16)?));
                    code.ok_or_else(|| self.error_at(place, &format!("`\\{kind}` needs {length} hexadecimal digits")))?
                }
                punctuation if punctuation.is_ascii_punctuation() => punctuation.into(),
                other => return Err(self.error_at(place, &format!("unknown escape `\\{other}`"))),
            },
            plain => plain.into(),
        };
        self.rest = characters.as_str();
        Ok(code)
    }

    /// `<[1,5-9]>` or `<name>`, after an optional `!`.
    fn token(&mut self) -> Result<Expr<'a>, GrammarError> {
        let is_negated = self.eat("!");
        let place = self.rest;
        self.expect("<")?;
        let mut ranges = Vec::new();
        if self.eat("[") {
            let last_id = self.vocabulary.size().saturating_sub(1);
            while ranges.is_empty() || self.eat(",") {
                let first = self.number(last_id, "a token id")?;
                let last = if self.eat("-") { self.number(last_id, "a token id")? } else { first };
                if last < first {
                    return Err(self.error_at(place, "this range of tokens is reversed"));
                }
                ranges.push(first..=last);
            }
            self.expect("]>")?;
        } else {
            self.take_while(|next| next != '>' && next != '\n');
            self.expect(">")?;
            let text = &place[..place.len() - self.rest.len()];
            let token = self.vocabulary.token(text);
            let token = token.ok_or_else(|| self.error_at(place, &format!("`{text}` is not a token of this model")))?;
            ranges.push(token..=token);
        }
        if is_negated {
            // Exclude the end tokens too, since they would end the reply in the middle of the grammar.
            ranges.extend(self.vocabulary.ends().iter().map(|end| *end..=*end));
        }
        Ok(Expr::Token { ranges, is_negated })
    }
}
