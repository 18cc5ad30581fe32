//! Tests of the updates that change a model's deployment.

use crate::Precision::Q8;
use crate::state::mesh::MeshState;
use crate::*;
use std::assert_matches;
use std::collections::BTreeMap;
use std::ops::Range;

const MODEL: ModelId = ModelId([1; 32]);
const A: NodeId = NodeId(1);
const B: NodeId = NodeId(2);

type Step = Result<(), UpdateRefusal>;

#[derive(Clone, Debug, PartialEq)]
struct Mesh(MeshState);

impl Mesh {
    /// Two members, of which `A` leads, and a model of four layers with one expert each.
    fn new() -> Self {
        let members = [A, B].map(|node| (node, Member::default())).into();
        let mut state = MeshState { members, ..MeshState::default() };
        let model = Model { popularity: vec![vec![1]; 4], ..Model::default() };
        state.apply_command(&Command::RegisterModel { id: MODEL, model }, None).unwrap();
        Self(state)
    }

    /// Applies the update twice, and checks that neither a refusal nor the repetition changes anything.
    fn update(&mut self, author: NodeId, update: Update) -> Step {
        let (origin, before) = (Some(Origin { author, leader: A }), self.clone());
        let first = self.0.apply_update(&update, origin).map(drop);
        let expected = if first.is_ok() { self.clone() } else { before };
        let _ = self.0.apply_update(&update, origin);
        assert_eq!(*self, expected, "{update:?}");
        first
    }

    fn deploy(&mut self, layout: Layout) -> Step {
        self.update(A, Update::Deploy { expect: self.0.record(MODEL).epoch(), model: MODEL, layout })
    }

    fn report(&mut self, node: NodeId, layers: Range<u16>) {
        let stages = [(0, RunningStage::new(Stage::new(layers.clone(), Q8), 64))].into();
        self.update(node, Update::Running { model: MODEL, node, stages }).unwrap();
        let experts = layers.map(|layer| (ExpertId::new(layer, 0), Q8)).collect();
        let ready = Command::Ready { node, epoch: self.0.record(MODEL).epoch(), experts, trunk: false };
        assert_eq!(self.0.apply_command(&ready, None), Ok(Outcome::Done));
    }

    fn running(&self) -> Vec<NodeId> {
        self.0.deployment(MODEL).running.keys().map(|slot| slot.node).collect()
    }

    fn pending(&self) -> Option<(u64, Vec<NodeId>)> {
        let pending = self.0.deployment(MODEL).pending.as_ref()?;
        Some((pending.revision, pending.fetched.iter().copied().collect()))
    }
}

fn layout(stages: &[(NodeId, u8, Range<u16>)]) -> Layout {
    let mut layout = Layout::default();
    for (node, device, layers) in stages {
        layout.stages.insert(Slot::new(*node, *device), Stage::new(layers.clone(), Q8));
        for layer in layers.clone() {
            layout.replicas.entry(ExpertId::new(layer, 0)).or_default().insert(*node, Q8);
        }
    }
    layout
}

#[test]
fn a_new_layout_keeps_the_reports_of_nodes_whose_layers_stay() {
    let mut mesh = Mesh::new();
    mesh.deploy(layout(&[(A, 0, 0..2), (B, 0, 2..4)])).unwrap();
    mesh.report(A, 0..2);
    mesh.report(B, 1..4);
    assert_eq!(mesh.running(), [A], "B reported other layers than its own");
    mesh.report(B, 2..4);
    assert_eq!((mesh.running(), mesh.0.placement_of(MODEL).unwrap().coverage()), (vec![A, B], 1.0));
    mesh.deploy(layout(&[(A, 0, 0..2), (B, 0, 0..4)])).unwrap();
    assert_eq!((mesh.running(), mesh.0.placement_of(MODEL).unwrap().coverage()), (vec![A], 0.5));
    mesh.deploy(Layout { stages: Stages::new(), ..layout(&[(A, 0, 0..4)]) }).unwrap();
    assert_eq!((mesh.0.record(MODEL).epoch(), mesh.0.placement_of(MODEL).unwrap().coverage()), (Epoch(3), 0.0));
    assert_eq!(*mesh.0.deployment(MODEL), Deployment::default());
}

#[test]
fn an_empty_stage_report_clears_trunk_readiness() {
    let mut mesh = Mesh::new();
    mesh.deploy(Layout::default()).unwrap();
    mesh.0.default_record_mut().placement.as_mut().unwrap().trunk_ready = [A, B].into();
    mesh.update(B, Update::Running { model: MODEL, node: B, stages: BTreeMap::new() }).unwrap();
    let placed = mesh.0.placement_of(MODEL).unwrap();
    assert_eq!(placed.trunk_ready, [A].into());
    assert_eq!([A, B].map(|absent| mesh.0.deployment(MODEL).replicas_min(placed, &[absent].into())), [0, 1]);
}

#[test]
fn a_whole_trunk_counts_as_a_stage_over_all_layers_only_without_stages() {
    let loaded = |layout: Layout| {
        let mut mesh = Mesh::new();
        mesh.deploy(layout).unwrap();
        mesh.0.default_record_mut().placement.as_mut().unwrap().trunk_ready = [B].into();
        Vec::from_iter(mesh.0.deployment(MODEL).loaded(mesh.0.placement_of(MODEL).unwrap(), 4))
    };
    assert_eq!(loaded(Layout::default()), [(Slot::new(B, 0), 0..4)]);
    assert_eq!(loaded(layout(&[(A, 0, 0..4)])), []);
}

#[test]
fn a_pending_layout_collects_reports_of_its_own_revision_until_it_is_deployed() {
    let mut mesh = Mesh::new();
    let (first, second) = (layout(&[(A, 0, 0..4)]), layout(&[(A, 0, 0..1), (B, 0, 1..4)]));
    let prepare = |layout: &Layout| Update::Prepare { model: MODEL, layout: Some(layout.clone()) };
    let fetched = |node, revision| Update::Fetched { model: MODEL, node, revision };
    mesh.update(A, prepare(&first)).unwrap();
    mesh.update(B, fetched(B, 1)).unwrap();
    mesh.update(A, prepare(&first)).unwrap();
    assert_eq!(mesh.pending(), Some((1, vec![B])));
    mesh.update(A, prepare(&second)).unwrap();
    mesh.update(B, fetched(B, 1)).unwrap();
    mesh.update(A, fetched(A, 2)).unwrap();
    assert_eq!(mesh.pending(), Some((2, vec![A])));
    assert!(mesh.0.placement_of(MODEL).is_none());
    let mut without_b = mesh.clone();
    without_b.0.apply_command(&Command::Leave { node: B }, None).unwrap();
    assert_eq!(without_b.pending(), None);
    mesh.deploy(second.clone()).unwrap();
    assert_eq!((mesh.pending(), &mesh.0.deployment(MODEL).stages), (None, &second.stages));
}

#[test]
fn the_leader_records_the_offers_of_members_until_they_leave() {
    let mut mesh = Mesh::new();
    let considered = || Update::Considered { model: MODEL, offers: [(A, 10), (B, 20), (NodeId(7), 30)].into() };
    assert_matches!(mesh.update(B, considered()), Err(UpdateRefusal::General(Refusal::NotTheLeader { .. })));
    mesh.update(A, considered()).unwrap();
    mesh.deploy(Layout::default()).unwrap();
    assert_eq!(mesh.0.deployment(MODEL).considered, [(A, 10), (B, 20)].into());
    mesh.0.apply_command(&Command::Leave { node: B }, None).unwrap();
    assert_eq!(mesh.0.deployment(MODEL).considered, [(A, 10)].into());
}

#[test]
fn invalid_layouts_and_wrong_authors_are_refused() {
    let mut mesh = Mesh::new();
    let mut why = |layout| mesh.deploy(layout).unwrap_err().to_string();
    assert!(why(layout(&[(A, 0, 2..2)])).contains("empty range"));
    assert!(why(layout(&[(A, 0, 0..3), (A, 1, 2..4)])).contains("overlap"));
    assert!(why(layout(&[(A, 16, 0..4)])).contains("devices of a node"));
    assert_eq!(why(layout(&[(NodeId(7), 0, 0..4)])), Refusal::NotAMember(NodeId(7)).to_string());
    assert_eq!(why(layout(&[(A, 0, 0..5)])), Refusal::UnknownExpert(ExpertId::new(4, 0)).to_string());
    let deploy = |expect| Update::Deploy { expect, model: MODEL, layout: layout(&[(A, 0, 0..2), (A, 1, 2..4)]) };
    assert_matches!(mesh.update(A, deploy(Epoch(5))), Err(UpdateRefusal::General(Refusal::StaleEpoch { .. })));
    assert_matches!(mesh.update(B, deploy(Epoch(0))), Err(UpdateRefusal::General(Refusal::NotTheLeader { .. })));
    mesh.update(A, deploy(Epoch(0))).unwrap();
    let for_another = mesh.update(A, Update::Running { model: MODEL, node: B, stages: BTreeMap::new() });
    assert_matches!(for_another, Err(UpdateRefusal::General(Refusal::SpeaksForAnother { .. })));
}

#[test]
fn concurrent_changes_of_an_adapter_do_not_overwrite_each_other() {
    let mut mesh = Mesh::new();
    let [one, two, other] = [1, 2, 3].map(|byte| AdapterVersion::new(BlobId([byte; 32]), 10, byte.into(), 0));
    let set = |expect: &[AdapterVersion], versions: &[AdapterVersion]| Update::Adapter {
        model: MODEL,
        name: "facts".into(),
        expect: expect.to_vec(),
        versions: versions.to_vec(),
    };
    mesh.update(B, set(&[], &[one])).unwrap();
    mesh.update(B, set(&[one], &[one, two])).unwrap();
    assert_eq!(mesh.update(A, set(&[one], &[one, other])), Err(UpdateRefusal::AdapterChanged("facts".into())));
    assert_eq!(mesh.0.deployment(MODEL).adapters["facts"], [one, two]);
    // After a rollback, the current version matches the expected one again, but the other version must not be lost.
    mesh.update(B, set(&[one, two], &[two, one])).unwrap();
    assert_eq!(mesh.update(A, set(&[one], &[one, other])), Err(UpdateRefusal::AdapterChanged("facts".into())));
    mesh.update(A, set(&[two, one], &[])).unwrap();
    assert_eq!(*mesh.0.deployment(MODEL), Deployment::default());
}
