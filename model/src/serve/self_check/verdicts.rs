//! The verdicts of the self-check, cached in memory and in the user's cache folder.
//!
//! Each combination of device, driver and build has a folder, with a file for each verdict. A file that cannot be read
//! or written only makes the check run again.

use std::{
    env, fmt, fs, io,
    path::{Path, PathBuf},
    sync::{LazyLock, Mutex, MutexGuard},
    time::{Duration, SystemTime},
};

use blake3::Hash;
use coel_kernels::variant::Variant;
use coel_os::{folders, machine, sync::lock};
use serde::{Deserialize, Serialize};

use crate::{
    nn::forward::trial::Comparison,
    serve::{device_name::Device, drivers::probe},
};

/// The age at which other folders are deleted, since each update leaves one behind.
const KEPT_FOR: Duration = Duration::from_secs(90 * 24 * 3600);
/// Below the user's cache folder.
const FOLDER: &str = "coel/checks";
const FILE_BYTES_MAX: u64 = 1 << 20;

/// The outcome of the self-check on a model's trunk, or on one format of its experts.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Verdict {
    pub model: String,
    pub is_usable: bool,
    /// Why the device is unusable, or which instructions it goes without. Empty if there was no fault.
    pub text: String,
    pub(crate) variant: Variant,
    /// Whether another run would give the same verdict.
    pub(crate) is_final: bool,
    /// Whether the CPU computed non-finite values.
    pub(crate) has_invalid_weights: bool,
    pub(crate) comparisons: Vec<Comparison>,
}

/// A verdict that this process has reached.
struct Reached {
    store: Hash,
    key: Hash,
    verdict: Verdict,
}

/// The verdicts that this process has reached, oldest first.
fn reached() -> MutexGuard<'static, Vec<Reached>> {
    static REACHED: Mutex<Vec<Reached>> = Mutex::new(Vec::new());
    lock(&REACHED)
}

/// The size and time of the executable. Unlike the version, they change with every build.
static BUILD: LazyLock<Option<(u64, SystemTime)>> = LazyLock::new(|| {
    let file = env::current_exe().and_then(fs::metadata).ok()?;
    Some((file.len(), file.modified().ok()?))
});

/// The verdicts on one device, with its present driver and this build.
pub(crate) struct Store {
    id: Hash,
    folder: Option<PathBuf>,
}

impl Store {
    pub(crate) fn of(device: Device) -> Self {
        let gpu = probe(device).map(|gpu| (gpu.name, gpu.driver)).map_err(|error| error.to_string());
        let compiler = matches!(device, Device::Cuda(_)).then(coel_gpu::cuda::compiler);
        // Metal's version is that of the system.
        let driver = (gpu, compiler, machine::system_name(), coel_gpu::planted());
        Self::new(folders::cache(), device, driver, *BUILD)
    }

    fn new(cache: Option<PathBuf>, device: Device, driver: impl fmt::Debug, build: Option<(u64, SystemTime)>) -> Self {
        let id = blake3::hash(format!("{device} {driver:?} {} {build:?}", env!("CARGO_PKG_VERSION")).as_bytes());
        // Nothing is cached on disk unless the build can be identified.
        let folder = build.and(cache).map(|root| root.join(FOLDER).join(&id.to_hex()[..32]));
        Self { id, folder }
    }

    fn file(&self, key: Hash) -> Option<PathBuf> {
        Some(self.folder.as_ref()?.join(format!("{}.json", &key.to_hex()[..32])))
    }

    pub(super) fn get(&self, key: Hash) -> Option<Verdict> {
        // A failure counts only while its file exists, so that a running node notices when it is forgotten.
        let is_usable_match = |it: &Reached| it.store == self.id && it.key == key && it.verdict.is_usable;
        let known = reached().iter().find(|it| is_usable_match(it)).map(|it| it.verdict.clone());
        known.or_else(|| read(&self.file(key)?))
    }

    pub(super) fn put(&self, key: Hash, verdict: &Verdict) {
        if let Some(folder) = &self.folder
            && let Some(file) = self.file(key)
            && let Err(error) = write(folder, &file, verdict)
        {
            tracing::debug!(%error, "cannot cache the verdict of the self-check");
        }
        let mut reached = reached();
        reached.retain(|it| it.store != self.id || it.key != key);
        reached.push(Reached { store: self.id, key, verdict: verdict.clone() });
    }

    /// The verdicts of the checks that this process has run.
    pub(crate) fn fresh(&self) -> Vec<Verdict> {
        reached().iter().filter(|it| it.store == self.id).map(|it| it.verdict.clone()).collect()
    }

    /// Deletes the verdicts on disk, so that later processes run the checks again.
    pub(crate) fn forget(&self) {
        if let Some(folder) = &self.folder {
            _ = fs::remove_dir_all(folder);
        }
    }
}

/// The cached verdicts in which `device` failed, or needed simpler kernels.
pub fn recorded_verdicts(device: Device) -> Vec<Verdict> {
    let files = Store::of(device).folder.into_iter().flat_map(fs::read_dir).flatten().flatten();
    let mut faults = Vec::from_iter(files.filter_map(|file| read(&file.path())).filter(|it| !it.text.is_empty()));
    faults.sort_by(|a, b| (&a.model, &a.text).cmp(&(&b.model, &b.text)));
    faults.dedup_by(|a, b| (&a.model, &a.text) == (&b.model, &b.text));
    faults
}

/// Deletes the cached failures of all devices, so that their checks run again. It loads no driver.
pub fn forget_failed_verdicts() {
    if let Some(cache) = folders::cache() {
        forget_failures_in(&cache);
    }
}

fn forget_failures_in(cache: &Path) {
    let entries = |folder: PathBuf| fs::read_dir(folder).into_iter().flatten().flatten().map(|entry| entry.path());
    for file in entries(cache.join(FOLDER)).flat_map(entries) {
        if read(&file).is_some_and(|verdict| !verdict.is_usable) {
            _ = fs::remove_file(file);
        }
    }
}

fn read(file: &Path) -> Option<Verdict> {
    let metadata = fs::metadata(file).ok()?;
    if !metadata.is_file() || metadata.len() > FILE_BYTES_MAX {
        return None;
    }
    serde_json::from_slice(&fs::read(file).ok()?).ok()
}

/// A partly written file is not valid JSON, so the write need not be atomic.
fn write(folder: &Path, file: &Path, verdict: &Verdict) -> io::Result<()> {
    if !folder.exists() {
        // Before creating this folder, delete its old siblings.
        for other in folder.parent().into_iter().flat_map(fs::read_dir).flatten().flatten() {
            let age = other.metadata().ok().and_then(|it| it.modified().ok()?.elapsed().ok());
            if age.is_some_and(|age| age > KEPT_FOR) {
                _ = fs::remove_dir_all(other.path());
            }
        }
        fs::create_dir_all(folder)?;
    }
    fs::write(file, serde_json::to_vec(verdict)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_verdict_is_not_reused_after_the_device_driver_or_build_changes() {
        let cache = tempfile::tempdir().unwrap();
        let store = |gpu: usize, driver: &str, bytes: u64, seconds: u64| {
            let build = (bytes, SystemTime::UNIX_EPOCH + Duration::from_secs(seconds));
            Store::new(Some(cache.path().to_owned()), Device::Cuda(gpu), driver, Some(build))
        };
        let key = blake3::hash(b"model");
        // A pass is read from memory, and a failure from disk.
        for is_usable in [true, false] {
            let verdict = Verdict {
                model: "tiny".into(),
                is_usable,
                text: String::new(),
                variant: Variant::default(),
                is_final: true,
                has_invalid_weights: false,
                comparisons: Vec::new(),
            };
            store(0, "550", 100, 1).put(key, &verdict);
            assert_eq!(store(0, "550", 100, 1).get(key), Some(verdict));
            assert_eq!(store(0, "550", 100, 1).get(blake3::hash(b"other")), None, "another key");
            assert_eq!(store(1, "550", 100, 1).get(key), None, "another device");
            assert_eq!(store(0, "560", 100, 1).get(key), None, "another driver");
            assert_eq!(store(0, "550", 101, 1).get(key), None, "a larger build");
            assert_eq!(store(0, "550", 100, 2).get(key), None, "a later build");
            forget_failures_in(cache.path());
            assert_eq!(store(0, "550", 100, 1).file(key).unwrap().exists(), is_usable, "only a failure is forgotten");
        }
    }
}
