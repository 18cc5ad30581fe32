//! Adapts stages to outside load on their nodes.
//!
//! The choice between stages and the whole mode is based on the full budgets. A node that is short of memory drops a
//! replica or hands layers to others if that costs no precision. Failing that it pages, as long as half of its experts
//! stay in memory, and only then is precision lowered. A ladder moves to lower rungs first, and pages only if its
//! lowest rung does not fit.

use std::collections::{BTreeMap, BTreeSet};

use coel_store::NodeId;

use super::StageInput;
use super::capacity::Planner;
use super::choice::{GAIN_MIN, LOSS_HYSTERESIS};
use super::decision::{Decision, Mode, NoChain};
use super::layout::StagedPlan;

/// The assumed slowdown of a busy node, which has less than 40 % of its CPU left.
const BUSY_SLOWDOWN: f64 = 3.0;

/// Outside load on the nodes.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Pressure {
    /// The bytes that a node may use instead of its memory budget.
    pub memory_bytes: BTreeMap<NodeId, u64>,
    pub busy: BTreeSet<NodeId>,
}

impl StageInput<'_> {
    /// Like [`Self::decide`], under outside load.
    ///
    /// # Errors
    /// [`NoChain`].
    pub fn decide_under(&self, pressure: &Pressure) -> Result<Decision, NoChain> {
        let mut decision = self.decide()?;
        let (Mode::Staged(plan), Some(full)) = (&mut decision.mode, &decision.merit) else { return Ok(decision) };
        let short = self.shortages(plan, pressure);
        if short.is_empty() && !plan.stages.keys().any(|slot| pressure.busy.contains(&slot.node)) {
            return Ok(decision);
        }
        let mut loaded = StageInput { unloaded_loss: Some(full.loss), ..self.under(pressure) };
        // A shortage of memory cannot wait. CPU load only changes speeds, so the hysteresis applies to it.
        if !short.is_empty() {
            loaded.gain_min = GAIN_MIN;
            loaded.is_held = false;
        }
        let planner = Planner::new(&loaded);
        let may_page = short
            .iter()
            .all(|(node, bytes)| !self.sizes.is_ladder() && 2 * bytes <= plan.experts.bytes_on(self.experts, *node));
        let relieved = planner.choose_stages().filter(|relieved| {
            let is_as_precise = relieved.merit.loss <= full.loss * LOSS_HYSTERESIS;
            !may_page || (is_as_precise && relieved.merit.pages == full.pages)
        });
        plan.experts.paged_bytes.extend(short);
        Ok(relieved.and_then(|relieved| planner.decision(relieved)).unwrap_or(decision))
    }

    fn budget_bytes(&self, node: NodeId) -> u64 {
        let own = self.devices.iter().filter(|device| device.slot.node == node);
        own.map(|device| device.memory_bytes).fold(0, u64::saturating_add)
    }

    /// The bytes by which `plan` exceeds the allowance of each node.
    fn shortages(&self, plan: &StagedPlan, pressure: &Pressure) -> BTreeMap<NodeId, u64> {
        let shortage = |(&node, &allowed): (&NodeId, &u64)| {
            let stages = self.devices.iter().filter(|device| device.slot.node == node).filter_map(|device| {
                let stage = plan.stages.get(&device.slot)?;
                let sizes = self.sizes.of_range(stage.layers.start.into()..stage.layers.end.into());
                Some(sizes.fixed_bytes_with(device.kv_tokens, device.kv, stage.trunk))
            });
            let used = stages.sum::<u64>() + plan.experts.bytes_on(self.experts, node);
            (used > allowed && allowed < self.budget_bytes(node)).then(|| (node, used - allowed))
        };
        pressure.memory_bytes.iter().filter_map(shortage).collect()
    }

    /// The input with the devices limited by outside load. A node's devices share its allowance in proportion to their
    /// memory.
    pub fn under(&self, pressure: &Pressure) -> Self {
        let mut loaded = self.clone();
        for (device, speed) in loaded.devices.iter_mut().zip(&mut loaded.speeds) {
            let node = device.slot.node;
            if let Some(&allowed) = pressure.memory_bytes.get(&node) {
                let share =
                    u128::from(allowed) * u128::from(device.memory_bytes) / u128::from(self.budget_bytes(node).max(1));
                device.memory_bytes = device.memory_bytes.min(u64::try_from(share).unwrap_or(u64::MAX));
            }
            if pressure.busy.contains(&node) {
                *speed = speed.slowed(BUSY_SLOWDOWN);
            }
        }
        loaded
    }
}
