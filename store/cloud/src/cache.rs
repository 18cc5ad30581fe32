//! One repository in the Hugging Face cache, in the layout that `huggingface_hub` uses.
//!
//! `models--ORG--NAME/blobs/HASH` holds the contents, `snapshots/COMMIT/NAME` links to them, and `refs/REVISION` names
//! the commit of a branch or tag. This module makes no requests.

use crate::environment::Environment;
use crate::files::{INDEX_BYTES_MAX, files_below, shards};
use crate::gguf::{self, Choice};
use crate::location::is_commit;
use crate::names::{CONFIG, INDEX, SINGLE, TIKTOKEN, TOKENIZER};
use crate::text;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::{fs, io};

/// The folder of a repository in the cache. It may not exist yet.
#[derive(Debug, Clone)]
pub(crate) struct Cache(PathBuf);

impl Cache {
    /// `None` if the environment names neither a cache nor a home folder.
    pub(crate) fn of(environment: &Environment, repository: &str) -> Option<Self> {
        environment.hugging_face_cache(&format!("models--{}", repository.replace('/', "--"))).map(Self)
    }

    pub(crate) fn folder(&self) -> &Path {
        &self.0
    }

    pub(crate) fn snapshot(&self, commit: &str) -> PathBuf {
        self.0.join("snapshots").join(commit)
    }

    pub(crate) fn blob(&self, hash: &str) -> PathBuf {
        self.0.join("blobs").join(hash)
    }

    /// The file that `huggingface_hub` locks while it downloads a blob.
    pub(crate) fn lock(&self, hash: &str) -> PathBuf {
        self.0.with_file_name(".locks").join(self.0.file_name().unwrap_or_default()).join(format!("{hash}.lock"))
    }

    /// The commit that a revision had when it was last downloaded.
    pub(crate) fn commit(&self, revision: &str) -> Option<String> {
        if is_commit(revision) {
            return Some(revision.to_owned());
        }
        let commit = text::read(&self.0.join("refs").join(revision), text::SETTINGS_BYTES_MAX).ok()?;
        Some(commit.trim().to_owned()).filter(|commit| is_commit(commit))
    }

    /// The cached files of a commit and their sizes.
    pub(crate) fn files(&self, commit: &str) -> BTreeMap<String, u64> {
        files_below(&self.snapshot(commit))
    }

    /// Whether a snapshot has a configuration, a tokenizer and all weights, or all files of the chosen GGUF model.
    pub(crate) fn is_complete(&self, commit: &str, choice: Option<&Choice>) -> bool {
        match gguf::choose(&self.files(commit).keys().map(String::as_str).collect(), choice) {
            Ok(None) => {}
            chosen => return chosen.is_ok(),
        }
        let snapshot = self.snapshot(commit);
        let has = |name: &str| snapshot.join(name).is_file();
        let shards = || shards(text::read(&snapshot.join(INDEX), INDEX_BYTES_MAX).ok()?.as_bytes()).ok();
        has(CONFIG)
            && (has(TOKENIZER) || has(TIKTOKEN))
            && (has(SINGLE) || shards().is_some_and(|shards| shards.iter().all(|shard| has(shard))))
    }

    /// Links a blob into a snapshot as the file `name`.
    pub(crate) fn link(&self, commit: &str, name: &str, hash: &str) -> io::Result<()> {
        let link = self.snapshot(commit).join(name);
        fs::create_dir_all(link.parent().unwrap_or(&link))?;
        let _ = fs::remove_file(&link);
        let up = "../".repeat(name.split('/').count() + 1);
        coel_os::file::link_file(format!("{up}blobs/{hash}"), link)
    }

    /// Records the commit of a branch or tag.
    pub(crate) fn set_commit(&self, revision: &str, commit: &str) -> io::Result<()> {
        if self.commit(revision).as_deref() == Some(commit) {
            return Ok(());
        }
        let path = self.0.join("refs").join(revision);
        fs::create_dir_all(path.parent().unwrap_or(&path))?;
        fs::write(path, commit)
    }
}

/// The real path of a cached file, if it exists and has the expected size.
pub(crate) fn usable(path: &Path, bytes: Option<u64>) -> Option<PathBuf> {
    let found = fs::metadata(path).ok().filter(fs::Metadata::is_file)?;
    if bytes.is_some_and(|bytes| bytes != found.len()) {
        return None;
    }
    coel_os::path::canonicalize(path).ok()
}

/// Whether `text` is a SHA-256 or a Git object hash, by which the Hub names contents.
pub(crate) fn is_hash(text: &str) -> bool {
    matches!(text.len(), 40 | 64) && text.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'))
}
