//! Decides from the log which layers each device of this node runs. Pure.
//!
//! If a deployment has no stages, every node runs all layers. However, the leader may introduce stages once it sees a
//! joining node's offer. A joining node therefore waits for a plan that has considered its offer, so that it downloads
//! only its own part.

use std::fmt;
use std::ops::Range;

use coel_common::inventory::range_needs;
use coel_store::{Deployment, MeshState, ModelId, NodeId, Precision, Split, Stage, Stages, explicit_stages};
use coel_weights::config::ModelSpec;
use coel_weights::parts::PartKind;

/// The layers that one device runs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Role {
    /// All layers, in a deployment without stages. The node chooses the trunk's precision.
    Whole,
    /// A stage. The leader chooses the trunk's precision.
    Stage(Range<usize>),
    /// No layers. The first device still hosts experts.
    NoLayers,
}

impl Role {
    /// The role that runs `stage`, or [`Role::NoLayers`] if the stage's layer range is invalid for the model.
    pub(crate) fn of(stage: &Stage, spec: &ModelSpec) -> Self {
        let layers = usize::from(stage.layers.start)..usize::from(stage.layers.end);
        if !layers.is_empty() && layers.end <= spec.layers().len() { Self::Stage(layers) } else { Self::NoLayers }
    }

    /// The layers that a layout with these `stages` gives to `node`, each with the precision of their trunk. `offered`
    /// is the trunk in the node's offer.
    pub fn assigned(
        stages: &Stages,
        node: NodeId,
        offered: Option<Precision>,
        spec: &ModelSpec,
    ) -> Vec<(Self, Precision)> {
        let stages = explicit_stages(stages, spec.layers().len() as u16, offered.map(|trunk| (node, trunk)));
        let own = stages.iter().filter(|(slot, _)| slot.node == node);
        own.map(|(_, stage)| (Self::of(stage, spec), stage.trunk)).collect()
    }

    pub fn layers(&self, spec: &ModelSpec) -> Range<usize> {
        match self {
            Self::Whole => 0..spec.layers().len(),
            Self::Stage(layers) => layers.clone(),
            Self::NoLayers => 0..0,
        }
    }

    /// Whether it loads the trunk part of this name.
    pub fn needs(&self, spec: &ModelSpec, part: &str) -> bool {
        range_needs(spec, &self.layers(spec), &PartKind::Trunk { name: part.to_owned() })
    }
}

impl fmt::Display for Role {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Whole => f.write_str("all"),
            Self::Stage(layers) => write!(f, "{}-{}", layers.start, layers.end - 1),
            Self::NoLayers => f.write_str("none"),
        }
    }
}

/// The inputs that decide a node's roles.
#[derive(Clone, Copy)]
pub(super) struct Situation<'a> {
    pub node: NodeId,
    pub model: ModelId,
    pub spec: &'a ModelSpec,
    pub state: &'a MeshState,
    pub deployment: &'a Deployment,
    pub split: Split,
    pub devices: usize,
    /// The whole trunk fits both the first device and the disk.
    pub fits_whole: bool,
    /// The first device currently has [`Role::Whole`].
    pub is_whole: bool,
    /// No other node has a share of the model.
    pub is_only_host: bool,
    /// The whole trunk is on this disk. Waiting for the leader would save no download.
    pub has_kept_trunk: bool,
    /// The memory that the node offers.
    pub offered_bytes: u64,
}

impl Situation<'_> {
    /// The role of each device. A stage is skipped if it no longer `fits`, because the node restarted with a smaller
    /// budget. The leader then replaces that stage.
    pub fn roles(&self, fits: impl Fn(u8, &Stage) -> bool) -> Vec<Role> {
        let mut roles = vec![Role::NoLayers; self.devices];
        for (device, stage) in self.deployment.stages_of(self.node) {
            let role = Role::of(stage, self.spec);
            if usize::from(device) < self.devices && role != Role::NoLayers && fits(device, stage) {
                roles[usize::from(device)] = role;
            }
        }
        if !self.deployment.is_staged() && self.fits_whole && self.should_run_all() {
            roles[0] = Role::Whole;
        }
        roles
    }

    /// Whether the node cannot serve: it must run all layers but cannot hold them, or it is the only member and cannot
    /// hold even one layer.
    pub fn cannot_serve(&self, fits_a_layer: bool) -> bool {
        let must_run_all = self.split == Split::Experts && !self.deployment.is_staged();
        let is_only_member = self.state.members.keys().eq([&self.node]);
        !self.fits_whole && (must_run_all || (is_only_member && !fits_a_layer))
    }

    /// Whether to load all layers in a deployment without stages, instead of waiting for the leader's next plan.
    fn should_run_all(&self) -> bool {
        if self.is_whole || self.split == Split::Experts || (self.is_only_host && self.devices == 1) {
            return true;
        }
        let Some(placement) = self.state.placement_of(self.model) else {
            return false;
        };
        let expects_stages = self.deployment.pending.as_ref().is_some_and(|next| !next.layout.stages.is_empty());
        let is_offer_considered = self.deployment.considered.get(&self.node) == Some(&self.offered_bytes);
        // A leaving node's copy would only draw requests that must soon move again.
        let stays = self.state.members.get(&self.node).is_none_or(|member| !member.leaving);
        let has_experts = placement.of(self.node).next().is_some();
        let is_planned = has_experts || (stays && (is_offer_considered || self.has_kept_trunk));
        self.deployment.has_loaded(placement, self.node) || (is_planned && !expects_stages)
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use std::collections::BTreeMap;

    use coel_store::{
        Epoch, ExpertId, Layout, Member, ModelRecord, Pending, Placement, Precision, Replica, Slot, Stages,
    };

    use super::*;

    const OWN: NodeId = NodeId(2);
    const MODEL: ModelId = ModelId([1; 32]);

    /// The bundled model, which has more than two layers.
    pub fn spec() -> ModelSpec {
        ModelSpec::parse(include_str!(concat!(env!("CARGO_MANIFEST_DIR"), "/../model/fixture/config.json"))).unwrap()
    }

    /// Stages by node and device.
    pub fn stages(stages: &[(u64, u8, Range<u16>, Precision)]) -> Stages {
        let each = stages.iter().cloned();
        each.map(|(node, device, layers, trunk)| (Slot::new(NodeId(node), device), Stage::new(layers, trunk))).collect()
    }

    pub fn pending(layout: Layout) -> Option<Pending> {
        let pending = serde_json::json!({ "revision": 1, "layout": Layout::default(), "fetched": [] });
        let mut pending: Pending = serde_json::from_value(pending).unwrap();
        pending.layout = layout;
        Some(pending)
    }

    /// A mesh of these members. If there is a `host`, it holds the only expert and the trunk of node 1 is ready.
    fn mesh(members: &[u64], host: Option<u64>) -> MeshState {
        let placement = host.map(|host| {
            let replica = BTreeMap::from([(NodeId(host), Replica { precision: Precision::Q4, ready: None })]);
            let replicas = [(ExpertId::new(0, 0), replica)].into();
            Placement { epoch: Epoch(1), model: MODEL, replicas, trunk_ready: [NodeId(1)].into() }
        });
        let members = members.iter().map(|node| (NodeId(*node), Member::default())).collect();
        MeshState {
            members,
            template: ModelRecord { placement, ..ModelRecord::default() }.into(),
            ..MeshState::default()
        }
    }

    fn with<T>(state: &MeshState, deployment: &Deployment, ask: impl FnOnce(Situation<'_>) -> T) -> T {
        ask(Situation {
            node: OWN,
            model: MODEL,
            spec: &spec(),
            state,
            deployment,
            split: Split::Auto,
            devices: 1,
            fits_whole: true,
            is_whole: false,
            is_only_host: state.members.keys().eq([&OWN]),
            has_kept_trunk: false,
            offered_bytes: 100,
        })
    }

    fn runs_all(state: &MeshState, deployment: &Deployment, change: impl FnOnce(&mut Situation<'_>)) -> bool {
        with(state, deployment, |mut situation| {
            change(&mut situation);
            situation.roles(|_, _| true)[0] == Role::Whole
        })
    }

    #[test]
    fn a_layout_without_stages_assigns_all_layers_at_the_offered_precision() {
        use Precision::{Q4, Q8};
        let spec = spec();
        let assigned = |layout: &Stages, offered| Role::assigned(layout, OWN, offered, &spec);
        assert_eq!(assigned(&Stages::new(), Some(Q8)), [(Role::Stage(0..spec.layers().len()), Q8)]);
        assert!(assigned(&Stages::new(), None).is_empty());
        assert_eq!(assigned(&stages(&[(1, 0, 0..1, Q4), (2, 0, 1..2, Q4)]), Some(Q8)), [(Role::Stage(1..2), Q4)]);
        assert!(assigned(&stages(&[(1, 0, 0..2, Q4)]), Some(Q8)).is_empty());
    }

    #[test]
    fn before_the_first_plan_only_a_lone_node_or_an_expert_split_loads_the_trunk() {
        let (alone, two, none) = (mesh(&[2], None), mesh(&[1, 2], None), Deployment::default());
        assert!(runs_all(&alone, &none, |_| ()));
        assert!(!runs_all(&alone, &none, |it| it.devices = 2));
        assert!(!runs_all(&alone, &none, |it| it.fits_whole = false));
        assert!(!runs_all(&mesh(&[1], None), &none, |_| ()), "its log has not reached its own admission");
        assert!(!runs_all(&two, &none, |_| ()));
        assert!(runs_all(&two, &none, |it| it.split = Split::Experts));
        assert!(runs_all(&two, &none, |it| it.is_whole = true), "it was alone before");
    }

    #[test]
    fn a_joiner_waits_until_the_leader_plans_with_it() {
        let (others, own, mut deployment) = (mesh(&[1, 2], Some(1)), mesh(&[1, 2], Some(2)), Deployment::default());
        assert!(!runs_all(&others, &deployment, |_| ()));
        assert!(runs_all(&own, &deployment, |_| ()));
        deployment.considered.insert(OWN, 100);
        assert!(runs_all(&others, &deployment, |_| ()));
        assert!(!runs_all(&others, &deployment, |it| it.offered_bytes = 50), "the plan was made for another offer");

        deployment.pending = pending(Layout::new(stages(&[(2, 0, 0..1, Precision::Q4)]), BTreeMap::new()));
        assert!(!runs_all(&own, &deployment, |_| ()));
        assert!(runs_all(&own, &deployment, |it| it.node = NodeId(1)), "a restarted node serves the old layout");
    }

    #[test]
    fn a_leaving_node_starts_to_run_all_layers_only_if_it_has_experts() {
        let mut deployment = Deployment::default();
        deployment.considered.insert(OWN, 100);
        for (host, expected) in [(1, false), (2, true)] {
            let mut state = mesh(&[1, 2], Some(host));
            state.members.insert(OWN, Member { leaving: true, ..Member::default() });
            assert_eq!(runs_all(&state, &deployment, |it| it.has_kept_trunk = true), expected);
            assert!(runs_all(&state, &deployment, |it| it.is_whole = true));
        }
    }

    #[test]
    fn a_model_that_is_loaded_again_does_not_wait_for_the_leader() {
        let (unplaced, kept, mut deployment) = (mesh(&[1, 2], None), mesh(&[1, 2], Some(1)), Deployment::default());
        assert!(runs_all(&unplaced, &deployment, |it| it.is_only_host = true));
        assert!(!runs_all(&unplaced, &deployment, |it| it.has_kept_trunk = true), "the first plan may have stages");
        assert!(runs_all(&kept, &deployment, |it| it.has_kept_trunk = true));
        deployment.pending = pending(Layout::new(stages(&[(2, 0, 0..1, Precision::Q4)]), BTreeMap::new()));
        assert!(!runs_all(&kept, &deployment, |it| it.has_kept_trunk = true));
    }

    #[test]
    fn each_device_runs_its_stage_if_it_exists_and_fits() {
        use Precision::{Exact, Q4};
        let (state, mut deployment) = (mesh(&[1, 2], Some(2)), Deployment::default());
        deployment.stages =
            stages(&[(1, 0, 0..1, Q4), (2, 1, 1..2, Q4), (2, 2, 0..1, Exact), (2, 3, 2..999, Q4), (2, 9, 0..1, Q4)]);
        let roles = with(&state, &deployment, |it| {
            Situation { devices: 4, is_whole: true, split: Split::Experts, ..it }.roles(|_, stage| stage.trunk == Q4)
        });
        assert_eq!(roles, [Role::NoLayers, Role::Stage(1..2), Role::NoLayers, Role::NoLayers]);
    }

    #[test]
    fn a_node_without_memory_for_one_layer_exits_only_if_it_is_alone() {
        let ends = |members: &[u64]| {
            let tiny = |it: Situation<'_>| Situation { fits_whole: false, ..it }.cannot_serve(false);
            with(&mesh(members, None), &Deployment::default(), tiny)
        };
        assert!(ends(&[2]) && !ends(&[1, 2]));
    }

    #[test]
    fn a_small_node_exits_only_if_it_starts_under_an_expert_split() {
        let (state, mut deployment) = (mesh(&[2], None), Deployment::default());
        let ends = |deployment: &Deployment, split, fits_whole| {
            with(&state, deployment, |it| Situation { split, fits_whole, ..it }.cannot_serve(true))
        };
        assert!(ends(&deployment, Split::Experts, false));
        assert!(!ends(&deployment, Split::Experts, true) && !ends(&deployment, Split::Auto, false));
        deployment.stages = stages(&[(2, 0, 0..1, Precision::Q4)]);
        assert!(!ends(&deployment, Split::Experts, false), "its stage serves until the leader replaces it");
    }
}
