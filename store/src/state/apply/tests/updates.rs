//! The rules of each update.

use crate::state::mesh::{MeshState, ModelRecord};
use crate::*;
use std::assert_matches;
use std::collections::BTreeMap;

const MODEL: ModelId = ModelId([1; 32]);
const LEADER: NodeId = NodeId(1);
const FOLLOWER: NodeId = NodeId(2);

type Step = Result<(), UpdateRefusal>;

#[derive(Clone, Debug, PartialEq)]
struct Mesh(MeshState);

impl Mesh {
    /// Two members and a model of one layer with three experts.
    fn new() -> Self {
        Self::with(model("tiny"))
    }

    fn with(model: Model) -> Self {
        let members = [LEADER, FOLLOWER].map(|node| (node, Member::default())).into();
        let mut mesh = Self(MeshState { members, ..MeshState::default() });
        mesh.register(MODEL, model);
        mesh
    }

    fn register(&mut self, id: ModelId, model: Model) {
        self.0.apply_command(&Command::RegisterModel { id, model }, None).unwrap();
    }

    fn record(&self) -> &ModelRecord {
        self.0.record(MODEL)
    }

    /// Applies the update twice, and checks that a refusal or a repetition changes nothing.
    fn update_by(&mut self, author: NodeId, update: &Update) -> Step {
        let origin = Some(Origin { author, leader: LEADER });
        let before = self.clone();
        let first = self.0.apply_update(update, origin).map(drop);
        let expected = if first.is_ok() { self.clone() } else { before };
        assert_eq!(self.0.apply_update(update, origin).map(drop), first);
        assert_eq!(*self, expected, "{update:?}");
        first
    }

    fn update(&mut self, update: Update) -> Step {
        self.update_by(LEADER, &update)
    }

    /// Places expert `i` on the two members at the precisions `experts[i]`.
    fn place(&mut self, experts: &[&[Precision]]) {
        let hosts = |precisions: &[Precision]| [LEADER, FOLLOWER].into_iter().zip(precisions.to_vec()).collect();
        let replicas = (0..).zip(experts).map(|(index, precisions)| (ExpertId::new(0, index), hosts(precisions)));
        let place = Command::Place { expect: self.record().epoch(), model: MODEL, replicas: replicas.collect() };
        assert_matches!(self.0.apply_command(&place, None), Ok(Outcome::Epoch(_)));
    }

    fn frozen(&self) -> Option<Vec<Precision>> {
        Some(self.record().precision.frozen.as_ref()?.values().copied().collect())
    }
}

fn model(name: &str) -> Model {
    Model { name: name.into(), popularity: vec![vec![1, 1, 1]], ..Model::default() }
}

fn moved(epoch: u64, node: u64) -> Move {
    let handed = [(LEADER, 2)].into();
    Move { epoch: Epoch(epoch), handed, dropped: 1, ..Move::new(NodeId(node), Cause::MemoryPressure) }
}

fn is_too_large(step: Step) -> bool {
    matches!(step, Err(UpdateRefusal::General(Refusal::TooLarge { .. })))
}

#[test]
fn any_member_changes_settings_but_only_the_leader_records_routing_and_moves() {
    let mut mesh = Mesh::new();
    mesh.place(&[&[Precision::Q8]]);
    let counts = vec![vec![1, 2, 3]];
    for (update, is_leader_only) in [
        (Update::Replicas(3), false),
        (Update::Freeze(true), false),
        (Update::RegisterModel { id: MODEL, model: model("tiny"), details: ModelDetails::default() }, false),
        (Update::Routing { model: MODEL, counts: counts.clone() }, true),
        (Update::RoutingCheckpoint { model: MODEL, counts }, true),
        (Update::Moves(vec![moved(1, 2)]), true),
    ] {
        let not_leader = |author| Err(Refusal::NotTheLeader { author, leader: LEADER }.into());
        let (outsider, follower) = match is_leader_only {
            true => (not_leader(NodeId(9)), not_leader(FOLLOWER)),
            false => (Err(Refusal::NotAMember(NodeId(9)).into()), Ok(())),
        };
        assert_eq!(mesh.update_by(NodeId(9), &update), outsider);
        assert_eq!(mesh.update_by(FOLLOWER, &update), follower);
        assert_eq!(mesh.update(update), Ok(()));
    }
}

#[test]
fn the_replica_count_defaults_to_two_and_is_bounded() {
    let mut mesh = Mesh::new();
    assert_eq!(mesh.0.settings.replicas(), 2);
    for count in [0, 17, 255] {
        let refusal = mesh.update(Update::Replicas(count)).unwrap_err();
        assert_eq!(refusal.to_string(), format!("the number of replicas must be between 1 and 16, not {count}"));
    }
    for count in [1, 16] {
        mesh.update(Update::Replicas(count)).unwrap();
        assert_eq!(mesh.0.settings.replicas(), usize::from(count));
    }
    mesh.update(Update::AutoReplicas).unwrap();
    assert_eq!(mesh.0.settings.replicas, None);
}

#[test]
fn freezing_takes_the_most_precise_replica_and_keeps_it_until_lifted() {
    use Precision::{Exact, Q4, Q8};
    let mut mesh = Mesh::new();
    assert_eq!(mesh.update(Update::Freeze(false)), Ok(()));
    assert_eq!(mesh.update(Update::Freeze(true)), Err(UpdateRefusal::NothingToFreeze));
    mesh.place(&[]);
    assert_eq!(mesh.update(Update::Freeze(true)), Err(UpdateRefusal::NothingToFreeze));
    mesh.place(&[&[Q4, Q8], &[Exact], &[]]);
    mesh.update(Update::Freeze(true)).unwrap();
    mesh.place(&[&[Q4], &[Q4], &[Exact]]);
    mesh.update(Update::Freeze(true)).unwrap();
    assert_eq!(mesh.frozen(), Some(vec![Q8, Exact]));
    assert_eq!(mesh.0.record(ModelId([2; 32])).precision.frozen, None);
    mesh.update(Update::Freeze(false)).unwrap();
    assert_eq!(mesh.frozen(), None);
    mesh.0.default_record_mut().precision.bounds = Bounds::new(Q4, Q8).unwrap();
    mesh.update(Update::Freeze(true)).unwrap();
    assert_eq!(mesh.frozen(), Some(vec![Q4, Q4, Q8]), "clamped to the bounds");
}

#[test]
fn routing_counts_need_the_models_shape_and_replace_its_checkpoint() {
    let mut mesh = Mesh::new();
    let both = |model, counts: Vec<Vec<u32>>| {
        [Update::RoutingCheckpoint { model, counts: counts.clone() }, Update::Routing { model, counts }]
    };
    let shapes = [vec![], vec![vec![1, 2]], vec![vec![1, 2, 3]; 2]];
    for update in shapes.into_iter().flat_map(|counts| both(MODEL, counts)) {
        assert_eq!(mesh.update(update), Err(UpdateRefusal::RoutingShape(MODEL)));
    }
    let (restored, counts) = (ModelId([2; 32]), vec![vec![7, 8, 9]]);
    for update in both(restored, counts.clone()) {
        assert_eq!(mesh.update(update), Err(Refusal::UnknownModel(restored).into()));
    }
    let [checkpoint, routing] = both(MODEL, counts.clone());
    mesh.update(checkpoint).unwrap();
    assert_eq!((mesh.record().routing.as_deref(), mesh.record().routing_checkpoint.as_deref()), (None, Some(&counts)));
    mesh.update(routing).unwrap();
    assert_eq!((mesh.record().routing.as_deref(), mesh.record().routing_checkpoint.as_deref()), (Some(&counts), None));

    mesh.register(restored, Model::default());
    assert_eq!(mesh.update(Update::Routing { model: restored, counts }), Ok(()));
    for counts in [vec![vec![]; 1 << 16], vec![vec![0; 1 << 16]], vec![vec![0; 1 << 15]; 5]] {
        assert!(is_too_large(mesh.update(Update::Routing { model: restored, counts })));
    }
}

#[test]
fn the_latest_moves_are_kept_and_each_is_counted_once() {
    let mut mesh = Mesh::new();
    let batch = |epoch, nodes| Update::Moves((0..nodes).map(|node| moved(epoch, node)).collect());
    for (epoch, nodes) in [(1, 1), (1, 2), (2, 0), (2, 100), (1, 2), (3, 1), (2, 100)] {
        mesh.update(batch(epoch, nodes)).unwrap();
    }
    let moves = &mesh.record().moves;
    assert_eq!((moves.len(), moves.front(), moves.back()), (64, Some(&moved(2, 37)), Some(&moved(3, 0))));
    assert_eq!(mesh.0.move_totals, BTreeMap::from([(Cause::MemoryPressure, 103 * 3)]));
    assert!(is_too_large(mesh.update(batch(4, 1025))));
    let handed = (0..1025).map(|node| (NodeId(node), 1)).collect();
    assert!(is_too_large(mesh.update(Update::Moves(vec![moved(4, 1), Move { handed, ..moved(4, 2) }]))));
}

#[test]
fn a_model_and_its_details_are_registered_together_or_not_at_all() {
    let (mut mesh, id) = (Mesh::new(), ModelId([2; 32]));
    let mut register = |name: &str, files: &[(&str, String)], wire_kl: &[(&str, f32)]| {
        let files = files.iter().map(|(name, text)| (name.to_string(), text.clone())).collect();
        let wire_kl = wire_kl.iter().map(|(name, kl)| (name.to_string(), *kl)).collect();
        mesh.update(Update::RegisterModel {
            id,
            model: model(name),
            details: ModelDetails { files, wire_kl, ..ModelDetails::default() },
        })
    };
    assert!(is_too_large(register("new", &[("a.json", " ".repeat(ModelDetails::FILE_BYTES_MAX))], &[])));
    let not_a_number = register("new", &[], &[("int8", f32::NAN)]).unwrap_err();
    assert!(not_a_number.to_string().contains("the KL divergence of int8 is NaN"));
    let taken = register("tiny", &[], &[("bf16", 0.1)]);
    assert_eq!(taken, Err(Refusal::NameTaken { name: "tiny".into(), id: MODEL }.into()));
    register("new", &[], &[("int8", 0.5)]).unwrap();
    register("new", &[("a.json", "{}".into())], &[]).unwrap();
    register("new", &[], &[]).unwrap();
    let details = &mesh.0.record(id).details;
    assert_eq!((details.files["a.json"].as_str(), details.wire_kl["int8"]), ("{}", 0.5));
    assert_eq!(mesh.0.record(id).registration.name, "new");
}

#[test]
fn gate_energy_needs_the_models_shape_and_finite_values() {
    let mut mesh = Mesh::new();
    for (layer, is_valid) in [
        (vec![0.0, 1.0, 2.0], true),
        (vec![1.0], false),
        (vec![0.0, 1.0, f32::NAN], false),
        (vec![0.0, 1.0, -1.0], false),
    ] {
        let details = ModelDetails { gate_energy: vec![layer], ..ModelDetails::default() };
        assert_eq!(mesh.update(Update::RegisterModel { id: MODEL, model: model("tiny"), details }).is_ok(), is_valid);
    }
    assert_eq!(mesh.record().details.gate_energy, [[0.0, 1.0, 2.0]]);
}

#[test]
fn a_new_calibration_replaces_that_of_a_registered_model() {
    let calibration = |experts: usize| {
        let sensitivity = vec![vec![Loss { q4: 0.5, q8: 0.1 }; experts]];
        let model =
            Model { popularity: vec![vec![7; experts]], popularity_text: "new".into(), sensitivity, ..model("tiny") };
        (model, ModelDetails { gate_energy: vec![vec![1.0; experts]], ..ModelDetails::default() })
    };
    let register = |(model, details)| Update::RegisterModel { id: MODEL, model, details };
    let restored = Model { popularity: Vec::new(), ..model("tiny") };
    for (known, counts, keeps_counts) in [(model("tiny"), vec![vec![1, 2, 3]], true), (restored, vec![vec![1]], false)]
    {
        let known = Model { source: Some("hf://org/tiny".into()), ..known };
        let mut mesh = Mesh::with(known.clone());
        mesh.update(Update::Routing { model: MODEL, counts }).unwrap();
        mesh.update(register((calibration(3).0, ModelDetails::default()))).unwrap();
        assert_eq!(*mesh.record().registration, known, "no gate energy, so no calibration");
        mesh.update(register(calibration(3))).unwrap();
        assert_eq!(*mesh.record().registration, Model { source: known.source, ..calibration(3).0 });
        assert_eq!(mesh.record().routing.is_some(), keeps_counts);
        assert!(mesh.update(register(calibration(2))).unwrap_err().to_string().contains("other experts"));
    }
}

#[test]
fn causes_are_stored_by_name() {
    assert!(Cause::ALL.is_sorted());
    for cause in Cause::ALL {
        assert_eq!(cbor::to_vec(cause), cbor::to_vec(cause.name()));
    }
    assert_eq!(Cause::MemoryPressure.to_string(), "memory pressure");
}
