//! The rules for several models, by example and over random histories.

use crate::state::apply::registration::ALIASES_MAX;
use crate::state::apply::residency::REMOVED_MAX;
use crate::state::apply::{MODELS_MAX, NAME_BYTES_MAX};
use crate::state::attachments::Provenance;
use crate::state::legacy::snapshot::{StoredExtensions, downgrade};
use crate::state::mesh::{MeshState, ModelRecord};
use crate::*;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use std::assert_matches;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// The first model has the highest id, so that the single-model rule (the lowest id is the default) would prefer a
/// model that is registered later.
const A: ModelId = ModelId([9; 32]);
const B: ModelId = ModelId([5; 32]);
const C: ModelId = ModelId([1; 32]);
const LEADER: NodeId = NodeId(1);
const FOLLOWER: NodeId = NodeId(2);
const EXPERT: ExpertId = ExpertId { layer: 0, index: 0 };

type Step = Result<(), UpdateRefusal>;

#[derive(Clone, Debug, PartialEq)]
struct Mesh(MeshState);

fn by(author: NodeId) -> Option<Origin> {
    Some(Origin { author, leader: LEADER })
}

fn model(name: &str) -> Model {
    Model { name: name.into(), manifest_bytes: 7, popularity: vec![vec![1]], ..Model::default() }
}

fn register(id: ModelId, name: &str) -> Update {
    Update::RegisterModel { id, model: model(name), details: ModelDetails::default() }
}

fn registration(id: ModelId) -> Update {
    register(id, [(A, "a"), (B, "b")].iter().find(|(known, _)| *known == id).map_or("c", |(_, name)| name))
}

fn layout() -> Layout {
    let stages = [(Slot::new(LEADER, 0), Stage::new(0..1, Precision::Q8))].into();
    Layout::new(stages, [(EXPERT, [(LEADER, Precision::Q8), (FOLLOWER, Precision::Q8)].into())].into())
}

fn running(model: ModelId) -> Update {
    Update::Running { model, node: LEADER, stages: [(0, RunningStage::new(Stage::new(0..1, Precision::Q8), 8))].into() }
}

fn ready(epoch: Epoch) -> Command {
    Command::Ready { node: LEADER, epoch, experts: [(EXPERT, Precision::Q8)].into(), trunk: true }
}

fn only_q4() -> Command {
    Command::Precisions { bounds: Bounds::only(Precision::Q4), preference: Preference::Speed }
}

impl Mesh {
    /// Two members with these models, of which the first is loaded.
    fn of(models: &[ModelId]) -> Self {
        let members = [LEADER, FOLLOWER].map(|node| (node, Member::default())).into();
        let mut mesh = Self(MeshState { members, next_node_id: 3, ..MeshState::default() });
        models.iter().for_each(|id| mesh.update(registration(*id)).unwrap());
        mesh
    }

    /// Applies the update twice, and checks that neither a refusal nor the repetition changes anything.
    fn update_by(&mut self, author: NodeId, update: &Update) -> Step {
        let before = self.clone();
        let first = self.0.apply_update(update, by(author)).map(drop);
        let expected = if first.is_ok() { self.clone() } else { before };
        let _ = self.0.apply_update(update, by(author));
        assert_eq!(*self, expected, "{update:?}");
        first
    }

    fn update(&mut self, update: Update) -> Step {
        self.update_by(LEADER, &update)
    }

    fn command(&mut self, command: &Command) -> Outcome {
        super::apply_as(&mut self.0, command, by(LEADER))
    }

    fn wish(&mut self, model: ModelId, wish: Wish) {
        self.update(Update::Wish { model, wish }).unwrap();
    }

    fn change(&self, loaded: &[ModelId], draining: &[ModelId], remove: &[ModelId]) -> ResidencyChange {
        ResidencyChange {
            expect: self.0.revision,
            loaded: loaded.iter().map(|id| (*id, Some([(LEADER, 10), (FOLLOWER, 20)].into()))).collect(),
            draining: draining.iter().copied().collect(),
            remove: remove.iter().copied().collect(),
            dismiss: BTreeSet::new(),
        }
    }

    fn reside(&mut self, loaded: &[ModelId], draining: &[ModelId], remove: &[ModelId]) -> Step {
        self.update(Update::Reside(self.change(loaded, draining, remove)))
    }

    /// Drains and removes `model`, and keeps the others as they are.
    fn remove(&mut self, model: ModelId) {
        self.wish(model, Wish::Remove);
        let mut loaded: Vec<_> = self.0.residency().into_keys().collect();
        if loaded.contains(&model) {
            self.reside(&loaded, &[model], &[]).unwrap();
            loaded.retain(|id| *id != model);
        }
        self.reside(&loaded, &[], &[model]).unwrap();
    }

    /// Deploys `model` and reports its stage and replica on the leader.
    fn serve(&mut self, model: ModelId) {
        self.update(Update::Deploy { expect: self.record(model).epoch(), model, layout: layout() }).unwrap();
        self.update(running(model)).unwrap();
        self.update(Update::Command { model, command: ready(self.record(model).epoch()) }).unwrap();
    }

    fn record(&self, model: ModelId) -> ModelRecord {
        self.0.record(model).clone()
    }

    fn wishes(&self) -> BTreeMap<ModelId, Wish> {
        self.0.models.iter().filter_map(|(id, record)| Some((*id, record.wish?))).collect()
    }
}

#[test]
fn the_first_model_is_loaded_implicitly_and_unaffected_by_a_second() {
    let mut mesh = Mesh::of(&[A]);
    mesh.update(Update::SetDefault(A)).unwrap();
    mesh.wish(A, Wish::Load);
    assert_eq!((&mesh, mesh.0.implied, mesh.0.revision, mesh.0.loads), (&Mesh::of(&[A]), None, 0, 0));
    let whole = Some(Resident::new(0, None));
    let loaded = ModelRecord { registration: Arc::new(model("a")), resident: whole.clone(), ..ModelRecord::default() };
    assert_eq!(mesh.record(A), loaded);
    mesh.update(registration(B)).unwrap();
    assert_eq!((mesh.0.default, mesh.0.resident(A), mesh.0.resident(B)), (Some(A), whole, None));
    assert_eq!(mesh.wishes(), [(B, Wish::Added)].into());
}

#[test]
fn replaying_old_registrations_gives_the_state_of_an_old_snapshot() {
    #[derive(serde::Serialize)]
    enum Format4 {
        RegisterModel { id: ModelId, model: Model, details: ModelDetails },
    }
    let mut mesh = Mesh::of(&[]);
    for (id, name) in [(A, "a"), (B, "b")] {
        let old = Format4::RegisterModel { id, model: model(name), details: ModelDetails::default() };
        mesh.update(cbor::from_slice(&cbor::to_vec(&old).unwrap(), 1000).unwrap()).unwrap();
    }
    assert_eq!(mesh.0.default, Some(B));
    for (model, epoch) in [(B, 0), (A, 1)] {
        let place = Command::Place { expect: Epoch(epoch), model, replicas: layout().replicas };
        assert_eq!((mesh.command(&place), mesh.0.default), (Outcome::Epoch(Epoch(epoch + 1)), Some(model)));
    }
    assert_eq!(downgrade(&mesh.0).1, StoredExtensions::default());
    assert!(mesh.update(Update::FreezeModel { model: B, frozen: true }).is_err());
    assert_eq!((mesh.record(B).placement, mesh.0.resident(B)), (None, None));
}

#[test]
fn each_model_has_its_own_placement_and_settings_whichever_is_the_default() {
    let mut mesh = Mesh::of(&[A, B]);
    mesh.reside(&[A, B], &[], &[]).unwrap();
    mesh.serve(A);
    let a = mesh.record(A);
    mesh.serve(B);
    mesh.update(Update::Command { model: B, command: only_q4() }).unwrap();
    let prefer = Command::Prefer { experts: vec![EXPERT], precision: Precision::Q4 };
    mesh.update(Update::Command { model: B, command: prefer }).unwrap();
    mesh.update(Update::FreezeModel { model: B, frozen: true }).unwrap();
    let b = mesh.record(B);
    assert_eq!(mesh.record(A), a);
    assert_eq!((b.precision.preferred.len(), b.precision.preference), (1, Preference::Speed));
    assert_eq!(mesh.0.placement_of(B).unwrap().coverage(), 1.0);
    assert!(b.precision.frozen.is_some() && a.precision.frozen.is_none());
    mesh.update(Update::SetDefault(B)).unwrap();
    assert_eq!((mesh.0.default_record(), mesh.record(A), &mesh.record(B)), (&b, a, &b));

    // Entries that name no model still apply to A, because their author may not have seen B or the new default.
    assert_eq!(mesh.command(&Command::NotReady { node: LEADER, experts: vec![EXPERT] }), Outcome::Done);
    mesh.update(Update::Moves(vec![Move::new(LEADER, Cause::Busy)])).unwrap();
    assert_eq!((mesh.record(A).moves.len(), mesh.record(B).moves.len()), (1, 0));
    assert_eq!((mesh.record(A).placement.unwrap().coverage(), mesh.record(B)), (0.0, b));

    let place = Command::Place { expect: Epoch(1), model: A, replicas: layout().replicas };
    for command in [place.clone(), Command::Forget { node: FOLLOWER }] {
        assert_matches!(mesh.update(Update::Command { model: B, command }), Err(UpdateRefusal::NotForModel(_)));
    }
    let update = Update::Command { model: A, command: place };
    let outcome = mesh.0.apply_update(&update, by(LEADER));
    assert_eq!(outcome, Ok(Outcome::Epoch(Epoch(2))));
}

#[test]
fn only_the_leader_plans_and_a_node_reports_only_for_itself() {
    let mut mesh = Mesh::of(&[A, B]);
    let place = Command::Place { expect: Epoch(0), model: B, replicas: layout().replicas };
    for update in [
        Update::Reside(mesh.change(&[A, B], &[], &[])),
        Update::Command { model: B, command: place },
        Update::Command { model: B, command: ready(Epoch(1)) },
        Update::ModelMoves { model: B, moves: Vec::new() },
        Update::Drained { model: A, node: LEADER, drain: 1 },
        Update::Freed { model: C, node: LEADER, removal: 1 },
    ] {
        assert!(mesh.update_by(FOLLOWER, &update).is_err(), "{update:?}");
        mesh.update(update).unwrap();
    }
    for update in [
        Update::SetDefault(B),
        Update::Alias { name: "x".into(), model: Some(B) },
        Update::Pin { model: B, pinned: true },
        Update::Wish { model: B, wish: Wish::Unload },
        Update::FreezeModel { model: B, frozen: true },
        Update::Sync,
    ] {
        assert_eq!(mesh.update_by(NodeId(7), &update), Err(Refusal::NotAMember(NodeId(7)).into()));
        mesh.update_by(FOLLOWER, &update).unwrap();
    }
}

#[test]
fn unloading_keeps_the_placement_and_invalidates_every_report() {
    let mut mesh = Mesh::of(&[A, B]);
    mesh.serve(A);
    mesh.update(Update::Prepare { model: A, layout: Some(layout()) }).unwrap();
    mesh.reside(&[A], &[A], &[]).unwrap();
    mesh.reside(&[B], &[], &[]).unwrap();
    let placement = mesh.record(A).placement.unwrap();
    assert_eq!((placement.epoch, placement.of(LEADER).count(), placement.coverage()), (Epoch(2), 1, 0.0));
    let deployment = mesh.0.deployment(A);
    assert!(placement.trunk_ready.is_empty() && deployment.running.is_empty() && deployment.pending.is_none());
    assert!(deployment.is_staged() && mesh.record(A).unloaded_at > mesh.record(B).unloaded_at);
    assert_matches!(mesh.command(&ready(Epoch(2))), Outcome::Refused(Refusal::StaleEpoch { .. }));
    assert_eq!(mesh.update(running(A)), Err(UpdateRefusal::NotLoaded(A)));
    assert_eq!(mesh.update(Update::Prepare { model: A, layout: Some(layout()) }), Err(UpdateRefusal::NotLoaded(A)));
    mesh.reside(&[A, B], &[], &[]).unwrap();
    assert_eq!([A, B].map(|id| mesh.0.resident(id).unwrap().load), [2, 1]);
    assert_matches!(mesh.command(&ready(Epoch(2))), Outcome::Refused(Refusal::StaleEpoch { .. }));
    assert_eq!(mesh.command(&ready(Epoch(3))), Outcome::Done);
}

#[test]
fn a_report_from_an_earlier_drain_is_ignored() {
    let mut mesh = Mesh::of(&[A]);
    let drain = |mesh: &Mesh| mesh.0.resident(A).unwrap().drain.unwrap();
    mesh.reside(&[A], &[A], &[]).unwrap();
    let report = Update::Drained { model: A, node: LEADER, drain: drain(&mesh).number };
    mesh.update(report.clone()).unwrap();
    mesh.reside(&[A], &[A], &[]).unwrap();
    assert_eq!(drain(&mesh).drained, [LEADER].into());
    mesh.reside(&[A], &[], &[]).unwrap();
    mesh.reside(&[A], &[A], &[]).unwrap();
    mesh.update(report).unwrap();
    assert!(drain(&mesh).drained.is_empty());
}

#[test]
fn a_residency_that_breaks_a_rule_or_races_with_an_operator_is_refused() {
    let mut mesh = Mesh::of(&[A, B, C]);
    mesh.reside(&[A, B], &[], &[]).unwrap();
    let planned = mesh.change(&[A, B], &[B], &[]);
    mesh.update(Update::Pin { model: B, pinned: true }).unwrap();
    assert_matches!(mesh.update(Update::Reside(planned)), Err(UpdateRefusal::StaleResidency { .. }));
    mesh.wish(C, Wish::Remove);
    let mut whole = mesh.change(&[A, B], &[], &[]);
    whole.loaded.insert(A, None);
    for (change, why) in [
        (mesh.change(&[B], &[], &[]), "a is unloaded without a drain"),
        (mesh.change(&[A, B], &[B], &[]), "b is pinned"),
        (whole, "a has whole budgets"),
        (mesh.change(&[A, B], &[C], &[]), "c drains but is not loaded"),
        (mesh.change(&[A, B], &[], &[A]), "a is removed but stays loaded"),
        (mesh.change(&[A, B, C], &[], &[]), "c is loaded while"),
        (mesh.change(&[A, B, ModelId([0; 32])], &[], &[]), "not registered"),
    ] {
        let refusal = mesh.update(Update::Reside(change)).unwrap_err().to_string();
        assert!(refusal.contains(why), "{refusal}");
    }
    let refusal = Mesh::of(&[A, B]).reside(&[A], &[], &[B]).unwrap_err().to_string();
    assert!(refusal.contains("b is removed without a request"), "{refusal}");
}

#[test]
fn a_pending_action_lasts_until_done_or_dismissed_and_removal_is_final() {
    let mut mesh = Mesh::of(&[A, B, C]);
    mesh.update(Update::Pin { model: A, pinned: true }).unwrap();
    mesh.wish(A, Wish::Unload);
    mesh.wish(B, Wish::Load);
    mesh.update(Update::Reside(ResidencyChange { dismiss: [C].into(), ..mesh.change(&[A, B], &[A], &[]) })).unwrap();
    assert_eq!(mesh.wishes(), [(A, Wish::Unload)].into());
    assert!(mesh.0.models.values().all(|record| !record.pinned));
    mesh.wish(C, Wish::Remove);
    mesh.update(Update::Reside(ResidencyChange { dismiss: [C].into(), ..mesh.change(&[B], &[], &[]) })).unwrap();
    assert_eq!(mesh.wishes(), [(C, Wish::Remove)].into());
    for update in [
        Update::Wish { model: C, wish: Wish::Load },
        Update::Pin { model: C, pinned: true },
        Update::SetDefault(C),
        registration(C),
    ] {
        assert_eq!(mesh.update(update), Err(UpdateRefusal::BeingRemoved("c".into())));
    }
}

#[test]
fn aliases_and_names_never_clash() {
    let mut mesh = Mesh::of(&[A, B]);
    let alias = |name: &str, model| Update::Alias { name: name.into(), model };
    for name in ["", "a b", "a\u{1b}", "a", "b", &C.to_string()] {
        assert!(matches!(mesh.update(alias(name, Some(A))), Err(UpdateRefusal::InvalidAlias { .. })), "{name:?}");
    }
    assert_eq!(mesh.update(alias("c", Some(C))), Err(Refusal::UnknownModel(C).into()));
    for model in [Some(A), None, Some(A), Some(B)] {
        mesh.update(alias("c", model)).unwrap();
        assert_eq!(mesh.0.find("c"), model);
    }
    let taken = Refusal::NameTaken { name: "c".into(), id: B };
    assert_eq!(mesh.0.check_registration(C, "c"), Err(taken.clone().into()));
    assert_eq!(mesh.command(&Command::RegisterModel { id: C, model: model("c") }), Outcome::Refused(taken));
    (1..ALIASES_MAX).for_each(|number| mesh.update(alias(&number.to_string(), Some(B))).unwrap());
    for name in ["one-more".into(), "x".repeat(NAME_BYTES_MAX + 1)] {
        assert_matches!(mesh.update(alias(&name, Some(A))), Err(UpdateRefusal::General(Refusal::TooLarge { .. })));
    }
    mesh.update(alias("1", Some(A))).unwrap();
    mesh.remove(B);
    assert_eq!(mesh.0.aliases, [("1".into(), A)].into());
    mesh.update(registration(C)).unwrap();
}

#[test]
fn removing_the_default_prefers_a_loaded_model_and_removing_the_last_starts_afresh() {
    let mut mesh = Mesh::of(&[A, B, C]);
    mesh.reside(&[A, C], &[], &[]).unwrap();
    [A, C].into_iter().for_each(|id| mesh.serve(id));
    mesh.update(Update::Command { model: C, command: only_q4() }).unwrap();
    let c = mesh.record(C);
    mesh.remove(A);
    assert_eq!((mesh.0.default, mesh.0.default_record()), (Some(C), &c));
    assert_eq!((mesh.0.registration(A), mesh.0.placement_of(A)), (None, None));
    mesh.remove(B);
    mesh.remove(C);
    assert_eq!((mesh.0.models.len(), mesh.0.default, mesh.0.default_record()), (0, None, &ModelRecord::default()));
    assert_eq!(mesh.0.members, Mesh::of(&[]).0.members);
    mesh.update(registration(C)).unwrap();
    let again = mesh.0.resident(C).unwrap();
    assert!(again.shares.is_none() && again.load > c.resident.unwrap().load);
    assert_eq!((mesh.0.implied, mesh.0.deployment(C)), (None, &Deployment::default()));
    assert!(mesh.0.removed.keys().eq(&[B, A]), "a re-registered model must not be deleted");
}

#[test]
fn a_removal_waits_for_every_member_even_under_a_new_id() {
    let mut mesh = Mesh::of(&[A, B]);
    let versions = vec![AdapterVersion::new(BlobId::of(b"adapter"), 1, 1, 0)];
    mesh.update(Update::Adapter { model: B, name: "x".into(), expect: Vec::new(), versions }).unwrap();
    mesh.remove(B);
    let first = mesh.0.removed[&B].clone();
    assert_eq!(
        (first.name.as_str(), first.manifest_bytes, &first.adapters),
        ("b", 7, &[BlobId::of(b"adapter")].into())
    );
    mesh.update(registration(B)).unwrap();
    mesh.remove(B);
    let removal = mesh.0.removed[&B].number;
    mesh.update(Update::Freed { model: B, node: LEADER, removal: first.number }).unwrap();
    assert!(mesh.0.removed[&B].awaits(LEADER));
    mesh.update(Update::Freed { model: B, node: LEADER, removal }).unwrap();

    let (mut forgotten, node) = (mesh.clone(), NodeId(3));
    forgotten.command(&Command::Forget { node: FOLLOWER });
    assert!(forgotten.0.removed.is_empty());
    let readmit = Command::Readmit { node: FOLLOWER };
    assert_eq!(mesh.0.apply_command(&readmit, by(FOLLOWER)), Ok(Outcome::Joined { node }));
    assert!(mesh.0.removed[&B].awaits(node));
    mesh.update_by(node, &Update::Freed { model: B, node, removal }).unwrap();
    assert!(mesh.0.removed.is_empty());
}

#[test]
fn models_and_removals_are_bounded() {
    let mut mesh = Mesh::of(&[A]);
    let numbered = |number: usize| ModelId([100 + number as u8; 32]);
    for number in 0..=REMOVED_MAX {
        mesh.update(register(numbered(number), "passing")).unwrap();
        mesh.remove(numbered(number));
    }
    assert!(mesh.0.removed.keys().copied().eq((1..=REMOVED_MAX).map(numbered)));
    (1..MODELS_MAX).for_each(|number| mesh.update(register(numbered(number), &number.to_string())).unwrap());
    let refused = mesh.0.check_registration(B, "b");
    assert_matches!(refused, Err(UpdateRefusal::General(Refusal::TooLarge { .. })));
    assert_eq!(mesh.update(registration(B)), refused);
}

#[test]
fn member_removal_and_recovery_update_every_model() {
    let mut mesh = Mesh::of(&[A, B, C]);
    mesh.reside(&[A, B], &[], &[]).unwrap();
    [A, B].into_iter().for_each(|id| mesh.serve(id));
    mesh.remove(C);
    let mut recovered = mesh.clone();
    recovered.0.recover(LEADER, Peer(vec![1]), MeshId([2; 16]));
    mesh.command(&Command::Forget { node: FOLLOWER });
    for (mesh, coverage) in [(&mesh, 1.0), (&recovered, 0.0)] {
        for id in [A, B] {
            let placement = mesh.0.placement_of(id).unwrap();
            assert_eq!((placement.epoch, placement.coverage()), (Epoch(2), coverage));
            assert!(placement.replicas[&EXPERT].keys().eq([&LEADER]));
            assert_eq!(mesh.0.resident(id).unwrap().shares, Some([(LEADER, 10)].into()));
        }
    }
    let removal = recovered.0.removed[&C].number;
    recovered.update(Update::Freed { model: C, node: LEADER, removal }).unwrap();
    assert!(recovered.0.removed.contains_key(&C), "the former member may rejoin with the model on its disk");
}

/// Returns a random model and a random update for it.
fn random_update(mesh: &Mesh, rng: &mut StdRng) -> (ModelId, Update) {
    let model = [A, B, C][rng.random_range(0..3)];
    let (epoch, flip) = (mesh.record(model).epoch(), rng.random());
    let mut change = mesh.0.unchanged_residency();
    let update = match rng.random_range(0..16) {
        0 | 1 => registration(model),
        2 => Update::Deploy { expect: epoch, model, layout: layout() },
        3 => Update::Command { model, command: if flip { ready(epoch) } else { only_q4() } },
        4 => running(model),
        5 => Update::FreezeModel { model, frozen: flip },
        6 => Update::SetDefault(model),
        7 => Update::Pin { model, pinned: flip },
        8 => Update::Wish { model, wish: [Wish::Load, Wish::Unload, Wish::Remove][rng.random_range(0..3)] },
        9 | 10 => {
            change.loaded.insert(model, Some([(LEADER, 1)].into()));
            change.draining.remove(&model);
            Update::Reside(change)
        }
        11 | 12 => {
            change.draining.insert(model);
            Update::Reside(change)
        }
        _ => {
            change.loaded.remove(&model);
            change.draining.remove(&model);
            change.remove.extend(flip.then_some(model));
            Update::Reside(change)
        }
    };
    (model, update)
}

#[test]
fn random_updates_of_one_model_do_not_affect_the_others() {
    let mut removals = 0;
    for seed in 0..40 {
        let (mut mesh, mut rng) = (Mesh::of(&[]), StdRng::seed_from_u64(seed));
        for _ in 0..200 {
            let ((model, update), before) = (random_update(&mesh, &mut rng), mesh.clone());
            let _ = mesh.update(update.clone());
            let state = &mesh.0;
            removals += before.0.models.len().saturating_sub(state.models.len());
            let own = |mesh: &Mesh, id| {
                let ModelRecord { registration, precision, placement, deployment, resident, .. } = mesh.record(id);
                (registration, precision, placement, deployment, resident)
            };
            for other in [A, B, C].into_iter().filter(|other| *other != model) {
                assert_eq!(own(&mesh, other), own(&before, other), "seed {seed}: {update:?}");
            }
            assert_eq!(state.members, before.0.members);
            let record = mesh.record(model);
            assert!(!state.models.contains_key(&model) || record.epoch() >= before.record(model).epoch());
            assert!(record.resident.is_some() || record.placement.is_none_or(|placed| placed.coverage() == 0.0));
            assert_eq!(state.default.is_some_and(|id| state.models.contains_key(&id)), !state.models.is_empty());
            for (id, record) in &state.models {
                assert!(record.placement.as_ref().is_none_or(|placed| placed.model == *id));
                assert!(!state.removed.contains_key(id));
            }
        }
        let bytes = cbor::to_vec(&mesh.0).unwrap();
        assert_eq!(cbor::from_slice(&bytes, bytes.len()), Ok(mesh.0));
    }
    assert!(removals > 40, "{removals}");
}

#[test]
fn a_new_version_replaces_a_model_even_at_the_model_limit() {
    let replace = |id, old| {
        let provenance = Some(Provenance { replaces: Some(old), ..Provenance::default() }.into());
        Update::RegisterModel { id, model: model("a"), details: ModelDetails { provenance, ..ModelDetails::default() } }
    };
    let mut mesh = Mesh::of(&[A]);
    let others = (1..MODELS_MAX as u8).map(|nth| register(ModelId([100 + nth; 32]), &nth.to_string()));
    let versions = vec![AdapterVersion::new(BlobId([3; 32]), 1, 1, 0)];
    let settings = [
        Update::Alias { name: "daily".into(), model: Some(A) },
        Update::Pin { model: A, pinned: true },
        Update::Context { model: A, tokens: 99 },
        Update::Command { model: A, command: only_q4() },
        Update::Adapter { model: A, name: "facts".into(), expect: Vec::new(), versions },
    ];
    others.chain(settings).for_each(|update| mesh.update(update).unwrap());
    assert!(mesh.update(replace(B, ModelId([101; 32]))).is_err(), "the name is another model's");
    let before = mesh.record(A);
    mesh.update(replace(B, A)).unwrap();
    assert!(mesh.update(replace(C, A)).is_err(), "the first of two updates wins");

    let mut state = mesh.0;
    assert_eq!([A, B].map(|id| state.record(id).wish), [Some(Wish::Remove), Some(Wish::Load)]);
    let drain = ResidencyChange { draining: [A].into(), ..state.unchanged_residency() };
    let remove = ResidencyChange { expect: drain.expect + 1, remove: [A].into(), ..ResidencyChange::default() };
    for change in [drain, remove] {
        state.apply_update(&Update::Reside(change), by(LEADER)).unwrap();
        assert_eq!([state.find("a"), state.find("daily"), state.default, state.successor(A)], [Some(B); 4]);
    }
    let new = state.record(B);
    assert_eq!((new.pinned, &new.precision, &new.deployment), (true, &before.precision, &before.deployment));
    state.apply_update(&replace(A, B), by(FOLLOWER)).unwrap();
    assert_eq!([A, B].map(|id| state.successor(id)), [None, Some(A)], "the replacement was reverted");
}
