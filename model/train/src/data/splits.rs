//! Decides from their names what the files of a dataset's folder are for. The split names are those of Hugging Face `datasets`.

use std::path::Path;

const METADATA: [&str; 5] =
    ["dataset_info.json", "dataset_infos.json", "dataset_dict.json", "state.json", "metadata.json"];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Split {
    Train,
    Validation,
    /// Validation data, unless the folder has that too.
    Eval,
    Test,
}

/// What a file is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Role {
    Training,
    Validation,
    /// With the reason.
    LeftOut(&'static str),
}

/// What a file's extension says.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    Json,
    Text,
    /// Markdown and the like, whose name is its topic: `testing.md` is not a split.
    Page,
}

/// The last split that a word of `path` names.
pub(super) fn named(path: &Path, kind: Kind) -> Option<Split> {
    let path = if kind == Kind::Page { path.parent()? } else { path };
    path.to_string_lossy().to_lowercase().rsplit(|c: char| !c.is_alphabetic()).find_map(|word| match word {
        "train" | "training" => Some(Split::Train),
        "validation" | "valid" | "val" | "dev" => Some(Split::Validation),
        "eval" | "evaluation" => Some(Split::Eval),
        "test" | "testing" => Some(Split::Test),
        _ => None,
    })
}

/// The role of each of a folder's files, which are given relative to it.
pub(super) fn roles(files: &[(&Path, Kind)]) -> Vec<Role> {
    let has_train = files.iter().any(|&(path, kind)| named(path, kind) == Some(Split::Train));
    let is_dataset = has_train || files.iter().any(|(_, kind)| *kind == Kind::Json);
    let is_description = |path: &Path| {
        let name = path.file_name().unwrap_or_default().to_string_lossy().to_lowercase();
        METADATA.contains(&name.as_str()) || is_dataset && (name.starts_with("readme.") || name.starts_with("license."))
    };
    let split = |&(path, kind): &(&Path, Kind)| named(path, kind).filter(|_| has_train || kind == Kind::Json);
    let splits: Vec<_> = files.iter().filter(|(path, _)| !is_description(path)).map(split).collect();
    let is_divided =
        splits.iter().any(|split| *split != splits[0]) && splits.iter().flatten().any(|split| *split != Split::Train);
    let has_validation = splits.contains(&Some(Split::Validation));
    let role = |file: &(&Path, Kind)| match split(file) {
        _ if is_description(file.0) => Role::LeftOut("describes the dataset"),
        _ if !is_divided => Role::Training,
        // It may be the file that the splits were cut from.
        None if has_train => Role::LeftOut("in none of the folder's splits"),
        None | Some(Split::Train) => Role::Training,
        Some(Split::Validation) => Role::Validation,
        Some(Split::Eval) if !has_validation => Role::Validation,
        Some(Split::Eval | Split::Test) => Role::LeftOut("test split"),
    };
    files.iter().map(role).collect()
}
