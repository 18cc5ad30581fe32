//! How a local model is opened.

use coel_weights::slices::Precision;

use super::reply::Reply;
use crate::{
    nn::adapter::RowAdapter,
    serve::{device::Device, options::EngineSettings},
};

/// The device, precisions and budgets of a local model.
#[derive(Clone, Debug)]
pub struct LocalSettings {
    pub device: Device,
    pub trunk: Precision,
    pub experts: Precision,
    /// Tokens of KV cache. The default is one full context, or less if the memory has no space for it.
    pub kv_tokens: Option<usize>,
    /// The process's memory budget in bytes. Experts that do not fit stay on disk.
    pub memory: Option<u64>,
    /// The GPU memory budget in bytes; by default, its free memory. Experts that do not fit go to host memory. If this
    /// is set, `memory` bounds only host memory.
    pub vram: Option<u64>,
    /// The adapter of all sessions. Its memory counts against the budgets.
    pub adapter: RowAdapter,
    /// Whether to load the MTP layer too, if it fits the remaining memory.
    pub loads_mtp: bool,
    /// The sizes of its KV cache and of its caches of experts are derived from the fields above.
    pub engine: EngineSettings,
}

impl Default for LocalSettings {
    fn default() -> Self {
        Self {
            device: Device::Auto,
            trunk: Precision::Exact,
            experts: Precision::Exact,
            kv_tokens: None,
            memory: None,
            vram: None,
            adapter: None,
            loads_mtp: false,
            engine: EngineSettings::default(),
        }
    }
}

/// What a local model is opened for, which bounds its KV cache.
pub enum Purpose {
    Any,
    /// A tool that reads text files and holds `logit_rows` rows of logits. The memory for both is subtracted from the
    /// budget, and the KV cache is at most one context long.
    Texts {
        logit_rows: usize,
    },
    Reply(Reply),
}
