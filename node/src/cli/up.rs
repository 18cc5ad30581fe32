//! `coel up` and `coel join`: runs a node in this process, and records its settings once it has started.

use std::io::Read;
use std::path::{Path, PathBuf};
use std::pin::pin;
use std::time::{Duration, Instant};

use clap::Args;
use coel_base::text::single_line;
use coel_placement::budget::Limits;
use coel_placement::size::Size;
use coel_placement::size::number::unquote;
use coel_store::Log;
use coel_weights::input::text::Reader;
use futures::FutureExt;
use tokio::sync::oneshot;
use tracing::warn;

use super::chat::api::{ChatApi, Node};
use super::console::note;
use super::detach::{self, DetachArgs, Role};
use super::node_use::NodeUse;
use super::on_demand::{self, Found};
use super::provision::{self, Goal, WantedModel};
use super::{Failure, draft, events, interruptible, joined, takeover, telemetry};
use crate::config::{DataArgs, FILE_NAME, Flags, KeyRecord, NodeConfig, Settings, StartArgs, Startup};
use crate::control::{NodeFile, Scope};
use crate::mesh::admission::invite::Invite;
use crate::runtime::{self, Exit, Origin, RunError, Shutdown};
use crate::util::workers;

/// A failure within this period counts as a failed start. Budgets are checked against the model only after the node has
/// begun to listen.
const STARTUP_PERIOD: Duration = Duration::from_secs(30);

/// `coel up`.
#[derive(Debug, Args)]
pub struct Up {
    /// Create a mesh with this node as its first member.
    #[arg(long)]
    pub new: bool,
    /// Serve this model: a checkpoint folder, a GGUF file, or a Hugging Face name such as ORG/NAME[@REVISION][:Q4_K_M].
    ///
    /// Downloads it unless the mesh has it, and loads it. Other models stay, and so does the default. Creates a mesh if the data folder is empty, and uses the running node if there is one.
    #[arg(long, env = "COEL_MODEL", value_name = "MODEL")]
    pub model: Option<String>,
    #[command(flatten)]
    pub detach: DetachArgs,
    /// Fail unless the data folder already belongs to a mesh. Keeps a service from starting afresh before its disk is mounted.
    #[arg(long, conflicts_with = "new")]
    require_mesh: bool,
    /// Create this file once the node is in a mesh, and behave as with --require-mesh while it exists. Keep it on another disk than
    /// the data folder.
    #[arg(long, value_name = "FILE", conflicts_with = "new")]
    mesh_marker: Option<PathBuf>,
    #[command(flatten)]
    data: DataArgs,
    #[command(flatten)]
    pub node: StartArgs,
}

/// The lifetime of a node that a command starts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Lifetime {
    /// Until a signal stops it.
    UntilStopped,
    /// Until the command's work is done. The command handles Ctrl-C, and the node ignores it.
    Command,
}

impl Up {
    pub fn run(self) -> Result<(), Failure> {
        let role = self.detach.take_role()?;
        self.check_mesh()?;
        let create_marker = || {
            if let Some(marker) = &self.mesh_marker
                && let Err(error) = std::fs::File::create(marker)
            {
                warn!(marker = %marker.display(), %error, "cannot create the file of --mesh-marker");
            }
        };
        let given = self.node.clone();
        let startup = self.node.resolve(&self.data.dir).map_err(Failure::usage)?;
        let model = self.model.filter(|model| !model.is_empty()).map(|model| WantedModel::parse(&model)).transpose()?;
        let data = &startup.config.data;
        // For a background node, the launcher pulls and loads the model, so that the user sees the progress.
        let to_provide = model.as_ref().filter(|_| role != Role::Background);
        let provide = async |goal| match to_provide {
            Some(model) => draft::check(data, &provision::provide(data, model, goal).await?, &given.flags).await,
            None => Ok(()),
        };
        let origin = || match &model {
            _ if self.new => Ok(Origin::New),
            Some(model) => origin_for(model, data, Lifetime::UntilStopped),
            None => Ok(Origin::Existing),
        };
        block_on(async {
            let may_reuse = !self.new && (to_provide.is_some() || role == Role::Launcher);
            let mut node_use = if may_reuse { Some(NodeUse::claim(data, || origin().map(drop)).await?) } else { None };
            let mut successor = None;
            if !self.new && takeover::is_due(data) {
                if role != Role::Background {
                    takeover::arrange(&startup.config, role).await?;
                    provide(Goal::HandOver).await?;
                }
                if role == Role::Launcher {
                    return Ok(());
                }
                drop(node_use.take());
                successor = takeover::wait(data).await?;
                if successor.is_none() {
                    return Ok(());
                }
            } else if may_reuse && uses_running_node(data, &given).await? {
                Scope::from(data.as_path()).open_to_network().await?;
                if model.is_none() && given.ignored(data).is_empty() {
                    note(format_args!("A node is already running on {}. `coel restart` restarts it.", data.display()));
                }
                return provide(Goal::HandOver).await;
            }
            let origin = origin()?;
            // Other commands wait until the node listens.
            if role == Role::Launcher {
                let work = async {
                    drop(node_use);
                    provide(Goal::HandOver).await
                };
                return detach::launch(data, "", self.detach, work).await;
            }
            with_node(&startup, origin, Lifetime::UntilStopped, async {
                drop(node_use);
                if successor.is_some_and(|successor| !successor.finish()) {
                    return Err(Failure::new("the node was stopped"));
                }
                create_marker();
                events::beside(data, provide(Goal::Serve)).await
            })
            .await
        })
    }

    /// Enforces `--require-mesh` and `--mesh-marker`: fails if the data folder holds no mesh, without modifying the
    /// folder. The exit code is 1, so that a service manager retries.
    fn check_mesh(&self) -> Result<(), Failure> {
        let marker = self.mesh_marker.as_ref().filter(|marker| marker.exists());
        let requires_mesh = self.require_mesh || marker.is_some();
        if !requires_mesh || runtime::has_mesh(&self.data.dir) {
            return Ok(());
        }
        let afresh = marker.map(|marker| format!(". To create a new mesh, delete {}", marker.display()));
        Err(Failure::new(format!(
            "the data folder {} holds no mesh: its disk is not mounted yet or cannot be read, or this node has left its mesh{}",
            self.data.dir.display(),
            afresh.unwrap_or_default()
        )))
    }
}

/// `coel join`.
pub fn join(invite: Option<String>, detach: DetachArgs, data: &Path, node: StartArgs) -> Result<(), Failure> {
    let role = detach.take_role()?;
    let text = match invite.filter(|line| !unquote(line).is_empty()) {
        Some(line) if line == "-" => {
            let mut text = String::new();
            Reader::new(std::io::stdin(), "standard input").take(1 << 20).read_to_string(&mut text)?;
            Ok(Some(text))
        }
        Some(line) => Ok(Some(line)),
        None => Flags::in_file(data).map(|file| file.invite),
    };
    let no_invite =
        "which mesh? Pass the output of `coel invite` as an argument, in COEL_INVITE, or as `invite` in coel.toml";
    let text = text.map_err(Failure::usage)?.ok_or_else(|| Failure::usage(no_invite))?;
    let invite: Invite = text.parse().map_err(Failure::usage)?;
    let startup = node.resolve(data).map_err(Failure::usage)?;
    let inviter = invite.peer.to_string();
    block_on(async {
        if role == Role::Background {
            // A background node leaves the announcement to its launcher.
            return with_node(&startup, Origin::Join(invite), Lifetime::UntilStopped, async { Ok(()) }).await;
        }
        let former = joined::membership(&startup.config.data).await;
        let announce = async {
            joined::announce(&startup.config, &inviter, former, role).await;
            Ok(())
        };
        if role == Role::Launcher {
            // Pipe the invite to the background process. It reruns this command line, so it reads stdin if the invite
            // argument was `-`.
            return detach::launch(&startup.config.data, &invite.to_string(), detach, announce).await;
        }
        let work = events::beside(&startup.config.data, announce);
        with_node(&startup, Origin::Join(invite), Lifetime::UntilStopped, work).await
    })
}

/// Runs a command that may start a node.
pub fn block_on(command: impl Future<Output = Result<(), Failure>>) -> Result<(), Failure> {
    workers::block_on(command.boxed_local())?
}

/// Whether another process runs a node on `data`. If so, prints the options in `given` that it ignores. Waits for a
/// node that is still starting.
pub async fn uses_running_node(data: &Path, given: &StartArgs) -> Result<bool, Failure> {
    let Found::Running(status) = on_demand::find(data).await? else { return Ok(false) };
    let node = Node::local(status.name.clone(), &status.api);
    let ignored = given.ignored(data);
    if !ignored.is_empty() {
        note(format_args!(
            "A node is already running on {}; ignoring {}. To apply that, use `coel restart` with the same options.",
            data.display(),
            ignored.join(", ")
        ));
    }
    let api_key = given.args.api_key.clone().or_else(|| Flags::in_file(data).ok()?.api_key);
    if let Some(api_key) = api_key.filter(|key| !key.trim().is_empty()) {
        warn_unless_required(&node, api_key).await;
    }
    Ok(true)
}

/// Warns if a running node does not require `api_key`. Asks its API, which works with a node of any release.
async fn warn_unless_required(node: &Node, api_key: String) {
    let Ok(keyless) = ChatApi::new(None) else { return };
    let Ok(keyed) = ChatApi::new(Some(api_key)) else { return };
    let problem = if keyless.is_accepted_by(node).await == Some(true) {
        "requires no API key, so its API is still open"
    } else if keyed.is_accepted_by(node).await == Some(false) {
        "still requires another API key"
    } else {
        return;
    };
    note(format_args!("Warning: the running node {problem}. To apply this key, pass it to `coel restart`."));
}

/// Chooses how to start a node that is to get a model. A mesh is created only in a folder that has no trace of another
/// one. A command may also create one after `coel leave`, but not `coel up`, which a supervisor may run at any exit.
pub fn origin_in(data: &Path, lifetime: Lifetime) -> Result<Origin, Failure> {
    if runtime::has_mesh(data) {
        return Ok(Origin::Existing);
    }
    if Flags::in_file(data).map_err(Failure::usage)?.invite.is_some() {
        let file = data.join(FILE_NAME);
        return Err(Failure::new(format!("{} has an invite; run `coel join` first", file.display())));
    }
    let starts_afresh = lifetime == Lifetime::Command && runtime::has_left(data);
    if runtime::had_mesh(data) && !starts_afresh {
        return Err(RunError::NoMesh(data.to_owned()).into());
    }
    Ok(Origin::New)
}

/// Like [`origin_in`], but creates no mesh for a model that cannot be obtained.
pub fn origin_for(model: &WantedModel, data: &Path, lifetime: Lifetime) -> Result<Origin, Failure> {
    let origin = origin_in(data, lifetime)?;
    if matches!(origin, Origin::New) {
        model.check_obtainable(data)?;
    }
    Ok(origin)
}

/// Starts a node and runs `work` once it listens. The node stops if `work` fails.
pub async fn with_node(
    startup: &Startup,
    origin: Origin,
    lifetime: Lifetime,
    work: impl Future<Output = Result<(), Failure>>,
) -> Result<(), Failure> {
    if !startup.restored.is_empty() {
        note(format_args!("Remembered settings: {} (undo with --reset NAME or --reset all)", startup.restored));
    }
    startup.notes.iter().for_each(note);
    for exposed in startup.exposed_secrets.iter().filter(|exposed| !exposed.close()) {
        note(format_args!("Warning: {exposed}."));
    }
    let mut config = draft::load(startup.config.clone()).await?;
    config.is_temporary = lifetime == Lifetime::Command;
    config.is_closed_while_alone = config.is_temporary && startup.listen_is_default;
    let shutdown = Shutdown { on_interrupt: lifetime == Lifetime::UntilStopped, ..Shutdown::default() };
    let stop = shutdown.requested.clone();
    let (listening, on_listening) = oneshot::channel();
    let mut node = pin!(run_node(startup, config, origin, lifetime, shutdown, listening));
    let work = async {
        // If the sender was dropped, the node has ended; its result is handled below.
        let listens = async { Ok(on_listening.await.is_ok()) };
        let is_up = if lifetime == Lifetime::Command { interruptible(listens).await } else { listens.await };
        if is_up? { work.await } else { Ok(()) }
    };
    let worked = tokio::select! {
        biased;
        ended = &mut node => {
            ended?;
            return if lifetime == Lifetime::Command { Err(Failure::new("the node was stopped")) } else { Ok(()) };
        }
        worked = work => worked,
    };
    if worked.is_err() || lifetime == Lifetime::Command {
        stop.cancel();
    }
    // If the node failed, report its error instead, since that is why `work` failed.
    node.await?;
    worked
}

/// Runs the node. The remembered settings are rolled back if the start fails.
async fn run_node(
    startup: &Startup,
    config: NodeConfig,
    origin: Origin,
    lifetime: Lifetime,
    shutdown: Shutdown,
    listening: oneshot::Sender<()>,
) -> Result<(), Failure> {
    let data = &startup.config.data;
    let remember = |settings: &Settings, key: KeyRecord| {
        if let Err(error) = settings.write(data).and(key.write(data)) {
            warn!(%error, "cannot save the settings; pass them again at the next start");
        }
    };
    let is_restart = Log::exists(data);
    let creates = matches!(origin, Origin::New);
    let mut started = None;
    let outcome = runtime::run_until(config, origin, shutdown, |file, limits| {
        remember(&startup.next, startup.next_key);
        started = Some(Instant::now());
        if creates {
            note(format_args!("Created a mesh in {}; `coel invite` lets other machines join it.", data.display()));
        }
        announce(startup, file, limits, lifetime);
        let _ = listening.send(());
    })
    .await;
    // Do not roll back a first start: that would restore the defaults, which may exceed the requested budgets.
    if outcome.is_err() && is_restart && started.is_some_and(|at| at.elapsed() < STARTUP_PERIOD) {
        // A failure must not open the API.
        let key = if startup.previous_key == KeyRecord::Open { startup.next_key } else { startup.previous_key };
        remember(&startup.previous, key);
    }
    match outcome? {
        Exit::Stopped => {
            if lifetime == Lifetime::UntilStopped && telemetry::is_plain() {
                note(format_args!("{} has stopped.", single_line(&startup.config.name)));
            }
            Ok(())
        }
        Exit::Removed(removed) => Err(Failure::lasting(removed)),
    }
}

fn announce(startup: &Startup, node: &NodeFile, limits: &Limits, lifetime: Lifetime) {
    let config = &startup.config;
    let NodeFile { name, api, peer_id, .. } = node;
    note(match lifetime {
        Lifetime::UntilStopped => {
            format!("{name} is up: {api} ({peer_id}), with its data in {}", config.data.display())
        }
        Lifetime::Command => {
            format!("Started node {name}. It stops when this command exits; use `coel up` to keep serving.")
        }
    });
    let vram = limits.vram_bytes.map(|bytes| format!(" (GPU {})", Size(bytes))).unwrap_or_default();
    let disk = limits.disk_bytes.map_or("unlimited".into(), |bytes| Size(bytes).to_string());
    let kv = if config.kv_tokens_is_default() { "automatic".into() } else { format!("{} tokens", limits.kv_tokens) };
    note(format_args!("Budgets: memory {}{vram}, disk {disk}, KV cache {kv}", Size(limits.memory_bytes)));
}
