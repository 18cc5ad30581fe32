//! The steps that register models and give them aliases.

use super::residency::staying;
use super::{MODELS_MAX, NAME_BYTES_MAX, Step, at_most};
use crate::ids::ModelId;
use crate::manifest::{BLOB_BYTES_MAX, MANIFEST_BYTES_MAX, chunk_count};
use crate::state::attachments::{Attachment, Preparation};
use crate::state::command::{Origin, Refusal};
use crate::state::extensions::{Resident, UpdateRefusal, Wish};
use crate::state::mesh::{MeshState, ModelRecord};
use crate::state::{Model, ModelDetails};
use std::sync::Arc;

/// Maximum number of aliases across all models.
pub(super) const ALIASES_MAX: usize = 256;
/// Maximum length of a model's source location, enough for the longest file system path plus a name.
const PLACE_BYTES_MAX: usize = 8192;
/// Maximum number of wire precisions with a measured KL divergence.
const WIRE_PRECISIONS_MAX: usize = 16;
/// Maximum size of a model's per-expert table, which then takes at most 640 KiB of a snapshot.
pub(super) const COUNTS_MAX: usize = 1 << 17;

/// Registers a model. The first chat model becomes the default and is loaded. The planner decides whether to load later
/// ones.
///
/// `announces` is false for the legacy forms of the entry, which neither replace a model nor set [`Wish::Added`].
pub(super) fn register(
    state: &mut MeshState,
    id: ModelId,
    model: &Model,
    details: &ModelDetails,
    announces: bool,
    origin: Option<Origin>,
) -> Step<()> {
    if announces && state.models.contains_key(&id) {
        staying(state, id)?;
    }
    check(model, details)?;
    details.tower.iter().chain(&details.embedder).try_for_each(|encoder| encoder.check())?;
    details.ladder.iter().try_for_each(|ladder| ladder.check()).map_err(super::ladder::refusal)?;
    if state.models.contains_key(&id) {
        return amend(state, id, model, details);
    }
    // A replacement takes effect only while the old model still has the name.
    let replaced = details.replaces().filter(|old| announces && state.named(&model.name) == Some(*old));
    if let Some(old) = replaced {
        staying(state, old)?;
        if details.embedder.is_none() {
            state.check_chat_model(old)?;
        }
    }
    let provenance = details.provenance.as_deref();
    let staying_aliases = replaced
        .zip(provenance)
        .map(|(old, new_provenance)| state.staying_aliases(old, new_provenance))
        .unwrap_or_default();
    // The old model stays if some of its aliases do.
    let retired = if staying_aliases.is_empty() { replaced } else { None };
    if origin.is_some() {
        let models_after = state.models.len() + usize::from(retired.is_none());
        at_most("models of the mesh", models_after, MODELS_MAX)?;
    }
    let alias_holder = state.aliases.get(&model.name).copied();
    let takes_alias = alias_holder.is_some() && alias_holder == provenance.and_then(|it| it.takes_name_of);
    let conflicting_holder = if takes_alias { None } else { alias_holder };
    if let Some(other) = state.named(&model.name).or(conflicting_holder)
        && replaced.is_none()
    {
        return Err(Refusal::NameTaken { name: model.name.clone(), id: other }.into());
    }
    remove_alias(state, &model.name);
    let old_provenance = replaced.and_then(|old| state.record(old).details.provenance.as_deref());
    let was_alias = takes_alias || old_provenance.is_some_and(|it| it.was_alias);
    let is_embedder = details.embedder.is_some();
    let template = if is_embedder { Arc::default() } else { std::mem::take(&mut state.template) };
    let mut record = Arc::unwrap_or_clone(template);
    let mut details = details.without_hashes();
    details.drop_replaced_slices();
    if let Some(provenance) = &mut details.provenance {
        provenance.replaces = retired;
        provenance.was_alias |= was_alias;
        provenance.takes_name_of = None;
    }
    record.registration = Arc::new(model.clone());
    record.details = Arc::new(details);
    if let Some(old) = replaced {
        if !is_embedder {
            super::replacement::hand_over(state, old, id, &mut record);
        }
        super::replacement::vacate(state, old, id, staying_aliases);
    } else if !is_embedder && state.default.is_none() {
        state.default = Some(id);
        record.resident = Some(Resident::new(state.loads, None));
    } else if !is_embedder && announces {
        record.wish = Some(Wish::Added);
        state.revision += 1;
    }
    state.models.insert(id, Arc::new(record));
    Arc::make_mut(&mut state.tombstones).remove(&id);
    Ok(())
}

/// Applies the registration of a model that the mesh has.
fn amend(state: &mut MeshState, id: ModelId, model: &Model, details: &ModelDetails) -> Step<()> {
    let mut next = state.clone();
    let record = next.models.get_mut(&id).ok_or(Refusal::UnknownModel(id))?;
    register_again(Arc::make_mut(record), id, model, details)?;
    details.ladder.iter().try_for_each(|ladder| super::ladder::set(&mut next, id, ladder))?;
    if let Some(provenance) = details.provenance.as_deref()
        && let Some(old) = provenance.takes_name_of.filter(|old| *old != id)
        // The merge renames `old`, so this condition keeps a repeated entry from merging again.
        && provenance.mirror_aliases.keys().any(|name| state.named(name) == Some(old))
    {
        super::replacement::merge(&mut next, old, id, provenance)?;
    }
    *state = next;
    Ok(())
}

fn check(model: &Model, details: &ModelDetails) -> Result<(), Refusal> {
    check_details(details)?;
    at_most(
        "bytes of the model's source",
        details.provenance.as_ref().map_or(0, |it| it.place.len()),
        PLACE_BYTES_MAX,
    )?;
    check_gate_energy(model, &details.gate_energy)?;
    at_most("bytes of the model's name", model.name.len(), NAME_BYTES_MAX)?;
    at_most("layers of the model", model.popularity.len(), usize::from(u16::MAX))?;
    let widest = model.popularity.iter().map(Vec::len).max().unwrap_or(0);
    at_most("experts of a layer", widest, usize::from(u16::MAX))?;
    check_sensitivity(model)
}

pub(super) fn attach(record: &mut ModelRecord, id: ModelId, attachment: &Attachment) -> Step<()> {
    let mut details = ModelDetails::clone(&record.details);
    match attachment {
        Attachment::Manifest { manifest, .. } if details.attached == Some(*manifest) => return Ok(()),
        Attachment::Manifest { expect, manifest } => {
            if details.attached.map(|known| known.id) != *expect {
                return Err(UpdateRefusal::ManifestChanged(id));
            }
            details.attached = Some(*manifest);
            if let Some(preparation) = &mut details.preparation {
                preparation.problem = None;
            }
        }
        Attachment::Calibration(calibration) if details.gate_energy.is_empty() => {
            let (model, measured) = &**calibration;
            return calibrate(record, id, model, measured);
        }
        Attachment::Calibration(_) => return Ok(()),
        Attachment::Urgency => {
            if let Some(preparation) = &mut details.preparation
                && !preparation.is_urgent
            {
                preparation.is_urgent = true;
                preparation.problem = None;
            }
        }
        Attachment::Problem(why) => {
            if let Some(preparation) = &mut details.preparation {
                preparation.problem.clone_from(why);
            }
        }
        Attachment::Mtp(blob) => details.mtp = Some(blob.clone()),
        Attachment::Tower(tower) => {
            tower.check()?;
            details.tower = Some(tower.clone());
        }
        Attachment::Ladder(_) | Attachment::Ranges(_) => unreachable!("these decode into changes of their own"),
    }
    details.drop_replaced_slices();
    check_details(&details)?;
    record.details = Arc::new(details);
    Ok(())
}

fn calibrate(record: &mut ModelRecord, id: ModelId, model: &Model, details: &ModelDetails) -> Step<()> {
    let model = Model { name: record.registration.name.clone(), ..model.clone() };
    let wire_kl = details.wire_kl.clone();
    let gate_energy = details.gate_energy.clone();
    let details = ModelDetails { wire_kl, gate_energy, ..ModelDetails::default() };
    check(&model, &details)?;
    register_again(record, id, &model, &details)?;
    // Drop the old routing counts. They were blended with a uniform popularity and computed without gate weights.
    record.routing = None;
    record.routing_checkpoint = None;
    Ok(())
}

fn register_again(record: &mut ModelRecord, id: ModelId, model: &Model, details: &ModelDetails) -> Result<(), Refusal> {
    let known = &record.registration;
    let is_calibration = !details.gate_energy.is_empty();
    if is_calibration && !known.popularity.is_empty() && !same_shape(&known.popularity, &model.popularity) {
        return Err(Refusal::Sensitivity("the new calibration has other experts than the registered model".into()));
    }
    if known.name != model.name {
        return Err(Refusal::RegisteredAs { id, name: known.name.clone() });
    }
    if is_calibration {
        let known = Arc::make_mut(&mut record.registration);
        known.popularity.clone_from(&model.popularity);
        known.popularity_text.clone_from(&model.popularity_text);
        known.sensitivity.clone_from(&model.sensitivity);
        // If the model had no popularity, its routing counts were stored without a shape check. Drop them if they do
        // not match.
        for counts in [&mut record.routing, &mut record.routing_checkpoint] {
            counts.take_if(|counts| !same_shape(counts, &model.popularity));
        }
    }
    // `model.source` is not used, because the entries of earlier releases must keep their effect.
    if let Some(source) = details.provenance.as_ref().and_then(|it| it.mirror.as_ref().or(it.source.as_ref())) {
        Arc::make_mut(&mut record.registration).source = Some(source.clone());
    }
    Arc::make_mut(&mut record.details).update(details);
    Ok(())
}

pub(super) fn same_shape<A, B>(a: &[Vec<A>], b: &[Vec<B>]) -> bool {
    a.iter().map(Vec::len).eq(b.iter().map(Vec::len))
}

fn check_details(
    ModelDetails { files, wire_kl, attached, preparation, mtp, .. }: &ModelDetails,
) -> Result<(), Refusal> {
    if let Some(blob) = mtp {
        let chunks = blob.chunks.len().max(chunk_count(blob.bytes) as usize);
        at_most("chunks of the MTP layer", chunks, chunk_count(ModelDetails::MTP_BYTES_MAX) as usize)?;
    }
    at_most("bytes of the attached manifest", attached.map_or(0, |it| it.bytes as usize), MANIFEST_BYTES_MAX)?;
    if let Some(Preparation { problem, runs, .. }) = preparation.as_deref() {
        at_most("bytes of the problem", problem.as_ref().map_or(0, String::len), Preparation::PROBLEM_BYTES_MAX)?;
        at_most("parts of the model", runs.iter().map(|(parts, _)| *parts as usize).sum(), 2 * COUNTS_MAX)?;
        let longest = runs.iter().filter_map(|(_, bytes)| *bytes).flatten().max().unwrap_or(0);
        at_most("bytes of a slice", longest as usize, BLOB_BYTES_MAX as usize)?;
    }
    let bytes = files.iter().map(|(name, text)| name.len() + text.len()).sum();
    at_most("bytes of the model's extra files", bytes, ModelDetails::FILE_BYTES_MAX)?;
    at_most("wire precisions", wire_kl.len(), WIRE_PRECISIONS_MAX)?;
    for (name, kl) in wire_kl {
        at_most("bytes of a wire precision's name", name.len(), NAME_BYTES_MAX)?;
        if !kl.is_finite() || *kl < 0.0 {
            return Err(Refusal::Sensitivity(format!("the KL divergence of {name} is {kl}")));
        }
    }
    Ok(())
}

fn check_gate_energy(model: &Model, energy: &[Vec<f32>]) -> Result<(), Refusal> {
    if !energy.is_empty() && !same_shape(energy, &model.popularity) {
        return Err(Refusal::Sensitivity("their gate energy and popularity differ in shape".into()));
    }
    at_most("gate energies of the model", energy.iter().map(Vec::len).sum(), COUNTS_MAX)?;
    match energy.iter().flatten().find(|energy| !energy.is_finite() || **energy < 0.0) {
        Some(energy) => Err(Refusal::Sensitivity(format!("a gate energy is {energy}"))),
        None => Ok(()),
    }
}

fn check_sensitivity(model: &Model) -> Result<(), Refusal> {
    let Model { popularity, sensitivity, .. } = model;
    if !sensitivity.is_empty() && !same_shape(popularity, sensitivity) {
        return Err(Refusal::Sensitivity("it has another shape than their popularity".into()));
    }
    let is_loss = |loss: f32| loss.is_finite() && loss >= 0.0;
    match sensitivity.iter().flatten().find(|loss| !is_loss(loss.q4) || !is_loss(loss.q8)) {
        Some(loss) => Err(Refusal::Sensitivity(format!("{loss:?}"))),
        None => Ok(()),
    }
}

pub(super) fn alias(state: &mut MeshState, name: &str, model: Option<ModelId>) -> Step<()> {
    let Some(model) = model else {
        remove_alias(state, name);
        return Ok(());
    };
    at_most("bytes of the alias", name.len(), NAME_BYTES_MAX)?;
    staying(state, model)?;
    let invalid = |why: &str| Err(UpdateRefusal::InvalidAlias { name: name.into(), why: why.into() });
    if name.is_empty() {
        return invalid("it is empty");
    }
    if name.chars().any(|c| c.is_whitespace() || c.is_control()) {
        return invalid("it contains whitespace or a control character");
    }
    if name.parse::<ModelId>().is_ok() {
        return invalid("it has the form of a model id");
    }
    if state.named(name).is_some() {
        return invalid("it is the name of a model");
    }
    let is_new = !state.aliases.contains_key(name);
    at_most("aliases", state.aliases.len() + usize::from(is_new), ALIASES_MAX)?;
    if state.aliases.get(name) != Some(&model) {
        remove_alias(state, name);
        state.aliases.insert(name.into(), model);
    }
    Ok(())
}

/// Deletes an alias and the record of its source.
fn remove_alias(state: &mut MeshState, name: &str) {
    let has_source = state.mirror_of(name).is_some();
    let Some(holder) = state.aliases.remove(name) else { return };
    if has_source
        && let Some(record) = state.models.get_mut(&holder).map(Arc::make_mut)
        && let Some(provenance) = &mut Arc::make_mut(&mut record.details).provenance
    {
        provenance.mirror_aliases.remove(name);
    }
}
