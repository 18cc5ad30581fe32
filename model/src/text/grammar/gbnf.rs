//! Translates GBNF into llguidance's Lark, with exactly the same language.
//!
//! GBNF has no lexer, while llguidance's lexer takes the longest match and never backtracks: if `[a-z]+ "s"` became two
//! terminals, nothing would match. The translation avoids that in one of two ways. A regular grammar becomes a single
//! terminal, which is also fast. In any other grammar, every terminal is one character.

mod parse;

use std::collections::HashMap;

use super::GrammarError;
use parse::Expr;
pub(super) use parse::Vocabulary;

/// The most rules, choices and repetitions that a grammar may use. Each takes kilobytes of memory to compile.
const SYMBOLS_MAX: usize = 32_000;

/// Whether a grammar is GBNF, judged by a line of the form `name ::=`. Lark never has such a line.
pub(super) fn is_gbnf(grammar: &str) -> bool {
    // These characters would put the `::=` inside a Lark rule, string, regex or comment.
    let defines = |line: &str| line.split_once("::=").is_some_and(|(name, _)| !name.contains([':', '"', '/', '#']));
    grammar.lines().any(defines)
}

/// Translates a GBNF grammar into Lark. It recurses deeply, so call it on a thread with a large stack.
pub(super) fn to_lark(grammar: &str, vocabulary: &dyn Vocabulary) -> Result<String, GrammarError> {
    let rules = parse::parse(grammar.trim_start_matches('\u{feff}'), vocabulary)?;
    let rules: Rules = rules.into_iter().map(|(name, body)| (name, without_tail_recursion(name, body))).collect();
    let is_regular = is_regular(&Expr::Rule("root"), &rules, &mut HashMap::new());
    let mut writer = Writer { rules: &rules, is_regular, names: HashMap::new(), symbols: 0, lark: String::new() };
    let root = writer.symbol(&Expr::Rule("root"));
    if writer.symbols > SYMBOLS_MAX {
        let count = writer.symbols;
        return Err(GrammarError(format!(
            "it has {count} rules, choices and repetitions, and the limit is {SYMBOLS_MAX}"
        )));
    }
    Ok(format!("start: {root}\n{}", writer.lark))
}

type Rules<'a> = HashMap<&'a str, Expr<'a>>;

/// Turns `a ::= x a | y` into `a ::= x* y`. This makes many grammars regular, and avoids right recursion, which costs
/// an Earley parser one item per level.
fn without_tail_recursion<'a>(name: &str, body: Expr<'a>) -> Expr<'a> {
    match split_tail(name, &body) {
        (Some(step), Some(exit)) => {
            Expr::Sequence(vec![Expr::Repeat { body: Box::new(step), min: 0, max: None }, exit])
        }
        _ => body,
    }
}

/// Returns `(step, exit)` such that `expr` is `step name | exit`. A part that is `None` matches nothing.
fn split_tail<'a>(name: &str, expr: &Expr<'a>) -> (Option<Expr<'a>>, Option<Expr<'a>>) {
    let empty = || Expr::Sequence(Vec::new());
    let choice = |alternatives: Vec<Option<Expr<'a>>>| {
        let alternatives: Vec<_> = alternatives.into_iter().flatten().collect();
        (!alternatives.is_empty()).then_some(Expr::Choice(alternatives))
    };
    match expr {
        Expr::Rule(rule) if *rule == name => (Some(empty()), None),
        Expr::Sequence(items) if !items.is_empty() => {
            // Only the last item can be a tail call. The leading items precede both its step and its exit.
            let (leading, last) = items.split_at(items.len() - 1);
            let after_leading = |last| Expr::Sequence(leading.iter().cloned().chain([last]).collect());
            let (step, exit) = split_tail(name, &last[0]);
            (step.map(after_leading), exit.map(after_leading))
        }
        Expr::Choice(alternatives) => {
            let (steps, exits) = alternatives.iter().map(|one| split_tail(name, one)).unzip();
            (choice(steps), choice(exits))
        }
        Expr::Repeat { body, min: 0, max: Some(1) } => {
            let (step, exit) = split_tail(name, body);
            (step, choice(vec![exit, Some(empty())]))
        }
        _ => (None, Some(expr.clone())),
    }
}

/// Whether `expr` and the rules that it uses are free of recursion and of token references. `known` holds `false` for
/// the rules that are being visited.
fn is_regular<'a>(expr: &Expr<'a>, rules: &Rules<'a>, known: &mut HashMap<&'a str, bool>) -> bool {
    match expr {
        Expr::Text(_) | Expr::Class { .. } => true,
        Expr::Token { .. } => false,
        Expr::Sequence(parts) | Expr::Choice(parts) => parts.iter().all(|part| is_regular(part, rules, known)),
        Expr::Repeat { body, .. } => is_regular(body, rules, known),
        Expr::Rule(name) => known.get(name).copied().unwrap_or_else(|| {
            known.insert(name, false);
            let regular = is_regular(&rules[name], rules, known);
            known.insert(name, regular);
            regular
        }),
    }
}

/// Writes one definition for each group, since Lark's parser limits nesting.
struct Writer<'r, 'a> {
    rules: &'r Rules<'a>,
    is_regular: bool,
    names: HashMap<&'a str, String>,
    symbols: usize,
    lark: String,
}

impl<'a> Writer<'_, 'a> {
    /// Returns an unused symbol name. In a regular grammar it is upper-case, which makes it a terminal in Lark.
    fn new_name(&mut self) -> String {
        self.symbols += 1;
        format!("{}{}", if self.is_regular { 'T' } else { 'r' }, self.symbols)
    }

    fn define(&mut self, body: &str) -> String {
        let name = self.new_name();
        self.lark += &format!("{name}: {body}\n");
        name
    }

    /// `expr` as a sequence of Lark's symbols.
    fn symbol(&mut self, expr: &Expr<'a>) -> String {
        const EMPTY: &str = "\"\"";
        let escaped = |character: char| format!("\\x{{{:x}}}", u32::from(character));
        let negation = |is_negated: &bool| if *is_negated { "^" } else { "" };
        match expr {
            Expr::Text(text) if text.is_empty() => EMPTY.into(),
            Expr::Text(text) if self.is_regular => super::lark_string(text),
            Expr::Text(text) => {
                text.chars().map(|one| super::lark_string(&one.to_string())).collect::<Vec<_>>().join(" ")
            }
            Expr::Class { ranges, is_negated } => {
                let ranges =
                    ranges.iter().map(|range| format!("{}-{}", escaped(*range.start()), escaped(*range.end())));
                format!("/[{}{}]/", negation(is_negated), ranges.collect::<String>())
            }
            Expr::Token { ranges, is_negated } => {
                let ranges: Vec<_> = ranges.iter().map(|range| format!("{}-{}", range.start(), range.end())).collect();
                format!("<[{}{}]>", negation(is_negated), ranges.join(","))
            }
            Expr::Rule(rule) => self.names.get(rule).cloned().unwrap_or_else(|| {
                let name = self.new_name();
                // Register the name first, since the body may refer to this rule.
                self.names.insert(rule, name.clone());
                let body = self.symbol(&self.rules[rule]);
                self.lark += &format!("{name}: {body}\n");
                name
            }),
            Expr::Sequence(items) if items.is_empty() => EMPTY.into(),
            Expr::Sequence(items) => items.iter().map(|item| self.symbol(item)).collect::<Vec<_>>().join(" "),
            Expr::Choice(alternatives) => {
                let mut alternatives: Vec<_> = alternatives.iter().map(|one| self.symbol(one)).collect();
                if alternatives.len() == 1 { alternatives.remove(0) } else { self.define(&alternatives.join(" | ")) }
            }
            Expr::Repeat { max: Some(0), .. } => EMPTY.into(),
            Expr::Repeat { body, min, max } => {
                let body = self.symbol(body);
                let max = max.map(|max| max.to_string()).unwrap_or_default();
                self.define(&format!("({body}){{{min},{max}}}"))
            }
        }
    }
}

#[cfg(test)]
mod tests;
