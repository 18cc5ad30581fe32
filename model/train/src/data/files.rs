//! Finds the records in files and folders: JSON lines, a JSON array, or plain text.

use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
    sync::Arc,
};

use coel_os::path::canonicalize;
use coel_weights::input::{bytes::too_long, fault::without_path, json, json::parse_record, text};
use serde_json::{Value, json, value::RawValue};

use super::{
    Dataset, Place, Problem, Record, SkipReason, folder,
    splits::{self, Kind, Role, Split},
};

/// A file is read whole.
const FILE_BYTES_MAX: usize = 1 << 30;
/// A parsed JSON record may take forty times its size.
const RECORD_BYTES_MAX: usize = 64 << 20;
/// Each record of a file takes about 100 bytes beside its text.
const RECORDS_MAX: usize = 1 << 24;
/// A file is not read beyond this many malformed records.
const PROBLEMS_MAX: usize = 10_000;
const JSON: [&str; 3] = ["jsonl", "ndjson", "json"];
const TEXT: [&str; 5] = ["txt", "text", "md", "markdown", "rst"];
/// Refused, since as plain text they would be trained with their separators and without roles.
const TABLES: [&str; 6] = ["csv", "tsv", "parquet", "arrow", "xlsx", "xls"];
/// Keys under which an export may wrap its list of records.
const WRAPPERS: [&str; 5] = ["data", "examples", "records", "rows", "train"];
const NO_DATA: &str = "it has no .jsonl, .json, .txt or .md file with training data";

impl Dataset {
    /// Reads files, pipes and folders. The files in `other_uses` are left out of folders. Problems are reported when a
    /// run opens.
    ///
    /// A folder's test split is left out. Its validation split is used as such, unless the job has other validation
    /// data.
    pub fn read(paths: &[PathBuf], other_uses: &[PathBuf]) -> Self {
        let other_uses: Vec<_> = other_uses.iter().filter_map(|path| canonicalize(path).ok()).collect();
        let mut dataset = Self::default();
        for path in paths {
            let entries_before = dataset.records.len() + dataset.problems.len();
            if path.is_dir() {
                dataset.read_folder(path, &other_uses);
            } else {
                let split = kind(path).and_then(|kind| splits::named(path.file_name()?.as_ref(), kind));
                if paths.len() > 1 && split.is_some_and(|split| split != Split::Train) {
                    dataset.named_splits.push(path.display().to_string());
                }
                dataset.read_file(path);
            }
            let added_nothing = dataset.records.len() + dataset.problems.len() == entries_before;
            if added_nothing {
                let is_empty_folder = path.is_dir();
                let cause = if is_empty_folder { NO_DATA } else { "it is empty" };
                let file = path.display().to_string().into();
                dataset.problems.push(Problem { file, place: None, cause: cause.into(), is_empty_folder });
            }
        }
        dataset
    }

    /// Rereads the dataset without splits, as release 8d6fda7 did: every JSON and text file of its folders, in the same
    /// order.
    pub(crate) fn undivided(&self) -> Self {
        let mut whole = Self::default();
        let mut copied = 0;
        // Read each file that was set aside at its original position among the records.
        for (position, path, _) in &self.set_aside {
            whole.records.extend_from_slice(&self.records[copied..*position]);
            whole.read_file(path);
            copied = *position;
        }
        whole.records.extend_from_slice(&self.records[copied..]);
        whole.problems.extend(self.problems.iter().filter(|problem| !problem.is_empty_folder).cloned());
        whole.skipped.extend(self.skipped.iter().filter(|(_, why)| *why == SkipReason::OtherKind).cloned());
        whole
    }

    /// Reads the test splits of its folders, if they have any.
    pub(super) fn test_split(&self) -> Option<Self> {
        let files = self.set_aside.iter().filter(|(.., role)| *role == Role::TEST);
        let paths: Vec<_> = files.map(|(_, path, _)| path.clone()).collect();
        (!paths.is_empty()).then(|| Self { named_splits: Vec::new(), ..Self::read(&paths, &[]) })
    }

    pub(super) fn refuse(&mut self, path: &Path, cause: &str) {
        let file = path.display().to_string();
        self.problems.push(Problem::new(file.into(), None, cause.to_owned()));
    }

    fn read_folder(&mut self, folder: &Path, other_uses: &[PathBuf]) {
        let files = folder::list(self, folder, other_uses);
        let relative: Vec<_> =
            files.iter().map(|(path, kind)| (path.strip_prefix(folder).unwrap_or(path), *kind)).collect();
        for ((path, _), role) in files.iter().zip(splits::roles(&relative)) {
            if role != Role::Training {
                self.set_aside.push((self.records.len(), path.clone(), role));
            }
            match role {
                Role::Training => self.read_file(path),
                Role::Validation => self.validation.get_or_insert_default().read_file(path),
                Role::LeftOut(why) => self.skipped.push((path.display().to_string(), why)),
            }
        }
        self.validation.take_if(|split| split.records.is_empty() && split.problems.is_empty());
    }

    fn read_file(&mut self, path: &Path) {
        if has_extension(path, &TABLES) {
            let cause =
                r#"tables are not read; save each row as a JSON line, such as {"prompt": "...", "completion": "..."}"#;
            return self.refuse(path, cause);
        }
        if path.metadata().is_ok_and(|found| found.len() > FILE_BYTES_MAX as u64) {
            return self.refuse(path, &too_long(FILE_BYTES_MAX as u64).to_string());
        }
        match text::read_at_most(path, FILE_BYTES_MAX) {
            Ok(content) => self.add(path, &content),
            Err(error) => self.refuse(path, &without_path(path, &error)),
        }
    }

    fn add(&mut self, path: &Path, content: &str) {
        let file: Arc<str> = path.display().to_string().into();
        if content.trim().is_empty() {
            return;
        }
        let body = without_fence(content);
        // In a text file, a code fence is part of the text.
        let sniffed = if has_extension(path, &TEXT) { content } else { body };
        let is_json = has_extension(path, &JSON) || looks_like_json(sniffed);
        if !is_json {
            let json = json!({ "text": content }).to_string();
            return self.records.push(Record { file, place: Place::Line(1), json });
        }
        let pieces = match split_json(body) {
            Some(values) => values,
            None if is_one_document(body) => return self.refuse(path, &syntax_error(body)),
            // Malformed JSON lines are parsed one by one, so that each bad line is reported.
            None => body.split(['\n', '\r']).filter(|line| !line.is_empty()).take(RECORDS_MAX + 1).collect(),
        };
        if pieces.len() > RECORDS_MAX {
            return self.refuse(path, &format!("it has more than {RECORDS_MAX} records, the limit for one file"));
        }
        self.add_records(&file, content, pieces);
    }

    /// Parses each of `pieces` as a record. They are slices of `content` in order, which gives their line numbers.
    fn add_records(&mut self, file: &Arc<str>, content: &str, pieces: Vec<&str>) {
        let mut line = 1;
        let mut scanned_bytes = 0;
        let line_end = if content.contains('\n') { '\n' } else { '\r' };
        let is_one_line = !content.trim_end().contains(line_end);
        // A line number cannot tell apart several records on one line, so those are located by their index.
        let is_numbered = is_one_line && pieces.iter().filter(|piece| !piece.trim().is_empty()).count() > 1;
        let problems_before = self.problems.len();
        for (index, piece) in pieces.into_iter().enumerate() {
            let offset = piece.as_ptr().addr() - content.as_ptr().addr();
            line += content[scanned_bytes..offset].matches(line_end).count();
            scanned_bytes = offset;
            let place = if is_numbered { Place::Record(index + 1) } else { Place::Line(line) };
            // Files that were concatenated have a byte order mark each.
            let piece = piece.trim_matches(|c: char| c == '\u{feff}' || c.is_whitespace());
            if piece.is_empty() {
                continue;
            }
            if self.problems.len() - problems_before == PROBLEMS_MAX {
                let cause = format!("the rest of the file is not checked after {PROBLEMS_MAX} problems");
                return self.problems.push(Problem::new(file.clone(), Some(place), cause));
            }
            if piece.len() > RECORD_BYTES_MAX {
                let cause = format!("it is longer than {} MiB, the limit for one record", RECORD_BYTES_MAX >> 20);
                self.problems.push(Problem::new(file.clone(), Some(place), cause));
                continue;
            }
            match parse_record::<Value>(piece) {
                Ok(value) => self.records.push(Record { file: file.clone(), place, json: value.to_string() }),
                Err(error) => self.problems.push(Problem::new(file.clone(), Some(place), error.to_string())),
            }
        }
    }
}

pub(super) fn kind(path: &Path) -> Option<Kind> {
    if has_extension(path, &JSON) {
        Some(Kind::Json)
    } else if has_extension(path, &["txt", "text"]) {
        Some(Kind::Text)
    } else if has_extension(path, &TEXT) {
        Some(Kind::Page)
    } else {
        None
    }
}

fn has_extension(path: &Path, extensions: &[&str]) -> bool {
    path.extension().is_some_and(|found| extensions.iter().any(|extension| found.eq_ignore_ascii_case(extension)))
}

/// Strips a Markdown code fence, which data copied from a chat often has. The result starts with the first line break,
/// so line numbers are preserved.
fn without_fence(content: &str) -> &str {
    let inside = content.strip_prefix("```").and_then(|rest| rest.trim_end().strip_suffix("```"));
    inside.map_or(content, |inside| inside.trim_start_matches(char::is_alphanumeric))
}

/// For pipes, and for JSON that an editor saved as `.txt`.
fn looks_like_json(content: &str) -> bool {
    let start: String = content.chars().filter(|c| !c.is_whitespace()).take(3).collect();
    ["{\"", "[{\"", "{'", "[{'", "[[{"].iter().any(|mark| start.starts_with(mark))
}

/// Whether malformed `content` is one multi-line value, which cannot be parsed line by line.
fn is_one_document(content: &str) -> bool {
    let first = content.trim_start().lines().next().unwrap_or_default().trim_end();
    first == "{" || first.ends_with('[') || (first.starts_with('[') && first.ends_with([',', '{']))
}

/// Why `document` is malformed. The better explanation needs its parsed start in memory.
fn syntax_error(document: &str) -> String {
    let error = if document.len() <= RECORD_BYTES_MAX {
        json::parse_text::<Value>(document).err()
    } else {
        serde_json::from_str::<&RawValue>(document).err()
    };
    error.map(|error| error.to_string()).unwrap_or_default()
}

/// Splits well-formed JSON into records: its top-level values, or the items of a single (possibly wrapped) array.
fn split_json(content: &str) -> Option<Vec<&str>> {
    let values = serde_json::Deserializer::from_str(content).into_iter::<&RawValue>();
    let values: Vec<_> = values.map(|value| Some(value.ok()?.get())).take(RECORDS_MAX + 1).collect::<Option<_>>()?;
    let [only] = values[..] else { return Some(values) };
    let fields: BTreeMap<String, &RawValue> = serde_json::from_str(only).unwrap_or_default();
    let is_chat = fields.contains_key("messages");
    let wrapped = if is_chat { None } else { WRAPPERS.iter().find_map(|key| fields.get(*key)) };
    let list = wrapped.map_or(only, |list| list.get());
    let is_message = |item: &&RawValue| {
        let fields: BTreeMap<String, &RawValue> = serde_json::from_str(item.get()).unwrap_or_default();
        fields.get("role").is_some_and(|role| role.get().starts_with('"'))
    };
    // An array of messages is one record.
    Some(match serde_json::from_str::<Vec<&RawValue>>(list) {
        Ok(items) if !items.first().is_some_and(is_message) => items.into_iter().map(RawValue::get).collect(),
        _ => values,
    })
}
