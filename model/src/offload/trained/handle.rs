//! The predictor of an engine, shared by its handles and its compute thread.
//!
//! Handles select a mode, and load and save weights. The compute thread decides before each batch whether the trained
//! predictor runs. Its weights are allocated only while it runs, and count against a memory budget.

use std::{
    fs::{self, File},
    io::{self, BufReader, BufWriter, ErrorKind},
    path::Path,
    sync::{Mutex, MutexGuard},
};

use coel_os::durable;
use coel_os::sync::lock;
use coel_weights::input::target;

use super::{
    PredictorMode,
    ahead::{Horizon, Recall},
    file::{self, PredictorError},
    network::{Network, Shape},
};

/// The predictor may take at most 1/N of the disk cache. N is `AUTO_SHARE` in auto mode, and `TRAINED_SHARE` when the
/// predictor is selected explicitly.
const AUTO_SHARE: u64 = 16;
const TRAINED_SHARE: u64 = 2;

/// The facts about an engine's offloading that the choice of predictor depends on.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Offload {
    /// The budget of the disk cache, or 0 without one.
    pub disk_cache_bytes: u64,
    /// The part of that budget that must remain for experts.
    pub disk_cache_bytes_min: u64,
    /// Whether a GPU engine has offloaded some experts to the CPU.
    pub to_cpu: bool,
    /// Whether recall is being measured, which needs predictions even if nothing is offloaded.
    pub is_measuring: bool,
}

#[derive(Debug)]
struct Shared {
    mode: PredictorMode,
    spare_bytes: u64,
    /// Known once the trunk is loaded.
    shape: Option<Shape>,
    network: Option<Network>,
    is_frozen: bool,
    has_warned: bool,
}

/// An engine's expert predictor. The default is [`PredictorMode::Lookahead`].
#[derive(Debug)]
pub struct PredictorHandle(Mutex<Shared>);

impl Default for PredictorHandle {
    fn default() -> Self {
        Self::new(PredictorMode::Lookahead)
    }
}

impl PredictorHandle {
    pub(crate) fn new(mode: PredictorMode) -> Self {
        Self(Mutex::new(Shared {
            mode,
            spare_bytes: 0,
            shape: None,
            network: None,
            is_frozen: false,
            has_warned: false,
        }))
    }

    /// Ignores poisoning: the weights affect only speed, so they are still usable after a panic.
    fn lock(&self) -> MutexGuard<'_, Shared> {
        lock(&self.0)
    }

    /// The memory that the trained predictor takes while it is in use.
    pub fn bytes(&self) -> u64 {
        self.lock().shape.as_ref().map_or(0, Shape::bytes)
    }

    pub(crate) fn mode(&self) -> PredictorMode {
        self.lock().mode
    }

    /// Takes effect with the next batch.
    pub fn select(&self, mode: PredictorMode) {
        self.lock().mode = mode;
    }

    /// Sets the trained predictor's host memory budget, for engines without a disk cache.
    pub fn set_spare_bytes(&self, bytes: u64) {
        self.lock().spare_bytes = bytes;
    }

    /// The number of tokens that the trained predictor has learned from, or `None` if it is not in use.
    pub fn trained_tokens(&self) -> Option<u64> {
        self.lock().network.as_ref().map(Network::rows)
    }

    /// Forgets what the trained predictor has learned.
    pub fn reset(&self) {
        self.lock().network = None;
    }

    /// Stops or resumes learning, from the next batch on.
    pub fn freeze(&self, is_frozen: bool) {
        self.lock().is_frozen = is_frozen;
    }

    /// Returns and resets the recall counts. They are kept only if the engine was started with `measure_recall`.
    pub fn take_recall(&self) -> Vec<(Horizon, Recall)> {
        let recall = self.with(|network| std::mem::take(&mut network.recall)).unwrap_or_default();
        Horizon::ALL.into_iter().zip(recall).collect()
    }

    /// Replaces the weights with those of `file`, which is checked against the engine's layers. Returns the new
    /// [`trained_tokens`](Self::trained_tokens). The weights are dropped if the trained predictor does not run in the
    /// next batch.
    pub fn load(&self, file: &Path) -> Result<u64, PredictorError> {
        let shape = self.lock().shape.clone().ok_or(PredictorError::NotInUse)?;
        let read = File::open(file).and_then(|opened| file::read(BufReader::new(opened), &shape));
        let network = read.map_err(|source| match source.kind() {
            ErrorKind::InvalidData => PredictorError::Invalid { file: file.to_owned(), why: source.to_string() },
            _ => PredictorError::Io { file: file.to_owned(), source },
        })?;
        Ok(self.lock().network.insert(network).rows())
    }

    /// Writes the weights to `file`. An earlier file is replaced only by a complete one.
    pub fn save(&self, file: &Path) -> Result<(), PredictorError> {
        if self.trained_tokens().is_none() {
            return Err(PredictorError::NotInUse);
        }
        let shape = self.lock().shape.clone().ok_or(PredictorError::NotInUse)?;
        let layer = |index| {
            let layer = self.with(|network| network.layers.get(&index).cloned()).flatten();
            layer.ok_or_else(|| io::Error::other(PredictorError::NotInUse))
        };
        let write = |path: &Path| file::write(BufWriter::new(target::create_file(path)?), &shape, layer);
        // Write directly to a symbolic link or a device, since a rename would replace it.
        let written = if fs::symlink_metadata(file).is_ok_and(|found| !found.is_file()) {
            write(file)
        } else {
            let mut partial = file.as_os_str().to_owned();
            partial.push(".partial");
            let synced = write(partial.as_ref()).and_then(|()| durable::sync_path(partial.as_ref()));
            synced.and_then(|()| durable::rename(&partial, file)).inspect_err(|_| _ = fs::remove_file(&partial))
        };
        written.map_err(|source| PredictorError::Io { file: file.to_owned(), source })
    }

    pub(crate) fn set_shape(&self, shape: Shape) {
        let mut shared = self.lock();
        if shared.shape.as_ref() != Some(&shape) {
            shared.shape = Some(shape);
            shared.network = None;
        }
    }

    /// Decides whether the trained predictor runs. Calls `reserve` with the bytes to take from the disk cache, before
    /// the weights are allocated or after they are freed.
    pub(crate) fn decide(&self, offload: Offload, reserve: impl FnOnce(u64)) -> bool {
        let shared = &mut *self.lock();
        let bytes = shared.shape.as_ref().map_or(0, Shape::bytes);
        let cache_bytes = offload.disk_cache_bytes;
        let has_disk_cache = cache_bytes > 0;
        let fits_cache = |share| bytes <= cache_bytes / share && cache_bytes - bytes >= offload.disk_cache_bytes_min;
        let needs_predictions = has_disk_cache || offload.to_cpu || offload.is_measuring;
        let is_asked_for = shared.mode == PredictorMode::Trained && needs_predictions;
        // `bytes` is 0 until the trunk is loaded.
        let has_weights = bytes > 0;
        let runs = match shared.mode {
            PredictorMode::Auto => fits_cache(AUTO_SHARE) && !offload.is_measuring,
            _ if !is_asked_for => false,
            _ if has_disk_cache => fits_cache(TRAINED_SHARE),
            _ => bytes <= shared.spare_bytes,
        };
        let Some(shape) = shared.shape.as_ref().filter(|_| runs && has_weights) else {
            if is_asked_for && has_weights && !shared.has_warned {
                shared.has_warned = true;
                tracing::warn!(
                    "the trained predictor ({} KiB) does not fit the memory budget; using lookahead",
                    bytes >> 10
                );
            }
            shared.network = None;
            reserve(0);
            return false;
        };
        reserve(if has_disk_cache { bytes } else { 0 });
        let network = shared.network.get_or_insert_with(|| Network::new(shape));
        network.is_frozen = shared.is_frozen;
        true
    }

    /// Runs `work` on the trained predictor, if it is in use.
    pub(crate) fn with<T>(&self, work: impl FnOnce(&mut Network) -> T) -> Option<T> {
        self.lock().network.as_mut().map(work)
    }
}
