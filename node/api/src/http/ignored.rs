//! The entries of `coel.ignored` for the parts of a request that were accepted and not applied.
//!
//! An entry is a field's path, followed by a reason in parentheses. An unknown top-level field is listed without a
//! reason.

use std::cell::RefCell;
use std::collections::HashSet;
use std::rc::Rc;

use serde_json::{Map, Value};

use super::fields::shorten;

/// Maximum number of entries in a reply. If there are more, a final entry says that the list is incomplete.
const ENTRIES_MAX: usize = 1024;
/// The end of the entry for an image that the model sees as a placeholder.
const IMAGE_OMITTED: &str = "image omitted)";

/// An entry of `coel.ignored`. Its text includes names that the client chose, so only its kind is used for decisions.
#[derive(Debug, Clone)]
pub(super) struct Entry {
    kind: Kind,
    text: String,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Kind {
    /// A field, tool, item or block that this API does not know.
    Unknown,
    /// Anything else that was understood and not applied.
    Known,
}

impl Entry {
    /// A field that this API does not know.
    pub fn unknown(path: String) -> Self {
        Self { kind: Kind::Unknown, text: path }
    }

    /// A tool, item or block of an unsupported type.
    pub fn left_out(path: &str, type_name: &str) -> Self {
        Self::unknown(format!("{path} ({type_name})"))
    }

    /// A field that has no effect on this server.
    pub fn no_effect(path: &str) -> Self {
        Self::known(format!("{path} (no effect)"))
    }

    /// A constraint that the reply may violate.
    pub fn not_enforced(path: &str) -> Self {
        Self::known(format!("{path} (not enforced)"))
    }

    /// An image that a vision model sees as a placeholder.
    pub fn omitted_image(path: &str, reason: &str) -> Self {
        Self::known(format!("{path} ({reason}; {IMAGE_OMITTED}"))
    }

    /// The oldest messages of a chat that does not fit the context.
    pub fn dropped_messages(count: usize) -> Self {
        Self::known(format!("the oldest {count} messages (they do not fit the context)"))
    }

    /// A request to keep the reasoning of earlier turns, which the model's template cannot follow.
    pub fn dropped_reasoning() -> Self {
        Self::known("keeping earlier reasoning (the model's template has no switch for it)".into())
    }

    /// The model's call of the tool `name`, which the request does not allow for this `reason`.
    pub fn dropped_call(name: &str, reason: &str) -> Self {
        Self::known(format!("a call of `{}` ({reason})", shorten(name)))
    }

    fn known(text: String) -> Self {
        Self { kind: Kind::Known, text }
    }

    /// Whether `--strict-api` refuses a request with this entry.
    pub fn is_unknown(&self) -> bool {
        self.kind == Kind::Unknown
    }

    pub fn text(&self) -> &str {
        &self.text
    }
}

/// The entries as a reply lists them.
pub(super) fn texts(entries: Vec<Entry>) -> Vec<String> {
    entries.into_iter().map(|entry| entry.text).collect()
}

/// For clients, which receive only the texts: whether an entry stands for an image that the model did not see.
pub fn reports_omitted_image(text: &str) -> bool {
    text.ends_with(IMAGE_OMITTED)
}

/// Truncates a reply's list to its limit.
pub(super) fn abridge(entries: &mut Vec<Entry>) {
    if entries.len() > ENTRIES_MAX {
        entries.truncate(ENTRIES_MAX);
        entries.push(Entry::known("and more".into()));
    }
}

/// Whether a value is `null`, `false` or empty, which is how typed clients send fields that are not set.
pub(super) fn is_unset(value: &Value) -> bool {
    match value {
        Value::Null | Value::Bool(false) => true,
        Value::String(text) => text.is_empty(),
        Value::Array(items) => items.is_empty(),
        Value::Object(fields) => fields.is_empty(),
        Value::Bool(true) | Value::Number(_) => false,
    }
}

/// Collects the entries of one request while it is read. Clones share the list.
///
/// A chat history repeats the same fields in every message, so entries that differ only in their array indices are
/// deduplicated, keeping the first.
#[derive(Debug, Clone, Default)]
pub(super) struct Ignored(Rc<RefCell<Entries>>);

#[derive(Debug, Default)]
struct Entries {
    listed: Vec<Entry>,
    without_indices: HashSet<String>,
}

impl Ignored {
    pub fn no_effect(&self, path: &str) {
        self.add(Entry::no_effect(path));
    }

    pub fn omitted(&self, path: &str, kind: &str) {
        self.add(Entry::known(format!("{path} ({kind} omitted)")));
    }

    /// Lists the fields of the object at `path` that are set and not among those that were `read`.
    pub fn unread(&self, object: Option<&Map<String, Value>>, path: &str, read: &[&str]) {
        let Some(object) = object else { return };
        let unread = object.iter().filter(|(name, value)| !is_unset(value) && !read.contains(&name.as_str()));
        let mut names: Vec<_> = unread.map(|(name, _)| name).collect();
        names.sort_unstable();
        for name in names {
            self.no_effect(&format!("{path}.{}", shorten(name)));
        }
    }

    pub fn take(&self) -> Vec<Entry> {
        self.0.take().listed
    }

    fn add(&self, entry: Entry) {
        let mut entries = self.0.borrow_mut();
        // One entry beyond the limit is kept, so that `abridge` marks the list as incomplete.
        if entries.listed.len() > ENTRIES_MAX {
            return;
        }
        let is_new = entries.without_indices.insert(without_indices(&entry.text));
        if is_new {
            entries.listed.push(entry);
        }
    }
}

/// Removes each `[` and the digits after it, so that `messages[0].id` and `messages[1].id` become equal.
fn without_indices(entry: &str) -> String {
    let mut pieces = entry.split('[');
    let mut key = pieces.next().unwrap_or_default().to_owned();
    for piece in pieces {
        key.push_str(piece.trim_start_matches(|c: char| c.is_ascii_digit()));
    }
    key
}
