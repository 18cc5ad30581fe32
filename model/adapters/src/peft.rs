//! Adapter folders as Hugging Face's PEFT saves them: `adapter_config.json` and `adapter_model.safetensors`.
//!
//! The tensors determine which matrices have updates, and the configuration supplies their scales. Any feature that
//! coel would compute differently from PEFT is rejected with an error that names it.

mod config;
mod export;
mod folder;
mod foreign;
mod import;
mod names;
mod templates;
#[cfg(test)]
mod tests;

pub use export::export;
pub use folder::{CONFIG_FILE, check_destination, locate};
pub use import::import;
use serde::{Deserialize, Serialize};

use crate::{BaseModel, Metadata};

/// The key of the safetensors metadata that holds an [`Origin`] as JSON.
const ORIGIN_KEY: &str = "coel";

/// coel's own metadata, for which PEFT's format has no fields.
#[derive(Serialize, Deserialize)]
struct Origin {
    base: BaseModel,
    metadata: Metadata,
}
