//! Parses what a user types in the terminal chat: messages, text in `"""`, and commands. Pure.

use coel_api::http::{BadSampling, check_sampling};
use serde_json::{Value, json};

pub const HELP: &str = "\
/set system TEXT           set the system message; without TEXT, remove it
/set parameter NAME VALUE  set a sampling parameter; without VALUE, reset it
/set verbose, quiet        show or hide the speed of each reply
/set wordwrap, nowordwrap  wrap replies between words, or not
/set think, nothink        turn the model's reasoning on or off
/show [info|system|parameters|template]
/save NAME                 save the conversation and its settings
/load NAME                 continue a saved conversation, or switch to a model
/clear                     start a new conversation
/image FILE                attach a file to the next message
/exit                      quit (or Ctrl-D)

\"\"\" begins and ends a message of several lines. Ctrl-C stops a reply.
Up, Down and Ctrl-R recall earlier messages.";

const QUOTES: &str = "\"\"\"";
/// The start of the only command whose argument may be in [`QUOTES`].
const SET_SYSTEM: &str = "/set system";

/// The fields of a request that take a fraction, and those that take a whole number.
const DECIMALS: [&str; 6] =
    ["temperature", "top_p", "min_p", "repeat_penalty", "presence_penalty", "frequency_penalty"];
const INTEGERS: [&str; 3] = ["top_k", "seed", "max_tokens"];

/// A complete input.
#[derive(Debug, PartialEq)]
pub enum Typed<'a> {
    Nothing,
    Message(&'a str),
    Exit,
    Help,
    Clear,
    Image(&'a str),
    Set(Setting<'a>),
    Show(Topic),
    Save(&'a str),
    Load(&'a str),
}

#[derive(Debug, PartialEq)]
pub enum Setting<'a> {
    /// Empty text removes the system message.
    System(&'a str),
    /// A field of the request. `None` restores its default.
    Parameter(&'static str, Option<Value>),
    Verbose(bool),
    WordWrap(bool),
    Think(bool),
}

#[derive(Debug, PartialEq)]
pub enum Topic {
    Info,
    System,
    Parameters,
    Template,
}

#[derive(Debug, PartialEq, thiserror::Error)]
pub enum BadCommand {
    #[error("unknown command {0}; /help lists the commands. To send it as a message, put it in \"\"\"")]
    Unknown(String),
    #[error("expected {0}; see /help")]
    Usage(&'static str),
    #[error("unknown parameter '{0}'; expected one of {names}, stop", names = [DECIMALS.join(", "), INTEGERS.join(", ")].join(", "))]
    UnknownParameter(String),
    #[error("the context belongs to the model, not to a chat; set it with `coel model context`")]
    Context,
    #[error("'{value}' is not {kind}")]
    Value { value: String, kind: &'static str },
    #[error(transparent)]
    Refused(#[from] BadSampling),
}

/// Whether `text` has opened [`QUOTES`] and not closed them, so that the next line belongs to it.
pub fn is_unfinished(text: &str) -> bool {
    let text = text.trim();
    let argument = text.strip_prefix(SET_SYSTEM).map_or(text, str::trim_start);
    argument.strip_prefix(QUOTES).is_some_and(|rest| !is_closed(rest))
}

/// Whether the text after opening [`QUOTES`] has closed them. Pairs of them, as in a docstring, belong to the text.
fn is_closed(text: &str) -> bool {
    let has_unpaired = |text: &str| !text.matches(QUOTES).count().is_multiple_of(2);
    if text.lines().next().is_some_and(has_unpaired) {
        return true;
    }
    match text.lines().next_back() {
        // Alone on an indented line, they belong to code.
        Some(last) if last.trim_start() == QUOTES => last == QUOTES,
        _ => text.ends_with(QUOTES) && has_unpaired(text),
    }
}

/// The text in [`QUOTES`], or else `text` itself.
fn unquoted(text: &str) -> &str {
    let inner = text.strip_prefix(QUOTES).and_then(|rest| rest.strip_suffix(QUOTES));
    inner.map_or(text, |inner| inner.trim_start_matches('\n').trim_end())
}

/// The first word of `text`, and the rest.
fn first_word(text: &str) -> (&str, &str) {
    let (word, rest) = text.split_once(char::is_whitespace).unwrap_or((text, ""));
    (word, rest.trim_start())
}

/// Parses a complete input. One that starts with a path is a message: `is_path` says whether a word such as `/tmp` is
/// one.
pub fn parse(text: &str, is_path: impl Fn(&str) -> bool) -> Result<Typed<'_>, BadCommand> {
    let text = text.trim();
    let (word, argument) = first_word(text);
    let required = |usage| if argument.is_empty() { Err(BadCommand::Usage(usage)) } else { Ok(argument) };
    Ok(match word {
        "/exit" | "/quit" | "/bye" => Typed::Exit,
        "/help" | "/?" => Typed::Help,
        "/clear" => Typed::Clear,
        "/image" => Typed::Image(required("/image FILE")?),
        "/save" => Typed::Save(required("/save NAME")?),
        "/load" => Typed::Load(required("/load NAME")?),
        "/set" => Typed::Set(setting(argument)?),
        "/show" => Typed::Show(topic(argument)?),
        _ if looks_like_command(word) && !is_path(word) => return Err(BadCommand::Unknown(word.to_owned())),
        _ if unquoted(text).is_empty() => Typed::Nothing,
        _ => Typed::Message(unquoted(text)),
    })
}

fn looks_like_command(word: &str) -> bool {
    let Some(name) = word.strip_prefix('/') else { return false };
    name.starts_with(char::is_alphabetic) && name.chars().all(|c| c.is_alphanumeric() || matches!(c, '-' | '_'))
}

fn setting(text: &str) -> Result<Setting<'_>, BadCommand> {
    Ok(match first_word(text) {
        ("system", message) => Setting::System(unquoted(message)),
        ("parameter", rest) if !rest.is_empty() => parameter(rest)?,
        (switch @ ("verbose" | "quiet"), "") => Setting::Verbose(switch == "verbose"),
        (switch @ ("wordwrap" | "nowordwrap"), "") => Setting::WordWrap(switch == "wordwrap"),
        (switch @ ("think" | "nothink"), "") => Setting::Think(switch == "think"),
        _ => {
            let usage =
                "/set system TEXT, parameter NAME VALUE, verbose, quiet, wordwrap, nowordwrap, think or nothink";
            return Err(BadCommand::Usage(usage));
        }
    })
}

/// Parses `NAME VALUE`, and checks the value as the node will.
fn parameter(text: &str) -> Result<Setting<'static>, BadCommand> {
    let (name, value) = match first_word(text) {
        ("num_ctx", _) => return Err(BadCommand::Context),
        // Ollama's name.
        ("num_predict", value) => ("max_tokens", value),
        other => other,
    };
    let mut fields = DECIMALS.into_iter().chain(INTEGERS).chain(["stop"]);
    let field = fields.find(|field| *field == name).ok_or_else(|| BadCommand::UnknownParameter(name.to_owned()))?;
    if value.is_empty() {
        return Ok(Setting::Parameter(field, None));
    }
    let wrong = |kind| BadCommand::Value { value: value.to_owned(), kind };
    let value = if DECIMALS.contains(&field) {
        let number = value.parse::<f64>().ok().filter(|number| number.is_finite());
        Value::from(number.ok_or_else(|| wrong("a number"))?)
    } else if INTEGERS.contains(&field) {
        Value::from(value.parse::<i64>().map_err(|_| wrong("a whole number"))?)
    } else {
        Value::from(stop_strings(value).ok_or_else(|| wrong("a list of words or of strings in quotes"))?)
    };
    check_sampling(json!({ field: value }))?;
    Ok(Setting::Parameter(field, Some(value)))
}

/// Splits `text` into words, strings in single quotes, and strings in double quotes, which have the escapes of JSON.
fn stop_strings(mut text: &str) -> Option<Vec<String>> {
    let mut strings = Vec::new();
    while !text.is_empty() {
        let (string, rest) = if text.starts_with('"') {
            let mut values = serde_json::Deserializer::from_str(text).into_iter::<String>();
            (values.next()?.ok()?, &text[values.byte_offset()..])
        } else {
            let (string, rest) = match text.strip_prefix('\'') {
                Some(quoted) => quoted.split_once('\'')?,
                None => text.split_at(text.find(char::is_whitespace).unwrap_or(text.len())),
            };
            (string.to_owned(), rest)
        };
        if rest.starts_with(|next: char| !next.is_whitespace()) {
            return None;
        }
        strings.push(string);
        text = rest.trim_start();
    }
    Some(strings)
}

fn topic(text: &str) -> Result<Topic, BadCommand> {
    match text {
        "" | "info" => Ok(Topic::Info),
        "system" => Ok(Topic::System),
        "parameters" => Ok(Topic::Parameters),
        "template" => Ok(Topic::Template),
        _ => Err(BadCommand::Usage("/show info, system, parameters or template")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn typed(text: &str) -> Result<Typed<'_>, BadCommand> {
        parse(text, |word| word == "/tmp")
    }

    #[test]
    fn an_unknown_word_is_refused_but_a_path_is_a_message() {
        assert_eq!(typed("/list models"), Err(BadCommand::Unknown("/list".into())));
        for text in ["/etc/hosts is what?", "/tmp is full", "/notes.txt", "/ 2", "// a comment", "/2", "a /set"] {
            assert_eq!(typed(text), Ok(Typed::Message(text)));
        }
        assert_eq!(typed("\"\"\"/list\"\"\""), Ok(Typed::Message("/list")));
    }

    #[test]
    fn quotes_hold_several_lines() {
        for text in ["\"\"\"", "\"\"\"one\ntwo", "/set system \"\"\"one"] {
            assert!(is_unfinished(text), "{text}");
        }
        for (text, expected) in [
            ("\"\"\"\n  one\n\n/exit\n\"\"\"", Typed::Message("  one\n\n/exit")),
            ("/set system \"\"\"one\ntwo\"\"\"", Typed::Set(Setting::System("one\ntwo"))),
            ("\"\"\"\"\"\"", Typed::Nothing),
            ("what is \"\"\"", Typed::Message("what is \"\"\"")),
            ("\"\"\"doc\"\"\" is what?", Typed::Message("\"\"\"doc\"\"\" is what?")),
        ] {
            assert!(!is_unfinished(text), "{text}");
            assert_eq!(typed(text), Ok(expected));
        }
    }

    #[test]
    fn a_docstring_does_not_end_a_message() {
        let lines = [r#""""def a():"#, r#"    """One.""""#, r#"    """"#, "    Two.", r#"    """"#, r#"b = """c"#];
        for count in 1..=lines.len() {
            assert!(is_unfinished(&lines[..count].join("\n")), "{count}");
        }
        for (count, end) in [(2, "\nRight?\"\"\""), (5, "\n\"\"\""), (6, "\n\"\"\"")] {
            let text = lines[..count].join("\n") + end;
            assert!(!is_unfinished(&text), "{text}");
            assert_eq!(typed(&text), Ok(Typed::Message(text[3..text.len() - 3].trim_end())));
        }
    }

    #[test]
    fn parameters_have_a_known_name_and_a_value_of_its_type() {
        for (text, field, value) in [
            ("temperature 0.7", "temperature", Some(json!(0.7))),
            ("num_predict 20", "max_tokens", Some(json!(20))),
            ("stop a b", "stop", Some(json!(["a", "b"]))),
            (r#"stop "User: " '\n' "\n\"" it's"#, "stop", Some(json!(["User: ", "\\n", "\n\"", "it's"]))),
            ("seed", "seed", None),
        ] {
            assert_eq!(parameter(text), Ok(Setting::Parameter(field, value)));
        }
        for (text, cause) in [
            ("/set parameter heat 1", "temperature"),
            ("/set parameter top_k 0.5", "whole number"),
            ("/set parameter top_p NaN", "not a number"),
            ("/set parameter top_k -4", "top_k"),
            ("/set parameter temperature 3", "from 0 to 2"),
            ("/set parameter stop \"Paris", "strings in quotes"),
            ("/set parameter stop \"a\", \"b\"", "strings in quotes"),
            ("/set parameter num_ctx 4096", "coel model context"),
            ("/set parameter", "NAME VALUE"),
            ("/show license", "template"),
            ("/save", "NAME"),
        ] {
            let error = typed(text).unwrap_err().to_string();
            assert!(error.contains(cause), "{error}");
        }
    }
}
