//! Lets the nodes of a test run share calibrations, which depend only on the model. The released binaries never enable
//! it.

use std::fs;
use std::path::PathBuf;
use std::sync::OnceLock;

use coel_store::{ModelId, cbor};

use super::Registration;
use super::workspace::WorkError;

static FOLDER: OnceLock<PathBuf> = OnceLock::new();

/// Makes this process's imports cache their calibrations in `folder`.
pub fn reuse_calibrations(folder: PathBuf) {
    FOLDER.get_or_init(|| folder);
}

/// The cached calibration of `model`, or else the result of `measure`.
pub(super) fn kept_or(
    model: ModelId,
    measure: impl FnOnce() -> Result<Registration, WorkError>,
) -> Result<Registration, WorkError> {
    let Some(file) = FOLDER.get().map(|folder| folder.join(model.to_string())) else { return measure() };
    // If another process is still writing the file, it fails to decode, and the model is measured again.
    if let Ok(bytes) = fs::read(&file)
        && let Ok(cached) = cbor::from_slice::<Registration>(&bytes, bytes.len())
    {
        return Ok(cached);
    }
    let measured = measure()?;
    if let Ok(bytes) = cbor::to_vec(&measured) {
        let _ = fs::write(file, bytes);
    }
    Ok(measured)
}
