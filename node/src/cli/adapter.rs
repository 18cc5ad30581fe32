//! `coel adapter`: the LoRA adapters of the mesh's models.

use std::{
    io::Write,
    path::{Path, PathBuf},
};

use clap::{ArgGroup, Args, Subcommand};
use coel_adapters::{Adapter, AdapterError, MergeOptions, RANK_MAX, check_name, merge, peft};
use coel_base::text::single_line;
use coel_placement::size::Size;
use coel_weights::{config::ModelSpec, hub_cache};
use serde_json::json;

use super::{ClientArgs, Failure, Output, ScopedArgs, console::note, model_arg::open_headers, paths, print, template};
use crate::{
    control::{
        Scope,
        adapters::{self, Published, rescue},
    },
    deployment::adapters::{AdapterStatus, VersionStatus},
    mesh::now_ms,
};

/// Length of the version id prefix shown in tables.
const ID_CHARS: usize = 12;

/// `coel adapter`.
#[derive(Debug, Subcommand)]
pub enum AdapterCommand {
    /// List adapters and their versions. Without --model, those of every model.
    Ls {
        /// Only this adapter.
        name: Option<String>,
        #[command(flatten)]
        client: ScopedArgs,
    },
    /// Publish an adapter in PEFT's format, as a new version if the name exists.
    Import {
        /// Folder with adapter_config.json and adapter_model.safetensors.
        dir: PathBuf,
        /// Name of the adapter in the mesh [default: the folder's name].
        #[arg(long, value_parser = adapter_name)]
        name: Option<String>,
        /// The Jinja chat template that it was trained with [default: the one in DIR, or else the model's].
        #[arg(long, value_name = "FILE")]
        chat_template: Option<PathBuf>,
        /// Use the model's chat template, even if DIR has one.
        #[arg(long, conflicts_with = "chat_template")]
        no_chat_template: bool,
        #[command(flatten)]
        client: ScopedArgs,
    },
    /// Write an adapter to a folder in PEFT's format.
    #[command(group = ArgGroup::new("destination").required(true).args(["dir", "out"]))]
    Export {
        /// NAME for its current version, or NAME@VERSION.
        adapter: String,
        /// The folder to write.
        dir: Option<PathBuf>,
        /// The same as DIR.
        #[arg(long, value_name = "DIR")]
        out: Option<PathBuf>,
        /// Replace an adapter that is already in the folder.
        #[arg(long)]
        force: bool,
        #[command(flatten)]
        client: ScopedArgs,
    },
    /// Return to the previous version of an adapter, or to any other. No version is deleted.
    Rollback {
        /// NAME for the version before the current one, or NAME@VERSION.
        adapter: String,
        #[command(flatten)]
        client: ScopedArgs,
    },
    /// Remove an adapter or one of its versions from the mesh. Requests in progress finish with it.
    Rm {
        /// NAME for all its versions, or NAME@VERSION.
        adapter: String,
        #[command(flatten)]
        client: ScopedArgs,
    },
    /// Combine adapters into one, by averaging their weight updates.
    Merge(Merge),
}

/// `coel adapter merge`.
#[derive(Debug, Args)]
#[command(group = ArgGroup::new("destination").required(true).multiple(true).args(["name", "out"]))]
pub struct Merge {
    /// Two or more of NAME, NAME@VERSION or a PEFT folder. A name in the mesh takes precedence; write ./NAME for the folder.
    #[arg(required = true, num_args = 2.., value_name = "ADAPTER")]
    adapters: Vec<PathBuf>,
    /// Publish the result under this name.
    #[arg(long, value_parser = adapter_name)]
    name: Option<String>,
    /// Write the result to this folder in PEFT's format.
    #[arg(long, value_name = "DIR")]
    out: Option<PathBuf>,
    /// Replace an adapter that is already in --out.
    #[arg(long, requires = "out")]
    force: bool,
    /// One of the mesh's models [default: the default model], or a checkpoint, to merge folders without a node. Only its
    /// configuration is read.
    #[arg(long, value_name = "MODEL")]
    model: Option<PathBuf>,
    /// One weight for each adapter [default: 1 each].
    #[arg(long, value_name = "W,W", value_delimiter = ',', allow_hyphen_values = true)]
    weights: Vec<f32>,
    /// Add the weighted updates instead of averaging them.
    #[arg(long)]
    sum: bool,
    /// Reduce the result to this rank [default: no reduction].
    #[arg(long, value_name = "R", value_parser = clap::value_parser!(u64).range(1..=RANK_MAX as u64))]
    rank: Option<u64>,
    #[command(flatten)]
    client: ClientArgs,
}

fn adapter_name(text: &str) -> Result<String, AdapterError> {
    check_name(text).map(|()| text.to_owned())
}

impl AdapterCommand {
    pub async fn run(self) -> Result<(), Failure> {
        match self {
            Self::Ls { name, client } => list(&adapters::list(client.scope(), name.as_deref()).await?, client.output),
            Self::Import { dir, name, chat_template, no_chat_template, client } => {
                import(&dir, name, chat_template.as_deref(), no_chat_template, &client).await
            }
            Self::Export { adapter, dir, out, force, client } => {
                let dir = dir.or(out).expect("clap requires one");
                let scope = client.scope();
                peft::check_destination(&dir, force)?;
                let weights = adapters::download(scope, &adapter).await?;
                let (model_scope, _) = scope.of_adapter(&adapter);
                let spec = adapters::model_spec(model_scope).await?;
                peft::export(&weights, &spec, &dir, force)?;
                if client.output.json {
                    let dir = dir.to_string_lossy();
                    return print::json(&json!({ "adapter": adapter, "dir": dir, "parameters": weights.parameters() }));
                }
                note(format_args!("Wrote {adapter} to {}.", dir.display()));
                Ok(())
            }
            Self::Rollback { adapter, client } => {
                print_current(&adapters::roll_back(client.scope(), &adapter).await?, client.output)
            }
            Self::Rm { adapter, client } => {
                let current = adapters::remove(client.scope(), &adapter).await?;
                current.iter().for_each(warn);
                // Without a current version, the whole adapter is gone.
                if current.is_none() {
                    super::adapter_files::delete_examples(client.scope(), &adapter).await?;
                }
                if client.output.json {
                    return print::json(&json!({ "removed": adapter, "current": current }));
                }
                match current {
                    Some(Published { version, .. }) => {
                        note(format_args!("Removed {adapter}. Version {version} is current."))
                    }
                    None => note(format_args!("Removed {adapter}.")),
                }
                Ok(())
            }
            Self::Merge(merge) => merge.run().await,
        }
    }
}

/// `coel adapter import`.
async fn import(
    dir: &Path,
    name: Option<String>,
    chat_template: Option<&Path>,
    no_chat_template: bool,
    client: &ScopedArgs,
) -> Result<(), Failure> {
    let given_format = template::read(chat_template)?;
    let rescued = rescue::read(dir)?;
    let found = std::path::absolute(if rescued.is_some() { dir.to_owned() } else { peft::locate(dir)? })?;
    let name = name.map_or_else(|| name_of(&found), Ok)?;
    if dir.is_dir() && found != std::path::absolute(dir)? {
        note(format_args!("Reading {}.", found.display()));
    }
    // Import from `dir` instead of `found`, because the argument may name one of several weight files.
    let mut adapter = match rescued {
        Some(adapter) => adapter,
        None => peft::import(dir, &adapters::model_spec(client.scope()).await?)?,
    };
    let format = &mut adapter.metadata.chat_format;
    match given_format {
        Some(given) => format.get_or_insert_default().templates = given.templates,
        None if no_chat_template => *format = None,
        None => {}
    }
    let published = adapters::publish(client.scope(), &name, &adapter).await?;
    if adapter.metadata.chat_format.is_some() {
        note(format_args!("Requests for {name} use the adapter's own chat template."));
    }
    print_current(&published, client.output)
}

/// The default name of the adapter in `dir`: the repository name if it is in the Hugging Face cache, else the folder
/// name.
fn name_of(dir: &Path) -> Result<String, Failure> {
    let named = hub_cache::repository(dir).map_or_else(|| dir.to_owned(), PathBuf::from);
    let name = named.file_name().unwrap_or_default().to_string_lossy();
    adapter_name(&name).map_err(|error| Failure::usage(format!("{error}; choose another with --name")))
}

impl Merge {
    async fn run(self) -> Result<(), Failure> {
        let data = &self.client.data.dir;
        let count = self.adapters.len();
        if !self.weights.is_empty() && self.weights.len() != count {
            return Err(Failure::usage(format!("--weights has {} values for {count} adapters", self.weights.len())));
        }
        if let Some(dir) = &self.out {
            peft::check_destination(dir, self.force)?;
        }
        let model = self.model.as_deref().map(Path::to_string_lossy);
        let scope = Scope { data, model: model.as_deref() };
        // Without --name, --model is a checkpoint if it is a local path or the mesh has no such model.
        let checkpoint = match &self.model {
            Some(model) if self.name.is_none() && (paths::is_local(model) || !has_model(scope).await) => Some(model),
            _ => None,
        };
        let (spec, published) = match checkpoint {
            Some(model) => (open_headers(model).await?.spec().clone(), Vec::new()),
            None => (adapters::model_spec(scope).await?, scope.status().await?.adapters),
        };
        let mesh = checkpoint.is_none().then_some(scope);
        let mut inputs = Vec::new();
        for source in &self.adapters {
            inputs.push(Self::read(source, &spec, mesh, &published).await?);
        }
        let weights = self.weights.iter().copied().chain(std::iter::repeat(1.0));
        let options = MergeOptions { rank: self.rank.map(|rank| rank as usize), sum: self.sum };
        let merged = merge(&inputs.iter().zip(weights).collect::<Vec<_>>(), &options)?;
        if inputs.iter().any(|input| input.metadata.chat_format != merged.adapter.metadata.chat_format) {
            note(
                "Warning: the adapters differ in their chat templates. The result uses that of the first one that has its own.",
            );
        }
        drop(inputs);
        let adapter = &merged.adapter;
        let error = merged.error;
        let mut report = json!({ "rank": adapter.rank(), "parameters": adapter.parameters(), "error": error });
        note(format_args!(
            "Merged {count} adapters: rank {}, {}, relative error {error:.1e}.",
            adapter.rank(),
            Size(adapter.bytes())
        ));
        if let Some(dir) = &self.out {
            peft::export(adapter, &spec, dir, self.force)?;
            report["dir"] = dir.to_string_lossy().into();
        }
        if let Some(name) = &self.name {
            let published = adapters::publish(scope, name, adapter).await?;
            if !self.client.output.json {
                return print_current(&published, self.client.output);
            }
            report["published"] = json!(published);
        }
        if self.client.output.json { print::json(&report) } else { Ok(()) }
    }

    /// Loads one input: from the mesh if `source` names a `published` adapter or is not a path, otherwise from a
    /// folder.
    async fn read(
        source: &Path,
        spec: &ModelSpec,
        mesh: Option<Scope<'_>>,
        published: &[AdapterStatus],
    ) -> Result<Adapter, Failure> {
        let reference = source.to_string_lossy();
        // Whether `reference` is `ID` or `ID@VERSION`.
        let is_named =
            |id: &String| reference.strip_prefix(id).is_some_and(|rest| rest.is_empty() || rest.starts_with('@'));
        let is_published = published.iter().any(|adapter| is_named(&adapter.name) || is_named(&adapter.model));
        let is_path = || reference.contains('/') || source.exists();
        if let Some(scope) = mesh
            && (is_published || !is_path())
        {
            return Ok(adapters::download(scope, &reference).await?);
        }
        peft::import(source, spec).map_err(|error| match error {
            // These errors already include the path.
            AdapterError::Path { .. } | AdapterError::Io(_) => error.into(),
            error => Failure::new(format!("{reference}: {error}")),
        })
    }
}

/// Whether a node is running and its mesh has the scope's model.
async fn has_model(scope: Scope<'_>) -> bool {
    scope.status().await.is_ok_and(|status| status.selected_model.is_some())
}

fn warn(published: &Published) {
    published.warnings.iter().for_each(|warning| note(format_args!("Warning: {warning}.")));
}

fn print_current(published: &Published, output: Output) -> Result<(), Failure> {
    warn(published);
    if output.json {
        return print::json(published);
    }
    writeln!(std::io::stdout(), "{}  version {}  {}", single_line(&published.model), published.version, published.id)?;
    Ok(())
}

fn list(adapters: &[AdapterStatus], output: Output) -> Result<(), Failure> {
    if output.json {
        return print::json(&adapters);
    }
    if adapters.is_empty() {
        note("No adapters. `coel train` and `coel adapter import` publish them.");
        return Ok(());
    }
    let now_ms = now_ms();
    let row = |adapter: &AdapterStatus, one: &VersionStatus| {
        let is_current = one.version == adapter.version;
        let or_dash = |text: Option<String>| text.unwrap_or("-".into());
        vec![
            adapter.name.clone(),
            if is_current { format!("{} (current)", one.version) } else { one.version.to_string() },
            if is_current { adapter.model.clone() } else { format!("{}@{}", adapter.model, one.version) },
            one.id.chars().take(ID_CHARS).collect(),
            or_dash(one.rank.map(|rank| rank.to_string())),
            or_dash(one.bytes.map(|bytes| Size(bytes).to_string())),
            or_dash(one.tokens.map(|tokens| tokens.to_string())),
            or_dash(one.copies.map(|copies| copies.to_string())),
            print::ago(Some(now_ms.saturating_sub(one.published_ms) as f64 / 1e3)),
        ]
    };
    let rows = adapters.iter().flat_map(|adapter| adapter.versions.iter().rev().map(move |one| row(adapter, one)));
    let header = ["adapter", "version", "model", "id", "rank", "size", "tokens", "copies", "published"];
    writeln!(std::io::stdout(), "{}", super::listing::text(print::table(&header, 4, rows)))?;
    Ok(())
}
