//! Limits a template's syntax, before the parser recurses into it.
//!
//! The parser limits nested blocks and brackets itself, but not chains of `elif` or of operators.

use minijinja::machinery::{Token, tokenize};
use minijinja::syntax::SyntaxConfig;
use minijinja::{Error, ErrorKind};

/// Published templates have up to 37,000 tokens, and few have more than 10,000.
pub const TOKENS_MAX: usize = 1 << 18;
/// Bounds the depth of an expression. Of the items between commas, only the longest counts.
pub const CHAIN_TOKENS_MAX: usize = 2048;
/// The most `elif`s of an `if` and of those around it. Each nests the rest of its chain.
pub const BRANCHES_MAX: usize = 512;

pub fn check(source: &str, syntax: &SyntaxConfig) -> Result<(), Error> {
    // For each open `if`, the number of open branches before it.
    let mut outer_branches = Vec::new();
    let mut branches = 0;
    let mut chain = Chain::default();
    let mut follows_block_start = false;
    // The parser stops where the lexer does, and reports its error.
    let tokens = tokenize(source, false, syntax.clone()).map_while(Result::ok);
    for (index, (token, span)) in tokens.enumerate() {
        match token {
            Token::BlockStart | Token::VariableStart | Token::TemplateData(_) => chain = Chain::default(),
            Token::Ident("if") if follows_block_start => outer_branches.push(branches),
            Token::Ident("elif") if follows_block_start => branches += 1,
            Token::Ident("endif") if follows_block_start => branches = outer_branches.pop().unwrap_or(0),
            _ => chain.add(&token),
        }
        follows_block_start = matches!(token, Token::BlockStart);
        for (count, limit, what) in [
            (index + 1, TOKENS_MAX, "tokens"),
            (chain.tokens, CHAIN_TOKENS_MAX, "tokens in one expression"),
            (branches, BRANCHES_MAX, "`elif` branches in a row"),
        ] {
            if count > limit {
                let cause = format!("it has more than {limit} {what}, the limit (on line {})", span.start_line);
                return Err(Error::new(ErrorKind::SyntaxError, cause));
            }
        }
    }
    Ok(())
}

/// The tokens of a tag that may nest in each other.
#[derive(Default)]
struct Chain {
    tokens: usize,
    open: Vec<Bracket>,
}

/// Values of [`Chain::tokens`].
struct Bracket {
    at_start: usize,
    longest: usize,
}

impl Chain {
    fn add(&mut self, token: &Token) {
        self.tokens += 1;
        match (token, self.open.last_mut()) {
            (Token::ParenOpen | Token::BracketOpen | Token::BraceOpen, _) => {
                self.open.push(Bracket { at_start: self.tokens, longest: 0 });
            }
            (Token::Comma, Some(bracket)) => {
                bracket.longest = bracket.longest.max(self.tokens);
                self.tokens = bracket.at_start;
            }
            (Token::ParenClose | Token::BracketClose | Token::BraceClose, Some(bracket)) => {
                self.tokens = self.tokens.max(bracket.longest);
                self.open.pop();
            }
            _ => {}
        }
    }
}
