//! `coel weights`: lists and manages the weights on a node's disk.
//!
//! The node on the data folder runs each task. If no node is running, tasks that need no peers run in this process,
//! with the same code and under the folder's lock. Progress goes to stderr: a bar on a terminal, periodic lines
//! otherwise. With `--json`, progress and results go to stdout, one event per line.

mod summary;
mod which;

use std::io::{ErrorKind, IsTerminal, Write};
use std::path::PathBuf;
use std::time::{Duration, Instant};

use clap::{Args, Subcommand};
use coel_base::text::single_line;
use coel_cloud::Location;
use coel_placement::size::Size;
use coel_store::{Precision, drop_ballast};
use indicatif::{ProgressBar, ProgressStyle};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use summary::Totals;
use which::Which;

use super::console::{note, set_has_progress_bar};
use super::node_use::as_guest;
use super::print::LINE_PERIOD;
use super::read_only::ShadowFolder;
use super::{Failure, ScopedArgs, paths, print, until_ctrl_c, until_interrupted};
use crate::catalog::inventory::parts::{Extent, Selection};
use crate::catalog::progress::Report as Progress;
use crate::control::{ControlError, ControlRequest, Reply, Scope};
use crate::mesh::membership::data_folder::unusable_folder;
use crate::mesh::now_ms;
use crate::mesh::weights::single_copies::SingleCopy;
use crate::runtime::{self, RunError};
use crate::weights::{
    Did, ExportFiles, FetchFrom, Listing, Report, Step, Talk, Task, leftover_notice, precision_named, run_stopped,
};

/// Minimum interval between progress events with `--json`.
const EVENT_PERIOD: Duration = Duration::from_millis(250);
/// The number of failed steps that text output lists. They tend to have one cause.
const FAILURES_LISTED: usize = 3;

/// `coel weights`.
#[derive(Debug, Subcommand)]
pub enum Weights {
    /// List the weights of each model by precision: which nodes hold them, and what fetching them would take.
    Ls {
        #[command(flatten)]
        which: Which,
        /// Only weights that are assigned to the node but missing.
        #[arg(long)]
        missing: bool,
        /// Only weights held by this node (id or name); with --missing, those it lacks.
        #[arg(long, value_name = "NODE")]
        node: Option<String>,
        /// Also show when weights were verified, and where a fetch would get them.
        #[arg(long, short)]
        verbose: bool,
        #[command(flatten)]
        client: ModelArgs,
    },
    /// Download weights to this node and verify those present. Defaults to the weights assigned to it.
    Fetch {
        #[command(flatten)]
        which: Which,
        /// The whole model.
        #[arg(long, conflicts_with_all = ["expert", "layer"])]
        all: bool,
        /// q4, q8, exact or a rung's type [default: the assigned precision; exact or the lowest rung if not assigned to this node].
        ///
        /// The mesh then also serves these experts at this precision if memory allows, before it upgrades others.
        #[arg(long, value_name = "PRECISION")]
        precision: Option<PrecisionName>,
        /// Fetch only from this node (id or name).
        #[arg(long, value_name = "NODE", conflicts_with_all = ["cloud", "no_cloud"])]
        from: Option<String>,
        /// Fetch what no node has from this location instead of the model's origin; accepts what `coel model pull` does.
        #[arg(long, value_name = "URL", conflicts_with = "no_cloud", value_parser = Location::from_argument)]
        cloud: Option<Location>,
        /// Fetch only from other nodes.
        #[arg(long)]
        no_cloud: bool,
        #[command(flatten)]
        client: ModelArgs,
    },
    /// Verify the hashes of the weights on this node's disk. Without a model, those of every model.
    Verify {
        /// Replace damaged or missing weights, from local exact weights, peers or the cloud.
        #[arg(long)]
        repair: bool,
        #[command(flatten)]
        client: ModelArgs,
    },
    /// Delete weights that are not assigned to this node. Copies that `coel model replicas` asks for are kept. Without a model, covers every model, and abandoned pulls on all live nodes.
    Gc {
        /// Stop deleting once at most this much is left.
        #[arg(long, value_name = "SIZE")]
        keep: Option<Size>,
        /// Show how much would be deleted.
        #[arg(long)]
        dry_run: bool,
        /// With --dry-run, list each slice.
        #[arg(long, short, requires = "dry_run")]
        verbose: bool,
        #[command(flatten)]
        client: ModelArgs,
    },
    /// Export the model as a Hugging Face checkpoint, and a GGUF model also as its original files.
    #[command(allow_missing_positional = true)]
    Export {
        #[command(flatten)]
        client: ModelArgs,
        /// A new or empty folder, or that of an interrupted export.
        dir: PathBuf,
        /// Maximum size of the tensors in one file.
        #[arg(long, value_name = "SIZE", default_value = "5GB")]
        shard: Size,
        /// Write only the original files of a GGUF model, which takes half the space.
        #[arg(long, conflicts_with = "shard")]
        gguf: bool,
    },
    /// Send weights to another node in advance. Defaults to the weights assigned to that node.
    #[command(allow_missing_positional = true)]
    Push {
        #[command(flatten)]
        client: ModelArgs,
        /// Node id or name.
        node: String,
        #[command(flatten)]
        which: Which,
        /// The whole model.
        #[arg(long, conflicts_with_all = ["expert", "layer"])]
        all: bool,
        /// q4, q8, exact or a rung's type [default: the assigned precision; exact or the lowest rung if not assigned to that node].
        #[arg(long, value_name = "PRECISION")]
        precision: Option<PrecisionName>,
    },
}

/// [`ScopedArgs`], with the model as an argument too.
#[derive(Debug, Args)]
pub struct ModelArgs {
    /// Name, id or alias of one of the mesh's models; the same as --model.
    #[arg(id = "model_name", value_name = "MODEL", conflicts_with = "model")]
    name: Option<String>,
    #[command(flatten)]
    scoped: ScopedArgs,
}

impl ModelArgs {
    fn merged(self) -> ScopedArgs {
        ScopedArgs { model: self.name.or(self.scoped.model), ..self.scoped }
    }
}

/// The parts that `which` names, or `default` if it names none.
async fn select(which: &Which, default: Selection, client: &ScopedArgs) -> Result<Selection, Failure> {
    if let Some(named) = which.expand() {
        return Ok(if which.is_any() { named } else { default });
    }
    // The selection cannot be expanded by itself, so ask the node which parts the model has.
    let task = Task::Ls { which: Selection::All, missing: false, node: None };
    let listing = listing(client.scope(), task).await?.labelled();
    which.within(&Extent::of_parts(listing.slices.iter().map(|row| row.part.as_str()))).map_err(Failure::new)
}

/// A precision as the user typed it. It may be a rung name, which can only be resolved by asking the node.
#[derive(Debug, Clone)]
pub struct PrecisionName(String);

impl From<String> for PrecisionName {
    fn from(name: String) -> Self {
        Self(name)
    }
}

impl PrecisionName {
    async fn resolve(&self, scope: Scope<'_>) -> Result<Precision, Failure> {
        match self.0.parse() {
            Ok(precision) => Ok(precision),
            Err(_) => precision_named(&scope.status().await?.planning.rungs, &self.0).map_err(Failure::usage),
        }
    }
}

/// The parts and the precision that `fetch` or `push` is to transfer.
async fn resolve_transfer(
    which: &Which,
    all: bool,
    precision: Option<PrecisionName>,
    client: &ScopedArgs,
) -> Result<(Selection, Option<Precision>), Failure> {
    let fail = |failure: &Failure| Screen::new(client.output.json).fail(failure);
    let precision = match precision {
        Some(name) => Some(name.resolve(client.scope()).await.inspect_err(fail)?),
        None => None,
    };
    let default = if all { Selection::All } else { Selection::Placed };
    let selection = select(which, default, client).await.inspect_err(fail)?;
    Ok((selection, precision))
}

impl Weights {
    /// Runs the subcommand.
    pub async fn run(self) -> Result<(), Failure> {
        let lists_drops = matches!(self, Self::Gc { verbose: true, .. });
        let files = if matches!(self, Self::Export { gguf: true, .. }) { ExportFiles::Gguf } else { ExportFiles::All };
        let (task, client) = match self {
            Self::Ls { which, missing, node, verbose, client } => {
                let client = client.merged();
                let task = Task::Ls { which: select(&which, Selection::All, &client).await?, missing, node };
                return list(&client, task, which.is_any(), verbose).await;
            }
            Self::Fetch { which, all, precision, from, cloud, no_cloud, client } => {
                let client = client.merged();
                let from = match (from, cloud) {
                    (Some(node), _) => FetchFrom::Node(node),
                    (None, Some(location)) => FetchFrom::Cloud(paths::location_for_node(location)?),
                    (None, None) if no_cloud => FetchFrom::Peers,
                    (None, None) => FetchFrom::Anyone,
                };
                let (which, precision) = resolve_transfer(&which, all, precision, &client).await?;
                (Task::Fetch { which, precision, from }, client)
            }
            Self::Verify { repair, client } => (Task::Verify { repair }, client.merged()),
            Self::Gc { keep, dry_run, client, .. } => {
                (Task::Gc { keep_bytes: keep.map_or(0, |keep| keep.0), dry_run }, client.merged())
            }
            Self::Export { dir, shard, client, .. } => {
                (Task::Export { dir: paths::for_node(&dir)?, shard_bytes: shard.0 }, client.merged())
            }
            Self::Push { node, which, all, precision, client } => {
                let client = client.merged();
                let (which, precision) = resolve_transfer(&which, all, precision, &client).await?;
                (Task::Push { to: node, which, precision }, client)
            }
        };
        let mut screen = Screen::new(client.output.json);
        screen.lists_drops = lists_drops;
        let outcome = run_task(client.scope(), task, files, &mut screen).await;
        let report: Report = outcome.inspect_err(|failure| screen.fail(failure))?;
        screen.end(&report)?;
        match report.fault {
            Some(message) => Err(Failure { message, code: 1 }),
            None => Ok(()),
        }
    }
}

/// Runs a [`Task::Ls`].
async fn listing(scope: Scope<'_>, task: Task) -> Result<Listing, Failure> {
    run_task(scope, task, ExportFiles::All, &mut Screen::new(false)).await
}

/// `coel weights ls`. Its text covers every model, unless the command names one, or some layers or experts.
async fn list(client: &ScopedArgs, task: Task, row_per_slice: bool, verbose: bool) -> Result<(), Failure> {
    let first = listing(client.scope(), task.clone()).await?;
    if client.output.json {
        return print::json(&first);
    }
    let mut out = std::io::stdout();
    let mut show = |listing: Listing| {
        if let Some(name) = &listing.name {
            writeln!(out, "model     {}", single_line(name))?;
        }
        let listing = listing.labelled();
        writeln!(out, "{}", super::listing::text(summary::table(&listing, row_per_slice, verbose, now_ms())))?;
        summary::disk_lines(&listing).iter().try_for_each(|line| writeln!(out, "{}", single_line(line)))
    };
    let single_copies = SingleCopy::at_risk(&first.single_copies).map(|single| single.message.clone());
    let notices = Vec::from_iter(single_copies.chain(leftover_notice(first.leftover_bytes)));
    let others = if client.model.is_none() && !row_per_slice { first.other_models.clone() } else { Vec::new() };
    show(first)?;
    for id in others {
        let listed = listing(Scope::new(&client.data.dir, &id), task.clone());
        // Ctrl-C must end the command, and not only the listing of this model.
        match until_ctrl_c(listed).await {
            Some(Ok(listing)) => show(listing)?,
            Some(Err(failure)) => note(format_args!("A model was left out: {}", failure.message)),
            None => return Err(Failure::new("interrupted")),
        }
    }
    for notice in notices {
        writeln!(out, "{}", single_line(&notice))?;
    }
    Ok(())
}

/// Runs the task on the node, until it ends or Ctrl-C is pressed. If no node is running and the task needs no peers,
/// runs it in this process.
async fn run_task<T: DeserializeOwned>(
    scope: Scope<'_>,
    task: Task,
    files: ExportFiles,
    screen: &mut Screen,
) -> Result<T, Failure> {
    let work = async {
        let request = match (&task, files) {
            (Task::Export { dir, .. }, ExportFiles::Gguf) => ControlRequest::ExportGguf { dir: dir.clone() },
            _ => ControlRequest::weights(task.clone()),
        };
        match as_guest(scope.data, scope.converse(request, |reply| screen.show(&reply))).await {
            Err(ControlError::NotRunning(_)) if needs_no_peers(&task) => run_offline(scope, task, files, screen).await,
            answer => Ok(answer?),
        }
    };
    Ok(serde_json::from_value(until_interrupted(work).await?)?)
}

fn needs_no_peers(task: &Task) -> bool {
    !matches!(task, Task::Fetch { .. } | Task::Push { .. })
}

/// Runs the task on the data folder of a stopped node.
async fn run_offline(
    Scope { data, model }: Scope<'_>,
    task: Task,
    files: ExportFiles,
    screen: &mut Screen,
) -> Result<Value, Failure> {
    let failed = |message| Failure { message, code: 1 };
    let denied = |error| failed(format!("{}: {error}; run this as the node's user", data.display()));
    // Check that this is a data folder first, so that no lock file or index is created in an unrelated folder.
    match std::fs::read_dir(data.join("index")) {
        Ok(_) => {}
        Err(error) if error.kind() == ErrorKind::PermissionDenied => return Err(denied(error)),
        Err(_) => {
            if let Some(why) = unusable_folder(data) {
                return Err(failed(why));
            }
            let data = data.display();
            return Err(failed(format!(
                "{data} holds no weights, and no node runs on it; select the data folder with --data"
            )));
        }
    }
    crate::config::stored_formats::check(data)?;
    // A folder on a read-only file system cannot be locked, so the task runs on a shadow of it.
    let (_lock, shadow) = match runtime::lock_after_readers(data).await {
        Err(RunError::Io { source, .. }) if source.kind() == ErrorKind::ReadOnlyFilesystem => {
            (None, Some(ShadowFolder::of(data)?))
        }
        Err(RunError::Io { source, .. }) if source.kind() == ErrorKind::PermissionDenied => return Err(denied(source)),
        lock => {
            let lock = lock?;
            drop_ballast(data);
            (Some(lock), None)
        }
    };
    let (talk, mut replies) = Talk::new();
    let work = run_stopped(shadow.as_ref().map_or(data, ShadowFolder::path), data, model, task, files, &talk);
    tokio::pin!(work);
    let done = loop {
        tokio::select! {
            done = &mut work => break done,
            Some(reply) = replies.recv() => screen.show(&reply.into()),
        }
    };
    while let Ok(reply) = replies.try_recv() {
        screen.show(&reply.into());
    }
    done.map_err(Failure::new)
}

/// The output for a task's progress and result.
struct Screen {
    style: Style,
    /// Whether text output has a line for each slice that would be deleted.
    lists_drops: bool,
    failures: usize,
    totals: Totals,
}

enum Style {
    /// A progress bar.
    Terminal(ProgressBar),
    /// Periodic lines. The fields hold the time and the byte count of the last line printed.
    Lines { last: Instant, done: u64 },
    /// JSON events, with the time of the last progress event.
    Json { last: Option<Instant> },
}

impl Screen {
    fn new(json: bool) -> Self {
        let style = if json {
            Style::Json { last: None }
        } else if std::io::stderr().is_terminal() {
            Style::Terminal(ProgressBar::hidden())
        } else {
            Style::Lines { last: Instant::now(), done: 0 }
        };
        Self { style, lists_drops: false, failures: 0, totals: Totals::default() }
    }

    fn show(&mut self, reply: &Reply) {
        if let Reply::Step(step) = reply {
            self.totals.add(step);
            self.failures += usize::from(step.did == Did::Failed);
        }
        let is_listed = |did| match did {
            Did::Damaged | Did::Repaired => true,
            Did::Failed => self.failures <= FAILURES_LISTED,
            Did::WouldDrop => self.lists_drops,
            _ => false,
        };
        match (&mut self.style, reply) {
            // A wait for the cloud is reported as progress, but printed as a message.
            (style, Reply::Progress { what, done, total })
                if matches!(Progress::decode(what, *done, *total), Progress::Retry(_)) =>
            {
                match style {
                    Style::Terminal(bar) => bar.suspend(|| note(what)),
                    Style::Lines { .. } | Style::Json { .. } => note(what),
                }
            }
            (Style::Terminal(bar), Reply::Progress { what, done, total }) => {
                if bar.is_hidden() {
                    let template =
                        "{msg} {wide_bar} {binary_bytes} of {binary_total_bytes}, {binary_bytes_per_sec}, {eta} left";
                    *bar = ProgressBar::new(*total)
                        .with_style(ProgressStyle::with_template(template).expect("a constant template"));
                    set_has_progress_bar(!bar.is_hidden());
                }
                bar.set_message(print::bar_label(what));
                bar.set_length(*total);
                bar.set_position(*done);
            }
            (Style::Terminal(bar), Reply::Step(step)) if is_listed(step.did) => bar.suspend(|| note(line(step))),
            (Style::Lines { last, done: before }, Reply::Progress { what, done, total }) => {
                if last.elapsed() >= LINE_PERIOD {
                    note(progress(what, *done, *total, done.saturating_sub(*before), last.elapsed()));
                    *last = Instant::now();
                    *before = *done;
                }
            }
            (Style::Lines { .. }, Reply::Step(step)) if is_listed(step.did) => note(line(step)),
            (Style::Json { last }, Reply::Progress { what, done, total }) => {
                if last.is_none_or(|last| last.elapsed() >= EVENT_PERIOD) {
                    let _ = event("progress", json!({ "what": what, "done": done, "total": total }));
                    *last = Some(Instant::now());
                }
            }
            (Style::Json { .. }, Reply::Step(step)) => drop(event("step", fields(step))),
            (_, Reply::Step(_) | Reply::Done(_) | Reply::Failed(_)) => {}
        }
    }

    /// Emits a `failed` event with `--json`.
    fn fail(&self, failure: &Failure) {
        if let Style::Json { .. } = &self.style {
            let _ = event("failed", json!({ "message": failure.message }));
        }
    }

    /// Prints the final report.
    fn end(&mut self, report: &Report) -> Result<(), Failure> {
        match &self.style {
            Style::Json { .. } => return Ok(event("done", json!(report))?),
            Style::Terminal(bar) => bar.finish_and_clear(),
            Style::Lines { .. } => {}
        }
        if self.failures > FAILURES_LISTED {
            note(format_args!("{} more failed; --json lists them all.", self.failures - FAILURES_LISTED));
        }
        for line in self.totals.lines(report) {
            writeln!(std::io::stdout(), "{}", single_line(&line))?;
        }
        if let Some(outcome) = &report.outcome {
            writeln!(coel_base::text::stdout(), "{outcome}")?;
        }
        Ok(())
    }
}

impl Drop for Screen {
    fn drop(&mut self) {
        if let Style::Terminal(bar) = &self.style {
            bar.finish_and_clear();
            set_has_progress_bar(false);
        }
    }
}

/// Writes one JSON line.
fn event(kind: &str, mut fields: Value) -> std::io::Result<()> {
    fields["event"] = kind.into();
    writeln!(std::io::stdout(), "{}", coel_base::text::printable_json(&fields.to_string()))
}

/// A step as JSON, with a ladder's `rung` beside its `slice`.
fn fields(step: &Step) -> Value {
    let mut fields = json!(step);
    if let Some((slice, rung)) = step.slice_and_rung() {
        fields["slice"] = slice.into();
        fields["rung"] = rung.into();
    }
    fields
}

/// Formats a step, as in `3.17 base damaged, 5.0 MiB: chunk 2`.
fn line(step: &Step) -> String {
    let slice = step.slice_and_rung().map(|(_, rung)| rung).or(step.slice.as_deref());
    let slice = slice.map(|slice| format!(" {slice}")).unwrap_or_default();
    let note = step.note.as_ref().map(|note| format!(": {note}")).unwrap_or_default();
    let line = format!("{}{slice} {}, {}{note}", step.part, step.did.words(), Size(step.bytes));
    single_line(&line).into_owned()
}

/// Formats a progress line. `grown` is the number of bytes done since the previous line, which was printed `since` ago.
fn progress(what: &str, done: u64, total: u64, grown: u64, since: Duration) -> String {
    let rate = (grown as f64 / since.as_secs_f64().max(1e-3)) as u64;
    let left = match total.saturating_sub(done).checked_div(rate) {
        Some(seconds) => format!("{seconds} s left"),
        None => "stalled".into(),
    };
    format!("{what}: {} of {}, {}/s, {left}", Size(done), Size(total), Size(rate))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn progress_shows_rate_and_time_left() {
        let said = progress("fetching from attic", 30 << 20, 100 << 20, 20 << 20, Duration::from_secs(2));
        assert_eq!(said, "fetching from attic: 30.0 MiB of 100.0 MiB, 10.0 MiB/s, 7 s left");
        assert!(progress("x", 1, 2, 0, Duration::from_secs(2)).ends_with("stalled"));
    }

    #[test]
    fn a_fault_names_the_slice_and_the_reason() {
        let step = Step {
            did: Did::Damaged,
            part: "3.17".into(),
            slice: Some("base".into()),
            bytes: 5 << 20,
            note: Some("chunk 2".into()),
        };
        assert_eq!(line(&step), "3.17 base damaged, 5.0 MiB: chunk 2");
        assert_eq!(fields(&step), json!(step));
        let step = Step { slice: Some("base Q2_K".into()), ..step };
        assert_eq!(line(&step), "3.17 Q2_K damaged, 5.0 MiB: chunk 2");
        assert_eq!([&fields(&step)["slice"], &fields(&step)["rung"]], ["base", "Q2_K"]);
    }

    #[test]
    fn precision_name_must_be_a_single_rung() {
        let rungs = serde_json::from_value(json!({"q4": "Q2_K", "exact": "Q8_0"})).unwrap();
        assert_eq!(precision_named(&rungs, "q8_0").unwrap(), Precision::Exact);
        for wrong in ["q8", "Q4_K_M", "auto", "Q2_K..Q8_0"] {
            assert!(
                precision_named(&rungs, wrong).unwrap_err().to_string().ends_with("its rungs are Q2_K, Q8_0"),
                "{wrong}"
            );
        }
    }
}
