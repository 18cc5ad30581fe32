//! Gets a running node to serve the model that `coel run` or `coel up --model` names.
//!
//! Invariants: a model that the mesh has is neither downloaded nor imported again, and the mesh keeps its default
//! model.

use std::fmt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use coel_cloud::{Location, LocationError};
use tokio::time::sleep;

use super::console::note;
use super::paths;
use super::print::{Progress, lowered_precision};
use super::{Failure, client, interruptible, models, until_interrupted};
use crate::catalog::records;
use crate::catalog::work::LOADING;
use crate::control::models::await_model;
use crate::control::request::Import;
use crate::control::{ControlError, ControlRequest, Scope};
use crate::import::ollama::OllamaModel;
use crate::import::{ImportFailure, Until};
use crate::mesh::view::progress::{WorkKind, WorkStatus};
use crate::monitor::status::{ModelState, ModelSummary, StatusDocument};
use coel_api::service::ModelInfo;

const SOURCES: &str =
    "a checkpoint folder, a GGUF file, a Hugging Face name (ORG/NAME), a URL, or a name that `ollama ls` shows";
const POLL_PERIOD: Duration = Duration::from_millis(100);
/// Time for a newly started node to hear from the leader. Elections take up to 3 s.
const LEADER_TIMEOUT: Duration = Duration::from_secs(10);
/// Delay before retrying a failed load.
const LOAD_RETRY: Duration = Duration::from_secs(5);
/// Delay before a pull is resumed after an outage. It doubles each time.
const PULL_RETRY: Duration = Duration::from_secs(5);
const PULL_RETRY_MAX: Duration = Duration::from_secs(600);
/// After this long without progress, the command prints why the model is not ready.
const EXPLAIN_AFTER: Duration = Duration::from_secs(3);
/// How long to wait without progress while the node reports a problem. The wait gives the leader time to replan.
const PROBLEM_TIMEOUT: Duration = Duration::from_secs(15);
/// How long to wait without progress when no problem is reported. Initializing a GPU can take minutes.
const STALL_TIMEOUT: Duration = Duration::from_secs(300);

/// A model as the user named it.
#[derive(Debug, PartialEq)]
pub enum WantedModel {
    /// An absolute path.
    Folder(PathBuf),
    Remote(Location),
    /// A name in the mesh, or else in Ollama's store.
    Name(String),
}

/// The purpose for which a command requests a model.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Goal {
    /// Chat with the model immediately.
    Chat,
    /// Return once a node in another process serves it.
    HandOver,
    /// Serve it until stopped. The command can therefore wait for nodes that add the missing memory.
    Serve,
}

impl Goal {
    fn gives_up(self) -> bool {
        self != Self::Serve
    }
}

/// Whether the wanted model is a registered one, judging by names alone.
#[derive(Debug, PartialEq)]
enum Match {
    Same,
    Different,
    Unknown,
}

impl WantedModel {
    /// Parses a model argument. An existing folder takes precedence over a Hub name.
    pub fn parse(text: &str) -> Result<Self, Failure> {
        let location = match paths::location(text.as_ref()) {
            Err(error) if matches!(error.downcast_ref(), Some(LocationError::Unknown(_))) => {
                return Ok(Self::Name(text.to_owned()));
            }
            location => location.map_err(Failure::usage)?,
        };
        match location.folder() {
            None if matches!(paths::in_ollama(text.as_ref()), Ok(Some(_))) => Ok(Self::Name(text.to_owned())),
            None => Ok(Self::Remote(location)),
            Some(folder) => Ok(Self::Folder(paths::checkpoint_for_node(folder)?)),
        }
    }

    /// Fails for a name that cannot be imported, pulled or restored, and so could only refer to a model already in a
    /// mesh.
    pub fn check_obtainable(&self, data: &Path) -> Result<(), Failure> {
        match self {
            Self::Name(name) if !is_kept(data, name) => ollama_manifest(name).map(drop),
            _ => Ok(()),
        }
    }

    fn compare(&self, served: &ModelInfo) -> Match {
        match self {
            Self::Name(name) if ModelInfo::find(std::slice::from_ref(served), Some(name)).is_some() => Match::Same,
            Self::Name(_) => Match::Different,
            Self::Remote(location)
                if location.is_on_hub() && served.name.parse().is_ok_and(|name: Location| name.is_on_hub()) =>
            {
                let served_repository = served.name.split(':').next().unwrap_or_default();
                let is_same = location.to_string().trim_start_matches("hf://").eq_ignore_ascii_case(&served.name);
                if !location.name().eq_ignore_ascii_case(served_repository) {
                    Match::Different
                } else if is_same {
                    Match::Same
                } else {
                    // Different tags may refer to the same file, and an omitted tag may refer to any file.
                    Match::Unknown
                }
            }
            Self::Remote(_) | Self::Folder(_) => Match::Unknown,
        }
    }
}

impl fmt::Display for WantedModel {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Folder(folder) => write!(f, "{}", folder.display()),
            Self::Remote(location) => f.write_str(location.to_string().trim_start_matches("hf://")),
            Self::Name(name) => f.write_str(name),
        }
    }
}

/// Registers `wanted` unless the mesh has it, and waits until the node serves it or a version that replaces it.
pub async fn provide(data: &Path, wanted: &WantedModel, goal: Goal) -> Result<ModelInfo, Failure> {
    let status = interruptible(settled_status(data, wanted)).await?;
    let model = if status.models.is_empty() {
        register(data, wanted, goal).await?
    } else {
        find_or_add(data, wanted, &status, goal).await?
    };
    interruptible(until_served(data, model, goal.gives_up())).await
}

/// Waits until the node serves the current version of `model`, and returns that version.
async fn until_served(data: &Path, mut model: ModelInfo, gives_up: bool) -> Result<ModelInfo, Failure> {
    loop {
        let _waiter = await_model(data, &model.id).await;
        let waited = wait_until_ready(Scope::new(data, &model.id), gives_up, |_| false).await;
        // After a model update, the same name refers to the new version, which has another id.
        let is_successor = |other: &ModelInfo| other.name == model.name && other.id != model.id;
        let may_be_replaced = match &waited {
            Ok(status) => status.models.iter().any(is_successor),
            Err(_) => true,
        };
        if may_be_replaced {
            let current = named(data, &model.name).await;
            if let Some(successor) = current.ok().filter(is_successor) {
                model = successor;
                continue;
            }
        }
        let is_removed = async || Scope::from(data).status().await.is_ok_and(|status| !status.models.contains(&model));
        match waited {
            Ok(status) if status.selected_summary().is_some_and(|it| !it.kind.generates()) => {
                note(format_args!("Serving {} at {}/v1", model.name, status.api));
            }
            Ok(status) => announce(&model, &status),
            // Removing the model must not stop a long-running node.
            Err(_) if !gives_up && is_removed().await => {
                note(format_args!("{} was removed from the mesh.", model.name))
            }
            Err(failure) => return Err(failure),
        }
        return Ok(model);
    }
}

/// Finds the wanted model in a mesh that already has models, or adds it.
async fn find_or_add(
    data: &Path,
    wanted: &WantedModel,
    status: &StatusDocument,
    goal: Goal,
) -> Result<ModelInfo, Failure> {
    let gives_up = goal.gives_up();
    let matching = |found| status.models.iter().filter(move |model| wanted.compare(model) == found);
    let text = wanted.to_string();
    let alias_owner = status.model_details.iter().find(|model| model.aliases.contains(&text));
    let aliased = status.models.iter().find(|model| alias_owner.is_some_and(|owner| owner.id == model.id));
    let until_leader = || interruptible(wait_until_ready(data.into(), gives_up, takes_imports));
    let registered = aliased.or_else(|| matching(Match::Same).next());
    // Only local files get past this match. The mesh may have them under another name.
    let dir = match (wanted, registered) {
        (WantedModel::Name(name), _) => match named(data, name).await {
            Err(_) if paths::in_ollama(name.as_ref())?.is_some() => ollama_manifest(name)?,
            Err(_) if is_kept(data, name) => return restore(data, name).await,
            found => return found,
        },
        (_, Some(model)) => return Ok(model.clone()),
        (WantedModel::Folder(folder), None) => folder.clone(),
        (WantedModel::Remote(location), None) => {
            until_leader().await?;
            // A pull compares hashes, and skips anything that the mesh already has.
            note(format_args!("Pulling {wanted}, unless the mesh has it under another name"));
            // A failed download must not stop a long-running node that has other models.
            match pull(data, location, goal).await {
                Err(failure) if !gives_up => note(format_args!("Cannot pull {wanted}: {}", failure.message)),
                pulled => return pulled,
            }
            // The pull failed. If the mesh may have the model under another name, go on with what it has.
            if let Some(model) = matching(Match::Unknown).next() {
                return Ok(status.selected_model().unwrap_or(model).clone());
            }
            note("The node keeps serving its other models.");
            // There is no model to return, and an error would stop the node.
            return std::future::pending().await;
        }
    };
    let identify =
        async { Ok(models::ask::<Option<ModelInfo>>(data.into(), ControlRequest::ModelIdentify { dir }).await?) };
    if let Some(model) = interruptible(identify).await? {
        if matches!(wanted, WantedModel::Name(_))
            && let Err(why) =
                models::ask::<()>(Scope::new(data, &model.id), ControlRequest::ModelAlias { alias: text }).await
        {
            note(format_args!("The mesh has {wanted} as {}, and cannot add an alias: {why}", model.name));
        }
        return Ok(model);
    }
    until_leader().await?;
    register(data, wanted, goal).await
}

/// Pulls a model. For [`Goal::Serve`], the pull resumes after every outage. Otherwise a failure is final.
async fn pull(data: &Path, location: &Location, goal: Goal) -> Result<ModelInfo, Failure> {
    if goal.gives_up() {
        return client::pull_model(location.clone(), data, goal == Goal::Chat).await;
    }
    let request = ControlRequest::ModelPull { location: location.clone() };
    let mut pause = PULL_RETRY;
    loop {
        let mut progress = Progress::new();
        let show = move |report| progress.show(report);
        let pulling = Scope::from(data).follow::<Result<ModelInfo, ImportFailure>>(request.clone(), show);
        match until_interrupted(async { Ok(pulling.await?) }).await? {
            Ok(model) => {
                super::template::check(Scope::new(data, &model.id)).await;
                return Ok(model);
            }
            Err(why) if why.is_outage => note(why),
            Err(why) => return Err(why.into()),
        }
        note(format_args!("The node keeps running, and resumes the pull in {} s.", pause.as_secs()));
        sleep(pause).await;
        pause = PULL_RETRY_MAX.min(2 * pause);
    }
}

/// The model with this name, id or alias.
async fn named(data: &Path, name: &str) -> Result<ModelInfo, Failure> {
    match Scope::new(data, name).status().await {
        Ok(status) => status.selected_model.ok_or_else(|| unknown_model(name)),
        Err(ControlError::Refused(why)) => Err(Failure::new(format!("{why}\nTo add a model, give {SOURCES}"))),
        Err(error) => Err(error.into()),
    }
}

fn announce(model: &ModelInfo, status: &StatusDocument) {
    let context = status.context_tokens.get(&model.id);
    let context = context.map(|tokens| format!(", with a context of {tokens} tokens")).unwrap_or_default();
    note(format_args!("Serving {} at {}/v1{context}", model.name, status.api));
    if let Some(lowered) = lowered_precision(status) {
        note(lowered);
    }
    for work in status.progress.iter().filter(|work| work.is_for(WorkKind::Background, &model.id)) {
        note(format_args!("Still {work}; see `coel status`."));
    }
    if status.selected_summary().is_some_and(|model| model.local) {
        note("The mesh has no quorum, so it runs on this node alone; see `coel status`.");
    }
    if let Some(default) = status.model_details.iter().find(|other| other.default && other.id != model.id) {
        note(format_args!("Requests that name no model go to {}; `coel model default` changes that.", default.name));
    }
}

async fn register(data: &Path, wanted: &WantedModel, goal: Goal) -> Result<ModelInfo, Failure> {
    let (dir, name) = match wanted {
        WantedModel::Name(name) if is_kept(data, name) => return restore(data, name).await,
        WantedModel::Folder(folder) => (folder.clone(), None),
        WantedModel::Name(name) => (paths::for_node(&ollama_model(name)?.manifest)?, Some(name.clone())),
        WantedModel::Remote(location) => {
            note(format_args!("Pulling {wanted}"));
            return pull(data, location, goal).await;
        }
    };
    note(format_args!("Importing {wanted}{}", if name.is_some() { " from Ollama's store" } else { "" }));
    let import = Import { dir, name, rungs: Vec::new(), until: Until::Servable };
    client::add_model(ControlRequest::Import(import), data).await
}

/// Whether the data folder has a record of this name, as it does for the models of a former mesh. A model in Ollama's
/// store is imported instead, because the folder may have only a part of it.
fn is_kept(data: &Path, name: &str) -> bool {
    records::named(data, name).is_some() && ollama_model(name).is_err()
}

async fn restore(data: &Path, name: &str) -> Result<ModelInfo, Failure> {
    let model = client::add_model(ControlRequest::RestoreNamed { name: name.to_owned() }, data).await?;
    note(format_args!("Restored {} from the weights on this disk", model.name));
    Ok(model)
}

/// The manifest of a model in Ollama's store, whose weights must be a checkpoint.
fn ollama_manifest(name: &str) -> Result<PathBuf, Failure> {
    let model = ollama_model(name)?;
    paths::checkpoint_for_node(&model.file)?;
    paths::for_node(&model.manifest)
}

fn ollama_model(name: &str) -> Result<OllamaModel, Failure> {
    paths::in_ollama(name.as_ref())?.ok_or_else(|| unknown_model(name))
}

fn unknown_model(name: &str) -> Failure {
    Failure::usage(format!("unknown model '{name}': no file or folder has this name; expected {SOURCES}"))
}

fn takes_imports(status: &StatusDocument) -> bool {
    status.leader.is_some() || status.local
}

/// Waits until a node that has just started can add or remove a model. After [`LEADER_TIMEOUT`] the node's own refusal
/// explains more than a longer wait.
pub async fn until_writable(data: &Path) -> Result<(), Failure> {
    let deadline = Instant::now() + LEADER_TIMEOUT;
    interruptible(async {
        while !takes_imports(&Scope::from(data).status().await?) && Instant::now() < deadline {
            sleep(POLL_PERIOD).await;
        }
        Ok(())
    })
    .await
}

/// Polls the status until the node knows which models the mesh has. If a running import may register the wanted name,
/// also waits for that import.
async fn settled_status(data: &Path, wanted: &WantedModel) -> Result<StatusDocument, Failure> {
    let deadline = Instant::now() + LEADER_TIMEOUT;
    let mut progress = Progress::new();
    loop {
        let status = Scope::from(data).status().await?;
        let mut import = None;
        if let WantedModel::Name(name) = wanted {
            import = status.progress.iter().find(|work| work.may_register(name));
            if import.is_some() && !status.models.is_empty() && named(data, name).await.is_ok() {
                return Ok(status);
            }
        }
        if let Some(import) = import {
            progress.set(&import.what(), import.done, import.total);
        } else if !status.models.is_empty() || takes_imports(&status) || Instant::now() > deadline {
            return Ok(status);
        }
        sleep(POLL_PERIOD).await;
    }
}

/// How far a model's load has come. Any change counts as progress.
#[derive(Clone, Copy, PartialEq)]
struct LoadProgress {
    bytes_held: u64,
    coverage: f64,
    work_done: u64,
}

/// Waits until the node serves the scope's model, or its status satisfies `is_enough`. Loads the model if the scope
/// names one that is unloaded.
async fn wait_until_ready(
    scope: Scope<'_>,
    gives_up: bool,
    is_enough: impl Fn(&StatusDocument) -> bool,
) -> Result<StatusDocument, Failure> {
    let mut load_failure = None;
    let mut bar = Progress::new();
    let mut last_progress = None;
    let mut last_progress_at = Instant::now();
    let mut explained_progress = None;
    loop {
        let asked = Instant::now();
        let status = scope.status().await?;
        // Poll less often if the status is slow to build. It lists every expert, so frequent polling would take CPU
        // time from loading the model.
        let pause = (10 * asked.elapsed()).clamp(POLL_PERIOD, 10 * POLL_PERIOD);
        let is_embedder = status.selected_summary().is_some_and(|model| !model.kind.generates());
        let is_unloaded = |model: &ModelSummary| match model.state {
            // In local mode (without quorum), a model may stay in `Loading` until it is requested, so request it.
            ModelState::Loading => model.local,
            state => state != ModelState::Loaded,
        };
        if scope.model.is_some() && status.selected_summary().is_some_and(is_unloaded) {
            match models::ask::<ModelSummary>(scope, ControlRequest::ModelLoad { pin: None }).await {
                Ok(_) => return Ok(scope.status().await?),
                Err(ControlError::Refused(why)) if !gives_up => {
                    if load_failure.as_ref() != Some(&why) {
                        note(format_args!("Not ready yet: {why}"));
                    }
                    load_failure = Some(why);
                    sleep(LOAD_RETRY).await;
                    continue;
                }
                Err(error) => return Err(error.into()),
            }
        }
        let readiness = &status.readiness;
        if readiness.ready || is_embedder || is_enough(&status) {
            return Ok(status);
        }
        let steps = &status.progress;
        let id = status.selected_model().map_or("", |model| model.id.as_str());
        // A failing load restarts repeatedly, which does not count as progress.
        let has_no_problem = status.selected_summary().is_some_and(|model| model.problem.is_none());
        let work_done = if has_no_problem { WorkStatus::advance(steps, id) } else { 0 };
        let latest = Some(LoadProgress { bytes_held: readiness.bytes_held, coverage: readiness.coverage, work_done });
        if last_progress != latest {
            last_progress = latest;
            last_progress_at = Instant::now();
        }
        if gives_up && last_progress_at.elapsed() >= timeout(&status) {
            return Err(Failure::new(format!(
                "the model cannot be served: {readiness}\nIf it needs another machine, keep this node running with `coel up` and see `coel invite`"
            )));
        }
        if last_progress_at.elapsed() < EXPLAIN_AFTER {
            match WorkStatus::leading(steps, id) {
                Some(step) => bar.set(&step.what(), step.done, step.total),
                None => bar.set(LOADING, readiness.bytes_held, readiness.bytes_assigned),
            }
        } else if explained_progress != last_progress {
            // Dropping the old bar clears it from the terminal.
            bar = Progress::new();
            explained_progress = last_progress;
            note(format_args!("Not ready yet: {readiness}"));
        }
        sleep(pause).await;
    }
}

/// How long to wait without progress before giving up, given the node's status.
fn timeout(status: &StatusDocument) -> Duration {
    let stores_only = status.nodes.iter().any(|node| node.node_id == status.node_id && node.store_only);
    // Ignore the planner's problem until this node has loaded its trunk, since the planner may just be waiting for
    // that.
    let has_offered = status.device.is_some() || status.deployment.entry_only.contains(&status.node_id);
    let has_problem = status.readiness.problem.is_some() || (status.planner.is_some() && has_offered);
    if stores_only {
        Duration::ZERO
    } else if has_problem {
        PROBLEM_TIMEOUT
    } else {
        STALL_TIMEOUT
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_existing_folder_wins_over_a_hub_name() {
        // Tests run in the crate's folder.
        let folder = std::path::absolute("src/cli").unwrap();
        assert_eq!(WantedModel::parse("src/cli").unwrap(), WantedModel::Folder(folder));
        assert_eq!(WantedModel::parse("src/other").unwrap(), WantedModel::Remote("hf://src/other".parse().unwrap()));
        for (text, cause) in [("./absent", "no such file or folder"), ("src/lib.rs", "is a file"), ("tiny", "ORG/NAME")]
        {
            let failure =
                WantedModel::parse(text).and_then(|model| model.check_obtainable("absent".as_ref())).unwrap_err();
            assert!(failure.message.contains(cause), "{failure:?}");
        }
    }

    #[test]
    fn ambiguous_names_compare_as_unknown() {
        for (wanted, served, expected) in [
            ("org/model", "Org/Model", Match::Same),
            ("https://huggingface.co/org/model", "org/model", Match::Same),
            ("model", "org/model", Match::Same),
            ("org/other", "org/model", Match::Different),
            ("other", "org/model", Match::Different),
            ("org/model@v2", "org/model", Match::Unknown),
            ("hf.co/org/model:q4_k_m", "org/model:Q4_K_M", Match::Same),
            ("org/model:Q8_0", "org/model:Q4_K_M", Match::Unknown),
            ("org/model", "org/model:Q4_K_M", Match::Unknown),
            ("org/other:Q4_K_M", "org/model:Q4_K_M", Match::Different),
            ("org/model", "renamed", Match::Unknown),
            ("s3://bucket/model", "model", Match::Unknown),
            ("src", "src", Match::Unknown),
        ] {
            let served = ModelInfo { id: "00".into(), name: served.into() };
            assert_eq!(WantedModel::parse(wanted).unwrap().compare(&served), expected, "{wanted} {served:?}");
        }
    }
}
