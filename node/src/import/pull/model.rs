//! Carries out the [plan](super::plan) of a chat model's pull.
//!
//! Every plan ends with hashed weights and a tower, whose identity decides whether a model is amended or registered.

use std::sync::Arc;

use coel_api::service::ModelInfo;
use coel_base::system::run_blocking;
use coel_cloud::Location;
use coel_model::text::model::TextModel;
use coel_store::{BlobEntry, Manifest, ModelDetails, ModelId};
use tracing::{debug, warn};

use super::download::{Download, Downloaded, Slicing};
use super::encoders::{Checked, pull_tower};
use super::error::DownloadError;
use super::guesses::Guesses;
use super::likeness::is_like;
use super::plan::{Plan, plan};
use super::{RECHECKING, known_blobs, paging, source_of};
use crate::catalog::cloud::checkpoint::{CloudCheckpoint, WeightFile, unchecked_notice};
use crate::catalog::inventory::succession::own_source;
use crate::catalog::progress::Phase;
use crate::import::admission::{ImportContext, KnownModel};
use crate::import::files::{self, Files, check_settings, load_text, read_files};
use crate::import::identity::{Relation, Tower};
use crate::import::registration::{Hashed, amend, describe, present, register};
use crate::import::turn::Turn;
use crate::import::{ImportError, Importer, Until, frame, ladder, mtp, staging};

/// The pull of one checkpoint.
pub(super) struct Pull<'a> {
    pub importer: &'a Importer,
    pub checkpoint: Arc<CloudCheckpoint>,
    pub files: Files,
    pub weight_files: Vec<WeightFile>,
    pub context: ImportContext,
    pub until: Until,
    pub turn: &'a Turn,
}

/// Pulls and registers the checkpoint that `location` resolved to.
pub(in crate::import) async fn pull_checkpoint(
    importer: &Importer,
    location: &Location,
    checkpoint: Arc<CloudCheckpoint>,
    mut context: ImportContext,
    until: Until,
    turn: &Turn,
) -> Result<ModelInfo, ImportError> {
    context.note_source(&checkpoint);
    let state = importer.view.mesh();
    let mut known = std::mem::take(&mut context.known);
    known.sort_by_key(|model| context.relation(&state, model.meta.id));
    context.known = known;
    let files = read_files(checkpoint.headers())?;
    let weight_files = checkpoint.weight_files().await?;
    let pull = Pull { importer, checkpoint: checkpoint.clone(), files, weight_files, context, until, turn };
    let plan = plan(&Box::pin(pull.survey()).await?);
    debug!(?plan, "planned the pull");
    let model = match plan {
        Plan::Keep(id) => Box::pin(pull.keep(id)).await?,
        Plan::Check(id) => Box::pin(pull.check(id)).await?,
        Plan::Repair(id) => Box::pin(pull.repair(id)).await?,
        Plan::Fetch { twin } => Box::pin(pull.fetch(location, twin)).await?,
    };
    if let Ok(id) = model.id.parse() {
        mtp::pull(importer, &checkpoint, id, turn).await;
    }
    Ok(model)
}

impl Pull<'_> {
    fn model(&self, id: ModelId) -> Result<KnownModel, ImportError> {
        present(self.importer, id)?;
        Ok(self.context.model(id).expect("plans name only known models").clone())
    }

    /// Keeps the stored weights of a registered model, and adds whatever else the checkpoint has for it.
    async fn keep(mut self, id: ModelId) -> Result<ModelInfo, ImportError> {
        let model = self.model(id)?;
        self.context.provenance.is_checked = self.is_checked(id);
        let tower = pull_tower(self.importer, &self.checkpoint, Checked::With(&model), self.turn).await?;
        let state = self.importer.view.mesh();
        let had_tower =
            state.record(id).details.tower.is_some() && self.context.relation(&state, id) < Relation::Foreign;
        if had_tower && matches!(tower, Tower::Unusable) {
            return Err(ImportError::not_updated(&model.name, DownloadError::TowerUnusable));
        }
        // The same weights with another tower or other files make a new model. `repair` pins and checks them for it.
        let Some(same) = self.identify(&model.meta.manifest, &tower)? else { return Box::pin(self.repair(id)).await };
        if let Some(notice) = unchecked_notice(&self.weight_files)
            && self.context.source.is_some()
        {
            self.turn.note(&notice);
        }
        self.amend(&same, &tower, None).await
    }

    /// Checks a registered model against its published SHA-256. A failure that shows no damage leaves it unchecked.
    async fn check(self, id: ModelId) -> Result<ModelInfo, ImportError> {
        let model = self.model(id)?;
        let mut download = Download { is_optional: true, ..self.download_of(&model, RECHECKING).await };
        match download.run(self.importer, self.checkpoint.clone(), self.turn).await {
            Err(why) if download.damaged.is_empty() => {
                self.turn.note(&format!("{} stays unchecked: {why}", model.name));
                Box::pin(self.keep(id)).await
            }
            outcome => self.compare(&model, &download, outcome).await,
        }
    }

    /// Downloads the weights that a registered model lacks.
    async fn repair(self, id: ModelId) -> Result<ModelInfo, ImportError> {
        let model = self.model(id)?;
        let mut download = self.download_of(&model, &Phase::bytes("pulling missing weights")).await;
        let outcome = download.run(self.importer, self.checkpoint.clone(), self.turn).await;
        self.compare(&model, &download, outcome).await
    }

    /// A download that reuses the stored weights of `model`.
    async fn download_of(&self, model: &KnownModel, what: &Phase) -> Download {
        Download {
            name: model.name.clone(),
            what: what.clone(),
            model: Some(model.meta.id),
            known: known_blobs(&model.meta.manifest, &self.checkpoint),
            guesses: Guesses::of_extras(self.importer, &self.checkpoint, &self.weight_files, model.meta.id).await,
            ..Download::default()
        }
    }

    /// Finishes a download that should have given `model`. If it has not, it replaces that damaged or misread model.
    async fn compare(
        mut self,
        model: &KnownModel,
        download: &Download,
        outcome: Result<Downloaded, ImportError>,
    ) -> Result<ModelInfo, ImportError> {
        let downloaded = outcome.map_err(|why| {
            if download.damaged.is_empty() {
                why
            } else {
                ImportError::NotRepaired { what: format!("model '{}'", model.name), cause: Box::new(why) }
            }
        })?;
        let id = model.meta.id;
        let is_first_check = downloaded.is_checked && !self.is_checked(id);
        let has_wrong_files = is_first_check && !model.has_files(&read_files(downloaded.checkpoint.headers())?);
        let is_intact = download.is_known(&downloaded) && !has_wrong_files;
        if is_intact && is_first_check {
            self.turn.note(&format!("{} matches its published SHA-256", model.name));
        }
        let state = self.importer.view.mesh();
        let record = state.record(id);
        if !is_intact && own_source(record).is_some_and(|own| self.context.is_same_repository(&own)) {
            self.context.asked = None;
            self.context.is_repair = true;
            self.context.provenance.replaces = Some(id);
            if let Some(known) = &record.details.provenance {
                self.context.provenance.place.clone_from(&known.place);
                self.context.provenance.mirror_aliases.clone_from(&known.mirror_aliases);
            }
        }
        Box::pin(self.finish(downloaded, is_intact.then_some(&*model.meta.manifest), None)).await
    }

    async fn fetch(self, location: &Location, twin: Option<ModelId>) -> Result<ModelInfo, ImportError> {
        let Self { importer, checkpoint, context, weight_files, turn, .. } = &self;
        // Report tokenizer, name and size errors before a download that may take hours.
        let text = load_text(checkpoint.headers().spec(), &self.files, false);
        let text = text.map_err(|error| ImportError::at(location, error))?;
        let mut alike = Vec::new();
        for model in &context.known {
            if model.has_files(&self.files) && is_like(checkpoint, &model.meta.manifest).await? {
                alike.push(model.clone());
            }
        }
        if alike.is_empty() {
            let checked = check_settings(checkpoint.headers().spec(), &text, &self.files);
            checked.map_err(|error| ImportError::at(location, error))?;
        }
        self.admit(location, &alike).await?;
        checkpoint.check_ngram_hash().await?;
        if twin.is_none() {
            checkpoint.check_head().await?;
        }
        let guesses = match twin.and_then(|id| context.model(id)).or(alike.first()) {
            Some(model) => Guesses::of_model(importer, checkpoint, weight_files, model).await,
            None => Guesses::by_file(importer, checkpoint, weight_files, &context.known).await?,
        };
        if let Some(old) = context.provenance.replaces
            && twin.is_none()
        {
            staging::warn_of_small_disks(importer, old, turn).await;
        }
        let slicing = match self.until {
            Until::Exact => Slicing::Later,
            Until::Complete if context.ladder.is_none() => Slicing::Now,
            _ => Slicing::IfShared,
        };
        let mut download = Download {
            name: context.called.clone(),
            what: self.phase(location).await,
            slicing,
            guesses,
            is_familiar: self.is_cached() && (twin.is_some() || !alike.is_empty()),
            ahead: (alike.is_empty() && context.predecessor().is_none()).then_some(self.until),
            ..Download::default()
        };
        let downloaded = download.run(importer, checkpoint.clone(), turn).await?;
        // A GGUF model's tokenizer is in the header, which may have been damaged too.
        let text = download.damaged.is_empty().then_some(text);
        Box::pin(self.finish(downloaded, None, text)).await
    }

    fn is_cached(&self) -> bool {
        self.checkpoint.parts().iter().all(|part| self.checkpoint.cached_files(part).is_some())
    }

    /// Checks that the mesh would accept the checkpoint, which may turn out to be one of the `alike` models.
    async fn admit(&self, location: &Location, alike: &[KnownModel]) -> Result<(), ImportError> {
        let named = self.importer.view.mesh().find(&self.context.called);
        if !alike.iter().any(|model| Some(model.meta.id) == named) {
            self.context.check_name(self.importer, alike)?;
        }
        if !alike.is_empty() {
            return Ok(());
        }
        let advice = if self.context.has_rungs {
            None
        } else {
            ladder::listing::suggestion(self.importer, location, &self.checkpoint).await
        };
        let importer = self.importer.clone();
        let checkpoint = self.checkpoint.clone();
        let context = self.context.clone();
        let is_cached = self.is_cached();
        let source = if location.folder().is_some() { location.to_string() } else { context.provenance.place.clone() };
        let checked =
            run_blocking(move || paging::admit(&importer, &context, checkpoint.headers(), &source, is_cached));
        match (checked.await, advice) {
            (Err(cause), Some(advice)) => Err(ImportError::WithAdvice { cause: Box::new(cause), advice }),
            (checked, advice) => {
                let warnings = checked?;
                for line in warnings.iter().chain(&advice) {
                    self.turn.note(line);
                }
                Ok(())
            }
        }
    }

    /// The phase that the download reports.
    async fn phase(&self, asked: &Location) -> Phase {
        let changed = self.importer.cloud.changed(&self.checkpoint).await.join(" and ");
        if !changed.is_empty() {
            warn!(files = changed, "files changed since the last pull; their weights are pulled again");
            return Phase::bytes(format!("pulling weights of changed files again ({changed})"));
        }
        let verb = if self.is_cached() { "reading cached" } else { "pulling" };
        match self.checkpoint.location().gguf().filter(|file| asked.gguf() != Some(file)) {
            Some(file) => {
                Phase::bytes(format!("{verb} weights of {}", file.rsplit('/').next().unwrap_or(file).replace(',', " ")))
            }
            None => Phase::bytes(format!("{verb} weights")),
        }
    }

    /// The registered model that has this content, unless it must be assembled. Fails if a new one cannot have its
    /// name.
    fn identify(&mut self, manifest: &Manifest, tower: &Tower) -> Result<Option<KnownModel>, ImportError> {
        let identity = self.context.identify(&self.importer.view.mesh(), manifest, tower, &self.files)?;
        let Some(id) = identity.registered else {
            self.context.check_name(self.importer, &[])?;
            return Ok(None);
        };
        // The model keeps its name. Another one that was asked for becomes an alias.
        self.context.asked = Some(present(self.importer, id)?.name);
        Ok(self.context.model(id).filter(|_| self.is_prepared(id)).cloned())
    }

    /// Registers downloaded weights. `known` is their manifest if they are known to be a registered model's.
    async fn finish(
        mut self,
        mut downloaded: Downloaded,
        known: Option<&Manifest>,
        text: Option<TextModel>,
    ) -> Result<ModelInfo, ImportError> {
        let checkpoint = downloaded.checkpoint.clone();
        self.checkpoint = checkpoint.clone();
        self.files = read_files(checkpoint.headers())?;
        self.context.provenance.is_checked = downloaded.is_checked;
        let blobs = std::mem::take(&mut downloaded.blobs);
        let mtp = downloaded.mtp.take().map(Arc::new);
        let tower = pull_tower(self.importer, &checkpoint, Checked::Already(downloaded.tower), self.turn).await?;
        let manifest =
            describe(checkpoint.headers().spec().family().name(), &self.files, checkpoint.parts(), blobs.clone());
        if let Some(same) = self.identify(known.unwrap_or(&manifest), &tower)? {
            return self.amend(&same, &tower, mtp).await;
        }
        let Self { importer, files, context, until, turn, .. } = self;
        let weights = frame::Weights { manifest: &manifest, tower: tower.entry(), mtp: mtp.as_deref() };
        let frame = frame::pull(importer, &checkpoint, &weights, turn).await;
        let importing = importer.clone();
        let mut progress = turn.progress();
        let assembled = run_blocking(move || {
            let headers = checkpoint.headers();
            let text = text.map_or_else(|| load_text(headers.spec(), &files, false), Ok)?;
            let hashed = Hashed::new(headers.spec(), checkpoint.parts(), blobs, files, text);
            hashed.assemble(&importing, &context, &tower, until, &mut progress)
        });
        let mut assembled = assembled.await.map_err(|why| ImportError::at(downloaded.checkpoint.location(), why))?;
        debug!("assembled the model");
        assembled.model.source = source_of(&downloaded.checkpoint);
        assembled.details.mtp = mtp;
        assembled.details.frame = frame;
        register(importer, assembled, turn).await
    }

    /// Logs whatever the registered `model` lacks of this pull.
    async fn amend(
        self,
        model: &KnownModel,
        tower: &Tower,
        mtp: Option<Arc<BlobEntry>>,
    ) -> Result<ModelInfo, ImportError> {
        let logged = self.importer.view.mesh().record(model.meta.id).details.clone();
        let mut details = ModelDetails {
            provenance: self.context.provenance_of(self.importer, model.meta.id),
            mtp: mtp.filter(|mtp| logged.mtp.as_ref() != Some(mtp)),
            ..ModelDetails::default()
        };
        // An unconfirmed snapshot may be older than the model.
        let is_current = self.context.source.is_none() || self.context.is_confirmed();
        details.tower = tower.to_log(&logged).filter(|_| is_current || logged.tower.is_none());
        if is_current || logged.frame.is_none() {
            let mtp = details.mtp.as_deref().or(logged.mtp.as_deref());
            let weights = frame::Weights { manifest: &model.meta.manifest, tower: tower.entry(), mtp };
            let frame = frame::pull(self.importer, &self.checkpoint, &weights, self.turn).await;
            details.frame = frame.filter(|frame| logged.frame.as_ref() != Some(frame));
            self.context.drop_foreign_frame(&self.importer.view.mesh(), model.meta.id, &mut details);
        }
        let extra = files::keeping_user_template(&files::extra(&self.files), &logged.files);
        if is_current && extra != logged.files {
            details.files = extra;
        }
        amend(self.importer, &model.meta, self.files, details).await
    }
}
