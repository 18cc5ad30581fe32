//! Parses TOML leniently, and reports errors by line, without serde's terminology.
//!
//! Invariants: valid TOML is never changed, a repair keeps every line number, and an error never quotes a secret.

use std::fmt;
use std::ops::Range;

use coel_placement::size::number::is_blank;
use serde::de::DeserializeOwned;
use toml::de::{DeTable, Error};

use super::spelling;

/// Size limit. A larger file is assumed not to be a configuration file.
pub const BYTES_MAX: usize = 4 << 20;
/// A longer file must be valid as it is, because repairs take quadratic time in the length of a line.
const REPAIRED_BYTES_MAX: usize = 64 << 10;
/// Suffixes of keys whose values are hidden in errors.
const SECRETS: [&str; 5] = ["key", "hf_token", "secret", "password", "invite"];
/// Keys with such a suffix that are a switch or a path.
const NOT_SECRETS: [&str; 2] = ["require_key", "tls_key"];
/// The end of the first and the last line of a private key in PEM format.
pub(super) const PRIVATE_KEY_MARK: &str = "PRIVATE KEY-----";
/// Characters of a line shown on each side of an error.
const CONTEXT_CHARS: usize = 60;
const REPEATED: &str = "this is set twice; remove one";

/// A mistake in a TOML file.
#[derive(Debug, thiserror::Error)]
pub struct BadToml {
    /// The number of the line at fault, from 1.
    line: Option<usize>,
    /// The part of that line that may be shown. Empty for a blank line.
    excerpt: String,
    cause: String,
}

impl fmt::Display for BadToml {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { line, excerpt, cause } = self;
        match line {
            None => f.write_str(cause),
            Some(line) if excerpt.is_empty() => write!(f, "line {line}: {cause}"),
            Some(line) => write!(f, "line {line}: {excerpt}: {cause}"),
        }
    }
}

/// Whether a cause is shown for a line that may hold a secret.
#[derive(Clone, Copy)]
enum OnSecret {
    Show,
    /// The cause may quote the value.
    Hide,
}

/// The text of a file that is valid TOML.
#[derive(Debug)]
pub struct Document(String);

impl Document {
    /// Checks the syntax. Curly quotes, no-break spaces and backslashes that are not valid escapes are repaired.
    pub fn parse(text: &str) -> Result<Self, BadToml> {
        if DeTable::parse(text).is_ok() {
            return Ok(Self(text.to_owned()));
        }
        let repaired = Self(if text.len() <= REPAIRED_BYTES_MAX { repair(text) } else { text.to_owned() });
        let Some(error) = DeTable::parse(&repaired.0).err() else { return Ok(repaired) };
        let on_secret = if is_repeated(error.message()) { OnSecret::Show } else { OnSecret::Hide };
        Err(repaired.locate(error.span(), on_secret, |line| syntax_cause(line, error.message())))
    }

    /// The text after any repairs. The spans of errors passed to [`Self::explain`] must refer to this text.
    pub(super) fn text(&self) -> &str {
        &self.0
    }

    /// Reads the whole document.
    pub fn read<T: DeserializeOwned>(&self) -> Result<T, BadToml> {
        toml::from_str(&self.0).map_err(|error| self.explain(&error))
    }

    /// Gives a deserialization error its line's number and text, and a cause without Rust type names.
    pub(super) fn explain(&self, error: &Error) -> BadToml {
        // A missing top-level key has no line to point to.
        let span = error.span().filter(|span| span.end > 0);
        let on_secret = if error.message().starts_with("unknown field") { OnSecret::Show } else { OnSecret::Hide };
        self.locate(span, on_secret, |line| value_cause(line, error.message()))
    }

    /// Prefixes `cause` with the line that sets the top-level `key`.
    pub(super) fn at_key(&self, key: &str, cause: &str) -> BadToml {
        let span = DeTable::parse(&self.0).ok().and_then(|table| Some(table.get_ref().get(key)?.span()));
        self.locate(span, OnSecret::Show, |_| cause.to_owned())
    }

    fn locate(&self, span: Option<Range<usize>>, on_secret: OnSecret, cause: impl FnOnce(&str) -> String) -> BadToml {
        let Some((before, after)) = span.and_then(|span| self.0.split_at_checked(span.start)) else {
            return BadToml { line: None, excerpt: String::new(), cause: cause("") };
        };
        let number = before.matches('\n').count() + 1;
        let left_of_error = before.rsplit('\n').next().unwrap_or_default();
        let from_error = after.lines().next().unwrap_or_default();
        let line = format!("{left_of_error}{from_error}");
        if let Some(excerpt) = without_secret(&line) {
            let cause = match on_secret {
                OnSecret::Show => cause(&excerpt),
                OnSecret::Hide => "write KEY = \"VALUE\" on one line, or put the value between triple quotes".into(),
            };
            return BadToml { line: Some(number), excerpt, cause };
        }
        let skipped = left_of_error.chars().count().saturating_sub(CONTEXT_CHARS);
        let shown: String = line.chars().skip(skipped).take(2 * CONTEXT_CHARS).collect();
        let excerpt = shown.trim().to_owned();
        let cause = cause(if excerpt.is_empty() { "" } else { line.trim() });
        BadToml { line: Some(number), excerpt, cause }
    }
}

/// If the line may hold a secret, returns it with the value hidden. A line is treated as secret if its key has a name
/// like one of [`SECRETS`], or if it contains text that resembles an invite or a private key.
fn without_secret(line: &str) -> Option<String> {
    let key = line.trim_start().trim_start_matches("export ").split(['=', ':', ' ']).next().unwrap_or_default();
    let is_random = |word: &str| word.len() >= 32 && word.contains(|c: char| c.is_ascii_uppercase());
    let is_separator = |c: char| !c.is_ascii_alphanumeric() && c != '-' && c != '_';
    let has_random_word = |text: &str| text.split(is_separator).any(is_random);
    if has_random_word(key) {
        return Some("...".into());
    }
    let name = key.trim_matches('"').to_ascii_lowercase();
    let has_invite = line.contains("coel1") && has_random_word(line);
    let has_secret_name = SECRETS.iter().any(|secret| name.ends_with(secret)) && !NOT_SECRETS.contains(&name.as_str());
    let is_secret = has_secret_name || has_invite || line.contains(PRIVATE_KEY_MARK);
    is_secret.then(|| format!("{key} = ..."))
}

/// Whether a message of the TOML parser is about a key or a table that is set twice.
fn is_repeated(message: &str) -> bool {
    message.contains("duplicate key")
}

fn syntax_cause(line: &str, message: &str) -> String {
    let is_key = |key: &str| !key.is_empty() && key.chars().all(|c| c.is_ascii_alphanumeric() || "_-.".contains(c));
    let pair = |separator| {
        let (key, value) = line.split_once(separator)?;
        let key = key.trim();
        let value = value.split(" #").next()?.trim();
        is_key(key).then_some((key, value))
    };
    if is_repeated(message) {
        let hint = if line.starts_with('[') { "; a repeated table needs double brackets, [[NAME]]" } else { "" };
        return format!("{REPEATED}{hint}");
    }
    match (pair('='), pair(':')) {
        (Some((key, "")), _) => format!("{key} has no value"),
        (Some((key, value)), _) if !value.starts_with(['"', '\'', '[', '{']) => match spelling::boolean(value) {
            Ok(value) => format!("write {key} = {value}"),
            Err(_) => format!("only plain numbers, true and false need no quotes; write {key} = \"{value}\""),
        },
        (None, Some((key, _))) => format!("TOML has = after a key; write {key} = VALUE"),
        _ if line.starts_with("```") => "this is a Markdown code fence; remove it".into(),
        _ if line.starts_with("--") => "a flag is written NAME = VALUE here, with _ for - in its name".into(),
        _ if line.starts_with([';', '/']) => "a comment starts with #".into(),
        _ if message.contains("invalid basic string") || message.contains("invalid literal string") => {
            "the closing quote is missing".into()
        }
        _ => format!("invalid TOML: {message}"),
    }
}

/// Rewords serde's messages, which have the form `invalid type: FOUND, expected TYPE`.
fn value_cause(line: &str, message: &str) -> String {
    for (theirs, ours) in
        [("unknown field", "unknown key"), ("missing field", "missing key"), ("unknown variant", "unknown value")]
    {
        if message.contains(theirs) {
            return message.replacen(theirs, ours, 1).replacen("`, expected", "`; expected", 1);
        }
    }
    if message.starts_with("wanted ") || message.starts_with("expected table") {
        return "expected a name in quotes".into();
    }
    let start = ["invalid type: ", "invalid value: ", "invalid length "].iter().find_map(|start| message.find(start));
    let Some(start) = start else { return message.into() };
    let Some((found, expected)) = message.rsplit_once(", expected ") else { return message.into() };
    let table = line.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')).filter(|name| !name.starts_with('['));
    let is_array_header = line.starts_with("[[");
    if is_array_header && start == 0 {
        return "this table cannot repeat; write it in single brackets".into();
    }
    let expected = match expected {
        "u8" => "a whole number from 0 to 255",
        "u16" => "a whole number from 0 to 65535",
        "u32" | "u64" | "usize" => "a whole number of 0 or more",
        "i32" | "i64" => "a whole number",
        "f32" | "f64" => "a number",
        "a boolean" => "a boolean, true or false",
        "a string" | "path string" | "string or map" => "text in quotes",
        "a sequence" if table.is_some() => return format!("this table can repeat; write [{line}]"),
        "a sequence" => "a list in brackets",
        "an array of length 2" => "a list of two names",
        "a map" => "a table",
        other if other.starts_with("struct ") => "a table of keys",
        other if other.starts_with("enum ") || other.contains("variant") => "a name in quotes",
        other => other,
    };
    let is_quoted = found.contains("string \"") && (expected.contains("number") || expected.contains("boolean"));
    // If the quoted line is a table header, it does not show the bad value, so add that to the message.
    let end = match found.find(['`', '"']) {
        Some(at) if is_array_header => format!(", not {}", &found[at..]),
        _ if is_quoted => ", without quotes".to_owned(),
        _ => String::new(),
    };
    format!("{}expected {expected}{end}", &message[..start])
}

/// Repairs curly quotes, unusual whitespace and unescaped backslashes. Comments and well-formed strings are kept.
fn repair(text: &str) -> String {
    let text = text.replace("\r\n", "\n").replace('\r', "\n");
    let mut repaired = String::new();
    let mut rest = text.as_str();
    while let Some(first) = rest.chars().next() {
        let line = rest.split('\n').next().unwrap_or_default();
        let triple = ["\"\"\"", "'''"].into_iter().find(|quotes| rest.starts_with(quotes));
        let (piece, length) = match (triple, first) {
            (Some(quotes), _) => {
                let content_length = rest[quotes.len()..].find(quotes);
                let length = content_length.map_or(rest.len(), |content| content + 2 * quotes.len());
                (rest[..length].to_owned(), length)
            }
            (_, '"' | '\'') if rest[1..].starts_with("coel1") && rest[1..].contains(first) => {
                // An email client may have wrapped this invite over several lines, so make it a multi-line string.
                let invite = rest[1..].split(first).next().unwrap_or_default();
                (format!("'''{invite}'''"), invite.len() + 2)
            }
            (_, '#') => (line.to_owned(), line.len()),
            (_, '"' | '“' | '”' | '„') => string(line, first, &['"', '“', '”']),
            (_, '\'' | '‘' | '’' | '‚') => string(line, first, &['\'', '‘', '’']),
            // Some Windows tools end a file with Ctrl-Z.
            (_, blank) if (blank != '\n' && is_blank(blank)) || blank == '\u{1a}' => (" ".into(), blank.len_utf8()),
            (_, other) => (other.into(), other.len_utf8()),
        };
        repaired.push_str(&piece);
        rest = &rest[length..];
    }
    repaired
}

/// Rewrites the string at the start of `line` as valid TOML. Also returns its original length.
fn string(line: &str, open: char, closers: &[char]) -> (String, usize) {
    let ends = || line.char_indices().skip(1).filter(|(_, c)| closers.contains(c));
    // Only the first unescaped quote can end a well-formed string.
    let straight = ends().find(|&(end, close)| close == open && (open == '\'' || !is_escaped(&line[..end])));
    if let Some((end, _)) = straight
        && open.is_ascii()
        && toml::de::DeValue::parse(&line[..=end]).is_ok()
    {
        return (line[..=end].to_owned(), end + 1);
    }
    // Otherwise the string ends at the first quote that is followed by TOML punctuation or the end of the line.
    let may_follow_string = |rest: &str| rest.trim_start().chars().next().is_none_or(|next| ",]}#=.".contains(next));
    let Some((end, close)) = ends().find(|(end, close)| may_follow_string(&line[end + close.len_utf8()..])) else {
        return (line.to_owned(), line.len());
    };
    let content = &line[open.len_utf8()..end];
    let quoted = if content.contains('\\') && !content.contains('\'') {
        format!("'{content}'")
    } else {
        format!("\"{}\"", content.replace('\\', "\\\\").replace('"', "\\\""))
    };
    (quoted, end + close.len_utf8())
}

fn is_escaped(before: &str) -> bool {
    before.bytes().rev().take_while(|byte| *byte == b'\\').count() % 2 == 1
}

#[cfg(test)]
mod tests {
    use serde::Deserialize;

    use super::*;

    #[derive(Debug, Default, PartialEq, Deserialize)]
    #[serde(default, deny_unknown_fields)]
    struct File {
        name: String,
        api_key: String,
        count: u8,
        on: bool,
        node: Vec<File>,
    }

    fn read(text: &str) -> Result<File, String> {
        Document::parse(text).and_then(|document| document.read()).map_err(|error| error.to_string())
    }

    #[test]
    fn curly_quotes_and_windows_paths_are_repaired() {
        for (text, name) in [
            ("name = “attic” # the “old” one", "attic"),
            ("name = ‘Ada’s laptop’", "Ada’s laptop"),
            ("name = \"attic”\r\n", "attic"),
            ("name = \"coel1AB\r\n> CD\"", "coel1AB\n> CD"),
            ("\u{a0}name\u{a0}=\u{a0}'a\u{a0}b'\rcount = 0\r\u{1a}", "a\u{a0}b"),
            (r#"name = "C:\Users\new\""#, r"C:\Users\new\"),
            (r#"name = "a “b”\t\"c\"""#, "a “b”\t\"c\""),
            ("on =\u{a0}false\nname = \"a “b”\\t\\\"c\\\"\"", "a “b”\t\"c\""),
            ("on =\u{a0}false\nname = '''a\n“b”'''", "a\n“b”"),
        ] {
            assert_eq!(read(text), Ok(File { name: name.into(), ..File::default() }), "{text}");
        }
    }

    #[test]
    fn an_error_has_the_line_the_value_and_the_cause() {
        for (line, cause) in [
            ("count = 300", "expected a whole number from 0 to 255"),
            ("count = '3'", "expected a whole number from 0 to 255, without quotes"),
            ("name = 7", "expected text in quotes"),
            ("node = 1", "expected a list in brackets"),
            ("node = [1]", "expected a table of keys"),
            ("[node]", "this table can repeat; write [[node]]"),
            ("name = 8GB", "only plain numbers, true and false need no quotes; write name = \"8GB\""),
            ("on = True", "write on = true"),
            ("name =", "name has no value"),
            ("name: attic", "TOML has = after a key; write name = VALUE"),
            ("name = \"attic", "the closing quote is missing"),
            ("nme = 'a'", "unknown key `nme`; expected one of `name`, `api_key`, `count`, `on`, `node`"),
        ] {
            assert_eq!(read(&format!("# first\n{line}\n")), Err(format!("line 2: {line}: {cause}")));
        }
        assert_eq!(read("count = 1\ncount = 2"), Err(format!("line 2: count = 2: {REPEATED}")));
    }

    #[test]
    fn an_error_does_not_quote_a_secret() {
        let invite = format!("coel1{}", "Hunter2".repeat(9));
        for text in [
            "api_key = Hunter2".to_owned(),
            "api_key = \"Hunter2".into(),
            "api_key: Hunter2".into(),
            "apikey = 'Hunter2'".into(),
            "api_key = 'Hunter2'\napi_key = 'Hunter2'".into(),
            "export COEL_API_KEY=Hunter2".into(),
            "--api-key Hunter2".into(),
            format!("invite = {invite}\n{}", &invite[5..]),
            format!("invit = '{invite}'"),
            invite,
        ] {
            let error = read(&text).unwrap_err();
            assert!(error.starts_with("line ") && !error.contains("Hunter2"), "{error}");
        }
    }
}
