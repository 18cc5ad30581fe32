//! The steps that set a model's rungs and record their hashes.

use super::deployment::drop_reports;
use super::{Step, at_most};
use crate::ids::ModelId;
use crate::ladder::{Ladder, LadderError, Ranges};
use crate::precision::{Bounds, Precision};
use crate::state::command::Refusal;
use crate::state::extensions::UpdateRefusal;
use crate::state::mesh::{MeshState, ModelRecord};
use crate::state::mirrors::Mirror;
use std::cmp::Reverse;
use std::sync::Arc;

/// Maximum total size of all ladders in a 64 MiB snapshot. It suffices for the hashes of about 700 GB of weights.
const LADDERS_BYTES_MAX: usize = 24 << 20;

/// The refusal for an invalid ladder. It carries text, because refusals are sent between members.
pub(super) fn refusal(error: LadderError) -> UpdateRefusal {
    UpdateRefusal::Ladder(error.to_string())
}

/// Sets a model's ladder. If the files differ from the previous ladder's, the precision slots change meaning, so the
/// model is reloaded.
pub(super) fn set(state: &mut MeshState, id: ModelId, ladder: &Ladder) -> Step<()> {
    ladder.check().map_err(refusal)?;
    let record = Arc::make_mut(state.models.get_mut(&id).ok_or(Refusal::UnknownModel(id))?);
    let details = Arc::make_mut(&mut record.details);
    let old = details.ladder.take();
    details.ladder = Some(Arc::new(ladder.with_hashes_of(old.as_deref())));
    details.drop_replaced_slices();
    if old.as_ref().is_none_or(|old| !old.has_same_files(ladder)) {
        renumber(record, old.as_deref(), ladder);
        reload(state, id);
    }
    Ok(())
}

/// Reads a model's rungs from the `mirror`'s copies of their files. Hashes and precisions stay.
pub(super) fn relocate(state: &mut MeshState, id: ModelId, mirror: &Mirror) {
    let Some(record) = state.models.get_mut(&id).map(Arc::make_mut) else { return };
    let Some(old) = record.details.ladder.clone() else { return };
    let mut rungs = Vec::from_iter(old.iter().map(|(_, rung)| rung.clone()));
    for rung in &mut rungs {
        let copy = if rung.is_registered { mirror.source.as_ref() } else { mirror.rungs.get(&rung.name) };
        rung.location = copy.cloned().or(rung.location.take());
    }
    // If a location is too long, the former ones still have the same files.
    let Ok(ladder) = Ladder::new(rungs) else { return };
    Arc::make_mut(&mut record.details).ladder = Some(Arc::new(ladder.clone()));
    if !old.has_same_files(&ladder) {
        renumber(record, Some(&ladder), &ladder);
        reload(state, id);
    }
}

fn reload(state: &mut MeshState, id: ModelId) {
    state.revision += 1;
    let Some(record) = state.models.get_mut(&id) else { return };
    if let Some(resident) = &mut Arc::make_mut(record).resident {
        state.loads += 1;
        resident.load = state.loads;
    }
}

/// Remaps the precisions in `record` so that each names the same file as before, or the lowest rung if that file is
/// gone.
fn renumber(record: &mut ModelRecord, old: Option<&Ladder>, new: &Ladder) {
    // The new slot of each old slot's file.
    let moved = Precision::ALL.map(|slot| match old {
        Some(old) => old.rung(slot).and_then(|rung| new.slot_of(rung)),
        None => (slot == Precision::Exact).then(|| new.registered()),
    });
    drop_reports(record, |_| true);
    let ModelRecord { placement, deployment, precision, .. } = record;
    if let Some(placement) = placement.as_mut() {
        placement.epoch = placement.epoch.next();
    }
    let hosts = placement.iter_mut().flat_map(|placement| placement.replicas.values_mut());
    let replicas = hosts.flat_map(|hosts| hosts.values_mut()).map(|replica| &mut replica.precision);
    let trunks = deployment.stages.values_mut().map(|stage| &mut stage.trunk);
    let settings = precision.frozen.iter_mut().chain([&mut precision.preferred]).flat_map(|it| it.values_mut());
    for slot in replicas.chain(trunks).chain(settings) {
        *slot = moved[*slot as usize].unwrap_or(Precision::Q4);
    }
    // An unbounded end of the range stays unbounded, so that it includes any new rung.
    let end = |slot: Precision, open: Precision| if slot == open { open } else { moved[slot as usize].unwrap_or(open) };
    let lowest = precision.bounds.lowest();
    let highest = precision.bounds.highest();
    precision.bounds = Bounds::new(end(lowest, Precision::Q4), end(highest, Precision::Exact)).unwrap_or_default();
}

pub(super) fn record(state: &mut MeshState, id: ModelId, ranges: &Ranges) -> Step<()> {
    let all_bytes = registered_bytes(state);
    let record = state.models.get_mut(&id).ok_or(Refusal::UnknownModel(id))?;
    let known = record.details.ladder.as_deref().ok_or_else(|| UpdateRefusal::Ladder("the model has none".into()))?;
    let mut ladder = known.clone();
    ladder.record(ranges).map_err(refusal)?;
    let added = ladder.encoded_bytes() - known.encoded_bytes();
    if added > 0 {
        at_most("bytes of the hashes of all ladders", all_bytes + added, LADDERS_BYTES_MAX)?;
        Arc::make_mut(&mut Arc::make_mut(record).details).ladder = Some(Arc::new(ladder));
        trim_removed(state);
    }
    Ok(())
}

fn registered_bytes(state: &MeshState) -> usize {
    state.models.values().filter_map(|record| record.details.ladder.as_deref()).map(Ladder::encoded_bytes).sum()
}

/// Drops the ladders of removed models, oldest removal first, until the rest fit within [`LADDERS_BYTES_MAX`] together
/// with the ladders of registered models.
pub(super) fn trim_removed(state: &mut MeshState) {
    let mut bytes = registered_bytes(state);
    let mut removals: Vec<_> = state.removed.values_mut().collect();
    removals.sort_by_key(|removed| Reverse(removed.number));
    for removed in removals {
        bytes += removed.ladder.as_deref().map_or(0, Ladder::encoded_bytes);
        if bytes > LADDERS_BYTES_MAX {
            removed.ladder = None;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ids::{Epoch, ExpertId, MeshId, NodeId, Peer};
    use crate::ladder::tests::{ladder, ranges};
    use crate::state::attachments::{Attachment, Preparation};
    use crate::state::extensions::Update;
    use crate::state::{Model, ModelDetails, Placement, Replica};
    use Precision::{Exact, Q4, Q8};

    const MODEL: ModelId = ModelId([1; 32]);

    fn register(state: &mut MeshState, ladder: Option<Ladder>) {
        let preparation = Some(Preparation::new(NodeId(1), &[Some([5, 4])]).into());
        let details = ModelDetails { ladder: ladder.map(Arc::new), preparation, ..ModelDetails::default() };
        state.apply_update(&Update::RegisterModel { id: MODEL, model: Model::default(), details }, None).unwrap();
    }

    fn attach(state: &mut MeshState, attachment: Attachment) -> Step {
        state.apply_update(&Update::Attach { model: MODEL, attachment }, None)
    }

    #[test]
    fn replicas_are_remapped_to_new_slots_and_recording_hashes_does_not_reload() {
        let (mut state, expert, node) = (MeshState::default(), ExpertId::new(0, 0), NodeId(1));
        register(&mut state, None);
        let replicas = [(expert, [(node, Replica { precision: Exact, ready: Some(Exact) })].into())].into();
        let record = state.default_record_mut();
        record.placement = Some(Placement { epoch: Epoch(1), model: MODEL, replicas, trunk_ready: [node].into() });
        record.precision.frozen = Some([(expert, Exact)].into());
        for (attachment, slot, load) in [
            (Attachment::Ladder(ladder(&[4, 8])), Q4, 1),
            (Attachment::Ranges(ranges(8, 1, 7)), Q4, 1),
            (Attachment::Ladder(ladder(&[4, 8])), Q4, 1),
            (Attachment::Ladder(ladder(&[2, 4, 8])), Q8, 2),
        ] {
            attach(&mut state, attachment).unwrap();
            let record = state.record(MODEL);
            assert_eq!(record.placement.as_ref().unwrap().replicas[&expert][&node], Replica::wanted(slot));
            assert_eq!(record.precision.frozen, Some([(expert, slot)].into()));
            assert_eq!((record.resident.as_ref().unwrap().load, record.epoch()), (load, Epoch(1 + load)));
            assert!(record.precision.bounds == Bounds::AUTO && !record.details.awaits_slices());
        }
    }

    #[test]
    fn recorded_hashes_survive_reregistration_snapshots_and_recovery() {
        let mut state = MeshState::default();
        register(&mut state, Some(ladder(&[4, 8])));
        attach(&mut state, Attachment::Ranges(ranges(8, 1, 7))).unwrap();
        let before = state.clone();
        assert!(attach(&mut state, Attachment::Ranges(ranges(6, 1, 7))).is_err());
        assert_eq!(state, before);
        register(&mut state, Some(ladder(&[4, 8, 16])));
        register(&mut state, None);
        state.recover(NodeId(1), Peer(vec![1]), MeshId([2; 16]));
        let read: MeshState = crate::cbor::from_slice(&crate::cbor::to_vec(&state).unwrap(), 1 << 20).unwrap();
        let details = &read.record(MODEL).details;
        assert!(details.ladder.as_ref().unwrap().rung(Q8).unwrap().pending().eq([0, 2]) && !details.awaits_slices());
    }
}
