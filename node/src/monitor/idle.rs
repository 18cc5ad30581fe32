//! Says why a member holds nothing of a model, for status, `coel plan` and the dashboard.
//!
//! The planner compares whole layouts, and records no verdict on a member. The reason is therefore the first fact that
//! speaks against the member, and otherwise that no layout with it gains enough.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use coel_placement::{Machine, PipelinePlan, PlanFacts, Proposal, SITE_S};
use coel_store::{ModelRecord, NodeId, Precision};
use serde::{Deserialize, Serialize};

use crate::mesh::ModelView;

/// A member counts as slow below this share of the speed of the slowest one in use.
const SLOW_SHARE: f64 = 0.67;

/// A member that could compute, and has no layers or experts.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct IdleMember {
    pub node: NodeId,
    /// The member's label.
    pub name: String,
    pub reason: String,
}

/// The use that a layout makes of the members.
struct Usage {
    nodes: BTreeSet<NodeId>,
    /// The nodes of the pending layout.
    next_nodes: BTreeSet<NodeId>,
    is_staged: bool,
    /// The lowest precision of an expert.
    lowest: Option<Precision>,
}

/// Facts about an unused member. The default gives no reason to leave it unused.
#[derive(Default)]
struct Standing {
    is_in_next_layout: bool,
    lacks_share: bool,
    problem: Option<String>,
    lacks_offer: bool,
    /// Whether the trunk does not fit it, in a layout that requires that.
    lacks_trunk: bool,
    is_short_of_memory: bool,
    is_busy: bool,
    /// The highest precision of experts that it accepts.
    highest: Option<Precision>,
    bytes_s: Option<f64>,
    is_benchmark_disturbed: bool,
    /// The round trip to the nodes in use.
    round_trip_s: Option<f64>,
}

#[derive(Debug, PartialEq)]
enum Reason {
    InNextLayout,
    NoShare,
    Problem(String),
    NoOffer,
    TooSmall,
    ShortOfMemory,
    Busy,
    Imprecise,
    Slow { bytes_s: f64, others_bytes_s: f64, is_disturbed: bool },
    Far,
    NoGain,
}

impl IdleMember {
    /// The members that the deployed layout leaves out.
    pub(crate) fn now(view: &ModelView) -> Vec<Self> {
        Usage::deployed(view.snapshot().record()).map(|usage| Self::in_mesh(view, &usage)).unwrap_or_default()
    }

    /// The members that a plan for the mesh leaves out.
    pub(crate) fn in_plan(view: &ModelView, proposal: &Proposal, pipeline: &PipelinePlan) -> Vec<Self> {
        Usage::planned(proposal, pipeline).map(|usage| Self::in_mesh(view, &usage)).unwrap_or_default()
    }

    /// The hypothetical machines that a plan with stages leaves out. Their ids count from 1.
    pub(crate) fn among(machines: &[Machine], proposal: &Proposal, pipeline: &PipelinePlan) -> Vec<Self> {
        let Some(usage) = Usage::planned(proposal, pipeline).filter(|usage| usage.is_staged) else { return Vec::new() };
        let (used, unused): (Vec<_>, Vec<_>) =
            (1..).map(NodeId).zip(machines).partition(|(node, _)| usage.nodes.contains(node));
        let slowest_bytes_s = used.iter().filter_map(|(_, machine)| machine.bytes_s).reduce(f64::min);
        let each = unused.into_iter().map(|(node, machine)| {
            let reason = Standing::of_machine(machine).reason(usage.lowest, slowest_bytes_s);
            Self { node, name: machine.name.clone(), reason: reason.to_string() }
        });
        each.collect()
    }

    /// Empty while the model is not loaded, since the members then offer nothing.
    fn in_mesh(view: &ModelView, usage: &Usage) -> Vec<Self> {
        if view.resident().is_none() {
            return Vec::new();
        }
        let facts = view.for_planning(view.plan_facts());
        let labels = facts.state.labels();
        let slowest_bytes_s = usage.nodes.iter().filter_map(|&node| bytes_s(&facts, node)).reduce(f64::min);
        let each = view.members_of(view.id()).into_iter().filter_map(|(node, member)| {
            let is_client = view.budget_of(node) == Some(0);
            if is_client || usage.nodes.contains(&node) {
                return None;
            }
            let standing = Standing { problem: member.problem, ..Standing::of_member(&facts, usage, node)? };
            let reason = standing.reason(usage.lowest, slowest_bytes_s);
            Some(Self { node, name: labels.of(node), reason: reason.to_string() })
        });
        each.collect()
    }
}

impl Usage {
    /// `None` until the model is placed.
    fn deployed(record: &ModelRecord) -> Option<Self> {
        let placement = record.placement.as_ref()?;
        let deployment = &record.deployment;
        let replicas = || placement.replicas.values().flatten();
        Some(Self {
            nodes: deployment.stages.keys().map(|slot| slot.node).chain(replicas().map(|(node, _)| *node)).collect(),
            next_nodes: deployment.pending.iter().flat_map(|pending| pending.layout.nodes()).collect(),
            is_staged: deployment.is_staged(),
            lowest: replicas().map(|(_, replica)| replica.precision).min(),
        })
    }

    /// `None` if the model does not fit.
    fn planned(proposal: &Proposal, pipeline: &PipelinePlan) -> Option<Self> {
        let replicas = || proposal.replicas.values().flatten();
        proposal.problem.is_none().then(|| Self {
            nodes: pipeline.stages.iter().map(|stage| stage.node).chain(replicas().map(|(node, _)| *node)).collect(),
            next_nodes: BTreeSet::new(),
            is_staged: !pipeline.stages.is_empty(),
            lowest: replicas().map(|(_, precision)| *precision).min(),
        })
    }
}

impl Standing {
    /// `None` for a member that is leaving, only stores weights, or runs all layers without being assigned any.
    fn of_member(facts: &PlanFacts, usage: &Usage, node: NodeId) -> Option<Self> {
        let offer = facts.members.get(&node)?.offer.as_deref();
        let lacks_share = facts.state.record().resident.as_ref()?.share(node) == Some(0);
        let runs_all_layers = !usage.is_staged && !lacks_share && offer.is_some_and(|offer| offer.trunk.is_some());
        if runs_all_layers || facts.state.members.get(&node)?.leaving || offer.is_some_and(|offer| offer.store_only) {
            return None;
        }
        let devices = facts.stage_offers.get(&node).map(|offer| &offer.devices);
        let allowance = facts.allowances.get(&node);
        Some(Self {
            is_in_next_layout: usage.next_nodes.contains(&node),
            lacks_share,
            problem: None,
            lacks_offer: devices.is_none(),
            lacks_trunk: !usage.is_staged,
            is_short_of_memory: allowance.is_some_and(|it| it.critical || it.memory_bytes.is_some()),
            is_busy: allowance.is_some_and(|it| it.busy),
            highest: offer.map(|offer| offer.accepts.highest()),
            bytes_s: bytes_s(facts, node),
            is_benchmark_disturbed: devices.is_some_and(|all| all.iter().any(|device| device.is_disturbed)),
            round_trip_s: round_trip_us(facts.node, &facts.round_trips_us, &usage.nodes, node).map(seconds),
        })
    }

    fn of_machine(machine: &Machine) -> Self {
        Self {
            highest: Some(machine.limits.experts.highest()),
            bytes_s: machine.bytes_s,
            round_trip_s: machine.ping_us.map(seconds),
            ..Self::default()
        }
    }

    /// The most basic reason, given the `lowest` precision and the slowest speed among the nodes in use.
    fn reason(self, lowest: Option<Precision>, slowest_bytes_s: Option<f64>) -> Reason {
        let is_imprecise = self.highest.zip(lowest).is_some_and(|(highest, lowest)| highest < lowest);
        let slower = self.bytes_s.zip(slowest_bytes_s).filter(|(own, others)| *own < SLOW_SHARE * others);
        let is_disturbed = self.is_benchmark_disturbed;
        let reasons = [
            self.problem.map(Reason::Problem),
            self.is_in_next_layout.then_some(Reason::InNextLayout),
            self.lacks_share.then_some(Reason::NoShare),
            self.lacks_offer.then_some(Reason::NoOffer),
            self.lacks_trunk.then_some(Reason::TooSmall),
            is_imprecise.then_some(Reason::Imprecise),
            self.is_short_of_memory.then_some(Reason::ShortOfMemory),
            self.is_busy.then_some(Reason::Busy),
            slower.map(|(bytes_s, others_bytes_s)| Reason::Slow { bytes_s, others_bytes_s, is_disturbed }),
            self.round_trip_s.is_some_and(|round_trip_s| round_trip_s >= SITE_S).then_some(Reason::Far),
        ];
        reasons.into_iter().flatten().next().unwrap_or(Reason::NoGain)
    }
}

fn bytes_s(facts: &PlanFacts, node: NodeId) -> Option<f64> {
    let speed = facts.members.get(&node)?.offer.as_ref()?.speed?;
    Some(speed.bytes_s as f64)
}

/// The round trip from `node` to the `used` nodes, as far as the `pings` of the node `own` tell it.
fn round_trip_us(own: NodeId, pings: &BTreeMap<NodeId, u32>, used: &BTreeSet<NodeId>, node: NodeId) -> Option<u32> {
    if node == own {
        return used.iter().filter_map(|other| pings.get(other)).min().copied();
    }
    pings.get(&node).copied().filter(|_| used.contains(&own))
}

fn seconds(us: u32) -> f64 {
    f64::from(us) / 1e6
}

impl fmt::Display for Reason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::InNextLayout => f.write_str("it has a part in the pending layout, which is not deployed yet"),
            Self::NoShare => f.write_str("its memory is given to other models"),
            Self::Problem(problem) => f.write_str(problem),
            Self::NoOffer => f.write_str("it is still fetching the model's files or measuring its speed"),
            Self::TooSmall => f.write_str("it is too small for the trunk, and the model is not split by layers"),
            Self::ShortOfMemory => f.write_str("other programs use its memory"),
            Self::Busy => f.write_str("other programs use its CPU"),
            Self::Imprecise => f.write_str("it accepts only lower precisions than the others serve"),
            Self::Slow { bytes_s, others_bytes_s, is_disturbed } => {
                let [own, others] = [bytes_s, others_bytes_s].map(|bytes_s| bytes_s / 1e9);
                let remark = if *is_disturbed { "; that was measured under load, and will be repeated" } else { "" };
                write!(f, "it reads weights at {own:.1} GB/s, and the others at {others:.1} or more{remark}")
            }
            Self::Far => write!(f, "a round trip to it takes {:.0} ms or more", SITE_S * 1e3),
            Self::NoGain => f.write_str("no layout with it has been found to gain enough speed, precision or context"),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use coel_placement::budget::{DeviceOffer, Offer, StageOffer};
    use coel_placement::{Liveness, MemberFacts, SpeedReport};
    use coel_store::{
        Epoch, ExpertId, Member, MeshState, ModelId, ModelSnapshot, Placement, Replica, Resident, Slot, Stage,
    };

    use super::*;

    const A: NodeId = NodeId(1);
    const B: NodeId = NodeId(2);
    const C: NodeId = NodeId(3);
    const MODEL: ModelId = ModelId([7; 32]);

    /// A runs the only stage, and B hosts its expert.
    fn record() -> ModelRecord {
        let replicas = [(ExpertId::new(0, 0), [(B, Replica::wanted(Precision::Q8))].into())].into();
        let placement = Placement { epoch: Epoch(1), model: MODEL, replicas, trunk_ready: BTreeSet::new() };
        let resident = Some(Resident::new(1, None));
        let mut record = ModelRecord { placement: Some(placement), resident, ..ModelRecord::default() };
        record.deployment.stages.insert(Slot::new(A, 0), Stage::new(0..4, Precision::Q8));
        record
    }

    /// What A knows of C, which makes this offer and has a disturbed benchmark.
    fn facts(offer: Offer) -> PlanFacts {
        let state = MeshState {
            members: [(C, Member::default())].into(),
            models: [(MODEL, Arc::new(record()))].into(),
            ..MeshState::default()
        };
        let devices = vec![DeviceOffer { is_disturbed: true, ..DeviceOffer::default() }];
        PlanFacts {
            node: A,
            state: ModelSnapshot::new(MODEL, Arc::new(state)),
            members: [(C, MemberFacts { liveness: Liveness::Up, offer: Some(Arc::new(offer)) })].into(),
            stage_offers: [(C, Arc::new(StageOffer { devices, ..StageOffer::default() }))].into(),
            ..PlanFacts::default()
        }
    }

    #[test]
    fn a_stage_or_an_expert_counts_as_use() {
        let usage = Usage::deployed(&record()).unwrap();
        assert_eq!((Vec::from_iter(usage.nodes), usage.lowest), (vec![A, B], Some(Precision::Q8)));
        assert!(Usage::deployed(&ModelRecord::default()).is_none());
    }

    #[test]
    fn a_member_is_judged_by_its_offer() {
        let reason = |offer, is_staged| {
            let usage = Usage { is_staged, ..Usage::deployed(&record()).unwrap() };
            Standing::of_member(&facts(offer), &usage, C).map(|it| it.reason(None, Some(17e9)).to_string())
        };
        let speed = Some(SpeedReport { bytes_s: 3_000_000_000, sliced_bytes_s: None, rows_s: 1 });
        let slow = Offer { speed, trunk: Some(Precision::Q8), ..Offer::default() };
        assert_eq!(
            reason(slow.clone(), true).unwrap(),
            "it reads weights at 3.0 GB/s, and the others at 17.0 or more; that was measured under load, and will be repeated"
        );
        assert_eq!(reason(slow, false), None, "it runs all layers");
        assert_eq!(reason(Offer::default(), false), Some(Reason::TooSmall.to_string()));
        assert_eq!(reason(Offer { store_only: true, ..Offer::default() }, true), None);
    }

    #[test]
    fn the_most_basic_fact_is_the_reason() {
        let equal = || Standing { highest: Some(Precision::Q8), bytes_s: Some(15e9), ..Standing::default() };
        for (standing, expected) in [
            (equal(), Reason::NoGain),
            (Standing { round_trip_s: Some(0.001), ..equal() }, Reason::NoGain),
            (Standing { round_trip_s: Some(0.03), ..equal() }, Reason::Far),
            (Standing { is_busy: true, bytes_s: Some(3e9), ..equal() }, Reason::Busy),
            (Standing { highest: Some(Precision::Q4), is_busy: true, ..equal() }, Reason::Imprecise),
            (Standing { lacks_share: true, lacks_offer: true, ..equal() }, Reason::NoShare),
            (Standing { is_in_next_layout: true, is_busy: true, ..equal() }, Reason::InNextLayout),
        ] {
            assert_eq!(standing.reason(Some(Precision::Q8), Some(17e9)), expected);
        }
    }

    #[test]
    fn a_ping_counts_only_between_the_member_and_a_node_in_use() {
        let pings = BTreeMap::from([(B, 300), (C, 40_000)]);
        let between = |used: &[NodeId], node| round_trip_us(A, &pings, &used.iter().copied().collect(), node);
        assert_eq!([between(&[A], C), between(&[B], C), between(&[B, C], A)], [Some(40_000), None, Some(300)]);
    }
}
