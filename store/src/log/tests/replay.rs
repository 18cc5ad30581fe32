//! Replays seeded histories with every kind of entry. The results must match release 8d6fda7, from any snapshot.

use crate::log::raft::state_machine::{apply_entry, contents, snapshot_bytes};
use crate::log::raft::types::{Entry, Payload, entry_id};
use crate::log::rollback::history::History;
use crate::state::legacy::snapshot::{StoredExtensions, downgrade};
use crate::state::mesh::MeshState;
use crate::*;
use std::sync::Arc;

const MODELS: [ModelId; 3] = [ModelId([1; 32]), ModelId([2; 32]), ModelId([3; 32])];
const ENTRIES: u64 = 300;

/// A random generator that, unlike those of `rand`, gives the same numbers in every version.
struct Dice(blake3::OutputReader);

impl Dice {
    fn new(seed: u64) -> Self {
        Self(blake3::Hasher::new().update(&seed.to_le_bytes()).finalize_xof())
    }

    fn below(&mut self, end: u8) -> u8 {
        let mut byte = [0];
        self.0.fill(&mut byte);
        byte[0] % end
    }

    fn pick<T: Copy>(&mut self, from: &[T]) -> T {
        from[usize::from(self.below(from.len() as u8))]
    }
}

/// Generates an entry that is usually valid. The seed decides for how long a history uses only formats 1 to 4.
fn entry(state: &MeshState, dice: &mut Dice, seed: u64, index: u64) -> Entry {
    use Payload::{Normal as C, Update as U};
    let mut nodes: Vec<_> = state.members.keys().copied().collect();
    nodes.extend((nodes.is_empty() || dice.below(12) == 0).then_some(NodeId(99)));
    let (node, other) = (dice.pick(&nodes), dice.pick(&nodes));
    let model = dice.pick(&MODELS[..=(seed % 3) as usize]);
    let (flip, small, precision) = (dice.below(2) == 0, dice.below(3), dice.pick(&Precision::ALL));
    let expert = ExpertId::new(0, (dice.below(13) / 6).into());
    let own = state.placement_of(model).map_or(Epoch(0), |placed| placed.epoch);
    let epoch = dice.pick(&[own, state.default_record().epoch()]);
    let name = dice.pick(&[model.0[0], model.0[0], model.0[0], small]).to_string();
    let counts = vec![vec![small.into(); dice.pick(&[2, 2, 2, 3])]];
    let popularity = if small == 0 { Vec::new() } else { counts.clone() };
    let registered = Model { name: name.clone(), popularity, ..Model::default() };
    let details = ModelDetails { gate_energy: vec![vec![small.into(); 2]; flip.into()], ..ModelDetails::default() };
    let stage = Stage::new(0..dice.pick(&[1, 1, 2]), precision);
    let replicas = Assignment::from([(expert, [(node, precision), (other, Precision::Q8)].into())]);
    let layout =
        Layout::new(flip.then(|| (Slot::new(other, 0), stage.clone())).into_iter().collect(), replicas.clone());
    let moves = vec![Move { epoch, added: 1, ..Move::new(node, Cause::Busy) }];
    let versions = |count| vec![AdapterVersion::new(BlobId([count; 32]), 1, 1, 0); count.into()];
    let (token, peer, addresses) = (TokenHash([small; 32]), Peer(vec![dice.below(6)]), Vec::new());
    let command = match dice.below(7) {
        0 | 1 => Command::Place { expect: epoch, model, replicas },
        2 | 3 => Command::Ready { node, epoch, experts: [(expert, precision)].into(), trunk: flip },
        4 => Command::NotReady { node, experts: vec![expert] },
        5 => Command::Prefer { experts: vec![expert], precision },
        _ => Command::Precisions {
            bounds: Bounds::only(precision),
            preference: dice.pick(&[Preference::Exact, Preference::Speed]),
        },
    };
    let payload = match dice.below(if index < seed % 4 * 50 { 27 } else { 51 }) {
        _ if index == 0 => C(Command::CreateMesh { mesh: MeshId([1; 16]), member: MemberInfo::default() }),
        0 => C(Command::Invite { token, uses: 5, expires_at_ms: 9 }),
        1..=3 => C(Command::Join { peer, name, addresses, token, now_ms: 0, anew: flip, speaks: small > 0 }),
        4 => C(match dice.below(7) {
            0 => Command::Leave { node },
            1 => Command::Forget { node: other },
            2 => Command::Kick { node: other },
            3 => Command::Readmit { node },
            4 => Command::Revoke { token },
            5 => Command::Readdress { node, name, addresses },
            _ => Command::Leaving { node, leaving: flip },
        }),
        5 => C(Command::RegisterModel { id: model, model: registered }),
        6 => U(Update::LegacyRegisterModel { id: model, model: registered, details }),
        7..=13 => C(command),
        14 => U(if flip { Update::Replicas(small) } else { Update::Split(Split::Layers) }),
        15 => U(Update::Freeze(small > 0)),
        16 => U(Update::Routing { model, counts }),
        17 => U(Update::RoutingCheckpoint { model, counts }),
        18 => U(Update::Moves(moves)),
        19 => U(Update::Prepare { model, layout: (small > 0).then_some(layout) }),
        20 => U(Update::Fetched { model, node, revision: state.deployment(model).revisions + u64::from(flip) }),
        21 | 22 => U(Update::Deploy { expect: epoch, model, layout }),
        23 | 24 => {
            let stages = (small > 0).then_some((0, RunningStage::new(stage, 8))).into_iter().collect();
            U(Update::Running { model, node, stages })
        }
        25 => U(Update::Adapter { model, name, expect: versions(flip.into()), versions: versions(small) }),
        26 => Payload::Blank,
        27 | 28 => U(Update::RegisterModel { id: model, model: registered, details }),
        29 => U(Update::SetDefault(model)),
        30 => U(Update::Alias { name, model: flip.then_some(dice.pick(&MODELS)) }),
        31 => U(Update::Pin { model, pinned: flip }),
        32 | 33 => U(Update::Wish { model, wish: dice.pick(&[Wish::Load, Wish::Unload, Wish::Remove]) }),
        34 => U(Update::Drained { model, node, drain: state.revision }),
        35 => U(Update::Freed { model, node, removal: state.removed.get(&model).map_or(0, |it| it.number) }),
        36 => U(Update::FreezeModel { model, frozen: small > 0 }),
        37 => U(Update::ModelMoves { model, moves }),
        38 => U(Update::Sync),
        39..=42 => U(Update::Command { model, command }),
        _ => {
            let mut change = state.unchanged_residency();
            if small == 0 {
                change.loaded.insert(model, None);
                change.loaded.values_mut().for_each(|shares| *shares = Some([(node, 1), (other, 2)].into()));
            } else if change.loaded.contains_key(&model) && change.draining.insert(model) {
                change.dismiss.extend(flip.then_some(dice.pick(&MODELS)));
            } else {
                change.draining.remove(&model);
                change.loaded.remove(&model);
                let wished = state.models.iter().filter(|(_, record)| record.wish == Some(Wish::Remove));
                change.remove.extend(wished.map(|(id, _)| *id));
            }
            U(Update::Reside(change))
        }
    };
    let author = match dice.below(10) {
        0 => None,
        1 => Some(other),
        _ => Some(node),
    };
    Entry::new(entry_id(1, node, index), payload, author)
}

/// A hash of every entry's outcome and of the state after it in snapshot format 5, which includes the log's digest.
/// Refusals are hashed without their reason.
fn fingerprint(seed: u64) -> String {
    let (mut dice, mut mesh, mut hasher) = (Dice::new(seed), MeshState::default(), blake3::Hasher::new());
    for index in 0..ENTRIES {
        let entry = entry(&mesh, &mut dice, seed, index);
        let outcome = apply_entry(&mut mesh, &entry).ok().filter(|outcome| !matches!(outcome, Outcome::Refused(_)));
        // Hash only the fields of format 5, so that new fields do not change the result.
        let deployments = MODELS.map(|id| mesh.deployment(id));
        let deployments = deployments.map(|it| (&it.stages, &it.running, &it.pending, it.revisions, &it.adapters));
        let (state, stored) = downgrade(&mesh);
        let rest = StoredExtensions { deployments: [].into(), ..stored };
        hasher.update(&cbor::to_vec(&(outcome, state, rest, deployments)).unwrap());
    }
    ids::hex(&hasher.finalize().as_bytes()[..6])
}

/// Fingerprints recorded with the transition function of release 8d6fda7, patched in one respect: a precision freeze is
/// lifted when the placement switches to another model.
const RECORDED: [&str; 12] = [
    "e31e0fd71eee",
    "b405a1296590",
    "d83e1b76965a",
    "3339333bf193",
    "f5f5807c8962",
    "70387f6b2ed9",
    "3dec8d3223ac",
    "a36c99610dff",
    "0bfb82f0dbfd",
    "5143c300ec33",
    "1767ff1317fe",
    "084213bcf502",
];

#[test]
fn old_entries_give_the_recorded_outcomes_states_and_digests() {
    for (seed, recorded) in (0..).zip(RECORDED) {
        assert_eq!(fingerprint(seed), recorded, "seed {seed}");
    }
}

/// Calls `check` with the state before and after each entry of some histories.
fn for_each_entry(mut check: impl FnMut(&MeshState, &Entry, &MeshState)) {
    for seed in (0..12).map(super::seed) {
        let (mut dice, mut mesh) = (Dice::new(seed), MeshState::default());
        for index in 0..ENTRIES {
            let (entry, before) = (entry(&mesh, &mut dice, seed, index), mesh.clone());
            if matches!(apply_entry(&mut mesh, &entry), Err(_) | Ok(Outcome::Refused(_))) {
                assert_eq!(MeshState { applied: before.applied, ..mesh.clone() }, before, "{entry:?}");
            }
            check(&before, &entry, &mesh);
        }
    }
}

/// The state that is read from a snapshot of `mesh` in format 5.
fn through_format_5(mesh: &MeshState) -> MeshState {
    let (state, extensions) = downgrade(mesh);
    contents(&cbor::to_vec(&(5, state, History::default(), extensions)).unwrap(), None).unwrap().0
}

#[test]
fn snapshots_of_format_5_and_of_the_current_format_hold_the_replayed_state() {
    for_each_entry(|_, entry, mesh| {
        let current = snapshot_bytes(mesh, &History::default()).unwrap();
        assert_eq!(contents(&current, None).unwrap().0, *mesh, "{entry:?}");
        let in_format_5 = MeshState { tombstones: Arc::default(), access: Arc::default(), ..mesh.clone() };
        assert_eq!(through_format_5(mesh), in_format_5, "{entry:?}");
    });
}

#[test]
fn a_member_that_starts_from_an_old_snapshot_has_the_hash_of_one_that_replays_the_log() {
    let (mut upgraded, mut differences) = (MeshState::default(), 0);
    for_each_entry(|before, entry, replayed| {
        if entry.log_id.index.is_multiple_of(60) {
            upgraded = through_format_5(before);
        }
        let _ = apply_entry(&mut upgraded, entry);
        assert_eq!(upgraded.state_hash(), replayed.state_hash(), "{entry:?}");
        differences += usize::from(upgraded != *replayed);
    });
    assert!(differences > 0);
}

#[test]
fn an_entry_for_one_model_copies_no_other_record_and_no_registration() {
    for_each_entry(|before, entry, after| {
        let Payload::Update(Update::Command { model, .. } | Update::Running { model, .. }) = &entry.payload else {
            return;
        };
        for (id, record) in &before.models {
            assert!(id == model || Arc::ptr_eq(record, &after.models[id]));
            assert!(Arc::ptr_eq(&record.registration, &after.models[id].registration));
        }
    });
}

#[test]
fn a_model_s_channel_has_the_whole_state_and_wakes_only_for_that_model() {
    let published = log::raft::published::Published::new(MeshState::default());
    let subscription = published.subscribe();
    let mut channels = MODELS.map(|id| (id, subscription.watch_shown(Some(id))));
    let mut skipped = 0;
    for_each_entry(|_, entry, mesh| {
        let before = published.get();
        channels.iter_mut().for_each(|(_, channel)| channel.mark_unchanged());
        published.set(mesh.clone());
        assert_eq!([&**subscription.watch().borrow(), &**subscription.watch_shown(None).borrow()], [mesh; 2]);
        for (id, channel) in &channels {
            let part = |state: &MeshState| {
                let mut aliases = state.aliases.clone();
                aliases.retain(|_, model| model == id);
                (state.mesh, state.members.clone(), state.settings, state.models.get(id).cloned(), aliases)
            };
            let is_news = part(&before) != part(mesh);
            assert_eq!((&**channel.borrow(), channel.has_changed().unwrap()), (mesh, is_news), "{entry:?}");
            skipped += usize::from(!is_news && before.models != mesh.models);
        }
    });
    assert!(skipped > 0);
}
