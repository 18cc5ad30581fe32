//! Assigns a dataset folder's files to splits by name. The split names are those of Hugging Face `datasets`.

use std::path::Path;

use super::SkipReason;

const METADATA: [&str; 5] =
    ["dataset_info.json", "dataset_infos.json", "dataset_dict.json", "state.json", "metadata.json"];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Split {
    Train,
    Validation,
    /// Validation data, or test data if the folder also has a validation split.
    Eval,
    Test,
}

/// The use of a file in a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Role {
    Training,
    Validation,
    LeftOut(SkipReason),
}

impl Role {
    pub const TEST: Self = Self::LeftOut(SkipReason::TestSplit);
}

/// The file type, by extension.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    Json,
    Text,
    /// Markdown or reStructuredText, whose file name is a topic: `testing.md` is not a split.
    Page,
}

/// The split that a folder in `path` is named after, or else the last split name among the words of `path`.
pub(super) fn named(path: &Path, kind: Kind) -> Option<Split> {
    let folder = path.parent()?;
    // A page's file name is a topic, so only its folder counts.
    let (stem, searched) = if kind == Kind::Page { (None, folder) } else { (path.file_stem(), path) };
    let words = searched.to_string_lossy();
    match folder.iter().rev().find_map(|name| of_word(name.to_str()?)) {
        // `training/test.jsonl` is still held out.
        Some(Split::Train) => stem.and_then(|stem| of_word(stem.to_str()?)).or(Some(Split::Train)),
        Some(split) => Some(split),
        None => words.rsplit(|c: char| !c.is_alphabetic()).find_map(of_word),
    }
}

fn of_word(word: &str) -> Option<Split> {
    match word.to_lowercase().as_str() {
        "train" | "training" => Some(Split::Train),
        "validation" | "valid" | "val" | "dev" => Some(Split::Validation),
        "eval" | "evaluation" => Some(Split::Eval),
        "test" | "testing" => Some(Split::Test),
        _ => None,
    }
}

/// The role of each of a folder's files, which are given relative to it.
pub(super) fn roles(files: &[(&Path, Kind)]) -> Vec<Role> {
    // If some text files belong to no split, folders such as `training/` and `dev/` are topics.
    let texts_are_splits =
        files.iter().all(|&(path, kind)| kind == Kind::Json || is_notice(path) || named(path, kind).is_some());
    let can_be_train = |kind: Kind| kind == Kind::Json || texts_are_splits;
    let has_train = files.iter().any(|&(path, kind)| can_be_train(kind) && named(path, kind) == Some(Split::Train));
    // The names of text files count only in a folder with a training split.
    let split_of = |path: &Path, kind: Kind| {
        let name_counts = kind == Kind::Json || (texts_are_splits && has_train);
        if name_counts { named(path, kind) } else { None }
    };

    let is_dataset = has_train || files.iter().any(|(_, kind)| *kind == Kind::Json);
    let is_description =
        |path: &Path| METADATA.contains(&lowercase_name(path).as_str()) || (is_dataset && is_notice(path));
    let data_files = files.iter().filter(|(path, _)| !is_description(path));
    let splits: Vec<_> = data_files.map(|&(path, kind)| split_of(path, kind)).collect();
    let splits_differ = splits.iter().any(|split| *split != splits[0]);
    let has_held_out = splits.iter().flatten().any(|split| *split != Split::Train);
    let is_divided = splits_differ && has_held_out;
    let has_validation = splits.contains(&Some(Split::Validation));

    let role = |&(path, kind): &(&Path, Kind)| match split_of(path, kind) {
        _ if is_description(path) => Role::LeftOut(SkipReason::Description),
        _ if !is_divided => Role::Training,
        // It may be the file that the splits were cut from.
        None if has_train => Role::LeftOut(SkipReason::InNoSplit),
        None | Some(Split::Train) => Role::Training,
        Some(Split::Validation) => Role::Validation,
        Some(Split::Eval) if !has_validation => Role::Validation,
        Some(Split::Eval | Split::Test) => Role::TEST,
    };
    files.iter().map(role).collect()
}

fn lowercase_name(path: &Path) -> String {
    path.file_name().unwrap_or_default().to_string_lossy().to_lowercase()
}

/// Whether `path` is a README or a license.
fn is_notice(path: &Path) -> bool {
    let name = lowercase_name(path);
    name.starts_with("readme.") || name.starts_with("license.")
}
