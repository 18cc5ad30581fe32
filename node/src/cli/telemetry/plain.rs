//! Formats warnings as plain lines for a person at a terminal, without times, levels or targets.

use std::fmt::{self, Debug};

use coel_base::text::{abridged, single_line};
use tracing::field::{Field, Visit};
use tracing::{Event, Level, Subscriber};
use tracing_subscriber::fmt::format::Writer;
use tracing_subscriber::fmt::{FmtContext, FormatEvent, FormatFields};
use tracing_subscriber::registry::LookupSpan;

use super::escape::FIELD_CHARS_MAX;
use crate::util::log_names::name_of;

/// The fields that hold the cause of what a message reports.
const CAUSES: [&str; 4] = ["error", "reason", "why", "fault"];

pub struct PlainLines;

impl<S, N> FormatEvent<S, N> for PlainLines
where
    S: Subscriber + for<'a> LookupSpan<'a>,
    N: for<'a> FormatFields<'a> + 'static,
{
    fn format_event(&self, _: &FmtContext<'_, S, N>, mut writer: Writer<'_>, event: &Event<'_>) -> fmt::Result {
        let mut line = Line::default();
        event.record(&mut line);
        writeln!(writer, "{}: {line}", label(*event.metadata().level()))
    }
}

fn label(level: Level) -> &'static str {
    if level == Level::ERROR { "Error" } else { "Warning" }
}

/// A warning or an error from a text log, as a plain line. `None` for any other line.
pub fn plain_line(line: &str) -> Option<String> {
    let (_time, record) = line.split_once(' ')?;
    let (level, record) = record.trim_start().split_once(' ')?;
    let level = [Level::WARN, Level::ERROR].into_iter().find(|known| known.as_str() == level)?;
    let (mut prefix, mut text) = record.split_once(": ")?;
    // The spans come before the target.
    while prefix.ends_with('}') {
        (prefix, text) = text.split_once(": ")?;
    }
    Some(format!("{}: {}", label(level), parse_fields(text)))
}

/// Splits a logged text of the form `message name=value name="quoted value"`.
fn parse_fields(text: &str) -> Line {
    let mut line = Line::default();
    let mut name = "message";
    let mut rest = text;
    loop {
        let mut strings = serde_json::Deserializer::from_str(rest).into_iter::<String>();
        let quoted = strings.next().and_then(Result::ok).filter(|_| name != "message");
        let searched_from = if quoted.is_some() { strings.byte_offset() } else { 0 };
        let next = next_field(rest, searched_from);
        let end = next.map_or(rest.len(), |(start, _)| start);
        // A value without quotes of its own may still begin with a quoted word.
        let whole = quoted.filter(|_| searched_from == end);
        line.add(name, whole.as_deref().unwrap_or(&rest[..end]));
        let Some((_, next_name)) = next else { return line };
        name = next_name;
        rest = &rest[end + " =".len() + name.len()..];
    }
}

/// The position and the name of the first ` name=` at or after `from`.
fn next_field(text: &str, from: usize) -> Option<(usize, &str)> {
    let is_name = |name: &str| !name.is_empty() && name.bytes().all(|byte| byte.is_ascii_lowercase() || byte == b'_');
    text.match_indices(' ').filter(|(start, _)| *start >= from).find_map(|(start, _)| {
        let (name, _) = text[start + 1..].split_once('=')?;
        is_name(name).then_some((start, name))
    })
}

/// An event's fields, escaped and abridged.
#[derive(Default)]
struct Line {
    message: String,
    details: Vec<String>,
    causes: Vec<String>,
}

impl Line {
    fn add(&mut self, name: &str, value: &str) {
        let value = single_line(&abridged(value, FIELD_CHARS_MAX)).into_owned();
        match name {
            "message" => self.message = value,
            name if CAUSES.contains(&name) => self.causes.push(value),
            name => self.details.push(format!("{name} {value}")),
        }
    }
}

impl Visit for Line {
    fn record_str(&mut self, field: &Field, value: &str) {
        self.add(field.name(), value);
    }

    fn record_debug(&mut self, field: &Field, value: &dyn Debug) {
        let value = format!("{value:?}");
        self.record_str(field, &name_of(field.name(), &value).unwrap_or(value));
    }
}

impl fmt::Display for Line {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)?;
        if !self.details.is_empty() {
            write!(f, " ({})", self.details.join(", "))?;
        }
        self.causes.iter().try_for_each(|cause| write!(f, ": {cause}"))
    }
}

#[cfg(test)]
mod tests {
    use std::io::{Read, Seek};
    use std::sync::Arc;

    use super::*;

    #[test]
    fn a_warning_is_its_message_with_details_and_cause() {
        let mut file = Arc::new(tempfile::tempfile().unwrap());
        let subscriber = tracing_subscriber::fmt().event_format(PlainLines).with_writer(file.clone()).finish();
        tracing::subscriber::with_default(subscriber, || {
            tracing::warn!(error = %"the disk is full", model = "a\x1b[2J\nb", "cannot copy a model");
        });
        let mut text = String::new();
        file.rewind().and_then(|()| file.read_to_string(&mut text)).unwrap();
        assert_eq!(text, "Warning: cannot copy a model (model a␛[2J␊b): the disk is full\n");
    }

    #[test]
    fn a_logged_warning_loses_its_time_and_target() {
        let plain = plain_line("2026-01-01T00:00:01Z  WARN coel_node::runtime: slow: very");
        assert_eq!(plain.as_deref(), Some("Warning: slow: very"));
        assert_eq!(plain_line("desk is up: http://127.0.0.1:4680"), None);
    }

    #[test]
    fn a_logged_warning_reads_like_one_of_a_foreground_node() {
        let logged = r#"2026-01-01T00:00:01Z  WARN epoch{epoch=1}: coel_node::hosting: cannot load reason="x \"y\" z=1" size=2 GiB"#;
        assert_eq!(plain_line(logged).unwrap(), r#"Warning: cannot load (size 2 GiB): x "y" z=1"#);
        assert_eq!(parse_fields(r#"failed error="x" is not valid"#).to_string(), r#"failed: "x" is not valid"#);
    }
}
