//! Decides when the leader commits blended routing counts. Pure: time is an argument.
//!
//! [`Update::Routing`] makes the leader replan, so it is proposed only if reassigning precisions within the same bytes
//! would clearly lower the expected loss. Otherwise the blend is saved periodically as an
//! [`Update::RoutingCheckpoint`], which the planner does not read.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use coel_store::{Bounds, Epoch, ModelRecord, NodeId, Placement, Update};

use super::{RoutingBase, RoutingWindow, hash};
use crate::budget::ExpertSizes;
use crate::experts::loss::ExpectedLoss;
use crate::experts::table::Table;
use crate::experts::upgrade::upgrade;
use crate::facts::inputs::PlanFacts;
use crate::plan::{Candidate, Current, Plan};

/// The share of the expected loss that new precisions must save. Sampling noise stays below it
/// (docs/design/quantization.md).
const GAIN_MIN: f64 = 0.03;
/// The shortest time between two replans.
const REPLAN_INTERVAL: Duration = Duration::from_secs(10);
/// The most replans in an hour, however often the traffic changes.
const REPLANS_PER_HOUR: usize = 12;
const HOUR: Duration = Duration::from_secs(3600);
/// The longest time that counts may go without a checkpoint.
const CHECKPOINT_AFTER: Duration = Duration::from_secs(300);

/// The leader's timers for routing updates. The counts are in the log and the nodes' windows, so a change of leader
/// loses none.
#[derive(Debug, Default)]
pub struct RoutingTracker {
    /// The replans of the last hour, oldest first.
    replans: Vec<Instant>,
    unsaved_since: Option<Instant>,
    /// The last blend and placement that were not worth a replan.
    rejected: Option<(u64, Epoch)>,
}

/// A decision's inputs other than the counts.
pub(super) struct Inputs<'a> {
    pub record: &'a ModelRecord,
    pub experts: &'a ExpertSizes,
    pub placement: &'a Placement,
    /// The precisions at which each node may hold experts.
    pub accepts: BTreeMap<NodeId, Bounds>,
}

impl RoutingTracker {
    /// The update to propose now, if any. `windows` has the latest window of each member. Outdated and malformed ones
    /// are ignored.
    pub fn propose(&mut self, facts: &PlanFacts, windows: &[&RoutingWindow], now: Instant) -> Option<Update> {
        if !facts.leads() {
            return None;
        }
        let (_, model) = facts.served()?;
        let accepts = facts.members.iter().filter_map(|(&node, member)| {
            let own = member.offer.as_ref()?.accepts;
            Some((node, model.sizes.expert_bounds(own, facts.state.precision().bounds).unwrap_or(own)))
        });
        let inputs = Inputs {
            record: facts.state.record(),
            experts: model.sizes.experts(),
            placement: facts.state.placement_of(model.id)?,
            accepts: accepts.collect(),
        };
        self.decide(&inputs, windows, now)
    }

    pub(super) fn decide(&mut self, inputs: &Inputs<'_>, windows: &[&RoutingWindow], now: Instant) -> Option<Update> {
        let model = inputs.placement.model;
        let (counts, tokens) = RoutingBase::of(model, inputs.record).blend(windows);
        self.unsaved_since = (tokens > 0.0).then(|| self.unsaved_since.unwrap_or(now));
        // A checkpoint holds counts that the planner has not seen either.
        let has_new_counts = tokens > 0.0 || inputs.record.routing_checkpoint.is_some();
        let blend_and_epoch = Some((hash(&counts), inputs.placement.epoch));
        let is_frozen = inputs.record.precision.frozen.is_some();
        if has_new_counts && !is_frozen && self.may_replan(now) && self.rejected != blend_and_epoch {
            if inputs.is_worth_replanning(&counts) {
                self.replans.push(now);
                self.unsaved_since = None;
                return Some(Update::Routing { model, counts });
            }
            self.rejected = blend_and_epoch;
        }
        if now < self.unsaved_since? + CHECKPOINT_AFTER {
            return None;
        }
        self.unsaved_since = None;
        Some(Update::RoutingCheckpoint { model, counts })
    }

    /// Whether the passage of time alone may lead to a proposal.
    pub fn is_timed(&mut self, now: Instant) -> bool {
        self.unsaved_since.is_some() || !self.may_replan(now)
    }

    fn may_replan(&mut self, now: Instant) -> bool {
        self.replans.retain(|at| now < *at + HOUR);
        self.replans.len() < REPLANS_PER_HOUR && self.replans.last().is_none_or(|last| now >= *last + REPLAN_INTERVAL)
    }
}

impl Inputs<'_> {
    /// Whether precisions chosen by the `blended` counts have a clearly lower loss than those chosen by the committed
    /// counts. Both sets are recomputed here, because the actual placement can be suboptimal for reasons that new
    /// counts would not fix.
    fn is_worth_replanning(&self, blended: &[Vec<u32>]) -> bool {
        let mut precisions = self.placement.replicas.values().flatten().map(|(_, replica)| replica.precision);
        let is_uniform = precisions.next().is_none_or(|first| precisions.all(|precision| precision == first));
        if is_uniform {
            return false;
        }
        let old = ExpectedLoss::of_record(self.record);
        let new =
            ExpectedLoss::of_record(&ModelRecord { routing: Some(blended.to_vec().into()), ..self.record.clone() });
        new.saves(&self.reassigned(&new), &self.reassigned(&old), GAIN_MIN)
    }

    /// The placed replicas, at the precisions that minimize `loss` within the bytes that each node holds now.
    fn reassigned(&self, loss: &ExpectedLoss) -> Plan {
        let bytes = |expert, precision| self.experts.get(&expert).and_then(|sizes| sizes.bytes(precision));
        let candidates = self.accepts.iter().map(|(&node, &accepts)| {
            let held = self.placement.of(node).filter_map(|(expert, replica)| bytes(expert, replica.precision));
            Candidate { node, expert_bytes_max: held.sum(), page_bytes_max: 0, accepts }
        });
        let current = Current::new();
        let mut table = Table::new(self.experts, &candidates.collect::<Vec<_>>(), &current);
        for &expert in self.experts.keys() {
            for &node in self.placement.replicas.get(&expert).into_iter().flat_map(BTreeMap::keys) {
                if table.may_hold_floor(expert, node) {
                    table.put_floor(expert, node);
                }
            }
        }
        upgrade(&mut table, loss);
        table.into_plan()
    }
}
