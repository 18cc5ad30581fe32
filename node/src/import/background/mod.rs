//! Slices and calibrates registered models while they serve, and attaches the results. A model is calibrated only once
//! a decision needs it.
//!
//! The log records the remaining work, so it resumes after a restart and moves to another node if the importer is down.
//! If two nodes do the same job, the first result wins. One job runs at a time, on its own thread.

mod defaults;
mod pace;

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use coel_base::system::{run_blocking, yield_to_everybody};
use coel_model::system::guest::give_way;
use coel_model::text::tokenizer::TokenizerError;
use coel_os::process::trim_heap;
use coel_placement::Liveness;
use coel_placement::encoders::memory::kept_bytes_max;
use coel_store::{Attachment, BlobError, Manifest, ModelId, Preparation, Rounded};
use tokio::runtime::Handle;
use tokio::sync::{oneshot, watch};
use tracing::{debug, info, warn};

use self::pace::{Throttle, worker};
use super::registration::{make_room, put_manifest};
use super::workspace::{Borrow, OnNode, WorkError, Workspace};
use super::{Importer, calibration, ladder, pull, slices};
use crate::catalog::progress::Phase;
use crate::catalog::registry::RegistryError;
use crate::mesh::local::ChangeError;
use crate::util::beat;

/// Polling intervals: `PERIOD` while a job runs, and `PERIOD_WAITING` while no open job is due on this node.
const PERIOD: Duration = Duration::from_millis(250);
const PERIOD_WAITING: Duration = Duration::from_secs(2);
/// Bounds of the exponential backoff after a failure.
const RETRY_MIN: Duration = Duration::from_secs(1);
const RETRY_MAX: Duration = Duration::from_secs(300);
const RETRY_MAX_URGENT: Duration = Duration::from_secs(5);

/// Checks that the ledger can borrow a calibration's bytes beside the bytes that the loaded models keep. The error is a
/// sufficient `--memory`.
pub(crate) type CheckLoan = dyn Fn(u64, u64) -> Result<(), u64> + Send + Sync;

/// Job kinds, highest priority first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Kind {
    UrgentSlices,
    Slices,
    Calibration,
}

/// Jobs sort by priority.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Job {
    kind: Kind,
    model: ModelId,
}

/// Why a job has failed. It is tried again after a backoff.
#[derive(Debug, thiserror::Error)]
enum JobError {
    #[error(transparent)]
    Metadata(#[from] Box<RegistryError>),
    #[error(transparent)]
    Tokenizer(#[from] TokenizerError),
    #[error(transparent)]
    Spawn(io::Error),
    #[error("its thread has panicked")]
    Panicked,
    #[error(
        "it needs {} of free memory. Raise --memory to {}, unload the model for a while, or import it again with \
         --wait. Uncalibrated experts count as equally sensitive",
        Rounded::Up(*.needed_bytes), Rounded::Up(*.budget_bytes)
    )]
    Memory { needed_bytes: u64, budget_bytes: u64 },
    #[error(transparent)]
    Work(#[from] WorkError),
    #[error(transparent)]
    Store(#[from] BlobError),
    #[error(transparent)]
    Attach(ChangeError),
}

/// A job's latest failure.
struct Failure {
    at: Instant,
    /// The delay until the next attempt.
    backoff: Duration,
}

/// The background work of one node.
pub(crate) struct Background {
    importer: Importer,
    borrow: Arc<Borrow>,
    failures: BTreeMap<Job, Failure>,
    pace: watch::Sender<Throttle>,
    /// `None` unless the user has set the budget. A default one leaves enough of the machine's memory free.
    check_loan: Option<Arc<CheckLoan>>,
}

impl Background {
    pub fn new(importer: Importer, borrow: Arc<Borrow>, check_loan: Arc<CheckLoan>, memory_is_default: bool) -> Self {
        // A node that computes nothing has no budget.
        let check_loan = (importer.limits.memory_bytes > 0 && !memory_is_default).then_some(check_loan);
        Self { importer, borrow, check_loan, failures: BTreeMap::new(), pace: watch::Sender::default() }
    }

    /// Runs until the node stops.
    pub async fn run(self) {
        tokio::join!(
            ladder::hashing::run(self.importer.clone()),
            defaults::run(self.importer.clone()),
            pull::lost::run(self.importer.clone()),
            self.prepare()
        );
    }

    async fn prepare(mut self) {
        let mut changes = self.importer.view.changes();
        loop {
            let open = self.open();
            self.failures.retain(|job, _| open.contains_key(job));
            if let Some(&job) = self.due().first() {
                if let Err(why) = self.attempt(job).await {
                    self.fail(job, why).await;
                }
                continue;
            }
            tokio::select! {
                true = changes.changed_ignoring_measurements() => {}
                () = beat::sleep(PERIOD_WAITING), if !open.is_empty() => {}
                else => std::future::pending().await,
            }
        }
    }

    /// The next job of each model that this node knows.
    fn open(&self) -> BTreeMap<Job, Preparation> {
        let view = &self.importer.view;
        let state = self.importer.view.mesh();
        let each = state.models.iter().filter_map(|(&model, record)| {
            let preparation = record.details.preparation.as_deref().filter(|_| view.model_meta(model).is_some())?;
            let kind = if preparation.has_slices() && view.lacks_slices(model) {
                if preparation.is_urgent { Kind::UrgentSlices } else { Kind::Slices }
            } else if view.needs_calibration(model) {
                Kind::Calibration
            } else {
                return None;
            };
            Some((Job { kind, model }, preparation.clone()))
        });
        each.collect()
    }

    /// The jobs that this node should run now, highest priority first.
    fn due(&self) -> Vec<Job> {
        let Importer { view, offer, stopping, .. } = &self.importer;
        let is_due = |(job, preparation): &(Job, Preparation)| {
            let members = view.members(&view.mesh(), job.model).into_iter();
            let live = members.filter(|(_, member)| member.liveness != Liveness::Down).map(|(node, member)| {
                let has_all = member.offer.is_some_and(|offer| offer.has_all_of(job.model));
                (node, (has_all, view.budget_of(node).unwrap_or(0)))
            });
            // Without a quorum, this node makes urgent slices itself, because another node's result could not reach it
            // through the log.
            let is_own = worker(preparation.importer, &live.collect()) == Some(view.node())
                || (job.kind == Kind::UrgentSlices && view.is_local());
            // Importing the model again clears its recorded problem, which resets the backoff.
            let is_paused = self.failures.get(job).is_some_and(|failure| {
                let backoff = if preparation.problem.is_some() { failure.backoff } else { RETRY_MIN };
                failure.at.elapsed() < backoff
            });
            let lacks_memory = job.kind == Kind::Calibration && offer.allowance().borrow().critical;
            is_own && !is_paused && !lacks_memory && !stopping.is_cancelled()
        };
        self.open().into_iter().filter(is_due).map(|(job, _)| job).collect()
    }

    fn observe(&self) {
        let loads = load_progress(&self.importer);
        let is_serving = self.importer.view.serving_signal().is_serving();
        self.pace.send_modify(|pace| pace.observe(loads, is_serving, Instant::now()));
    }

    /// Runs a job. Cancels it if it is no longer due, or if an urgent one preempts it.
    async fn attempt(&self, job: Job) -> Result<(), JobError> {
        let Job { kind, model } = job;
        let Importer { view, registry, .. } = &self.importer;
        let state = view.mesh();
        let mut log = view.watch_mesh();
        let Some(record) = state.models.get(&model) else { return Ok(()) };
        // Fetch the attached manifest first, if there is one. The slices are made again only if no member has it.
        let sources = view.blob_peers(&state, model, None);
        let meta = registry.obtain(model, &record.registration, &sources).await.map_err(Box::new)?;
        // Calibration uses the file that the model was registered with, not the other rungs of its ladder.
        let meta = registry.registered(model).unwrap_or(meta);
        let manifest = meta.manifest.clone();
        let calibration = match kind {
            Kind::Calibration => Some(run_blocking(move || calibration::Input::of(&meta)).await?),
            Kind::UrgentSlices | Kind::Slices => None,
        };
        let Some(preparation) = self.open().remove(&job) else { return Ok(()) };
        self.observe();
        let (importer, _stop) = self.importer.guarded();
        let (sender, mut outcome) = oneshot::channel();
        let (advanced, mut advances) = watch::channel(());
        let borrow = self.borrow.clone();
        let pace = self.pace.subscribe();
        let has_problem = || self.open().get(&job).is_some_and(|it| it.problem.is_some());
        let work = JobThread {
            importer,
            runtime: Handle::current(),
            borrow,
            pace,
            advanced,
            kind,
            model,
            manifest,
            calibration,
            preparation,
            check_loan: self.check_loan.clone(),
        };
        let thread = std::thread::Builder::new().name("coel-prepare".into());
        thread.spawn(move || drop(sender.send(work.run()))).map_err(JobError::Spawn)?;
        let attachment = loop {
            tokio::select! {
                ended = &mut outcome => break ended.map_err(|_| JobError::Panicked)??,
                Ok(()) = advances.changed(), if has_problem() => {
                    // The job is progressing, so clear its problem. Commands that need the slices then wait instead of
                    // failing.
                    let _ = self.importer.attach(model, Attachment::Problem(None)).await;
                }
                Ok(()) = log.changed() => {}
                () = beat::sleep(PERIOD) => {}
            }
            let due = self.due();
            let is_urgent_job_due = due.first().is_some_and(|first| first.kind == Kind::UrgentSlices);
            let is_preempted = is_urgent_job_due && kind != Kind::UrgentSlices;
            if !due.contains(&job) || is_preempted {
                // Dropping `_stop` cancels the job's thread.
                return Ok(());
            }
            self.observe();
        };
        while let Err(why) = self.importer.attach(model, attachment.clone()).await {
            // Keep the result and retry while there is no leader.
            if view.leader().is_some() || view.is_local() {
                return Err(JobError::Attach(why));
            }
            beat::sleep(PERIOD_WAITING).await;
        }
        registry.refresh(model).await;
        let model = &record.registration.name;
        match attachment {
            Attachment::Manifest { manifest, .. } => info!(model, manifest = %manifest.id, "sliced"),
            _ => info!(model, "calibrated"),
        }
        Ok(())
    }

    /// Schedules the next attempt, and tells the mesh why the job has failed.
    async fn fail(&mut self, job: Job, why: JobError) {
        let Job { kind, model } = job;
        let backoff_max = if kind == Kind::UrgentSlices { RETRY_MAX_URGENT } else { RETRY_MAX };
        let backoff = self.failures.get(&job).map_or(RETRY_MIN, |last| backoff_max.min(2 * last.backoff));
        self.failures.insert(job, Failure { at: Instant::now(), backoff });
        let Some(preparation) = self.open().remove(&job) else { return };
        if self.importer.stopping.is_cancelled() {
            return;
        }
        let state = self.importer.view.mesh();
        let verb = if kind == Kind::Calibration { "calibrate" } else { "slice" };
        let node = state.labels().of(self.importer.view.node());
        let name = &state.record(model).registration.name;
        let problem = format!("{node} cannot {verb} '{name}' yet: {why}");
        // A character takes up to four bytes.
        let problem: String = problem.chars().take(Preparation::PROBLEM_BYTES_MAX / 4).collect();
        if preparation.problem.as_ref() != Some(&problem) {
            warn!("{problem}");
            if let Err(why) = self.importer.attach(model, Attachment::Problem(Some(problem))).await {
                debug!(why = why.to_string(), "cannot report a failure of background work");
            }
        }
    }
}

/// Returns a counter that changes while the mesh's imports and loads progress (`None` if there are none). Its value has
/// no other meaning.
fn load_progress(importer: &Importer) -> Option<u64> {
    let Importer { view, imports, .. } = importer;
    let mut loads = imports.progress().map(|import| import.done);
    for (&model, record) in &view.mesh().models {
        let members = Vec::from_iter(view.members_of(model).into_values());
        let is_ready = members.iter().any(|member| member.is_ready);
        // A serving ladder's upgrades do not count as loading. Some wait for the background work, and an early
        // calibration saves downloads.
        let is_raising = is_ready && record.details.ladder.is_some();
        let is_fetching = !is_raising && members.iter().any(|member| member.bytes_held < member.bytes_assigned);
        let is_wanted = record.resident.is_some() || record.wish.is_some();
        if is_fetching || (is_wanted && !is_ready) {
            loads = Some(members.iter().map(|member| member.bytes_held).fold(loads.unwrap_or(0), u64::wrapping_add));
        }
    }
    // A command that waits for a model also counts as a load. Even once the model is ready, the command may be waiting
    // for replicas or for the next plan.
    loads.or(view.waiters().has_command().then_some(0))
}

/// Waits while a model is imported or loaded, unless that has stalled.
pub(super) async fn until_loaded(importer: &Importer) {
    let mut pace = Throttle::default();
    loop {
        let now = Instant::now();
        pace.observe(load_progress(importer), false, now);
        if !pace.is_loading(now) {
            return;
        }
        beat::sleep(PERIOD).await;
    }
}

/// The state of a job's thread. On a busy machine the thread can outlive a removed model for long, so it holds no
/// tokenizer.
struct JobThread {
    importer: Importer,
    runtime: Handle,
    borrow: Arc<Borrow>,
    pace: watch::Receiver<Throttle>,
    /// Notified whenever the job reports progress beyond its starting point.
    advanced: watch::Sender<()>,
    kind: Kind,
    model: ModelId,
    manifest: Arc<Manifest>,
    /// `None` for slicing.
    calibration: Option<calibration::Input>,
    preparation: Preparation,
    check_loan: Option<Arc<CheckLoan>>,
}

impl JobThread {
    fn run(self) -> Result<Attachment, JobError> {
        let importer = &self.importer;
        let model = self.model;
        let is_urgent = self.kind == Kind::UrgentSlices;
        let task = if is_urgent { importer.imports.foreground(model) } else { importer.imports.background(model) };
        if !is_urgent {
            // Lowering a thread's priority cannot be undone, so a job that becomes urgent moves to a new thread.
            yield_to_everybody();
        }
        let mut resumed = Instant::now();
        let mut done_at_start = None;
        let step = if self.kind == Kind::Calibration { calibration::STEP } else { slices::STEP };
        let reached = watch::Sender::new((0, 0));
        let show = |what: &Phase| {
            let (done, total) = *reached.borrow();
            task.set(what, done, total);
        };
        let rest = &mut || {
            let rest_began = Instant::now();
            let worked_for = rest_began - resumed;
            let may_rest = || !is_urgent && !importer.stopping.is_cancelled();
            while may_rest() && self.pace.borrow().rests(worked_for, rest_began, Instant::now()) {
                let cause = self.pace.borrow().cause(Instant::now());
                show(&step.renamed(format!("{} (paused {cause})", step.name)));
                std::thread::sleep(PERIOD);
            }
            if rest_began.elapsed() >= PERIOD {
                show(step);
            }
            // Only slicing has to yield to other programs here. Calibration does so internally.
            if self.kind == Kind::Slices {
                give_way(1, may_rest);
            }
            resumed = Instant::now();
        };
        let progress = &mut |what: &Phase, done: u64, total: u64| {
            reached.send_replace((done, total));
            show(what);
            if total > 0 {
                let start = *done_at_start.get_or_insert(done);
                self.advanced.send_if_modified(|()| done > start);
            }
        };
        let runtime = self.runtime.clone();
        let borrow = Some(&*self.borrow);
        let workspace = &mut OnNode { importer, runtime, model, borrow, is_urgent, rest, progress };

        workspace.pause()?;
        self.check_reachable(workspace)?;
        let made = match &self.calibration {
            Some(input) => self.calibrate(workspace, input),
            None => self.slice(workspace),
        };
        trim_heap();
        made
    }

    /// Fails early if some exact weights are unavailable.
    fn check_reachable(&self, workspace: &mut dyn Workspace) -> Result<(), WorkError> {
        let manifest = &self.manifest;
        let parts = slices::kinds(manifest).into_iter().zip(manifest.slices().map(|slices| &slices.exact));
        let missing: Vec<_> = parts.filter(|(_, exact)| !self.importer.fetcher.has(exact)).collect();
        if missing.is_empty() {
            return Ok(());
        }
        let ids: Vec<_> = missing.iter().map(|(_, exact)| exact.id).collect();
        let held = self.runtime.block_on(self.importer.disk().held_by_peers(&ids));
        let lost = missing.iter().find(|(_, exact)| !held.values().any(|blobs| blobs.contains(&exact.id)));
        // If no peer has a part, try to fetch it anyway: the cloud may have it, and otherwise the fetch provides the
        // error message.
        match lost {
            Some((part, exact)) => workspace.obtain(part, exact).map(drop),
            None => Ok(()),
        }
    }

    fn slice(&self, workspace: &mut dyn Workspace) -> Result<Attachment, JobError> {
        let blobs = &self.importer.blobs;
        let mut manifest = self.manifest.source();
        let announced: Vec<_> = self.preparation.slice_bytes().collect();
        let missing_bytes = slices::resume(blobs, &mut manifest, &announced);
        // Only the importer has reserved disk space for all slices.
        let may_store = self.preparation.importer == self.importer.view.node()
            && make_room(&self.importer, &self.runtime, Some(self.model), missing_bytes).is_ok();
        slices::complete(workspace, &mut manifest, &announced, may_store)?;
        Ok(Attachment::Manifest { expect: None, manifest: put_manifest(blobs, &manifest)? })
    }

    /// The sum of [`kept_bytes_max`] over the loaded chat models.
    fn kept_by_models(&self) -> u64 {
        let Importer { view, limits, .. } = &self.importer;
        let state = view.mesh();
        let loaded = state.chat_models().filter(|model| state.resident(*model).is_some());
        let each = loaded.filter_map(|model| view.model_meta(model)).map(|meta| {
            let floor = state.deployment(meta.id).context_floor as usize;
            kept_bytes_max(&meta.sizes, floor.max(limits.kv_tokens), limits.kv)
        });
        each.sum()
    }

    fn calibrate(&self, workspace: &mut dyn Workspace, input: &calibration::Input) -> Result<Attachment, JobError> {
        let needed_bytes = input.memory_bytes();
        if let Some(check_loan) = &self.check_loan
            && let Err(budget_bytes) = check_loan(needed_bytes, self.kept_by_models())
        {
            return Err(JobError::Memory { needed_bytes, budget_bytes });
        }
        let Importer { registry, imports, .. } = &self.importer;
        let measured = calibration::calibrate(workspace, input, registry.ledger(), imports.threads())?;
        Ok(Attachment::Calibration(Box::new(measured)))
    }
}
