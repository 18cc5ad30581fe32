//! Converts the Lark grammar of a custom tool to a regular expression. Pure.
//!
//! The tool's input is a string within a call, and a schema can restrict that only by a pattern. Each name is replaced
//! by its definition, so a recursive grammar is refused.

use std::collections::HashMap;

use crate::http::fields::shorten;

const PATTERN_BYTES_MAX: usize = 64 << 10;
/// Maximum depth of definitions that refer to others.
const DEPTH_MAX: usize = 64;
/// The name of the definition that collects the `%ignore` statements.
const IGNORED: &str = "%ignore";
/// The terminals that `%import common` offers.
const COMMON: [(&str, &str); 25] = [
    ("CNAME", "[A-Za-z_][A-Za-z0-9_]*"),
    ("CPP_COMMENT", r"//[^\n]*"),
    ("CR", r"\r"),
    ("C_COMMENT", r"/\*(?:[^*]|\*+[^*/])*\*+/"),
    ("DECIMAL", r"[0-9]+\.[0-9]*|\.[0-9]+"),
    ("DIGIT", "[0-9]"),
    ("ESCAPED_STRING", r#""(?:[^"\\\n]|\\.)*""#),
    ("FLOAT", r"(?:[0-9]+\.[0-9]*|\.[0-9]+)(?:[eE][-+]?[0-9]+)?|[0-9]+[eE][-+]?[0-9]+"),
    ("HEXDIGIT", "[0-9A-Fa-f]"),
    ("INT", "[0-9]+"),
    ("LCASE_LETTER", "[a-z]"),
    ("LETTER", "[A-Za-z]"),
    ("LF", r"\n"),
    ("NEWLINE", r"(?:\r?\n)+"),
    ("NUMBER", r"(?:[0-9]+\.?[0-9]*|\.[0-9]+)(?:[eE][-+]?[0-9]+)?"),
    ("SH_COMMENT", r"#[^\n]*"),
    ("SIGNED_FLOAT", r"[-+]?(?:(?:[0-9]+\.[0-9]*|\.[0-9]+)(?:[eE][-+]?[0-9]+)?|[0-9]+[eE][-+]?[0-9]+)"),
    ("SIGNED_INT", "[-+]?[0-9]+"),
    ("SIGNED_NUMBER", r"[-+]?(?:[0-9]+\.?[0-9]*|\.[0-9]+)(?:[eE][-+]?[0-9]+)?"),
    ("SQL_COMMENT", r"--[^\n]*"),
    ("UCASE_LETTER", "[A-Z]"),
    ("WORD", "[A-Za-z]+"),
    ("WS", r"[ \t\f\r\n]+"),
    ("WS_INLINE", r"[ \t]+"),
    ("_EXP", "[eE][-+]?[0-9]+"),
];

/// The reason that a grammar has no regular expression.
#[derive(Debug, PartialEq, thiserror::Error)]
pub(super) enum LarkError {
    #[error("line {line} is invalid or unsupported at `{text}`")]
    Syntax { line: usize, text: String },
    #[error("`{0}` is not defined")]
    Undefined(String),
    #[error("the brackets of `{0}` do not match")]
    Brackets(String),
    #[error("`{0}` is recursive; use `*` or `+` instead, or check the input in the tool")]
    Recursive(String),
    #[error("it expands to more than {PATTERN_BYTES_MAX} bytes or {DEPTH_MAX} levels")]
    TooLarge,
}

/// An element of a definition. The strings are parts of a regular expression.
#[derive(Debug, PartialEq)]
enum Piece<'a> {
    Open,
    Close,
    Or,
    Repetition(String),
    Literal(String),
    Name(&'a str),
}

type Definitions<'a> = HashMap<&'a str, Vec<Piece<'a>>>;

/// The regular expression, without anchors, for the texts that `grammar` describes.
pub(super) fn to_regex(grammar: &str) -> Result<String, LarkError> {
    // Parsed pieces take many times the memory of their text.
    if grammar.len() > PATTERN_BYTES_MAX {
        return Err(LarkError::TooLarge);
    }
    let definitions = parse(grammar)?;
    let mut writer = Writer { definitions: &definitions, open: Vec::new(), regex: String::new() };
    writer.name("start", definitions.contains_key(IGNORED))?;
    if definitions.contains_key(IGNORED) {
        writer.ignored()?;
    }
    Ok(writer.regex)
}

fn parse(grammar: &str) -> Result<Definitions<'_>, LarkError> {
    let mut definitions = Definitions::new();
    let mut current = None;
    for (index, line) in grammar.lines().map(str::trim).enumerate() {
        let invalid = |rest: &str| LarkError::Syntax { line: index + 1, text: shorten(rest) };
        if is_blank(line) {
            continue;
        }
        if let Some(imported) = line.strip_prefix("%import") {
            import(imported, &mut definitions).ok_or_else(|| invalid(line))?;
            current = None;
            continue;
        }
        let mut rest = line;
        if let Some(body) = line.strip_prefix(IGNORED) {
            definitions.entry(IGNORED).and_modify(|pieces| pieces.push(Piece::Or));
            current = Some(IGNORED);
            rest = body;
        } else if let Some((name, body)) = head(line) {
            if definitions.contains_key(name) {
                return Err(invalid(line));
            }
            current = Some(name);
            rest = body;
        }
        let pieces = definitions.entry(current.ok_or_else(|| invalid(line))?).or_default();
        while !is_blank(rest) {
            let text = rest.trim_start();
            rest = read_piece(text, pieces).ok_or_else(|| invalid(text))?;
        }
    }
    Ok(definitions)
}

/// Whether the rest of a line is empty or a comment.
fn is_blank(text: &str) -> bool {
    let text = text.trim_start();
    text.is_empty() || text.starts_with("//") || text.starts_with('#')
}

/// The name that `text` begins with, which may be empty, and the text after it.
fn split_name(text: &str) -> (&str, &str) {
    text.split_at(text.find(|next: char| !next.is_ascii_alphanumeric() && next != '_').unwrap_or(text.len()))
}

/// The name that a line defines, and its body. Modifiers and priorities do not change which texts match.
fn head(line: &str) -> Option<(&str, &str)> {
    let (name, rest) = split_name(line.trim_start_matches(['?', '!']));
    let rest = rest.trim_start_matches(|next: char| next.is_ascii_digit() || ".- \t".contains(next));
    rest.strip_prefix(':').filter(|_| !name.is_empty()).map(|body| (name, body))
}

/// Reads `common.A`, `common.A -> B` or `common (A, B)`.
fn import<'a>(text: &'a str, definitions: &mut Definitions<'a>) -> Option<()> {
    let text = text.trim_start().strip_prefix("common")?;
    let list = text.split(['/', '#']).next()?.trim_matches(['.', '(', ')', ' ', '\t']);
    for entry in list.split(',') {
        let (name, alias) = entry.split_once("->").unwrap_or((entry, entry));
        let (_, regex) = COMMON.iter().find(|(known, _)| *known == name.trim())?;
        definitions.insert(alias.trim(), vec![Piece::Literal(group(regex))]);
    }
    Some(())
}

fn group(regex: &str) -> String {
    format!("(?:{regex})")
}

/// Adds the element that `text` begins with to `pieces`, and returns the text after it.
fn read_piece<'a>(text: &'a str, pieces: &mut Vec<Piece<'a>>) -> Option<&'a str> {
    // An alias only names a node of the parse tree.
    if let Some(alias) = text.strip_prefix("->") {
        return Some(split_name(alias.trim_start()).1);
    }
    let (first, rest) = text.split_at_checked(1)?;
    let (piece, rest) = match first {
        "(" | "[" => (Piece::Open, rest),
        ")" => (Piece::Close, rest),
        "]" => {
            pieces.push(Piece::Close);
            (Piece::Repetition("?".into()), rest)
        }
        "|" => (Piece::Or, rest),
        "*" | "+" | "?" => (Piece::Repetition(first.into()), rest),
        "~" | "{" => counts(text)?,
        "\"" => string(text)?,
        "/" => {
            let (regex, rest) = delimited(rest, '/')?;
            let (flags, rest) = rest.split_at(rest.find(|next: char| !"imsu".contains(next)).unwrap_or(rest.len()));
            (Piece::Literal(format!("(?{flags}:{regex})")), rest)
        }
        _ => match split_name(text) {
            ("", _) => return None,
            (name, rest) => (Piece::Name(name), rest),
        },
    };
    pieces.push(piece);
    Some(rest)
}

/// Reads `~2`, `~2..5`, `{2}` or `{2,5}`.
fn counts(text: &str) -> Option<(Piece<'_>, &str)> {
    let (counts, rest) = match text.strip_prefix('~') {
        Some(rest) => rest.split_at(rest.find(|next: char| !"0123456789. ".contains(next)).unwrap_or(rest.len())),
        None => text.strip_prefix('{')?.split_once('}')?,
    };
    let counts = counts.replace(' ', "").replace("..", ",");
    let is_valid = !counts.is_empty() && counts.chars().all(|next| next.is_ascii_digit() || next == ',');
    let least = if counts.starts_with(',') { "0" } else { "" };
    is_valid.then(|| (Piece::Repetition(format!("{{{least}{counts}}}")), rest))
}

/// Reads `"a"`, `"a"i` or `"a".."z"`.
fn string(text: &str) -> Option<(Piece<'_>, &str)> {
    let (first, rest) = quoted(text)?;
    if let Some(rest) = rest.trim_start().strip_prefix("..") {
        let (last, rest) = quoted(rest.trim_start())?;
        return Some((Piece::Literal(format!("[{first}-{last}]")), rest));
    }
    Some(match split_name(rest) {
        ("i", rest) => (Piece::Literal(format!("(?i:{first})")), rest),
        _ => (Piece::Literal(first), rest),
    })
}

/// The regular expression for the string that `text` begins with, and the text after it.
fn quoted(text: &str) -> Option<(String, &str)> {
    let (written, rest) = delimited(text.strip_prefix('"')?, '"')?;
    let mut regex = String::new();
    let mut characters = written.chars();
    while let Some(mut character) = characters.next() {
        if character == '\\' {
            character = characters.next()?;
            // These escapes mean the same in a regular expression. Before any other character, Lark keeps the backslash.
            if "nrtfxuU".contains(character) {
                regex.extend(['\\', character]);
                continue;
            } else if !"\"\\/".contains(character) {
                regex.push_str(r"\\");
            }
        }
        if r"\.+*?()|[]{}^$".contains(character) {
            regex.push('\\');
        }
        regex.push(character);
    }
    Some((regex, rest))
}

/// Splits `text` at the first `end` that no backslash escapes.
fn delimited(text: &str, end: char) -> Option<(&str, &str)> {
    let mut is_escaped = false;
    for (at, character) in text.char_indices() {
        if character == end && !is_escaped {
            return Some((&text[..at], &text[at + 1..]));
        }
        is_escaped = character == '\\' && !is_escaped;
    }
    None
}

/// Expands definitions into one regular expression.
struct Writer<'a> {
    definitions: &'a Definitions<'a>,
    /// The names that are being expanded.
    open: Vec<&'a str>,
    regex: String,
}

impl<'a> Writer<'a> {
    /// Writes a definition as a group. If it `may_skip`, ignored text may precede each of its terminals.
    fn name(&mut self, name: &'a str, may_skip: bool) -> Result<(), LarkError> {
        let definitions = self.definitions;
        let pieces = definitions.get(name).ok_or_else(|| LarkError::Undefined(shorten(name)))?;
        if self.open.contains(&name) {
            return Err(LarkError::Recursive(shorten(name)));
        }
        if self.open.len() == DEPTH_MAX {
            return Err(LarkError::TooLarge);
        }
        if !are_balanced(pieces) {
            return Err(LarkError::Brackets(shorten(name)));
        }
        self.open.push(name);
        self.regex.push_str("(?:");
        for piece in pieces {
            let is_terminal = match piece {
                Piece::Name(name) => name.trim_start_matches('_').starts_with(|first: char| first.is_uppercase()),
                other => matches!(other, Piece::Literal(_)),
            };
            if may_skip && is_terminal {
                self.regex.push_str("(?:");
                self.ignored()?;
                self.piece(piece, false)?;
                self.regex.push(')');
            } else {
                self.piece(piece, may_skip)?;
            }
            if self.regex.len() > PATTERN_BYTES_MAX {
                return Err(LarkError::TooLarge);
            }
        }
        self.regex.push(')');
        self.open.pop();
        Ok(())
    }

    fn piece(&mut self, piece: &Piece<'a>, may_skip: bool) -> Result<(), LarkError> {
        match piece {
            Piece::Open => self.regex.push_str("(?:"),
            Piece::Close => self.regex.push(')'),
            Piece::Or => self.regex.push('|'),
            Piece::Repetition(counts) => self.regex.push_str(counts),
            // An unescaped parenthesis begins a literal that is a group already.
            Piece::Literal(regex) if regex.starts_with('(') => self.regex.push_str(regex),
            Piece::Literal(regex) => self.regex.push_str(&group(regex)),
            Piece::Name(name) => return self.name(name, may_skip),
        }
        Ok(())
    }

    fn ignored(&mut self) -> Result<(), LarkError> {
        self.name(IGNORED, false)?;
        self.regex.push('*');
        Ok(())
    }
}

fn are_balanced(pieces: &[Piece<'_>]) -> bool {
    let depth = pieces.iter().try_fold(0_usize, |depth, piece| match piece {
        Piece::Open => Some(depth + 1),
        Piece::Close => depth.checked_sub(1),
        _ => Some(depth),
    });
    depth == Some(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_grammar_without_recursion_becomes_a_regular_expression() {
        for (grammar, expected) in [
            (r#"start: "a.\n"+ "b"i ["0".."9"]"#, r"(?:(?:a\.\n)+(?i:b)(?:(?:[0-9]))?)"),
            (r"start: /a\/b/s ~ 2..3 // note", r"(?:(?s:a\/b){2,3})"),
            ("?start: line -> x\n  | \":\"\n\nline.2: LF?\n%import common.LF", r"(?:(?:(?:(?:\n))?)|(?::))"),
            ("%import common (INT, LF -> END)\nstart: INT END", r"(?:(?:(?:[0-9]+))(?:(?:\n)))"),
            ("start: \"a\"+\n%ignore \" \"", "(?:(?:(?:(?: ))*(?:a))+)(?:(?: ))*"),
        ] {
            assert_eq!(to_regex(grammar).as_deref(), Ok(expected), "{grammar}");
        }
    }

    #[test]
    fn any_other_grammar_is_refused_with_the_cause() {
        let doubling: Vec<_> = (0..40).map(|level| format!("r{level}: r{0} r{0}", level + 1)).collect();
        let doubling = format!("start: r0\n{}\nr40:", doubling.join("\n"));
        for (grammar, expected) in [
            ("start: \"(\" start \")\" |", LarkError::Recursive("start".into())),
            ("start: word", LarkError::Undefined("word".into())),
            ("start: \"a\") (\"b\"", LarkError::Brackets("start".into())),
            ("\nstart: \"a\" é", LarkError::Syntax { line: 2, text: "é".into() }),
            (doubling.as_str(), LarkError::TooLarge),
        ] {
            assert_eq!(to_regex(grammar), Err(expected), "{grammar}");
        }
    }
}
