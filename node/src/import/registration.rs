//! Registers hashed weights as a model: computes its id, and does the slicing and calibration that cannot be deferred.

use std::collections::BTreeMap;
use std::time::Duration;

use coel_api::service::ModelInfo;
use coel_base::system::run_blocking;
use coel_model::text::chat::sources::USER_TEMPLATE;
use coel_model::text::model::TextModel;
use coel_os::process::trim_heap;
use coel_placement::ids::to_store;
use coel_store::{
    AttachedManifest, BlobEntry, BlobError, BlobId, Blobs, FileEntry, MANIFEST_FORMAT as FORMAT, Manifest,
    ManifestError, Model, ModelDetails, ModelId, PartEntry, Preparation, Slices, Update,
};
use coel_weights::config::ModelSpec;
use coel_weights::parts::{Part, PartKind};
use futures::FutureExt;
use tokio::runtime::Handle;
use tokio::time::timeout;
use tracing::info;

use super::admission::ImportContext;
use super::calibration::{self, calibrate, unmeasured};
use super::error::Conflict;
use super::files::{self, Files};
use super::identity::Tower;
use super::ladder::{hashing, stage_rung};
use super::mirrors::update_note;
use super::slices::{self, RoomError, SliceBytes, check_room};
use super::staging::stage;
use super::turn::Turn;
use super::workspace::OnNode;
use super::{ImportError, Importer, OnStep, Until, names};
use crate::catalog::registry::ModelMeta;

/// Time that an update waits for the old version to be removed. Requests that are still running then continue on the
/// old version.
const DRAIN_WAIT: Duration = Duration::from_secs(5);

/// A checkpoint whose exact blobs are on the mesh's disks.
pub(super) struct Hashed {
    /// Lists only the slices that already exist.
    manifest: Manifest,
    announced: Vec<SliceBytes>,
    files: Files,
    text: TextModel,
}

/// A model that is ready to be registered.
pub(super) struct Assembled {
    pub meta: ModelMeta,
    context: ImportContext,
    pub model: Model,
    pub details: ModelDetails,
}

impl Hashed {
    pub fn new(spec: &ModelSpec, parts: &[Part], blobs: Vec<Slices>, files: Files, text: TextModel) -> Self {
        let manifest = describe(spec.family().name(), &files, parts, blobs);
        Self { manifest, announced: slices::announce(spec, parts), files, text }
    }

    /// Does the slicing and calibration that cannot be deferred, and stores the model's files and manifests. Blocks.
    pub fn assemble(
        self,
        importer: &Importer,
        context: &ImportContext,
        tower: &Tower,
        until: Until,
        progress: OnStep<'_>,
    ) -> Result<Assembled, ImportError> {
        let Self { mut manifest, mut announced, files, text } = self;
        let blobs = &importer.blobs;
        let state = importer.view.mesh();
        let identity = context.identify(&state, &manifest, tower, &files)?;
        manifest.architecture = identity.architecture;
        let source = manifest.source();
        let source_id = id_of(&source)?;
        // A ladder's rungs take the place of slices.
        let ladder = context.ladder.clone().filter(|_| identity.registered.is_none());
        if ladder.is_some() || state.record(source_id).details.ladder.is_some() {
            manifest.clone_from(&source);
            announced.fill(None);
        }
        let mut known = context.known.iter().map(|model| &model.meta);
        let same_model = known.find(|meta| meta.manifest.source().same_content(&source));
        for meta in context.known.iter().map(|model| &model.meta) {
            // Entries from a manifest of an older format are not valid in a new one, so adopt them only for the same
            // model.
            if meta.manifest.format == FORMAT || same_model.is_some_and(|same| same.id == meta.id) {
                adopt_slices(blobs, &mut manifest, &announced, &meta.manifest);
            }
        }
        let missing_bytes = slices::resume(blobs, &mut manifest, &announced);
        // A model of an earlier release whose manifest is lost can be recognized only by its slices, so those cannot be
        // deferred.
        let is_new =
            context.lost.is_empty() && same_model.is_none_or(|same| state.record(same.id).details.awaits_slices());
        let has_all_weights = || source.slices().all(|slices| blobs.has(&slices.exact.id));
        // When replacing a sliced version, slice now: peers keep only the old slices that the new manifest lists.
        let predecessor = context.predecessor().filter(|_| same_model.is_none());
        let replaces_slices =
            predecessor.is_some_and(|old| old.meta.manifest.slices().any(|slices| slices.base.is_some()));
        let slices_later = until != Until::Complete
            && !replaces_slices
            && is_new
            && missing_bytes > 0
            && (until == Until::Exact || has_all_weights())
            && check_room(blobs, &importer.data, missing_bytes + promised_bytes(importer, Some(source_id))).is_ok();

        let runtime = Handle::current();
        let rest = &mut || ();
        let workspace =
            &mut OnNode { importer, runtime, model: source_id, borrow: None, is_urgent: true, rest, progress };
        if slices_later {
            manifest.clone_from(&source);
        } else if missing_bytes > 0 {
            make_room(importer, &workspace.runtime, None, missing_bytes)?;
            slices::complete(workspace, &mut manifest, &announced, true).map_err(|why| {
                // If the remaining slices do not fit, report the full disk as the cause.
                let missing_bytes = slices::resume(blobs, &mut manifest, &announced);
                match check_room(blobs, &importer.data, missing_bytes) {
                    Ok(()) => ImportError::Work(why),
                    Err(full) => ImportError::Room(full),
                }
            })?;
        }
        // A model imported by an earlier release keeps its manifest, because the model's id is the hash of that
        // manifest.
        if let Some(earlier) = same_model.filter(|same| same.id != source_id) {
            manifest.clone_from(&earlier.manifest);
        }
        files::hashed(&files).try_for_each(|(_, bytes)| put(blobs, bytes))?;
        let stored = put_manifest(blobs, &manifest)?;
        // The model's id is the hash of its `own` manifest. That is `stored` if it lists no slices, is already
        // registered or has an older format. Otherwise it is `source`, and `stored` is attached to the model.
        let is_stored_own =
            stored.id == source_id || state.models.contains_key(&stored.id) || manifest.format != FORMAT;
        let own = if is_stored_own { stored } else { put_manifest(blobs, &source)? };
        let built = ModelMeta::build(own.id, manifest, stored.bytes, &files, Some(text));
        let meta = built.map_err(ImportError::Metadata)?;

        let replaced = predecessor.filter(|_| !state.models.contains_key(&own.id));
        // The calibration is still valid for identical weights, and reusing it keeps the plan unchanged.
        let inherited = replaced.filter(|old| has_same_weights(&old.meta, &meta)).map(|old| state.record(old.meta.id));
        let is_calibrated = !inherited.unwrap_or(state.record(own.id)).details.gate_energy.is_empty();
        // Under a disk budget, slices may evict the exact weights on other nodes before a deferred calibration reads
        // them.
        let is_last_chance = !is_stored_own && importer.limits.disk_bytes.is_some() && !has_all_weights();
        let calibrates_later = !is_calibrated && until != Until::Complete && !meta.sizes.is_dense() && !is_last_chance;
        let (mut measured, mut details) = if is_calibrated || calibrates_later {
            (Model { popularity: unmeasured(&meta), ..Model::default() }, ModelDetails::default())
        } else {
            let input = calibration::Input::of(&meta)?;
            calibrate(workspace, &input, importer.registry.ledger(), importer.imports.threads())?
        };
        if is_calibrated && let Some(old) = inherited {
            measured = Model { source: None, ..Model::clone(&old.registration) };
            details.wire_kl = old.details.wire_kl.clone();
            details.gate_energy = old.details.gate_energy.clone();
        }
        if slices_later || calibrates_later {
            if !slices_later {
                // Only the calibration is deferred, so the preparation lists no slices.
                announced.clear();
            }
            details.preparation = Some(Preparation::new(importer.view.node(), &announced).into());
        }
        details.files = files::extra(&files);
        details.attached = (!is_stored_own).then_some(stored);
        details.ladder = ladder;
        details.provenance = context.provenance_of(importer, own.id);
        details.tower = tower.to_log(&state.record(own.id).details);
        let existing_name = state.registration(own.id).map(|model| &model.name).or(replaced.map(|old| &old.name));
        let name = context.asked.as_ref().or(existing_name).unwrap_or(&context.called).clone();
        let model = Model { name, manifest_bytes: own.bytes, ..measured };
        let meta = meta.sized_for(&model, &details);
        if replaced.is_some() {
            context.check_replacement(importer, &meta.sizes)?;
        }
        Ok(Assembled { meta, context: context.clone(), model, details })
    }
}

fn has_same_weights(one: &ModelMeta, other: &ModelMeta) -> bool {
    let weights = |meta: &ModelMeta| Vec::from_iter(meta.manifest.slices().map(|slices| slices.exact.id));
    weights(one) == weights(other)
}

pub(super) async fn register(importer: &Importer, assembled: Assembled, turn: &Turn) -> Result<ModelInfo, ImportError> {
    run_blocking(trim_heap).await;
    let Assembled { meta, context, model, mut details } = assembled;
    let id = meta.id;
    let name = model.name.clone();
    context.drop_foreign_frame(&importer.view.mesh(), id, &mut details);
    let movable = context.movable_alias.clone();
    let heir = context.heir(&importer.view.mesh());
    let changes_weights = context.predecessor().is_some_and(|old| !has_same_weights(&old.meta, &meta));
    let mut links = Vec::new();
    let mut rungs = Vec::new();
    if let Some(old) = details.replaces() {
        let refusal = |cause: ImportError| ImportError::not_updated(&name, cause);
        if let (None, Some(tower)) = (&details.tower, importer.view.mesh().record(old).details.tower.clone()) {
            // Only a repair has the same weights, for which the old tower is still valid.
            if !context.is_repair {
                return Err(refusal(ImportError::LosesTower));
            }
            details.tower = Some(tower);
        }
        links.extend(stage(importer, old, None, &meta.manifest, turn).boxed().await.map_err(refusal)?);
        if let Some(tower) = &details.tower {
            links.extend(stage(importer, old, None, &tower.manifest(), turn).boxed().await.map_err(refusal)?);
        }
        for (rung, path) in context.local_rungs.clone() {
            let staged = stage_rung(importer, old, &meta.manifest, &rung, path, turn).boxed().await;
            rungs.extend(staged.map_err(refusal)?.map(|(blobs, links)| (rung, blobs, links)));
        }
        // The mesh may have changed during the copy.
        let importer = importer.clone();
        let sizes = meta.sizes.clone();
        run_blocking(move || context.check_replacement(&importer, &sizes)).await?;
    }
    // Keep the existing registry entry if it may have more than `meta`: rungs, or slices that were attached meanwhile.
    let has_more =
        importer.view.mesh().models.get(&id).is_some_and(|it| details.awaits_slices() || it.details.ladder.is_some());
    let known = importer.registry.get(id).filter(|_| has_more);
    let meta = known.unwrap_or_else(|| importer.registry.insert_with(meta, &details));
    let state = importer.view.mesh();
    let replaced = details.replaces();
    let mut logged_files = files::keeping_user_template(&details.files, &state.record(id).details.files);
    let template = replaced.and_then(|old| state.record(old).details.files.get(USER_TEMPLATE));
    logged_files.extend(template.map(|text| (USER_TEMPLATE.into(), text.clone())));
    details.files.clone_from(&logged_files);

    importer.offer_weights(meta).await;
    Box::pin(names::commit_registration(importer, id, model, details, movable, turn)).await?;
    info!(%id, name, "registered");
    importer.registry.keep_copy(id, &logged_files).await;
    importer.registry.refresh(id).await;
    for (rung, blobs, held) in rungs {
        hashing::record(importer, id, &rung, blobs).await?;
        links.extend(held);
    }
    if let Some(old) = replaced {
        turn.note(&update_note(&name, old, heir.as_deref()));
        let adapters = Vec::from_iter(state.deployment(old).adapters.keys().map(String::as_str)).join(", ");
        if changes_weights && !adapters.is_empty() {
            turn.note(&format!(
                "its adapters ({adapters}) were trained on other weights; check them, or train them again"
            ));
        }
        let mut log = importer.view.watch_mesh();
        let _ = timeout(DRAIN_WAIT, log.wait_for(|log| heir.is_some() || !log.models.contains_key(&old))).await;
    }
    importer.view.until_applied_everywhere().await;
    Ok(ModelInfo { id: id.to_string(), name })
}

/// A registered model's id and name. Fails if the model is being removed.
pub(super) fn present(importer: &Importer, id: ModelId) -> Result<ModelInfo, ImportError> {
    let state = importer.view.mesh();
    let name = &state.registration(id).ok_or(Conflict::Removed)?.name;
    state.check_registration(id, name)?;
    Ok(ModelInfo { id: id.to_string(), name: name.clone() })
}

/// Adds `details` to a registered model, and stores its manifest and `files` again if this node has lost them.
pub(super) async fn amend(
    importer: &Importer,
    meta: &ModelMeta,
    files: Files,
    details: ModelDetails,
) -> Result<ModelInfo, ImportError> {
    let id = meta.id;
    let blobs = importer.blobs.clone();
    let manifest = meta.manifest.clone();
    run_blocking(move || {
        let is_listed = |name: &str, bytes: &[u8]| manifest.file(name).is_some_and(|blob| blob.id == BlobId::of(bytes));
        let listed = files.into_iter().filter(|(name, bytes)| is_listed(name, bytes)).map(|(_, bytes)| bytes);
        let (encoded, _) = manifest.encode()?;
        let mut lost = listed.chain([encoded]).filter(|bytes| !blobs.has(&BlobId::of(bytes)));
        lost.try_for_each(|bytes| put(&blobs, &bytes))
    })
    .await?;
    // Registering a model that was removed meanwhile would bring it back.
    let info = present(importer, id)?;
    if !details.is_empty() {
        let model = Model::clone(&importer.view.mesh().record(id).registration);
        importer.view.update_or_local(Update::RegisterModel { id, model, details }).await?;
        importer.view.until_applied_everywhere().await;
        importer.registry.refresh(id).await;
    }
    if let Some(meta) = importer.registry.get(id) {
        importer.offer_weights(meta).await;
    }
    Ok(info)
}

/// Builds the manifest of `parts`, which have these `blobs`.
pub(super) fn describe(architecture: &str, files: &Files, parts: &[Part], blobs: Vec<Slices>) -> Manifest {
    let files = files::hashed(files).map(|(name, bytes)| FileEntry { name: name.clone(), blob: BlobEntry::of(bytes) });
    let mut trunk = Vec::new();
    let mut experts = BTreeMap::new();
    for (part, slices) in parts.iter().zip(blobs) {
        match &part.kind {
            PartKind::Trunk { name } => trunk.push(PartEntry { name: name.clone(), slices }),
            PartKind::Expert(expert) => drop(experts.insert(to_store(*expert), slices)),
        }
    }
    Manifest { format: FORMAT, architecture: architecture.to_owned(), files: files.collect(), trunk, experts }
}

/// Reuses the slices that `other` lists for identical exact weights. If those weights are on this disk, the slices
/// must be too.
pub(super) fn adopt_slices(blobs: &Blobs, manifest: &mut Manifest, announced: &[SliceBytes], other: &Manifest) {
    for ((own, theirs), bytes) in manifest.slices_mut().zip(other.slices()).zip(announced) {
        if bytes.is_some() && own.base.is_none() && own.exact.same_content(&theirs.exact) {
            blobs.mark_used(theirs.blobs().map(|blob| blob.id));
            let are_here = theirs.base.iter().chain(&theirs.refine).all(|slice| blobs.segments(slice).is_ok());
            if are_here || !blobs.has(&own.exact.id) {
                own.base = theirs.base.clone();
                own.refine = theirs.refine.clone();
            }
        }
    }
}

/// Disk space reserved for the pending slices of this node's earlier imports.
pub(super) fn promised_bytes(importer: &Importer, except: Option<ModelId>) -> u64 {
    let state = importer.view.mesh();
    let unsliced = state.models.iter().filter(|(id, record)| Some(**id) != except && record.details.awaits_slices());
    let preparations = unsliced.filter_map(|(_, record)| record.details.preparation.as_deref());
    let own = preparations.filter(|preparation| preparation.importer == importer.view.node());
    own.flat_map(|preparation| preparation.slice_bytes().flatten().flatten()).sum()
}

/// Evicts spare weights of models other than `own`, if that makes `bytes` of slices fit. Blocks.
pub(super) fn make_room(
    importer: &Importer,
    runtime: &Handle,
    own: Option<ModelId>,
    bytes: u64,
) -> Result<(), RoomError> {
    let disk = importer.disk();
    let check = || check_room(&importer.blobs, &importer.data, bytes);
    if check().is_err() && runtime.block_on(disk.space_for(own)) >= bytes {
        runtime.block_on(disk.make_room(own, bytes));
    }
    check()
}

pub(super) fn id_of(manifest: &Manifest) -> Result<ModelId, ManifestError> {
    manifest.encode().map(|(_, id)| id)
}

pub(super) fn put(blobs: &Blobs, bytes: &[u8]) -> Result<(), BlobError> {
    blobs.mark_used([BlobId::of(bytes)]);
    blobs.put(bytes).map(drop)
}

pub(super) fn put_manifest(blobs: &Blobs, manifest: &Manifest) -> Result<AttachedManifest, BlobError> {
    let (encoded, id) = manifest.encode()?;
    put(blobs, &encoded).map(|()| AttachedManifest::new(id, encoded.len() as u64))
}
