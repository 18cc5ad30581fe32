//! Control requests that load, unload, remove and name models, and the client call that makes them.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, anyhow, bail};
use coel_base::internal::shell_operand;
use coel_cloud::Location;
use coel_store::{ModelId, Update};
use futures::FutureExt;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio::time::{Instant, MissedTickBehavior, interval_at};

use super::adapters::rescue;
use super::commands::run_with_progress;
use super::error::{Disconnected, NoLogYet};
use super::stored::StoredModel;
use super::{ControlError, Conversation, Reply, Scope, connect, exchange, explain_older, on_progress, template};
use crate::base::system::run_blocking;
use crate::catalog::blob_users::manifest_blobs;
use crate::deployment::{Deployment, Deployments, ModelState, ModelSummary};
use crate::import::pull::pull_until;
use crate::import::recognition::registered_as;
use crate::import::restore::brought;
use crate::import::{ImportFailure, Importer, Until};
use crate::mesh::MeshView;
use crate::mesh::view::progress::WorkStatus;
use crate::monitor::q8_gain::Q8Gain;

/// Names that always mean the default model.
const RESERVED: [&str; 2] = ["default", "coel"];
const PROGRESS_PERIOD: Duration = Duration::from_millis(200);
/// Delay before the reason for a wait is reported.
const QUIET_WAIT: Duration = Duration::from_secs(2);

/// A command for the model that the request line names.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "do")]
pub(crate) enum ModelRequest {
    /// Sets or clears the pin, if given. Replies with a [`ModelSummary`] once this node serves the model.
    #[serde(rename = "model_load")]
    Load { pin: Option<bool> },
    /// Replies with a [`ModelSummary`].
    #[serde(rename = "model_unload")]
    Unload,
    /// Replies with [`Removed`].
    #[serde(rename = "model_remove")]
    Remove,
    /// Makes it the default. Replies with a [`ModelSummary`].
    #[serde(rename = "model_default")]
    Default,
    /// Replies with nothing.
    #[serde(rename = "model_alias")]
    Alias { alias: String },
    /// Removes an alias of any model. Replies with nothing.
    #[serde(rename = "model_unalias")]
    Unalias { alias: String },
    /// Sets the chat template, if given; an empty one resets it. Replies with a [`template::ModelTemplate`].
    #[serde(rename = "model_template")]
    Template { source: Option<String> },
    /// Replies with the registered model that has the same contents as the checkpoint in `dir` (an absolute path).
    /// Finds none unless this node has hashed these very files, so that the command imports them.
    #[serde(rename = "model_identify")]
    Identify { dir: PathBuf },
    /// Pulls with the node's own cloud settings. Replies with the `Result`, so that its error keeps its type.
    #[serde(rename = "model_pull")]
    Pull { location: Location },
    /// Replies with a [`super::description::Description`].
    #[serde(rename = "model_show")]
    Show,
    /// Replies with a [`Q8Gain`], if there is one worth reporting.
    #[serde(rename = "model_q8_gain")]
    Q8Gain,
    /// Gives the model's load foreground priority until the command closes the connection.
    #[serde(rename = "model_await")]
    Await,
    /// Replies with a [`StoredModel`].
    #[serde(rename = "model_locate")]
    Locate,
    /// Replies with the names of the models that this node has from another mesh or from a lost log.
    #[serde(rename = "model_brought")]
    Brought,
}

impl ModelRequest {
    /// The prefix of every `do` tag.
    pub(super) const TAG_PREFIX: &str = "model_";
}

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

/// Sends the request. `progress` receives the bytes done and the total, or a reason for waiting with a total of 0.
pub(crate) async fn ask<T: DeserializeOwned>(
    scope: Scope<'_>,
    request: &ModelRequest,
    progress: impl FnMut(&str, u64, u64),
) -> Result<T, ControlError> {
    exchange(scope, request, on_progress(progress)).await.map_err(explain_older)
}

/// Tells the node on `data` that a command is waiting for `model` to load, until the result is dropped. The load then
/// runs at foreground priority. Older nodes refuse the request, which is harmless.
pub async fn await_model(data: &Path, model: &str) -> impl Send + use<> {
    connect(Scope::new(data, model), ModelRequest::Await).await.ok()
}

/// Asks the node on `data` where it stores `model`.
pub async fn locate_model(data: &Path, model: &str) -> Result<StoredModel, ControlError> {
    ask(Scope::new(data, model), &ModelRequest::Locate, |_, _, _| ()).await
}

pub(crate) fn unknown_alias(alias: &str) -> String {
    format!("the mesh has no alias '{alias}'; `coel model alias` lists them")
}

pub(super) async fn handle(
    conversation: &mut Conversation,
    importer: &Importer,
    deployments: &Deployments,
    request: ModelRequest,
) -> anyhow::Result<Value> {
    let view = deployments.view();
    let asked = conversation.model.clone();
    let needs_log = !matches!(request, ModelRequest::Identify { .. } | ModelRequest::Pull { .. });
    if !view.is_member(&view.mesh()) && needs_log {
        bail!(NoLogYet);
    }
    view.gossip().confirmed().await?;
    let find = || {
        let name = asked.as_deref().context("the request names no model")?;
        let deployment = deployments.find(Some(name))?;
        let id = deployment
            .model
            .context("the mesh has no models; add one with `coel model pull` or `coel model import`")?;
        anyhow::Ok((id, deployment))
    };
    let find_id = || find().map(|(id, _)| id);
    Ok(match request {
        ModelRequest::Identify { dir } => json!(registered_as(importer, &dir).await?),
        ModelRequest::Pull { location } => {
            run_with_progress(conversation, importer.cloud.waits(), |note| {
                pull_until(importer, &location, None, Until::Servable.into(), note)
                    .map(|pulled| Ok(pulled.map_err(ImportFailure::from)))
                    .boxed()
            })
            .await?
        }
        ModelRequest::Brought => json!(brought(importer).await),
        ModelRequest::Q8Gain => {
            let (_, deployment) = find()?;
            json!(Q8Gain::of(&deployment))
        }
        ModelRequest::Locate => {
            let id = find_id()?;
            let meta = importer.registry.get(id).context("this node has not read the model's manifest yet")?;
            let extra = view.mesh().record(id).details.files.clone();
            let blobs = importer.blobs.clone();
            let locate = move || serde_json::to_value(StoredModel::locate(&blobs, &meta.manifest, &extra));
            run_blocking(locate).await?
        }
        ModelRequest::Await => {
            let _waiter = view.waiters().wait_for_load(find_id()?);
            conversation.closed().await;
            Value::Null
        }
        ModelRequest::Load { pin } => {
            let (mut id, mut deployment) = find()?;
            loop {
                let _waiter = view.waiters().wait_for_load(id);
                let Err(why) = load(conversation, deployments, id, &deployment, pin).await else {
                    break json!(deployment.summary());
                };
                // If an update has replaced the model meanwhile, load the new version.
                let next = deployments.successor(id).and_then(|next| Some((next, deployments.get(next)?)));
                let Some(next) = next else {
                    return Err(deployments.why_gone(id).map_or(why, |gone| anyhow!(gone)));
                };
                (id, deployment) = next;
            }
        }
        ModelRequest::Unload => {
            let (id, deployment) = find()?;
            with_progress(conversation, &deployment, deployments.unload(id)).await??;
            json!(deployment.summary())
        }
        ModelRequest::Remove => {
            let (id, deployment) = find()?;
            json!(remove(conversation, importer, deployments, id, &deployment).await?)
        }
        ModelRequest::Template { source } => {
            let id = find_id()?;
            view.mesh().check_chat_model(id)?;
            json!(template::handle(view, &importer.registry, id, source).await?)
        }
        ModelRequest::Show => {
            let (id, deployment) = find()?;
            json!(super::description::Description::of(id, &deployment))
        }
        ModelRequest::Default => {
            let (id, deployment) = find()?;
            commit(view, Update::SetDefault(id)).await?;
            json!(deployment.summary())
        }
        ModelRequest::Alias { alias } if RESERVED.contains(&alias.as_str()) => {
            bail!("'{alias}' always means the default model; set that with `coel model default MODEL`");
        }
        ModelRequest::Alias { alias } => {
            json!(commit(view, Update::Alias { name: alias, model: Some(find_id()?) }).await?)
        }
        ModelRequest::Unalias { alias } if !view.mesh().aliases.contains_key(&alias) => {
            bail!(unknown_alias(&alias));
        }
        ModelRequest::Unalias { alias } => json!(commit(view, Update::Alias { name: alias, model: None }).await?),
    })
}

/// Removes the model, unless the request names it by an alias or its adapters cannot be saved.
async fn remove(
    conversation: &mut Conversation,
    importer: &Importer,
    deployments: &Deployments,
    id: ModelId,
    deployment: &Deployment,
) -> anyhow::Result<Removed> {
    let view = deployments.view();
    let asked = conversation.model.clone();
    let ModelSummary { name, aliases, default: was_default, .. } = deployment.summary();
    if let Some(alias) = asked.as_ref().filter(|asked| aliases.contains(asked)) {
        bail!(
            "'{alias}' is an alias. `coel model alias --rm {}` removes the alias, and `coel model rm {}` the model",
            shell_operand(alias),
            shell_operand(&name)
        );
    }
    // Refuse the reserved names, because repeating the command would remove the next default model too.
    if let Some(word) = asked.as_deref().filter(|asked| RESERVED.contains(asked) && *asked != name) {
        bail!("'{word}' is an alias of the default model. `coel model rm {}` removes it", shell_operand(&name));
    }
    // Until this node has read the model, the `coel model rm` client cannot have saved its adapters.
    if importer.registry.is_unread(id) && !view.mesh().deployment(id).adapters.is_empty() {
        bail!("this node has just started and has not read the model's adapters; try again in a moment");
    }
    // The client exports adapters only if this node can read their model. Otherwise the node saves them itself.
    if deployment.loaded.adapters().registry().is_err() {
        for what in rescue::save_all(importer, id).await? {
            conversation.say(&Reply::Progress { what, done: 0, total: 0 }).await;
        }
    }
    let is_unregistered = !view.unscoped().agreed().models.contains_key(&id);
    let manifests = Vec::from_iter(manifest_blobs(id, view.mesh().record(id).details.attached));
    let absent = with_progress(conversation, deployment, deployments.remove(id)).await??;
    // The log cannot record this removal. Without its manifests, `gc` frees the model instead of keeping it.
    if is_unregistered {
        let blobs = importer.blobs.clone();
        run_blocking(move || blobs.purge(&manifests)).await?;
    }
    let labels = view.mesh().labels();
    let new_default = Some(deployments.default()).filter(|next| was_default && next.model.is_some());
    Ok(Removed {
        id: id.to_string(),
        name,
        absent: absent.into_iter().map(|node| labels.of(node)).collect(),
        new_default: new_default.map(|next| next.summary().name),
    })
}

/// Loads the model. It is pinned first, so that it cannot be evicted in between. A failed load undoes the new pin.
async fn load(
    conversation: &mut Conversation,
    deployments: &Deployments,
    model: ModelId,
    deployment: &Deployment,
    pin: Option<bool>,
) -> anyhow::Result<()> {
    let view = deployments.view();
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
    deployment: &Deployment,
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
        let is_registered = deployment.model.is_some_and(|id| deployment.view.mesh().models.contains_key(&id));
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
            conversation.say(&Reply::Progress { what: step.what(), done: step.done, total: step.total }).await;
        }
        if unchanged_since.elapsed() >= QUIET_WAIT && !explained {
            explained = true;
            let what = if is_registered { reason(&model) } else { "Waiting for the nodes to free their disks.".into() };
            conversation.say(&Reply::Progress { what, done: 0, total: 0 }).await;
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
