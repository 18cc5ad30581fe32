//! Downloads a remote checkpoint across the mesh's nodes, one copy in total, and registers it.
//!
//! A `survey` of the registered models gives a `plan`, which `model` carries out. Stored blobs are reused as `guesses`.
//!
//! The node that received the command (the puller) divides the parts into `batches`, and assigns them to download
//! `lanes` on itself and on each helping `member`. [`part`] downloads a batch, [`helper`] serves another member's pull,
//! and [`wire`] is the protocol between puller and helper. Meanwhile `verify` hashes the files, and `download` fetches
//! damaged files again. `lost` downloads a registered model that no member has any more.
//!
//! Invariants: every intact file is pulled once; an interrupted pull resumes with the parts on any of the nodes;
//! nothing is registered before all parts have arrived and every published hash has matched.

mod batches;
pub(super) mod download;
mod encoders;
pub(super) mod error;
mod guesses;
pub(crate) mod helper;
mod lanes;
mod likeness;
pub(super) mod lost;
mod member;
mod model;
mod paging;
pub(crate) mod part;
mod plan;
pub(super) mod rungs;
mod sha256;
mod spot_checks;
mod survey;
mod verify;
pub mod wire;

use std::time::Instant;

use coel_cloud::Location;
use coel_store::{BlobEntry, Manifest};
use tracing::{debug, instrument};

use super::admission::ImportContext;
use super::cut::{are_parts_of, slices_in};
use super::source::default_name;
use super::turn::Turn;
use super::{AddOptions, ImportError, Importer, ladder, names};
use crate::catalog::cloud::checkpoint::{CloudCheckpoint, HeaderRead};
use crate::catalog::progress::{Phase, Report, Unit};
use crate::catalog::work::Step;
use coel_api::service::ModelInfo;
use encoders::pull_embedder;
pub(super) use model::pull_checkpoint;

const RECHECKING: &Phase = &Phase::counting("pulling weights to check them", Unit::Bytes);

/// Pulls the checkpoint at `location`, and registers it.
#[instrument(name = "pull", skip(importer, options, progress), fields(%location))]
pub(crate) async fn pull_until(
    importer: &Importer,
    location: &Location,
    name: Option<String>,
    options: AddOptions,
    progress: impl FnMut(Report) + Send + 'static,
) -> Result<ModelInfo, ImportError> {
    let AddOptions { until, may_page, must_fit } = options;
    let turn = &Turn::begin(&importer.imports, &location.to_string(), progress).await?;
    let (importer, _guard) = &importer.guarded();
    importer.cloud.forget(location);
    let began = Instant::now();
    let checkpoint = importer.cloud.open_any(location, HeaderRead::Ahead).await?;
    debug!(after = ?began.elapsed(), "read the headers");
    let show = |same: &Step| turn.set(&same.what, same.done, same.total);
    importer.imports.while_helping(&checkpoint.location().to_string(), show).await;
    let _tracker = importer.blobs.track();
    let called = name.clone().or_else(|| default_name(location.folder()?));
    let called = called.unwrap_or_else(|| location.model_name());
    // The member that this node has just helped may have registered the model.
    importer.view.catch_up().await;
    let mut context = ImportContext::new(importer, name.clone(), called).await;
    context.may_page = may_page;
    context.must_fit = must_fit;
    context.locate(importer, location, &checkpoint);
    context.resolve_aliases(importer, location, &checkpoint);
    let movable = context.movable_alias.clone();
    let model = if checkpoint.decoder().is_none() {
        if location.is_ladder() {
            return Err(ImportError::at(location, ImportError::EmbedderLadder));
        }
        Box::pin(pull_embedder(importer, checkpoint, context, turn)).await?
    } else if location.is_ladder() {
        Box::pin(ladder::pull(importer, location, checkpoint, context, until, turn)).await?
    } else {
        pull_checkpoint(importer, location, checkpoint, context, until, turn).await?
    };
    debug!(after = ?began.elapsed(), "the model is registered");
    if let Some(name) = &name {
        names::claim(importer, &model, name, movable.as_ref() == Some(name), turn).await?;
    }
    let source = names::source_name(location);
    let may_move = movable == source;
    if let Some(source) = source.filter(|_| name.is_none() || may_move) {
        names::claim_source(importer, &model, &source, may_move, turn).await?;
    }
    Ok(model)
}

/// The location to record. `None` for a local path, because other machines cannot read it.
fn source_of(checkpoint: &CloudCheckpoint) -> Option<String> {
    let location = checkpoint.location();
    location.folder().is_none().then(|| location.to_string())
}

/// The exact blob of each part of `checkpoint`. Empty if `manifest` has other parts.
fn known_blobs(manifest: &Manifest, checkpoint: &CloudCheckpoint) -> Vec<BlobEntry> {
    let parts = if are_parts_of(manifest, checkpoint.parts()) { checkpoint.parts() } else { &[] };
    parts.iter().filter_map(|part| Some(slices_in(manifest, &part.kind)?.exact.clone())).collect()
}
