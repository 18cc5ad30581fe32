//! Implements `coel weights`, on a running node or on the data folder of a stopped one.
//!
//! A [`Task`] is the request, a [`Stock`] the weights that it operates on, and a [`Talk`] its progress channel. The
//! pure decision logic is in [`crate::catalog::inventory`].
//!
//! Invariants: an interrupted task leaves a consistent state, and resumes when it is repeated; if a fetch reports no
//! fault, all requested blobs are on disk and verified.
//!
//! | module | task |
//! |---|---|
//! | [`listing`] | `ls` |
//! | [`fetching`] | `fetch` |
//! | [`checking`] | `verify` |
//! | [`cleaning`] | `gc` |
//! | [`exporting`] | `export` |
//! | [`pushing`] | `push`, on both the sender and the receiver |
//! | `leaving` | the push of last copies for `coel leave` |
//! | `former` | `coel rm` on a node that has left its mesh |
//! | `leftovers` | `gc` without a model, and for another member |

mod checking;
mod cleaning;
mod details;
mod exporting;
mod fetching;
pub(crate) mod former;
mod handles;
mod leaving;
mod leftovers;
mod listing;
pub mod pushing;
mod reply;
pub(crate) mod running;
mod shares;
pub(crate) mod stock;
pub(crate) mod stocks;

use std::collections::BTreeMap;
use std::fmt::Display;
use std::path::{Path, PathBuf};
use std::sync::Mutex;

use anyhow::{Context, anyhow, bail};
use coel_base::system::run_blocking;
use coel_cloud::Location;
use coel_os::sync::lock;
use coel_placement::budget::Unmet;
use coel_placement::size::Size;
use coel_store::{Blobs, Bounds, Deployment, Precision, Slice};
pub(crate) use details::Details;
pub(crate) use handles::ToolHandles;
pub(crate) use leaving::hand_over;
pub(crate) use leftovers::leftover_notice;
pub(crate) use listing::Group;
pub use listing::{Listing, SliceRow};
pub(crate) use reply::TaskReply;
use serde::{Deserialize, Serialize};
use shares::Shares;
use stocks::{Stocks, Wanted};
use tokio::sync::mpsc;

use crate::catalog::inventory::parts::{PartName, Selection, slice_name};
use crate::catalog::inventory::succession::successor;
use crate::catalog::progress::{self, Phase};
use crate::deployment::LocalDeployment;
use crate::mesh::foreground::Need;
use crate::util::rung_names::RungNames;

/// A `coel weights` subcommand.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Task {
    /// Lists slices and their holders. Replies with a [`Listing`], while all other tasks reply with a [`Report`].
    Ls {
        /// The parts to list.
        which: Selection,
        /// Lists only slices that the node is assigned and lacks.
        missing: bool,
        /// The id or name of a node whose slices are listed.
        node: Option<String>,
    },
    /// Downloads parts to the disk.
    Fetch {
        which: Selection,
        /// Overrides the placement's precision, and asks the mesh to serve the experts at it.
        precision: Option<Precision>,
        from: FetchFrom,
    },
    /// Hashes the blobs on disk.
    Verify {
        /// Replaces damaged blobs.
        repair: bool,
    },
    /// Deletes blobs that the placement does not need.
    Gc {
        /// Stops once at most this many bytes remain.
        keep_bytes: u64,
        /// Only reports what would be deleted.
        dry_run: bool,
    },
    /// Writes a checkpoint.
    Export {
        /// An absolute path.
        dir: PathBuf,
        /// Size limit of a weight file.
        shard_bytes: u64,
    },
    /// Has another node fetch parts from this one.
    Push {
        /// The receiver's id or name.
        to: String,
        which: Selection,
        precision: Option<Precision>,
    },
}

impl Task {
    /// Whether the task applies to all models by default.
    fn covers_disk(&self) -> bool {
        matches!(self, Self::Verify { .. } | Self::Gc { .. })
    }
}

/// The files that a [`Task::Export`] writes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ExportFiles {
    All,
    /// The original GGUF files alone.
    Gguf,
}

/// The sources that a fetch may use.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum FetchFrom {
    /// Peers, falling back to the model's cloud origin.
    #[default]
    Anyone,
    /// Peers only.
    Peers,
    /// Only the node with this id or name.
    Node(String),
    /// Peers, falling back to this location.
    Cloud(Location),
}

/// The outcome of a task for one blob.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Did {
    /// It is on disk and matches its hash.
    Verified,
    /// It was downloaded.
    Fetched,
    /// It was derived from local exact weights.
    Made,
    /// It was written to the exported checkpoint, or was there already.
    Written,
    /// It is on disk and does not match its hash.
    Damaged,
    /// It was damaged and has been replaced.
    Repaired,
    /// It was deleted.
    Dropped,
    /// It would be deleted.
    WouldDrop,
    /// It is not needed here, but cannot be deleted, usually because no other node has it.
    Kept,
    /// It could not be fetched or repaired.
    Failed,
}

impl Did {
    /// The label in the command's output.
    pub(crate) fn words(self) -> &'static str {
        match self {
            Self::Verified => "verified",
            Self::Fetched => "fetched",
            Self::Made => "made of exact weights",
            Self::Written => "written",
            Self::Damaged => "damaged",
            Self::Repaired => "repaired",
            Self::Dropped => "dropped",
            Self::WouldDrop => "would go",
            Self::Kept => "kept: no other node has it",
            Self::Failed => "failed",
        }
    }
}

/// A task's progress event for one blob.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Step {
    /// The outcome.
    pub did: Did,
    /// The part's name, or the blob's id if it belongs to no part.
    pub part: String,
    /// The slice's name. For a ladder, a space and the rung's name follow.
    pub slice: Option<String>,
    /// The blob's length.
    pub bytes: u64,
    /// Details, such as the cause of a failure.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub note: Option<String>,
}

impl Step {
    /// A step for one slice of a part.
    fn of(did: Did, stock: &stock::Stock, part: &PartName, slice: Slice, bytes: u64) -> Self {
        let rung = stock.rung(part, slice).map(|rung| format!(" {}", rung.name)).unwrap_or_default();
        let slice = (!matches!(part, PartName::File(_))).then(|| format!("{}{rung}", slice_name(slice)));
        Self { did, part: part.to_string(), slice, bytes, note: None }
    }

    /// The names of the slice and of its rung, if the model is a ladder.
    pub(crate) fn slice_and_rung(&self) -> Option<(&str, &str)> {
        self.slice.as_ref()?.split_once(' ')
    }

    fn because(self, note: impl ToString) -> Self {
        Self { note: Some(note.to_string()), ..self }
    }
}

/// A count of blobs and their total size.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Tally {
    pub blobs: u64,
    pub bytes: u64,
}

/// The summary of a task.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Report {
    /// The totals for each outcome.
    pub did: BTreeMap<Did, Tally>,
    /// The reason that the task is incomplete, and the remedy. `None` on success.
    pub fault: Option<String>,
    /// A closing message on the task's effect.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub outcome: Option<String>,
    #[serde(flatten)]
    pub details: Details,
}

impl Report {
    /// The number of blobs with this outcome.
    pub fn blobs(&self, did: Did) -> u64 {
        self.did.get(&did).map_or(0, |tally| tally.blobs)
    }

    /// The total size of the blobs with this outcome.
    fn size(&self, did: Did) -> Size {
        Size(self.did.get(&did).map_or(0, |tally| tally.bytes))
    }
}

/// Sends a task's progress events and totals them for its report.
#[derive(Debug)]
pub(crate) struct Talk {
    to: mpsc::Sender<TaskReply>,
    report: Mutex<Report>,
    details: Mutex<Details>,
}

impl Talk {
    /// Creates the sender and its receiver.
    pub fn new() -> (Self, mpsc::Receiver<TaskReply>) {
        let (to, heard) = mpsc::channel(64);
        (Self { to, report: Mutex::default(), details: Mutex::default() }, heard)
    }

    /// Reports a step. It is counted even if the receiver is gone.
    async fn did(&self, step: Step) {
        {
            let mut report = lock(&self.report);
            let tally = report.did.entry(step.did).or_default();
            *tally = Tally { blobs: tally.blobs + 1, bytes: tally.bytes + step.bytes };
        }
        let _ = self.to.send(TaskReply::Step(step)).await;
    }

    /// Reports progress. Only the latest value matters, so it is dropped if the channel is full.
    pub(crate) fn progress(&self, phase: &Phase, done: u64, total: u64) {
        let _ = self.to.try_send(progress::Report::step(phase, done, total).into());
    }

    /// Sends a remark for the command to print.
    pub(crate) async fn tell(&self, report: progress::Report) {
        let _ = self.to.send(report.into()).await;
    }

    /// Records that `bytes` were downloaded from a peer or a cloud location.
    fn received(&self, source: String, bytes: u64) {
        *lock(&self.details).sources.entry(source).or_default() += bytes;
    }

    /// The totals so far, with `fault`.
    fn report(&self, fault: Option<String>) -> Report {
        let report = lock(&self.report);
        Report { fault, ..report.clone() }
    }
}

/// The weights of `model`. If the task lists, moves or deletes slices, waits until the model is sliced.
async fn stock_for(
    node: &ToolHandles,
    model: &LocalDeployment,
    task: &Task,
    talk: &Talk,
) -> anyhow::Result<stock::Stock> {
    let needs_slices = match task {
        Task::Verify { .. } | Task::Export { .. } => false,
        Task::Ls { .. } | Task::Gc { .. } => true,
        Task::Fetch { precision, .. } | Task::Push { precision, .. } => *precision != Some(Precision::Exact),
    };
    let asks_for_precision =
        matches!(task, Task::Fetch { precision: Some(_), .. } | Task::Push { precision: Some(_), .. });
    if needs_slices && node.view.lacks_slices(model.view.id()) {
        talk.progress(&Phase::new("waiting until the model is sliced"), 0, 0);
        // A slicing error fails only a task that asks for a precision. Other tasks run, since they may find or fix its
        // cause.
        let sliced = node.view.until_sliced(model.view.id()).await;
        if asks_for_precision {
            sliced?;
        }
        node.view.until_applied_everywhere().await;
    }
    Ok(stock::Stock::of(node, model).await?)
}

/// Runs a task on the model named `asked`. Without a name, `verify` and `gc` cover all models, and other tasks cover
/// the default model.
pub(crate) async fn run_named(
    node: &ToolHandles,
    asked: Option<&str>,
    task: Task,
    files: ExportFiles,
    talk: &Talk,
) -> anyhow::Result<serde_json::Value> {
    let done = run_here(node, asked, task.clone(), files, talk).await?;
    // Only a full `gc` of all models also sweeps the other members.
    let dry_run = match task {
        Task::Gc { keep_bytes: 0, dry_run } if asked.is_none() => dry_run,
        _ => return Ok(done),
    };
    let mut report: Report = serde_json::from_value(done)?;
    let elsewhere = leftovers::sweep_members(&node.view, dry_run).await;
    report.outcome = report.outcome.into_iter().chain(elsewhere).reduce(|first, next| format!("{first}. {next}"));
    Ok(serde_json::to_value(report)?)
}

/// Does the part of [`run_named`] that concerns this node's own disk.
async fn run_here(
    node: &ToolHandles,
    asked: Option<&str>,
    task: Task,
    files: ExportFiles,
    talk: &Talk,
) -> anyhow::Result<serde_json::Value> {
    let is_importing = node.importer.imports.is_running() || node.view.has_unlisted_blobs();
    let is_stale = matches!(task, Task::Gc { .. }) && !leftovers::catch_up(&node.view).await;
    let all = node.deployments.all();
    if asked.is_none() && all.is_empty() {
        // An import may have started while the log caught up.
        let is_importing = is_importing || node.importer.imports.is_running();
        let data = node.importer.data.clone();
        let blobs = node.importer.blobs.clone();
        return leftovers::run(data, blobs, Default::default(), is_importing, is_stale, task, talk).await;
    }
    let mut stocks = Vec::new();
    let chosen = match node.deployments.find_or_default(asked)? {
        _ if asked.is_none() && task.covers_disk() => all,
        Some(model) => vec![model],
        // Without a default, the mesh has only embedding models.
        None => all.into_iter().take(1).collect(),
    };
    let awaited = chosen.iter().map(|model| Need::Model(model.view.id()));
    // Give the model foreground priority, since a fetch may wait for slices that another node on this machine makes.
    let awaited = awaited.filter(|_| matches!(task, Task::Fetch { .. }));
    let _waiters: Vec<_> = awaited.map(|need| node.view.waiters().wait_for(need)).collect();
    for model in chosen {
        let mut stock = stock_for(node, &model, &task, talk).await;
        if let Ok(stock::Stock { running: Some(running), .. }) = &mut stock {
            running.hosting = Some(model.hosting());
        }
        stocks.push(stock.map(|stock| (stock, Deployment::default())));
    }
    let mut stocks = Stocks::new(stocks).await?;
    stocks.is_stale = is_stale;
    run_on(&stocks, task, files, talk).await
}

/// Runs the task on the data folder of a stopped node, whose lock the caller holds. The task opens `folder`, which is
/// either `data` or its shadow folder. Messages name `data`.
pub(crate) async fn run_stopped(
    folder: &Path,
    data: &Path,
    model: Option<&str>,
    task: Task,
    files: ExportFiles,
    talk: &Talk,
) -> anyhow::Result<serde_json::Value> {
    let wanted = match model {
        Some(name) => Wanted::Named(name),
        None if task.covers_disk() => Wanted::All,
        None => Wanted::Default,
    };
    let in_folder = |why: &dyn Display| anyhow!("{}: {why}", data.display());
    let (log, node) = stocks::read_log(folder).await;
    // The other members may have registered a model since this node stopped.
    let has_peers = log.members.len() > 1 && node.is_some_and(|node| log.members.contains_key(&node));
    let is_stale = has_peers && matches!(task, Task::Gc { .. });
    let keeps_all_models = matches!(task, Task::Gc { .. }) && former::is_former(data);
    let stocks = if keeps_all_models { None } else { Stocks::with_log(folder, log, node, wanted).await? };
    let Some(mut stocks) = stocks else {
        if model.is_some() && !keeps_all_models {
            return Err(in_folder(&stock::NO_MODEL));
        }
        let folder = folder.to_owned();
        let blobs = run_blocking(move || Blobs::open(folder)).await?;
        return leftovers::run(data.into(), blobs.into(), Default::default(), false, is_stale, task, talk)
            .await
            .map_err(|why| in_folder(&why));
    };
    stocks.is_stale = is_stale;
    stocks.models.iter_mut().for_each(|(stock, _)| stock.data = data.to_owned());
    run_on(&stocks, task, files, talk).await
}

async fn run_on(stocks: &Stocks, task: Task, files: ExportFiles, talk: &Talk) -> anyhow::Result<serde_json::Value> {
    let removals = stocks.models.iter().map(|(stock, _)| Box::pin(until_removed(stock)));
    tokio::select! {
        done = perform(stocks, task, files, talk) => done,
        (why, ..) = futures::future::select_all(removals) => Err(why),
    }
}

/// Resolves to an error once the model is removed. That cancels the task, so it fetches nothing after the purge.
async fn until_removed(stock: &stock::Stock) -> anyhow::Error {
    if let Some(running) = &stock.running
        && running.view.watch_mesh().wait_for(|state| !state.models.contains_key(&stock.model)).await.is_ok()
    {
        let is_replaced = successor(&running.view.mesh(), stock.model, &stock.model_name()).is_some();
        let fate = if is_replaced { "replaced by a new version" } else { "removed" };
        return anyhow!("the model '{}' was {fate}", stock.model_name());
    }
    std::future::pending().await
}

/// Runs the task. For a task that does not [cover the disk](Task::covers_disk), `stocks` has exactly one model.
async fn perform(stocks: &Stocks, task: Task, files: ExportFiles, talk: &Talk) -> anyhow::Result<serde_json::Value> {
    let (stock, shares) = &stocks.models[0];
    if let Task::Fetch { precision: Some(precision), .. } | Task::Push { precision: Some(precision), .. } = task {
        precision_named(&stock.rung_names(), precision.name())?;
    }
    // Rehash changed files first. `verify` skips this, because it hashes everything anyway. So does `ls` on a running
    // node, because the node rehashes changed files in the background.
    let needs_rehash = match task {
        Task::Verify { .. } => false,
        Task::Ls { .. } => stock.running.is_none(),
        _ => true,
    };
    if needs_rehash {
        for (stock, _) in &stocks.models {
            stock.rehash_changed().await;
        }
    }
    let is_fetch = matches!(task, Task::Fetch { .. });
    let report = match task {
        Task::Ls { which, missing, node } => {
            let listing = listing::list(stocks.clone(), which, missing, node.as_deref()).await?;
            return Ok(serde_json::to_value(listing)?);
        }
        Task::Fetch { which, precision, from } => {
            if let Some(precision) = precision
                && let Some(meta) = stock.running.as_ref().and_then(|running| running.meta.as_ref())
                && let Err(Unmet::TooPrecise(why)) = meta.sizes.check_expert_bounds(Bounds::only(precision))
            {
                bail!(why);
            }
            let chosen = which.choose_for(&stock.manifest, &shares.own(stock), precision)?;
            let mut report = fetching::fetch(stock, shares, &chosen, from.clone(), talk).await?;
            if which == Selection::All {
                report = fetching::fetch_tower(stock, from, report, talk).await?;
            }
            match precision {
                Some(precision) if report.fault.is_none() => {
                    Report { outcome: fetching::prefer(stock, &chosen, precision).await?, ..report }
                }
                _ => report,
            }
        }
        Task::Verify { repair } => checking::verify(stocks, repair, talk).await?,
        Task::Gc { keep_bytes, dry_run } => cleaning::clean(stocks, keep_bytes, dry_run, talk).await?,
        Task::Export { dir, shard_bytes } => exporting::export(stock, &dir, shard_bytes, files, talk).await?,
        Task::Push { to, which, precision } => pushing::push_to(stock, &to, which, precision, talk).await?,
    };
    let skipped = stocks.skipped.as_ref().map(|why| format!("a model was left out: {why}"));
    let report = Report { fault: report.fault.or(skipped), ..report };
    let mut details = lock(&talk.details).clone();
    details.model = stocks.models.iter().all(|(other, _)| other.model == stock.model).then(|| stock.model_name());
    // A model and its tower share one count.
    let each_model = stocks.models.chunk_by(|(a, _), (b, _)| a.model == b.model).map(|same| &same[0].0);
    for running in each_model.filter_map(|stock| stock.running.as_ref()) {
        details.add_sources(&lock(&running.received));
    }
    if is_fetch {
        details.receiver = stock.node.map(|node| stock.name(node));
        details.count_resumed(&report);
    }
    Ok(serde_json::to_value(Report { details, ..report })?)
}

/// Parses `--precision`: a rung's type (case-insensitive), or `q4`, `q8` or `exact`.
pub(crate) fn precision_named(rungs: &RungNames, name: &str) -> anyhow::Result<Precision> {
    let Some(list) = rungs.list() else { return Ok(name.parse::<Precision>()?) };
    let single_rung = rungs.parse(name).ok().filter(|bounds| bounds.lowest() == bounds.highest());
    single_rung.map(Bounds::lowest).with_context(|| format!("the model has no rung '{name}'; its rungs are {list}"))
}
