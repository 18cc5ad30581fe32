//! The entries of `coel.ignored` for the parts of a request that were accepted and not applied.
//!
//! An entry is a field's path, followed by a reason in parentheses. An unknown top-level field is listed without a
//! reason. `--strict-api` refuses a request unless each of its entries has one of the reasons defined here.

use std::cell::RefCell;
use std::collections::HashSet;
use std::rc::Rc;

use serde_json::{Map, Value};

use super::fields::shorten;

/// The suffix for a constraint that was understood, but that the reply may violate.
pub(super) const NOT_ENFORCED: &str = " (not enforced)";
/// The suffix for a field that has no effect on this server.
pub(super) const NO_EFFECT: &str = " (no effect)";
/// The suffix for an attachment that the model sees as a placeholder.
const OMITTED: &str = " omitted)";
/// Maximum number of entries in a reply. If there are more, a final entry says that the list is incomplete.
const ENTRIES_MAX: usize = 1024;

/// Whether `--strict-api` accepts a request with this entry.
pub(super) fn is_tolerated(entry: &str) -> bool {
    [NOT_ENFORCED, NO_EFFECT, OMITTED].iter().any(|reason| entry.ends_with(reason))
}

/// Truncates a reply's list to its limit.
pub(super) fn abridge(entries: &mut Vec<String>) {
    if entries.len() > ENTRIES_MAX {
        entries.truncate(ENTRIES_MAX);
        entries.push("and more".into());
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
    listed: Vec<String>,
    without_indices: HashSet<String>,
}

impl Ignored {
    pub fn no_effect(&self, path: &str) {
        self.add(format!("{path}{NO_EFFECT}"));
    }

    pub fn omitted(&self, path: &str, kind: &str) {
        self.add(format!("{path} ({kind}{OMITTED}"));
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

    pub fn take(&self) -> Vec<String> {
        self.0.take().listed
    }

    fn add(&self, entry: String) {
        let mut entries = self.0.borrow_mut();
        // One entry beyond the limit is kept, so that `abridge` marks the list as incomplete.
        if entries.listed.len() > ENTRIES_MAX {
            return;
        }
        let is_new = entries.without_indices.insert(without_indices(&entry));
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
