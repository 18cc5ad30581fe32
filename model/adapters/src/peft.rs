//! Adapter folders as Hugging Face's PEFT saves them: `adapter_config.json` and `adapter_model.safetensors`.
//!
//! The tensors decide which matrices have updates; the configuration supplies their scales. Anything that would make coel
//! compute something other than PEFT does is refused by name.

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
pub use folder::{CONFIG_FILE, WEIGHTS_FILE, check_destination, locate};
pub use import::import;
use serde::{Deserialize, Serialize};

use crate::{BaseModel, Metadata};

/// The key of the safetensors metadata that holds an [`Origin`] as JSON.
const ORIGIN_KEY: &str = "coel";

/// What coel knows of an adapter and PEFT's format has no place for.
#[derive(Serialize, Deserialize)]
struct Origin {
    base: BaseModel,
    metadata: Metadata,
}
