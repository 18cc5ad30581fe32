//! Persists each engine's trained expert predictor in the data folder.
//!
//! An engine holds the trained predictor only while it offloads experts. The stored predictor is loaded whenever it was
//! trained on more tokens than the engine's, for example after a restart. The file is only a cache, so it is replaced
//! if it is damaged.
//!
//! Each model has its own files, because two models of the same shape route differently. The first default model that a
//! node hosts uses the plain file name, as in a mesh of one model. The file names of other models end in the model's
//! id.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::time::Duration;

use coel_base::system::run_blocking;
use coel_model::offload::trained::PredictorError;
use coel_model::serve::engine::Engine;
use coel_model::tools::predictor::FILE_NAME;
use coel_os::access::write_private;
use coel_store::ModelId;
use tokio::time::Instant;
use tracing::{info, warn};

use super::Loaded;
use crate::mesh::MeshView;
use crate::util::beat;

/// Suffix of the file that records which model owns the predictor files whose names have no model id.
const OWNER_SUFFIX: &str = "model";
const POLL_PERIOD: Duration = Duration::from_millis(500);
/// The file is saved after this many new training tokens, and at most once per period.
const SAVE_TOKENS: u64 = 64;
const SAVE_PERIOD: Duration = Duration::from_secs(120);

/// The state of one device's file.
#[derive(Clone, Copy, Debug, Default)]
struct Stored {
    /// The number of tokens that the stored predictor was trained on; `None` before the file is read.
    tokens: Option<u64>,
    saved_at: Option<Instant>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Action {
    Load,
    Save,
}

impl Stored {
    /// The action that is due for a predictor that has been trained on `tokens`.
    fn action(&self, tokens: u64, now: Instant) -> Option<Action> {
        let Some(stored_tokens) = self.tokens else { return Some(Action::Load) };
        if stored_tokens > tokens {
            return Some(Action::Load);
        }
        let is_period_over = self.saved_at.is_none_or(|at| now >= at + SAVE_PERIOD);
        (tokens - stored_tokens >= SAVE_TOKENS && is_period_over).then_some(Action::Save)
    }
}

fn owner_file(data: &Path) -> PathBuf {
    data.join(format!("{FILE_NAME}.{OWNER_SUFFIX}"))
}

fn owns_plain_name(data: &Path, model: ModelId) -> bool {
    std::fs::read_to_string(owner_file(data)).is_ok_and(|owner| owner.trim() == model.to_string())
}

/// The predictor file of a device. The default model claims the plain file name, unless a model already owns it.
fn file_of(data: &Path, model: ModelId, is_default: bool, device: u8) -> PathBuf {
    if is_default && !owner_file(data).exists() {
        // If this write fails, the model uses a file name with its id.
        let _ = write_private(&owner_file(data), model.to_string().as_bytes());
    }
    let name = if owns_plain_name(data, model) { FILE_NAME.into() } else { format!("{FILE_NAME}.{model}") };
    data.join(if device == 0 { name } else { format!("{name}.{device}") })
}

/// The predictor files of `model` in the data folder.
pub(crate) fn files_of(data: &Path, model: ModelId) -> Vec<PathBuf> {
    let id = model.to_string();
    let owns_plain_name = owns_plain_name(data, model);
    let is_own = |name: &str| {
        let Some(rest) = name.strip_prefix(FILE_NAME) else { return false };
        // Only the first suffix matters. It is a model id unless the file has the plain name.
        match rest.split('.').nth(1) {
            None => owns_plain_name && rest.is_empty(),
            Some(suffix) if suffix.len() == id.len() => suffix == id,
            Some(suffix) => {
                owns_plain_name && ([OWNER_SUFFIX, "partial"].contains(&suffix) || suffix.parse::<u8>().is_ok())
            }
        }
    };
    let entries = std::fs::read_dir(data).into_iter().flatten().flatten();
    entries.filter(|entry| entry.file_name().to_str().is_some_and(is_own)).map(|entry| entry.path()).collect()
}

/// Runs until the node stops.
pub(crate) async fn follow(loaded: Loaded, data: PathBuf, view: MeshView) {
    let mut models = loaded.model_changes();
    let mut files = BTreeMap::<u8, Stored>::new();
    if let Some(default) = view.mesh().default
        && data.join(FILE_NAME).exists()
    {
        // A file from an earlier release has no owner. Claim it for the default model now, before the default can
        // change.
        file_of(&data, default, true, 0);
    }
    loop {
        if models.wait_for(Option::is_some).await.is_err() {
            return;
        }
        for (limits, engine) in loaded.in_use() {
            let (Some(host), Some(engine)) = (limits.offload_bytes, engine) else { continue };
            // With GPU offload, the predictor may use the host memory that experts leave.
            engine.predictor().set_spare_bytes(host.saturating_sub(engine.memory().cpu_offload_bytes));
        }
        for (device, model) in loaded.stages() {
            let Some(tokens) = model.engine.predictor().trained_tokens() else { continue };
            let stored = files.entry(device).or_default();
            let now = Instant::now();
            let Some(action) = stored.action(tokens, now) else { continue };
            let data = data.clone();
            let id = model.meta.id;
            let is_default = view.mesh().default == Some(id);
            let file = run_blocking(move || file_of(&data, id, is_default, device)).await;
            match action {
                Action::Load => stored.tokens = Some(run_blocking(move || load(&model.engine, &file)).await),
                Action::Save => {
                    stored.saved_at = Some(now);
                    match run_blocking(move || save(&model.engine, &file)).await {
                        Ok(()) => stored.tokens = Some(tokens),
                        Err(error) => warn!(%error, "the expert predictor was not saved"),
                    }
                }
            }
        }
        if let Some(Err(_)) = beat::timeout(POLL_PERIOD, models.changed()).await {
            return;
        }
    }
}

/// Saves the predictor for the folder's owner alone, since it was trained on requests.
fn save(engine: &Engine, file: &Path) -> Result<(), PredictorError> {
    // The engine writes this file, which keeps its permissions, and then renames it.
    let partial = file.with_added_extension("partial");
    write_private(&partial, &[]).map_err(|source| PredictorError::Io { file: partial, source })?;
    engine.predictor().save(file)
}

/// Loads the file, and returns the number of tokens that it was trained on, or 0 if it cannot be used.
fn load(engine: &Engine, file: &Path) -> u64 {
    let tokens = engine.predictor().load(file).unwrap_or_else(|error| {
        if !matches!(&error, PredictorError::Io { source, .. } if source.kind() == ErrorKind::NotFound) {
            warn!(%error, "the stored expert predictor will be replaced");
        }
        0
    });
    info!(stored_tokens = tokens, "prefetching with the trained expert predictor");
    tokens
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_model_has_its_own_files_and_the_first_default_keeps_the_plain_name() {
        let (folder, [first, second]) = (tempfile::tempdir().unwrap(), [1, 2].map(|byte| ModelId([byte; 32])));
        let data = folder.path();
        let others = vec![file_of(data, second, false, 0), file_of(data, second, false, 1)];
        let plain = vec![file_of(data, first, true, 0), file_of(data, first, true, 1), owner_file(data)];
        assert_eq!(plain[0], data.join(FILE_NAME));
        assert_eq!(
            [file_of(data, first, false, 0), file_of(data, second, true, 0)],
            [plain[0].clone(), others[0].clone()]
        );
        for file in others.iter().chain(&plain[..2]).chain([&data.join("coel.predictor.backup")]) {
            std::fs::write(file, "").unwrap();
        }
        for (model, expected) in [(first, plain), (second, others)] {
            let mut files = files_of(data, model);
            files.sort();
            assert_eq!(files, expected);
        }
    }

    #[test]
    fn the_predictor_file_is_loaded_first_and_saves_are_rate_limited() {
        let now = Instant::now();
        assert_eq!(Stored::default().action(5000, now), Some(Action::Load));
        let stored = Stored { tokens: Some(1000), saved_at: None };
        let actions = [999, 1000, 1000 + SAVE_TOKENS].map(|tokens| stored.action(tokens, now));
        assert_eq!(actions, [Some(Action::Load), None, Some(Action::Save)]);
        let saved = Stored { saved_at: Some(now), ..stored };
        assert_eq!([now, now + SAVE_PERIOD].map(|now| saved.action(9000, now)), [None, Some(Action::Save)]);
    }
}
