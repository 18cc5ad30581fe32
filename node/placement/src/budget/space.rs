//! Decides how much of a node's free disk space a model's plans may use.
//!
//! The offer includes the weights that are already stored, so downloads do not change it. Other programs' writes do,
//! and every change may move weights. It therefore falls only when it must, and is slow to rise again.

use std::time::{Duration, Instant};

use coel_store::{Bounds, Precision, Rounded, Split};

use super::{Limits, ModelSizes};

/// The margin for the file system's overhead is `1 / MARGIN_PARTS` of the space.
const MARGIN_PARTS: u64 = 64;
/// While the model is served, drift by less than `1 / DRIFT_PARTS` does not change the offer.
const DRIFT_PARTS: u64 = 8;
/// If the offer rose and then had to fall again, newly freed space must stay free this long before it is offered. The
/// time doubles with each repetition.
const HOLD_MIN: Duration = Duration::from_secs(600);
const HOLD_MAX: Duration = Duration::from_secs(9600);

/// One node's disk, as one model sees it.
#[derive(Debug, Clone, Copy, Default)]
pub struct SpaceReading {
    /// Bytes that can be written, including those that evicting other models' blobs would free.
    pub free_bytes: u64,
    /// Bytes of the model's weights that are stored or read in place.
    pub held_bytes: u64,
    /// The node has all of the model's weights.
    pub is_complete: bool,
    /// Bytes of the node's assigned weights that are on the disk, and bytes that it still has to fetch.
    pub stored_bytes: u64,
    pub missing_bytes: u64,
    /// The node has failed to store its assigned weights.
    pub is_failing: bool,
    /// Another layout is pending.
    pub is_changing: bool,
    /// No member serves the model or makes progress in loading it.
    pub is_needed: bool,
    /// The number of live members. If it or `precisions` changes, the offer again includes the stored weights that the
    /// node could neither use nor evict.
    pub members_up: usize,
    pub precisions: Bounds,
}

/// The disk space that a node offers to one model.
#[derive(Debug, Clone, Default)]
pub struct SpaceOffer {
    /// `None` before the first reading, and `u64::MAX` if any plan fits.
    bytes: Option<u64>,
    /// Bytes of stored weights that the node could neither use nor evict. Reset when `circumstances` (the number of
    /// live members and the precision setting) change.
    blocked_bytes: u64,
    circumstances: (usize, Bounds),
    has_risen: bool,
    hold: Duration,
    larger_since: Option<Instant>,
}

impl SpaceOffer {
    /// `None` if space does not limit the model.
    pub fn bytes(&self) -> Option<u64> {
        self.bytes.filter(|bytes| *bytes < u64::MAX)
    }

    /// Updates the offer of a node whose devices have these `limits` together.
    pub fn observe(&mut self, sizes: &ModelSizes, limits: &Limits, reading: SpaceReading, now: Instant) {
        let SpaceReading { free_bytes, held_bytes, stored_bytes, missing_bytes, is_needed, .. } = reading;
        let missing_fits = missing_bytes <= free_bytes;
        let unassigned = held_bytes.saturating_sub(stored_bytes);
        let before = std::mem::replace(&mut self.circumstances, (reading.members_up, reading.precisions));
        self.blocked_bytes = if before != self.circumstances {
            0
        } else if reading.is_failing && is_needed && !missing_fits {
            unassigned
        } else {
            self.blocked_bytes.min(unassigned)
        };
        let held = held_bytes - self.blocked_bytes;
        let ample = ample_space_bytes(sizes, limits);
        let needs_no_space = reading.is_complete && self.blocked_bytes == 0;
        let available = if needs_no_space { u64::MAX } else { free_bytes.saturating_add(held + sizes.files_bytes()) };
        // A served model keeps a reserve against drift, and its offer rises only by more than `1 / rise_parts`.
        let (drift, rise_parts) = if is_needed { (0, MARGIN_PARTS) } else { (free_bytes / DRIFT_PARTS, DRIFT_PARTS) };
        let wanted = if available >= ample { u64::MAX } else { sizes.space_to_offer(free_bytes - drift, held, None) };
        // Plans reserve headroom for exchanging one expert. Add it to the offer, so that a node with a full disk keeps
        // the weights that it already stores.
        let keeps_assignment = stored_bytes > 0 && missing_fits;
        let exchange_bytes = || sizes.experts().values().filter_map(|it| it.exchange_bytes()).max().unwrap_or(0);
        let assignment_bytes = || sizes.files_bytes() + stored_bytes + missing_bytes + exchange_bytes();
        let lowered = || if keeps_assignment { wanted.max(assignment_bytes()) } else { wanted };
        let last = *self.bytes.get_or_insert_with(lowered);
        let is_larger = wanted > last.saturating_add(last / rise_parts);
        self.larger_since = is_larger.then(|| self.larger_since.unwrap_or(now));
        let may_rise = self.larger_since.is_some_and(|since| is_needed || now >= since + self.hold);
        let is_overstated = available < last.min(ample);
        if may_rise {
            self.larger_since = None;
            self.bytes = Some(wanted);
            self.has_risen = !is_needed;
        } else if is_overstated && (!keeps_assignment || reading.is_changing) {
            self.bytes = Some(lowered().min(last));
            if std::mem::take(&mut self.has_risen) {
                self.hold = (2 * self.hold).clamp(HOLD_MIN, HOLD_MAX);
            }
        }
    }
}

/// Disk space that suffices for any assignment to a node with these limits.
pub fn ample_space_bytes(sizes: &ModelSizes, limits: &Limits) -> u64 {
    use Precision::{Exact, Q4};
    let whole = sizes.disk_fixed_bytes(Exact) + sizes.experts_bytes(Exact) + sizes.fallback_bytes(Q4, Exact);
    // Without paging, the assigned weights fit in memory. Allow as much again for the lowest rung of a ladder.
    let unpaged = limits.memory_bytes.saturating_mul(2).saturating_add(sizes.files_bytes() + sizes.table_bytes(Exact));
    limits.disk_bytes.unwrap_or(unpaged).min(whole + whole / MARGIN_PARTS)
}

/// The highest accepted precision at which the whole trunk fits `space_bytes` beside the experts, or else the lowest.
pub fn trunk_in_space(sizes: &ModelSizes, limits: &Limits, space_bytes: u64) -> Precision {
    let fits = |trunk| sizes.check_space(space_bytes, limits, trunk, Split::Auto).is_ok();
    let accepted = sizes.trunks_within(sizes.trunk_bounds(limits));
    accepted.reduce(|low, high| if fits(high) { high } else { low }).unwrap_or(Precision::Exact)
}

impl ModelSizes {
    /// The disk space to offer, given that the model's files and `held_bytes` of its weights are already stored.
    /// Returns the `last` offer if that is still within the margin.
    pub(crate) fn space_to_offer(&self, free_bytes: u64, held_bytes: u64, last: Option<u64>) -> u64 {
        // Add `files_bytes` back, since the planner subtracts it. That size is an estimate until the manifest lists the
        // slices.
        let all = held_bytes.saturating_add(free_bytes).saturating_add(self.files_bytes());
        let margin = all / MARGIN_PARTS;
        let within_margin = all - 2 * margin..=all;
        last.filter(|last| within_margin.contains(last)).unwrap_or(all - margin.min(free_bytes))
    }

    /// Checks that `space_bytes` are enough to run all layers.
    ///
    /// The check includes the experts that fit the node's memory, at their lowest precision. A node that fails it can
    /// still run a stage. Under `--split experts` there are no stages, and the experts are not included.
    pub fn check_space(&self, space_bytes: u64, limits: &Limits, trunk: Precision, split: Split) -> Result<(), String> {
        let experts = self.expert_room(limits, trunk).min(self.experts_bytes(limits.experts.lowest()));
        let needed = self.disk_fixed_bytes(trunk) + if split == Split::Experts { 0 } else { experts };
        if needed <= space_bytes {
            return Ok(());
        }
        Err(format!(
            "running all layers needs {} of disk space, and this node has {}; free some space, or use --data on a \
             larger disk",
            Rounded::Up(needed),
            Rounded::Down(space_bytes)
        ))
    }
}
