//! Training data: from users' files to tokens.
//!
//! `folder` finds files, `files` finds records, `record` recognizes their format, and `tokens` turns them into [`Example`]s. Errors are
//! collected as [`Problem`]s instead of stopping these steps, so that all are reported at once. `overview` shows the
//! user what was read and what was left out.

mod error;
mod fields;
mod files;
mod folder;
pub(crate) mod overview;
mod padding;
mod record;
mod splits;
pub(crate) mod summary;
#[cfg(test)]
mod tests;
mod tokens;

use std::{collections::BTreeSet, fmt, ops::Range, path::PathBuf, sync::Arc};

use serde::{Deserialize, Serialize};

use splits::Role;
pub(crate) use tokens::{Encoder, windows};

/// The records of some files, and the problems found while reading them.
#[derive(Clone, Debug, Default)]
pub struct Dataset {
    pub(crate) records: Vec<Record>,
    pub(crate) problems: Vec<Problem>,
    /// Files in its folders that are not used, each with the reason.
    pub(crate) skipped: Vec<(String, SkipReason)>,
    /// Files that were given directly but are named like held-out splits.
    named_splits: Vec<String>,
    /// The validation splits of its folders.
    validation: Option<Box<Dataset>>,
    /// The JSON and text files in its folders that are not training data, each with its position in `records`.
    set_aside: Vec<(usize, PathBuf, Role)>,
}

impl Dataset {
    /// Returns the validation data: `given` if present, or else this dataset's own split.
    pub(crate) fn take_validation(&mut self, given: Option<Self>) -> Option<Self> {
        let own = self.validation.take().map(|split| *split);
        let Some(given) = given.map(Self::held_out) else { return own };
        let used: BTreeSet<_> = given.files().collect();
        let unused = own.iter().flat_map(Self::files).filter(|file| !used.contains(file));
        self.skipped.extend(unused.map(|(file, _)| (file.to_owned(), SkipReason::Replaced)));
        Some(given)
    }

    /// The part of this dataset to validate on: its validation split, or else its test split, or else all of it.
    fn held_out(mut self) -> Self {
        let Some(mut split) = self.validation.take().map(|split| *split).or_else(|| self.test_split()) else {
            return self;
        };
        split.skipped.extend(self.files().map(|(file, _)| (file.to_owned(), SkipReason::NotHeldOut)));
        split.skipped.append(&mut self.skipped);
        split
    }

    /// Whether any file of its folders was set aside. [`undivided`](Self::undivided) reads those files too.
    pub(crate) fn is_divided(&self) -> bool {
        !self.set_aside.is_empty()
    }

    /// Each file with its number of records.
    fn files(&self) -> impl Iterator<Item = (&str, usize)> {
        self.records.chunk_by(|a, b| a.file == b.file).map(|records| (&*records[0].file, records.len()))
    }

    /// Identifies the records, whatever files and encodings they came from.
    pub(crate) fn hash(&self) -> String {
        let mut hasher = blake3::Hasher::new();
        for record in &self.records {
            hasher.update(record.json.as_bytes()).update(b"\n");
        }
        hasher.finalize().to_hex()[..16].into()
    }
}

/// Why a file in a dataset's folder is not used.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SkipReason {
    OtherKind,
    Description,
    InNoSplit,
    TestSplit,
    Replaced,
    Repeated,
    NotHeldOut,
}

impl fmt::Display for SkipReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::OtherKind => "not JSON or text",
            Self::Description => "describes the dataset",
            Self::InNoSplit => "in none of the folder's splits",
            Self::TestSplit => "test split",
            Self::Replaced => "replaced by --validation",
            Self::Repeated => "a link to a folder that is already included",
            Self::NotHeldOut => "not a held-out split",
        })
    }
}

/// A chat, a completion or a text.
#[derive(Clone, Debug)]
pub(crate) struct Record {
    pub file: Arc<str>,
    pub place: Place,
    /// Compact JSON, which takes a fraction of a parsed value's memory.
    pub json: String,
}

/// A record's position in its file.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Place {
    Line(usize),
    /// Counted from 1, in a file that has all its records on one line.
    Record(usize),
}

/// A line or a file that cannot be used.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Problem {
    file: Arc<str>,
    place: Option<Place>,
    cause: String,
    /// Whether `file` is a folder in which no file is training data.
    is_empty_folder: bool,
}

impl Problem {
    fn new(file: Arc<str>, place: Option<Place>, cause: String) -> Self {
        Self { file, place, cause, is_empty_folder: false }
    }
}

impl fmt::Display for Problem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.place {
            Some(Place::Line(line)) => write!(f, "{}: line {line}: {}", self.file, self.cause),
            Some(Place::Record(number)) => write!(f, "{}: line 1, record {number}: {}", self.file, self.cause),
            None => write!(f, "{}: {}", self.file, self.cause),
        }
    }
}

/// A sequence of tokens, some of which the model learns to predict.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(crate) struct Example {
    pub tokens: Vec<u32>,
    /// The positions of the targets: ascending, never 0, and ending with the last token.
    pub trained: Vec<Range<usize>>,
}

impl Example {
    /// Every token but the first is a target.
    pub fn text(tokens: Vec<u32>) -> Self {
        Self::after(1, tokens)
    }

    /// The tokens from position `start` on are targets.
    pub fn after(start: usize, tokens: Vec<u32>) -> Self {
        Self { trained: std::iter::once(start..tokens.len()).collect(), tokens }
    }

    /// The tokens that go through the layers. Nothing is predicted from the last.
    pub fn inputs(&self) -> &[u32] {
        &self.tokens[..self.tokens.len() - 1]
    }

    pub fn targets(&self) -> impl Iterator<Item = usize> + '_ {
        self.trained.iter().cloned().flatten()
    }

    pub fn target_count(&self) -> usize {
        self.trained.iter().map(Range::len).sum()
    }

    /// The first `length` tokens at most; `None` if no target is among them.
    pub fn truncated(mut self, length: usize) -> Option<Self> {
        self.trained.retain(|range| range.start < length);
        let last = self.trained.last_mut()?;
        last.end = last.end.min(length);
        self.tokens.truncate(last.end);
        Some(self)
    }
}
