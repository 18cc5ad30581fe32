//! `coel ps`, and `coel model ls`, `show`, `load`, `unload`, `rm`, `default` and `alias`.

use std::collections::{BTreeMap, BTreeSet};
use std::io::Write;
use std::path::Path;

use clap::Args;
use coel_base::text::single_line;
use coel_store::{Blobs, drop_ballast};
use serde::de::DeserializeOwned;

use super::console::note;
use super::joined::NOT_SYNCED;
use super::node_use::as_guest;
use super::on_demand::{self, Found, Models};
use super::print::{self, Progress};
use super::{ClientArgs, Failure, listing, until_ctrl_c, up};
use crate::config::stored_formats;
use crate::control::adapters::rescue::Rescue;
use crate::control::description::Description;
use crate::control::models::{self, Removed};
use crate::control::{ControlError, ControlRequest, Scope};
use crate::mesh::membership::data_folder::unusable_folder;
use crate::mesh::membership::former_member::FormerMember;
use crate::monitor::status::{ModelState, ModelSummary};
use crate::runtime::{self, Origin};
use crate::weights::former;

const NO_MODELS: &str = "has no models; add one with `coel pull` or `coel model import`";

/// A command that acts on one model.
#[derive(Debug, Args)]
pub struct Named {
    /// Name or id of a model, as shown by `coel model ls`.
    pub(super) model: String,
    #[command(flatten)]
    pub(super) client: ClientArgs,
}

/// `coel model rm`.
#[derive(Debug, Args)]
pub struct Remove {
    /// Names or ids of models, as shown by `coel model ls`.
    #[arg(value_name = "MODEL", required = true)]
    models: Vec<String>,
    #[command(flatten)]
    client: ClientArgs,
}

/// The arguments of `coel model ls`.
#[derive(Debug, Args)]
pub struct List {
    #[command(flatten)]
    client: ClientArgs,
    /// Also show full ids, requests, and each model's shares of the nodes' memory.
    #[arg(long, short)]
    verbose: bool,
}

/// `coel model load`.
#[derive(Debug, Args)]
pub struct Load {
    #[command(flatten)]
    named: Named,
    /// Keep it loaded: no other model evicts it.
    #[arg(long)]
    pin: bool,
    /// Let other models evict it again.
    #[arg(long, conflicts_with = "pin")]
    unpin: bool,
}

/// `coel model default`.
#[derive(Debug, Args)]
pub struct SetDefault {
    /// Name, id or alias of the new default model.
    model: Option<String>,
    #[command(flatten)]
    client: ClientArgs,
}

/// `coel model alias`.
#[derive(Debug, Args)]
pub struct Alias {
    /// The other name, which requests and commands then accept. Without MODEL, shows what it stands for.
    alias: Option<String>,
    /// Name or id of the model that it stands for.
    model: Option<String>,
    /// Remove the alias. The model stays.
    #[arg(long, requires = "alias", conflicts_with = "model")]
    rm: bool,
    #[command(flatten)]
    client: ClientArgs,
}

/// Sends a request, and shows its progress.
pub async fn ask<T: DeserializeOwned>(scope: Scope<'_>, request: ControlRequest) -> Result<T, ControlError> {
    let mut progress = Progress::new();
    scope.follow(request, |report| progress.show(report)).await
}

/// Like [`ask`], until Ctrl-C.
async fn send<T: DeserializeOwned>(scope: Scope<'_>, request: ControlRequest) -> Result<T, Failure> {
    let interrupted = || Failure::new("interrupted. The mesh may still complete the change; see `coel model ls`");
    Ok(until_ctrl_c(as_guest(scope.data, ask(scope, request))).await.ok_or_else(interrupted)??)
}

async fn summaries(data: &Path) -> Result<Vec<ModelSummary>, Failure> {
    Ok(Scope::from(data).status().await?.model_list())
}

/// `coel model ls`.
pub async fn list(List { client, verbose }: List) -> Result<(), Failure> {
    let status = match Models::of(&client.data.dir).await? {
        Models::Running(status) => *status,
        Models::Stopped { models, .. } => return list_stopped(&models.summaries(), &client, verbose),
        Models::None => return list_stopped(&[], &client, verbose),
    };
    let status = if client.output.json { status } else { status.labelled() };
    let mut models = status.model_list();
    // The list is useful without these sizes, which a node of an earlier release or one that is stopping does not give.
    let on_disk: BTreeMap<String, u64> =
        Scope::from(&*client.data.dir).ask(ControlRequest::ModelDiskUse).await.unwrap_or_default();
    for model in &mut models {
        model.disk_bytes = on_disk.get(&model.id).copied();
    }
    if client.output.json {
        return print::json(&models);
    }
    match &models[..] {
        [] if !status.has_joined() => note(NOT_SYNCED),
        [] if status.any_import().is_some() => {}
        [] => note(format_args!("The mesh {NO_MODELS}.")),
        models => print_list(models, verbose)?,
    }
    print::models::progress(&mut remarks(), &status.progress)?;
    Ok(print::models::removals(&mut remarks(), &status.removals)?)
}

fn print_list(models: &[ModelSummary], verbose: bool) -> std::io::Result<()> {
    print::models::list(&mut print::stdout(), models, verbose)?;
    print::models::problems(&mut remarks(), models)
}

fn remarks() -> impl Write {
    listing::remarks(print::stdout())
}

fn list_stopped(models: &[ModelSummary], client: &ClientArgs, verbose: bool) -> Result<(), Failure> {
    if client.output.json {
        return print::json(&models);
    }
    if let Some(former) = FormerMember::of(&client.data.dir) {
        note(format_args!("No model can be served, because {former}."));
    } else if models.is_empty() {
        note(format_args!(
            "The data folder {} has no models; add one with `coel run` or `coel pull`.",
            client.data.dir.display()
        ));
    }
    if models.is_empty() {
        return Ok(());
    }
    Ok(print_list(models, verbose)?)
}

/// `coel ps`.
pub async fn running(client: ClientArgs) -> Result<(), Failure> {
    let data = &client.data.dir;
    let Found::Running(status) = on_demand::find(data).await? else {
        if let Some(why) = unusable_folder(data) {
            return Err(Failure::new(why));
        }
        if client.output.json {
            return print::json(&Vec::<ModelSummary>::new());
        }
        let why = match FormerMember::of(data) {
            Some(former) => former.to_string(),
            None => format!("no node runs on {}. `coel up` starts one", data.display()),
        };
        note(format_args!("No model is loaded, because {why}."));
        return Ok(());
    };
    let mut models = status.model_list();
    models.retain(|model| model.state != ModelState::Unloaded);
    if client.output.json {
        return print::json(&models);
    }
    match &models[..] {
        [] if !status.has_joined() => note(NOT_SYNCED),
        [] if status.any_import().is_some() => {}
        [] if status.models.is_empty() => note(format_args!("The mesh {NO_MODELS}.")),
        [] => note("No model is loaded. `coel ls` lists those that a request can load."),
        models if listing::is_piped() => {
            writeln!(print::stdout(), "{}", listing::text(print::models::brief_table(models, &status)))?;
            print::models::problems(&mut remarks(), models)?;
        }
        models => print::models::brief(&mut print::stdout(), models, &status)?,
    }
    Ok(print::models::progress(&mut remarks(), &status.progress)?)
}

fn not_in_folder(model: &str, data: &Path) -> Failure {
    Failure::new(format!("unknown model '{model}'; the data folder {} has no models", data.display()))
}

impl Named {
    async fn send<T: DeserializeOwned>(&self, request: ControlRequest) -> Result<T, Failure> {
        send(Scope::new(&self.client.data.dir, &self.model), request).await
    }

    /// `coel model show`.
    pub async fn show(self) -> Result<(), Failure> {
        let data = &self.client.data.dir;
        let mut may_retry = true;
        let model: Description = loop {
            match Models::of(data).await? {
                Models::Running(_) => match ask(Scope::new(data, &self.model), ControlRequest::ModelShow).await {
                    // The node has stopped between the two requests.
                    Err(ControlError::NotRunning(_) | ControlError::Broken(_)) if may_retry => may_retry = false,
                    described => break described?,
                },
                Models::Stopped { models, .. } => break models.describe(&self.model)?,
                Models::None => return Err(not_in_folder(&self.model, data)),
            }
        };
        if self.client.output.json {
            return print::json(&model);
        }
        Ok(print::description(&mut print::stdout(), &model)?)
    }

    /// `coel model unload`.
    pub async fn unload(self) -> Result<(), Failure> {
        let model: ModelSummary = self.send(ControlRequest::ModelUnload).await?;
        if self.client.output.json {
            return print::json(&model);
        }
        note(format_args!("Unloaded {}.", single_line(&model.name)));
        Ok(())
    }
}

impl Remove {
    pub fn run(self) -> Result<(), Failure> {
        let data = &self.client.data.dir;
        if former::is_former(data) {
            return up::block_on(self.remove_after_leaving());
        }
        let origin =
            || if runtime::has_mesh(data) { Ok(Origin::Existing) } else { Err(not_in_folder(&self.models[0], data)) };
        on_demand::with_any_node(data, origin, async {
            for scope in self.distinct_models().await? {
                self.remove(scope).await?;
            }
            Ok(())
        })
    }

    /// Deletes the models that a node has kept from the mesh that it has left. Their adapters are saved first, since
    /// that mesh may be gone.
    async fn remove_after_leaving(&self) -> Result<(), Failure> {
        let data = self.client.data.dir.as_path();
        let _lock = runtime::lock_after_readers(data).await?;
        if !former::is_former(data) {
            return Err(Failure::new("nothing was removed, because the node is in a mesh again; repeat the command"));
        }
        stored_formats::check(data)?;
        drop_ballast(data);
        let models = former::find(data, &self.models)?;
        let blobs = Blobs::open(data)?;
        let rescue = Rescue { data, blobs: &blobs, node: None };
        for record in models.values() {
            rescue.save(&record.adapters).await?.iter().for_each(note);
        }
        former::remove(data, &blobs, &models)?;
        for (id, record) in models {
            self.report(&Removed { id: id.to_string(), name: record.name, absent: Vec::new(), new_default: None })?;
        }
        Ok(())
    }

    /// Checks every name before the first removal, so that a mistyped one or an alias removes nothing. A repeated name
    /// could otherwise match another model the second time.
    async fn distinct_models(&self) -> Result<Vec<Scope<'_>>, Failure> {
        let mut ids = BTreeSet::new();
        let mut scopes = Vec::new();
        for name in &self.models {
            let scope = Scope::new(&self.client.data.dir, name);
            let status = scope.status().await?;
            if let Some(model) = status.selected_summary() {
                models::check_not_alias(name, model)?;
            }
            if status.selected_model().is_none_or(|model| ids.insert(model.id.clone())) {
                scopes.push(scope);
            }
        }
        Ok(scopes)
    }

    async fn remove(&self, scope: Scope<'_>) -> Result<(), Failure> {
        super::adapter_files::save_all(scope).await?;
        let removed: Removed = send(scope, ControlRequest::ModelRemove).await?;
        self.report(&removed)
    }

    fn report(&self, removed: &Removed) -> Result<(), Failure> {
        if self.client.output.json {
            return print::json(removed);
        }
        note(format_args!("Removed {}.", single_line(&removed.name)));
        if !removed.absent.is_empty() {
            let absent = removed.absent.join(", ");
            note(format_args!(
                "These nodes still have to delete their copies, and will when they are up: {}.",
                single_line(&absent)
            ));
        }
        if let Some(default) = &removed.new_default {
            note(format_args!("The default model is now {}.", single_line(default)));
        }
        Ok(())
    }
}

impl Load {
    pub async fn run(self) -> Result<(), Failure> {
        // `None` leaves the pin as it is.
        let pin = (self.pin || self.unpin).then_some(self.pin);
        let model: ModelSummary = self.named.send(ControlRequest::ModelLoad { pin }).await?;
        if self.named.client.output.json {
            return print::json(&model);
        }
        note(format_args!("{} is loaded{}.", single_line(&model.name), if model.pinned { " and pinned" } else { "" }));
        Ok(())
    }
}

impl SetDefault {
    pub async fn run(self) -> Result<(), Failure> {
        let data = &self.client.data.dir;
        let model: ModelSummary = match &self.model {
            Some(model) => send(Scope::new(data, model), ControlRequest::ModelDefault).await?,
            None => {
                let models = summaries(data).await?;
                let lack = if models.is_empty() { NO_MODELS } else { "has no chat model, and therefore no default" };
                let default = models.into_iter().find(|model| model.default);
                default.ok_or_else(|| Failure::new(format!("the mesh {lack}")))?
            }
        };
        if self.client.output.json {
            return print::json(&model);
        }
        Ok(writeln!(std::io::stdout(), "{}", single_line(&model.name))?)
    }
}

impl Alias {
    pub async fn run(self) -> Result<(), Failure> {
        let Self { alias, model, rm, client } = self;
        let data = &*client.data.dir;
        let is_change = rm || model.is_some();
        if is_change && let Some(alias) = alias.clone() {
            let request =
                if rm { ControlRequest::ModelUnalias { alias } } else { ControlRequest::ModelAlias { alias } };
            send::<()>(Scope { data, model: model.as_deref() }, request).await?;
        }
        let models = summaries(data).await?;
        let all_aliases = models.iter().flat_map(|model| model.aliases.iter().map(move |alias| (alias, &model.name)));
        let shown: BTreeMap<_, _> =
            all_aliases.filter(|(known, _)| alias.as_ref().is_none_or(|asked| asked == *known)).collect();
        match &alias {
            Some(alias) if !is_change && shown.is_empty() => return Err(Failure::new(models::unknown_alias(alias))),
            _ if client.output.json => return print::json(&shown),
            Some(alias) if rm => note(format_args!("Removed the alias {}.", single_line(alias))),
            _ if shown.is_empty() => note("The mesh has no aliases. `coel model alias ALIAS MODEL` adds one."),
            _ => {
                let rows = shown.into_iter().map(|(alias, model)| vec![alias.clone(), model.clone()]);
                writeln!(std::io::stdout(), "{}", listing::text(print::table(&["alias", "model"], 2, rows)))?;
            }
        }
        Ok(())
    }
}
