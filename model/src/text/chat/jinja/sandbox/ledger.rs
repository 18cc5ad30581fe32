//! Counts the memory of the values that a rendering has created and still uses.
//!
//! Many templates copy their output for each message, so the sum of all allocations says little. The ledger holds a
//! reference to each value instead. A value that has no other reference is garbage, and the next sweep frees it.

use std::any::Any;
use std::sync::Arc;

use minijinja::Value;
use minijinja::value::Tuple;

use super::weight::SLOT_BYTES;
use crate::text::chat::jinja::values::{Dict, Generator, Namespace};

/// The overhead of an allocation and of its entry here.
const ENTRY_BYTES: usize = 96;
/// The overhead of a namespace's tree.
const NAMESPACE_BYTES: usize = 512;
/// Less garbage is not worth a sweep.
const GARBAGE_BYTES_MIN: usize = 1 << 20;

enum Reference {
    Text(Arc<str>),
    Object(Arc<dyn Any>),
}

impl Reference {
    fn count(&self) -> usize {
        match self {
            Self::Text(text) => Arc::strong_count(text),
            Self::Object(object) => Arc::strong_count(object),
        }
    }
}

#[derive(Default)]
pub struct ValueLedger {
    /// Each value with its size, after the values in it.
    entries: Vec<(Reference, usize)>,
    bytes: usize,
    /// The bytes still in use after the last sweep.
    live_bytes: usize,
}

impl ValueLedger {
    /// Adds `value` and what it contains, as far as they are new. Any other has a reference here, in the request or in
    /// the template.
    pub fn record(&mut self, value: &Value) {
        if let Some(text) = value.to_str() {
            // A short string is stored inline, and then this is a copy with a count of 1.
            if Arc::strong_count(&text) == 2 {
                let bytes = text.len();
                self.add(Reference::Text(text), bytes);
            }
        } else if let Some(list) = if_new::<Vec<Value>>(value) {
            let bytes = self.record_items(list.iter());
            self.add(Reference::Object(list), bytes);
        } else if let Some(tuple) = if_new::<Tuple>(value) {
            let bytes = self.record_items(tuple.iter());
            self.add(Reference::Object(tuple), bytes);
        } else if let Some(generator) = if_new::<Generator>(value) {
            let bytes = self.record_items(generator.remaining().iter());
            self.add(Reference::Object(generator), bytes);
        } else if let Some(dict) = if_new::<Dict>(value) {
            self.add(Reference::Object(dict), entries_bytes(value.len().unwrap_or(0)));
        } else if let Some(namespace) = if_new::<Namespace>(value) {
            let bytes = NAMESPACE_BYTES + entries_bytes(namespace.attributes().len());
            self.add(Reference::Object(namespace), bytes);
        }
    }

    /// Returns the size of the list itself.
    fn record_items<'a>(&mut self, items: impl ExactSizeIterator<Item = &'a Value>) -> usize {
        let bytes = items.len() * SLOT_BYTES;
        items.for_each(|item| self.record(item));
        bytes
    }

    fn add(&mut self, reference: Reference, bytes: usize) {
        self.bytes += ENTRY_BYTES + bytes;
        self.entries.push((reference, ENTRY_BYTES + bytes));
    }

    pub fn retain(&mut self, bytes: usize) {
        self.bytes += bytes;
    }

    /// Whether the live values take at most `bytes_max`. To keep sweeps linear in time, it may notice an excess of up
    /// to a quarter late.
    pub fn fits(&mut self, bytes_max: usize) -> bool {
        if self.bytes > self.live_bytes + GARBAGE_BYTES_MIN.max(self.live_bytes / 4) {
            self.sweep();
        }
        self.live_bytes <= bytes_max
    }

    /// Goes from new to old, because freeing a value may leave those in it unused.
    fn sweep(&mut self) {
        let mut live = Vec::new();
        while let Some((reference, bytes)) = self.entries.pop() {
            if reference.count() > 1 {
                live.push((reference, bytes));
            } else {
                self.bytes -= bytes;
            }
        }
        live.reverse();
        self.entries = live;
        self.live_bytes = self.bytes;
    }
}

impl Drop for ValueLedger {
    /// Namespaces may form cycles, which would leak, and long chains, whose drop would recurse.
    fn drop(&mut self) {
        for (reference, _) in &self.entries {
            if let Reference::Object(object) = reference
                && let Some(namespace) = object.downcast_ref::<Namespace>()
            {
                namespace.attributes().clear();
            }
        }
    }
}

/// The object of `value`, if it is a `T` and `value` is its only reference.
fn if_new<T: 'static>(value: &Value) -> Option<Arc<T>> {
    value.downcast_object::<T>().filter(|object| Arc::strong_count(object) == 2)
}

/// The size of a map's entries.
pub fn entries_bytes(count: usize) -> usize {
    count * 3 * SLOT_BYTES
}
