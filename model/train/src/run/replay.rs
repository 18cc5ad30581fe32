//! The examples that an adapter was trained on, kept for replay when it is continued.
//!
//! They stay on this machine, in a file per dataset. An adapter's metadata names its datasets by hash, so a version
//! that was rolled back does not replay the data of later ones.

use std::{
    io,
    path::{Path, PathBuf},
};

use coel_adapters::Adapter;
use coel_weights::{atomic_file, input::fault};

use super::Job;
use crate::{
    Dataset,
    plan::{self, Purpose},
};

/// Prefix of a metadata figure. The rest of its key is a dataset's [`name`], and its value is the number of records.
const FIGURE: &str = "records_of_";
/// Suffix of the name of a dataset that was trained with `--chat`.
pub(super) const CHAT: &str = "-chat";
/// A larger dataset is kept as a sample.
const RECORDS_MAX: usize = 10_000;

/// The folder in which the runs in `work_dir` keep their examples.
pub fn examples_folder(work_dir: &Path) -> PathBuf {
    work_dir.join("examples")
}

/// The datasets that `adapter` was trained on.
#[derive(Default)]
pub(super) struct History {
    /// By [`name`].
    pub found: Vec<(String, Dataset)>,
    /// The number of datasets that are in none of the folders.
    pub missing: usize,
}

impl History {
    pub fn find(adapter: &Adapter, folders: &[PathBuf]) -> Self {
        let mut history = Self::default();
        for name in adapter.metadata.figures.keys().filter_map(|name| name.strip_prefix(FIGURE)) {
            // Metadata is untrusted, so the name must not be a path.
            let is_hash = name.trim_end_matches(CHAT).bytes().all(|byte| byte.is_ascii_hexdigit());
            if !is_hash {
                history.missing += 1;
                continue;
            }
            let mut paths = folders.iter().map(|folder| folder.join(file_name(name)));
            match paths.find(|path| path.is_file()) {
                Some(path) => history.found.push((name.to_owned(), Dataset::read(&[path], &[]))),
                None => history.missing += 1,
            }
        }
        history
    }
}

/// The hash of the job's data, plus its `--chat` setting, so that replay gives the same examples regardless of a later
/// run's flags.
pub(super) fn name(job: &Job) -> String {
    job.data.hash() + if job.settings.chat { CHAT } else { "" }
}

/// Records in the metadata that `adapter` was trained on the data of `job`.
pub(super) fn mark(adapter: &mut Adapter, job: &Job) {
    adapter.metadata.figures.insert(format!("{FIGURE}{}", name(job)), job.data.records.len() as f64);
}

/// The figures that [`mark`] left on `adapter`.
pub(super) fn marks(adapter: &Adapter) -> impl Iterator<Item = (String, f64)> + '_ {
    adapter
        .metadata
        .figures
        .iter()
        .filter(|(name, _)| name.starts_with(FIGURE))
        .map(|(name, value)| (name.clone(), *value))
}

pub(super) fn keep(folder: &Path, name: &str, dataset: &Dataset) -> io::Result<()> {
    let mut sample = plan::shuffled(dataset.records.len(), 0, Purpose::Replay, 0);
    sample.truncate(RECORDS_MAX);
    sample.sort_unstable();
    std::fs::create_dir_all(folder).map_err(fault::at(folder))?;
    let write = |file: &mut dyn io::Write| {
        sample.iter().try_for_each(|index| writeln!(file, "{}", dataset.records[*index].json))
    };
    atomic_file::write_file(folder, &file_name(name), write).map_err(fault::at(folder))
}

fn file_name(name: &str) -> String {
    format!("{name}.jsonl")
}
