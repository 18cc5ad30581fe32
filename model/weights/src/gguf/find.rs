//! Finds the files of a GGUF model: which names are models, and which shards belong together.

use std::{
    collections::BTreeMap,
    fs,
    io::Read,
    path::{Path, PathBuf},
};

use super::header::MAGIC;
use crate::{error::LoadError, hub_cache};

/// Whether `name` ends in `.gguf`.
fn has_extension(name: &str) -> bool {
    name.rsplit_once('.').is_some_and(|(_, extension)| extension.eq_ignore_ascii_case("gguf"))
}

/// Whether a file of this name is a language model or a shard of one. Repositories also hold GGUF files with a vision
/// projector, a draft model, an n-gram table or an importance matrix. `name` may include folders.
pub fn is_model_name(name: &str) -> bool {
    let name = name.rsplit('/').next().unwrap_or(name).to_ascii_lowercase();
    // A name with a quantization type, such as `NAME.IQ2_M.imatrix.gguf`, is a model quantized with an importance
    // matrix.
    let is_quantization = |word: &str| {
        word.ends_with("fp4") || matches!(word.trim_start_matches(['i', 't']).as_bytes(), [b'q', b'1'..=b'8', ..])
    };
    let is_importance_matrix = name.ends_with(".imatrix.gguf") && !name.split(['-', '.', '_']).any(is_quantization);
    let is_companion = name.contains("mmproj")
        || ["mtp-", "eagle3-", "dflash-", "dspark-", "ple-", "imatrix", "._"]
            .iter()
            .any(|start| name.starts_with(start))
        || is_importance_matrix;
    has_extension(&name) && !is_companion
}

/// The names of all shards, in order, if `name` is `STEM-00002-of-00003.gguf`; otherwise only `name`. A
/// separate n-gram table comes last.
pub fn shard_names(name: &str) -> Vec<String> {
    let shards = || {
        let (rest, extension) = name.rsplit_once('.').filter(|_| has_extension(name))?;
        let (rest, count) = rest.rsplit_once("-of-")?;
        let (stem, index) = rest.rsplit_once('-')?;
        let number = |digits: &str| {
            let is_number = digits.len() == 5 && digits.bytes().all(|digit| digit.is_ascii_digit());
            digits.parse::<u16>().ok().filter(|_| is_number)
        };
        let index = number(index)?;
        let count = number(count)?;
        let names = (1..=count).map(|index| format!("{stem}-{index:05}-of-{count:05}.{extension}"));
        (1..=count).contains(&index).then(|| names.collect())
    };
    let mut names: Vec<String> = shards().unwrap_or_else(|| vec![name.to_owned()]);
    let table = ngram_table_name(&names[0]);
    names.extend(table);
    names
}

/// `ple-STEM.gguf`, which llama.cpp's converter writes for a model whose first shard is `no-ple-STEM.gguf`.
fn ngram_table_name(first_shard: &str) -> Option<String> {
    let (folder, file) = first_shard.split_at(first_shard.rfind('/').map_or(0, |at| at + 1));
    let (rest, extension) = file.strip_prefix("no-ple-")?.rsplit_once('.')?;
    let stem = rest.rsplit_once("-00001-of-").map_or(rest, |(stem, _)| stem);
    Some(format!("{folder}ple-{stem}.{extension}"))
}

/// The paths of all shards of the file `path`, in order. Symlinks are not resolved, because in the Hub's cache they
/// point to files that are named by their hashes.
pub(crate) fn shard_paths(path: &Path) -> Vec<PathBuf> {
    match path.file_name().and_then(|name| name.to_str()) {
        Some(name) => shard_names(name).into_iter().map(|name| path.with_file_name(name)).collect(),
        None => vec![path.to_owned()],
    }
}

/// Whether `path` has the GGUF extension or magic bytes. Ollama stores GGUF files without an extension.
pub(crate) fn is_file(path: &Path) -> bool {
    let has_magic = || {
        let mut magic = [0; 4];
        path.is_file()
            && fs::File::open(path).and_then(|mut file| file.read_exact(&mut magic)).is_ok()
            && magic == *MAGIC
    };
    has_extension(&path.to_string_lossy()) || has_magic()
}

/// A file of the only GGUF model in `dir`; `None` if there is none, and an error that lists them if there are several.
/// In the Hub's cache, subfolders are searched too, because repositories keep each split model in its own.
pub(crate) fn only_model(dir: &Path) -> Result<Option<PathBuf>, LoadError> {
    let names = |dir: &Path| {
        let entries = fs::read_dir(dir).into_iter().flatten().flatten();
        let mut names: Vec<_> = entries.filter_map(|entry| entry.file_name().into_string().ok()).collect();
        names.sort();
        names
    };
    let mut found = names(dir);
    if hub_cache::repository(dir).is_some() {
        for folder in found.clone() {
            found.extend(names(&dir.join(&folder)).into_iter().map(|name| format!("{folder}/{name}")));
        }
    }
    // Maps each model's first shard name to one of its files that exists.
    let mut models = BTreeMap::new();
    for name in found.into_iter().filter(|name| is_model_name(name) && !dir.join(name).is_dir()) {
        models.entry(shard_names(&name).swap_remove(0)).or_insert(name);
    }
    if models.len() > 1 {
        let names = models.into_keys().collect::<Vec<_>>().join(", ");
        let why = format!("it holds several GGUF models; name one of these files: {names}");
        return Err(LoadError::invalid(&dir.display().to_string(), why));
    }
    Ok(models.into_values().next().map(|name| dir.join(name)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_shard_name_expands_to_all_shards() {
        let all = ["Q8/a-b-00001-of-00002.gguf", "Q8/a-b-00002-of-00002.gguf"];
        assert_eq!(shard_names(all[1]), all);
        let apart = ["Q8/no-ple-a-00001-of-00002.gguf", "Q8/no-ple-a-00002-of-00002.gguf", "Q8/ple-a.gguf"];
        assert_eq!(shard_names(apart[1]), apart);
        for single in ["a.gguf", "a-1-of-2.gguf", "a-00003-of-00002.gguf", "a-00000-of-00000.gguf", "sha256-00"] {
            assert_eq!(shard_names(single), [single]);
        }
    }

    #[test]
    fn mmproj_mtp_and_imatrix_files_are_not_models() {
        for name in [
            "a-Q4_K_M.gguf",
            "mmproj/A.GGUF",
            "a-MTP-Q4_0.gguf",
            "a-IQ4_XS-imatrix.gguf",
            "a.IQ2_M.imatrix.gguf",
            "a.TQ1_0.imatrix.gguf",
            "a.NVFP4.imatrix.gguf",
        ] {
            assert!(is_model_name(name), "{name}");
        }
        for name in [
            "mmproj-F16.gguf",
            "a.mmproj-Q8_0.gguf",
            "x/mtp-a.gguf",
            "dspark-a-Q8_0.gguf",
            "imatrix_a.gguf",
            "qwen.imatrix.gguf",
            "._a.gguf",
            "gguf",
        ] {
            assert!(!is_model_name(name), "{name}");
        }
    }
}
