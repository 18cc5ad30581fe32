//! Keeps each log record on one line of bounded length, whatever its fields hold, and names the members that
//! it mentions.

use std::fmt::{self, Debug};
use std::io::{self, Write};

use coel_base::text::{abridged, printable_json, single_line};
use serde_json::Value;
use tracing::field::{Field, Visit};
use tracing_subscriber::field::{RecordFields, VisitOutput};
use tracing_subscriber::fmt::FormatFields;
use tracing_subscriber::fmt::format::{DefaultVisitor, Writer};

use crate::util::log_names::{MEMBER_FIELDS, name_of};

pub const FIELD_CHARS_MAX: usize = 1000;

/// The default text format of fields, with their values escaped and abridged.
pub struct TextFields;

impl<'writer> FormatFields<'writer> for TextFields {
    fn format_fields<R: RecordFields>(&self, writer: Writer<'writer>, fields: R) -> fmt::Result {
        let mut visitor = Escaping(DefaultVisitor::new(writer, true));
        fields.record(&mut visitor);
        visitor.0.finish()
    }
}

struct Escaping<'a>(DefaultVisitor<'a>);

impl Visit for Escaping<'_> {
    fn record_str(&mut self, field: &Field, value: &str) {
        self.0.record_str(field, &single_line(&abridged(value, FIELD_CHARS_MAX)));
    }

    fn record_debug(&mut self, field: &Field, value: &dyn Debug) {
        let value = format!("{value:?}");
        let value = name_of(field.name(), &value).unwrap_or(value);
        self.0.record_debug(field, &format_args!("{}", single_line(&abridged(&value, FIELD_CHARS_MAX))));
    }
}

/// A writer that escapes and abridges JSON records, one per write. The JSON formatter has no hook for event fields.
pub struct JsonLines<W>(pub W);

impl<W: Write> Write for JsonLines<W> {
    fn write(&mut self, record: &[u8]) -> io::Result<usize> {
        let mut line = String::from_utf8_lossy(record);
        let has_member = || MEMBER_FIELDS.iter().any(|field| line.contains(&format!("\"{field}\":")));
        if (record.len() > FIELD_CHARS_MAX || has_member())
            && let Ok(mut value) = serde_json::from_slice(record)
        {
            add_names(&mut value);
            abridge_strings(&mut value);
            line = format!("{value}\n").into();
        }
        self.0.write_all(printable_json(&line).as_bytes())?;
        Ok(record.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.0.flush()
    }
}

/// Adds `peer_name` beside `peer`, and so on. Programs read these records, so the ids stay.
fn add_names(record: &mut Value) {
    let Some(fields) = record.get_mut("fields").and_then(Value::as_object_mut) else { return };
    for field in MEMBER_FIELDS {
        if let Some(name) = fields.get(field).and_then(Value::as_str).and_then(|id| name_of(field, id)) {
            fields.insert(format!("{field}_name"), name.into());
        }
    }
}

fn abridge_strings(value: &mut Value) {
    match value {
        Value::String(text) => *text = abridged(text, FIELD_CHARS_MAX).into_owned(),
        Value::Array(items) => items.iter_mut().for_each(abridge_strings),
        Value::Object(fields) => fields.values_mut().for_each(abridge_strings),
        _ => {}
    }
}

#[cfg(test)]
mod tests {
    use std::io::{Read, Seek};
    use std::sync::Arc;

    use tracing::{Subscriber, warn, warn_span};

    use super::*;

    const NAME: &str = "a\nERROR \x1b[2J\u{9b}\u{202e}é";

    fn logged<S: Subscriber + Send + Sync>(subscriber: impl FnOnce(Arc<std::fs::File>) -> S) -> String {
        let mut file = Arc::new(tempfile::tempfile().unwrap());
        tracing::subscriber::with_default(subscriber(file.clone()), || {
            let _span = warn_span!("request", model = %NAME).entered();
            warn!(name = NAME, long = %"x".repeat(100_000), "{NAME}");
        });
        let mut text = String::new();
        file.rewind().and_then(|()| file.read_to_string(&mut text)).unwrap();
        assert!(text.len() < 1500 && text.contains("x[… 99000 characters …]x"), "{text}");
        assert_eq!(text.strip_suffix('\n'), Some(&*single_line(text.trim_end())));
        text
    }

    #[test]
    fn a_text_record_is_one_bounded_line() {
        let text =
            logged(|file| tracing_subscriber::fmt().with_ansi(false).fmt_fields(TextFields).with_writer(file).finish());
        assert_eq!(text.matches("a␊ERROR ␛[2J<U+009B><U+202E>é").count(), 3, "{text}");
    }

    #[test]
    fn members_are_named_in_text_and_in_json() {
        use coel_store::{Member, MeshState, NodeId};

        let node = NodeId(9001);
        let members = [(node, Member { name: "attic".into(), ..Member::default() })].into();
        crate::util::log_names::learn(&MeshState { members, ..MeshState::default() });
        let mut file = Arc::new(tempfile::tempfile().unwrap());
        let log = || warn!(%node, epoch = %9001, "down");
        let as_text = tracing_subscriber::fmt().with_ansi(false).fmt_fields(TextFields).with_writer(file.clone());
        tracing::subscriber::with_default(as_text.finish(), log);
        let shared = file.clone();
        let as_json = tracing_subscriber::fmt().json().with_writer(move || JsonLines(shared.clone()));
        tracing::subscriber::with_default(as_json.finish(), log);
        let mut text = String::new();
        file.rewind().and_then(|()| file.read_to_string(&mut text)).unwrap();
        assert!(text.contains("down node=attic#9001 epoch=9001\n"), "{text}");
        assert!(text.contains(r#""node":"9001","epoch":"9001","node_name":"attic#9001""#), "{text}");
    }

    #[test]
    fn a_json_record_keeps_short_values_exact() {
        let text =
            logged(|file| tracing_subscriber::fmt().json().with_writer(move || JsonLines(file.clone())).finish());
        let record: Value = serde_json::from_str(&text).unwrap();
        assert_eq!([&record["fields"]["name"], &record["fields"]["message"], &record["span"]["model"]], [NAME; 3]);
    }
}
