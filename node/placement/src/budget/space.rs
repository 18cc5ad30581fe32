//! Accounts for the disk space of a node without `--disk`. Space is tracked only for models with n-gram tables, since
//! memory already bounds all other weights.

use coel_store::internal::Rounded;
use coel_store::{Precision, Split};

use super::{Limits, ModelSizes};

/// The safety margin is `1 / MARGIN_PARTS` of the table's size.
const MARGIN_PARTS: u64 = 64;

impl ModelSizes {
    /// The disk space to offer, given that the model's files and `held_bytes` of its weights are already stored.
    /// Returns the `last` offer if that is still within the margin.
    #[doc(hidden)]
    pub fn space_to_offer(&self, free_bytes: u64, held_bytes: u64, last: Option<u64>) -> u64 {
        let margin = self.table_bytes(Precision::Exact) / MARGIN_PARTS;
        // Add `files_bytes` back, since the planner subtracts it. That size is an estimate until the manifest lists the
        // slices.
        let all = held_bytes.saturating_add(free_bytes).saturating_add(self.files_bytes());
        last.filter(|last| (all.saturating_sub(2 * margin)..=all).contains(last))
            .unwrap_or(all - margin.min(free_bytes))
    }

    /// Checks that `space_bytes` are enough to run all layers.
    ///
    /// The expert planner ignores disk space, so the check includes the experts that fit the node's memory. A node that
    /// fails it can still run a stage. Under `--split experts` there are no stages, and the experts are not included.
    #[doc(hidden)]
    pub fn check_space(&self, space_bytes: u64, limits: &Limits, trunk: Precision, split: Split) -> Result<(), String> {
        let (room, highest) = (self.expert_room(limits, trunk), limits.experts.highest());
        let experts = room.min(self.experts_bytes(highest)) + room.min(self.fallback_bytes(Precision::Q4, highest));
        let needed = self.disk_fixed_bytes(trunk) + if split == Split::Experts { 0 } else { experts };
        if needed <= space_bytes {
            return Ok(());
        }
        Err(format!(
            "running all layers needs {} of disk space, including the n-gram table, and this node has {}; free some space, or \
             use --data on a larger disk",
            Rounded::Up(needed),
            Rounded::Down(space_bytes)
        ))
    }
}
