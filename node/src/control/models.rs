//! Handles the requests that load, unload, remove, name and describe a model.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, anyhow, bail};
use coel_base::shell::shell_operand;
use coel_base::system::run_blocking;
use coel_store::Update;
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, MissedTickBehavior, interval_at};

use super::adapters::rescue;
use super::description::Description;
use super::error::Disconnected;
use super::stored::StoredModel;
use super::template::{self, ModelTemplate};
use super::{ControlError, ControlRequest, Conversation, Scope};
use crate::catalog::blob_users::{disk_bytes, manifest_blobs};
use crate::catalog::progress::Report;
use crate::deployment::{LocalDeployment, LocalDeployments, ModelState, ModelSummary};
use crate::import::Importer;
use crate::mesh::MeshView;
use crate::mesh::view::progress::WorkStatus;
use crate::monitor::q8_gain::Q8Gain;

/// Names that always mean the default model.
const RESERVED: [&str; 2] = ["default", "coel"];
const PROGRESS_PERIOD: Duration = Duration::from_millis(200);
/// Delay before the reason for a wait is reported.
const QUIET_WAIT: Duration = Duration::from_secs(2);

/// The result of removing a model.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Removed {
    pub id: String,
    pub name: String,
    /// The members that have not yet deleted its weights.
    pub absent: Vec<String>,
    /// The model that has replaced it as the default.
    pub new_default: Option<String>,
}

/// The refusal to remove a model by an alias.
#[derive(Debug, thiserror::Error)]
pub(crate) enum RemovalByAlias {
    #[error(
        "'{alias}' is an alias. `coel model alias --rm {}` removes the alias, and `coel model rm {}` the model",
        shell_operand(.alias),
        shell_operand(.model)
    )]
    Alias { alias: String, model: String },
    #[error("'{word}' is an alias of the default model. `coel model rm {}` removes it", shell_operand(.model))]
    Reserved { word: String, model: String },
}

/// Checks that `asked`, which selects `model`, may be used to remove it.
pub(crate) fn check_not_alias(asked: &str, model: &ModelSummary) -> Result<(), RemovalByAlias> {
    if model.aliases.iter().any(|alias| alias == asked) {
        return Err(RemovalByAlias::Alias { alias: asked.into(), model: model.name.clone() });
    }
    // Refuse the reserved names, because repeating the command would remove the next default model too.
    if RESERVED.contains(&asked) && asked != model.name {
        return Err(RemovalByAlias::Reserved { word: asked.into(), model: model.name.clone() });
    }
    Ok(())
}

/// Tells the node on `data` that a command is waiting for `model` to load, until the result is dropped. The load then
/// runs at foreground priority.
pub async fn await_model(data: &Path, model: &str) -> impl Send + use<> {
    Scope::new(data, model).connect(ControlRequest::ModelAwait).await.ok()
}

/// Asks the node on `data` where it stores `model`.
pub async fn locate_model(data: &Path, model: &str) -> Result<StoredModel, ControlError> {
    Scope::new(data, model).ask(ControlRequest::ModelLocate).await
}

pub(crate) fn unknown_alias(alias: &str) -> String {
    format!("the mesh has no alias '{alias}'; `coel model alias` lists them")
}

/// The handlers, for the model that a request names.
pub(super) struct ModelCommands<'a> {
    pub importer: &'a Importer,
    pub deployments: &'a LocalDeployments,
    pub asked: Option<&'a str>,
}

impl ModelCommands<'_> {
    fn find(&self) -> anyhow::Result<LocalDeployment> {
        Ok(self.deployments.find(self.asked.context("the request names no model")?)?)
    }

    pub fn describe(&self) -> anyhow::Result<Description> {
        Ok(Description::of(&self.find()?))
    }

    pub fn q8_gain(&self) -> anyhow::Result<Option<Q8Gain>> {
        Ok(Q8Gain::of(&self.find()?))
    }

    pub async fn disk_use(&self) -> anyhow::Result<BTreeMap<String, u64>> {
        let node = self.importer.clone();
        let sizes = run_blocking(move || disk_bytes(&node.view.mesh(), &node.blobs, Some(&node.registry))).await?;
        Ok(sizes.into_iter().map(|(id, bytes)| (id.to_string(), bytes)).collect())
    }

    pub async fn locate(&self) -> anyhow::Result<StoredModel> {
        let id = self.find()?.model;
        let meta = self.importer.registry.get(id).context("this node has not read the model's manifest yet")?;
        let extra = self.deployments.view().mesh().record(id).details.files.clone();
        let blobs = self.importer.blobs.clone();
        Ok(run_blocking(move || StoredModel::locate(&blobs, &meta.manifest, &extra)).await)
    }

    /// Gives the model's load foreground priority until the client disconnects.
    pub async fn prioritize(&self, conversation: &mut Conversation) -> anyhow::Result<()> {
        let id = self.find()?.model;
        let _waiter = self.deployments.view().waiters().wait_for_load(id);
        conversation.closed().await;
        Ok(())
    }

    pub async fn load(&self, conversation: &mut Conversation, pin: Option<bool>) -> anyhow::Result<ModelSummary> {
        let deployments = self.deployments;
        let mut deployment = self.find()?;
        loop {
            let id = deployment.model;
            let _waiter = deployments.view().waiters().wait_for_load(id);
            let Err(why) = load(conversation, deployments, &deployment, pin).await else {
                return Ok(deployment.summary());
            };
            // If an update has replaced the model meanwhile, load the new version.
            let next = deployments.successor(id).and_then(|next| deployments.get(next));
            let Some(next) = next else {
                return Err(deployments.why_gone(id).map_or(why, |gone| anyhow!(gone)));
            };
            deployment = next;
        }
    }

    pub async fn unload(&self, conversation: &mut Conversation) -> anyhow::Result<ModelSummary> {
        let deployment = self.find()?;
        let id = deployment.model;
        with_progress(conversation, &deployment, self.deployments.unload(id)).await??;
        Ok(deployment.summary())
    }

    pub async fn template(&self, source: Option<String>) -> anyhow::Result<ModelTemplate> {
        let id = self.find()?.model;
        let view = self.deployments.view();
        view.mesh().check_chat_model(id)?;
        template::handle(view, &self.importer.registry, id, source).await
    }

    pub async fn make_default(&self) -> anyhow::Result<ModelSummary> {
        let deployment = self.find()?;
        let id = deployment.model;
        commit(self.deployments.view(), Update::SetDefault(id)).await?;
        Ok(deployment.summary())
    }

    pub async fn add_alias(&self, alias: String) -> anyhow::Result<()> {
        if RESERVED.contains(&alias.as_str()) {
            bail!("'{alias}' always means the default model; set that with `coel model default MODEL`");
        }
        let id = self.find()?.model;
        commit(self.deployments.view(), Update::Alias { name: alias, model: Some(id) }).await
    }

    pub async fn remove_alias(&self, alias: String) -> anyhow::Result<()> {
        let view = self.deployments.view();
        if !view.mesh().aliases.contains_key(&alias) {
            bail!(unknown_alias(&alias));
        }
        commit(view, Update::Alias { name: alias, model: None }).await
    }

    /// Removes the model, unless the request names it by an alias or its adapters cannot be saved.
    pub async fn remove(&self, conversation: &mut Conversation) -> anyhow::Result<Removed> {
        let Self { importer, deployments, asked } = *self;
        let deployment = self.find()?;
        let id = deployment.model;
        let view = deployments.view();
        let summary = deployment.summary();
        if let Some(asked) = asked {
            check_not_alias(asked, &summary)?;
        }
        let ModelSummary { name, default: was_default, .. } = summary;
        // Until this node has read the model, the `coel model rm` client cannot have saved its adapters.
        if importer.registry.is_unread(id) && !view.mesh().deployment(id).adapters.is_empty() {
            bail!("this node has just started and has not read the model's adapters; try again in a moment");
        }
        // The client exports adapters only if this node can read their model. Otherwise the node saves them itself.
        if deployment.loaded.adapters().registry().is_err() {
            for what in rescue::save_all(importer, id).await? {
                conversation.report(Report::Message(what)).await;
            }
        }
        let is_unregistered = !view.agreed().models.contains_key(&id);
        let manifests = Vec::from_iter(manifest_blobs(id, view.mesh().record(id).details.attached));
        let absent = with_progress(conversation, &deployment, deployments.remove(id)).await??;
        // The log cannot record this removal. Without its manifests, `gc` frees the model instead of keeping it.
        if is_unregistered {
            let blobs = importer.blobs.clone();
            run_blocking(move || blobs.purge(&manifests)).await?;
        }
        let labels = view.mesh().labels();
        let new_default = deployments.default().filter(|_| was_default);
        Ok(Removed {
            id: id.to_string(),
            name,
            absent: absent.into_iter().map(|node| labels.of(node)).collect(),
            new_default: new_default.map(|next| next.summary().name),
        })
    }
}

/// Loads the model. It is pinned first, so that it cannot be evicted in between. A failed load undoes the new pin.
async fn load(
    conversation: &mut Conversation,
    deployments: &LocalDeployments,
    deployment: &LocalDeployment,
    pin: Option<bool>,
) -> anyhow::Result<()> {
    let view = deployments.view();
    let model = deployment.model;
    let new_pin = pin.filter(|pinned| *pinned != view.mesh().record(model).pinned);
    if let Some(pinned) = new_pin {
        commit(view, Update::Pin { model, pinned }).await?;
    }
    let loaded = with_progress(conversation, deployment, deployments.load(model)).await?;
    let Err(why) = loaded else { return Ok(()) };
    if new_pin == Some(true) {
        let unpinned = commit(view, Update::Pin { model, pinned: false }).await;
        if unpinned.is_err() {
            bail!("{why}. It stays pinned until `coel model unload`");
        }
    }
    Err(why.into())
}

/// Commits the update and waits until it is applied, so that the user's next command sees it.
async fn commit(view: &MeshView, update: Update) -> anyhow::Result<()> {
    match update {
        Update::Pin { .. } | Update::Alias { model: Some(_), .. } => view.update_or_local(update).await?,
        _ => view.update_for_person(update).await.map_err(|error| anyhow!(error.describe(view)))?,
    }
    view.until_applied_everywhere().await;
    Ok(())
}

/// Reports the model's progress until `work` is done. Fails if the client disconnects first.
async fn with_progress<T>(
    conversation: &mut Conversation,
    deployment: &LocalDeployment,
    work: impl Future<Output = T>,
) -> Result<T, Disconnected> {
    tokio::pin!(work);
    let mut period = interval_at(Instant::now() + PROGRESS_PERIOD, PROGRESS_PERIOD);
    period.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut last_progress = None;
    let mut unchanged_since = Instant::now();
    let mut explained = false;
    loop {
        tokio::select! {
            done = &mut work => return Ok(done),
            () = conversation.closed() => return Err(Disconnected),
            _ = period.tick() => {}
        }
        let model = deployment.summary();
        let is_registered = deployment.view.snapshot().registered().is_some();
        let steps = deployment.view.work();
        let progress = Some((is_registered, model.state, model.bytes_held, WorkStatus::advance(&steps, &model.id)));
        if last_progress != progress {
            last_progress = progress;
            unchanged_since = Instant::now();
            explained = false;
        }
        if model.state == ModelState::Loading
            && let Some(step) = WorkStatus::leading(&steps, &model.id)
        {
            conversation.report(Report::step(&step.what(), step.done, step.total)).await;
        }
        if unchanged_since.elapsed() >= QUIET_WAIT && !explained {
            explained = true;
            let what = if is_registered { reason(&model) } else { "Waiting for the nodes to free their disks.".into() };
            conversation.report(Report::Message(what)).await;
        }
    }
}

/// Describes what a pending change of the model's state is waiting for.
fn reason(model: &ModelSummary) -> String {
    let name = &model.name;
    match (model.state, model.problem.as_ref().or(model.waiting_for.as_ref())) {
        (ModelState::Unloading | ModelState::Removing, _) => format!("Waiting for the running requests of {name}."),
        (_, Some(why)) => format!("Not ready yet: {why}"),
        (ModelState::Unloaded, None) => format!("Waiting for memory for {name}."),
        (_, None) => format!("Waiting for the mesh; {name} is {}.", model.state),
    }
}
