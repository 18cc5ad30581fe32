//! Checks that a model fits a node's limits, with errors that name the remedy.

use std::fmt::Display;

use coel_store::{Precision, Rounded};

use super::{Limits, ModelSizes};
use crate::size::Size;

/// A node limit that is too small for a model. The message gives the limit, the requirement and the remedy.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum TooSmall {
    /// Memory does not hold the trunk, KV cache and buffers.
    #[error(
        "the memory budget of {} is too small for the trunk of model '{model}': the trunk ({}), a KV cache of \
         {kv_tokens} tokens ({}) and buffers need {}; raise {flag} or lower --kv-tokens",
        Rounded::Down(*.budget_bytes), Size(*.trunk_bytes), Size(*.kv_bytes), Rounded::Up(*.needed_bytes)
    )]
    Memory {
        model: String,
        flag: &'static str,
        budget_bytes: u64,
        needed_bytes: u64,
        trunk_bytes: u64,
        kv_tokens: usize,
        kv_bytes: u64,
    },
    /// A GPU's CPU offload memory is too small to page experts from disk.
    #[error(
        "--memory {} beside a GPU is too small to read experts from disk, as --disk requests: that needs \
         {}; raise --memory or leave --disk out",
        Rounded::Down(*.budget_bytes), Rounded::Up(*.needed_bytes)
    )]
    Offload { budget_bytes: u64, needed_bytes: u64 },
    /// The disk budget does not hold the trunk and the model's files.
    #[error("{}", disk_message(.model, .trunk, *.budget_bytes, *.needed_bytes))]
    Disk { model: String, trunk: Precision, budget_bytes: u64, needed_bytes: u64 },
}

/// The message of [`TooSmall::Disk`], with any name for the trunk's precision.
fn disk_message(model: &str, trunk: impl Display, budget_bytes: u64, needed_bytes: u64) -> String {
    format!(
        "the disk budget of {} is too small for the trunk of model '{model}': its weights at {trunk} and its \
         files need {}; raise --disk, leave it out, or accept a lower precision with --trunk",
        Rounded::Down(budget_bytes),
        Rounded::Up(needed_bytes)
    )
}

impl ModelSizes {
    /// The message for a limit that this model does not fit. For a dense model it adds that other nodes cannot help
    /// unless it is split by layers.
    pub fn explain(&self, error: &TooSmall) -> String {
        let message = self.describe(error);
        if self.is_dense() {
            format!(
                "{message}. The model is dense: the trunk is the whole model, and is not split between nodes under \
                 --split experts"
            )
        } else if self.exact_only.trunk {
            message + &self.quantized_remedy()
        } else {
            message
        }
    }

    /// The error's message, with a ladder's rung name in place of the precision.
    pub fn describe(&self, error: &TooSmall) -> String {
        let TooSmall::Disk { model, trunk, budget_bytes, needed_bytes } = error else { return error.to_string() };
        disk_message(model, self.rungs.name(*trunk), *budget_bytes, *needed_bytes)
    }

    /// Checks that memory holds the trunk at the lowest accepted precision, the KV cache and the buffers. `model` is
    /// the name for the error.
    ///
    /// # Errors
    /// [`TooSmall::Memory`].
    pub fn check_memory(&self, model: &str, limits: &Limits) -> Result<(), TooSmall> {
        let (flag, budget_bytes) = limits.fixed_budget();
        let trunk = self.trunk_bounds(limits).lowest();
        let needed_bytes = self.fixed_bytes_with(limits.kv_tokens, limits.kv, trunk);
        if budget_bytes >= needed_bytes {
            return Ok(());
        }
        let model = model.to_owned();
        let kv_tokens = self.kv_tokens(limits.kv_tokens);
        let trunk_bytes = self.trunk_bytes(trunk);
        let kv_bytes = self.kv_bytes(kv_tokens, limits.kv);
        Err(TooSmall::Memory { model, flag, budget_bytes, needed_bytes, trunk_bytes, kv_tokens, kv_bytes })
    }

    /// Whether `limits` hold the smallest stage: the trunk and KV cache of one layer in the middle of the model.
    pub fn fits_a_layer(&self, limits: &Limits) -> bool {
        let layer = self.spec().layers().len() / 2;
        self.of_range(layer..layer + 1).check_memory("", limits).is_ok()
    }

    /// Checks that a GPU's CPU offload memory suffices for paging, if both offload and paging are configured.
    ///
    /// # Errors
    /// [`TooSmall::Offload`].
    pub fn check_offload(&self, limits: &Limits, trunk: Precision) -> Result<(), TooSmall> {
        let (Some(budget_bytes), Some(_)) = (limits.offload_bytes, limits.disk_bytes) else { return Ok(()) };
        let needed_bytes = self.offload_fixed_bytes(trunk) + self.paging_bytes_min(limits.experts.lowest());
        if budget_bytes >= needed_bytes { Ok(()) } else { Err(TooSmall::Offload { budget_bytes, needed_bytes }) }
    }

    /// Checks that `budget_bytes` of disk hold the model's files and its trunk at this precision. `model` is the name
    /// for the error.
    ///
    /// # Errors
    /// [`TooSmall::Disk`].
    pub fn check_disk(&self, model: &str, budget_bytes: u64, trunk: Precision) -> Result<(), TooSmall> {
        let needed_bytes = self.disk_fixed_bytes(trunk);
        if budget_bytes >= needed_bytes {
            return Ok(());
        }
        Err(TooSmall::Disk { model: model.to_owned(), trunk, budget_bytes, needed_bytes })
    }
}
