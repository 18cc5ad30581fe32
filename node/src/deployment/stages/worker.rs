//! Runs the jobs of one stage session on its engine. Each session has its own task, so a session that waits for KV
//! pages does not block the others.
//!
//! A stage with all layers knows the token that it has sampled, so it starts the next step while the entry node's
//! message is in flight. That hides network latency of up to one step.

use std::collections::BTreeSet;
use std::panic::AssertUnwindSafe;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use coel_base::system::run_blocking;
use coel_common::rounding::WirePrecision;
use coel_kernels::images::ImageLayout;
use coel_model::nn::batch::{DecodeError, Want};
use coel_model::serve::error::EngineError;
use coel_model::serve::expert_source::SourceError;
use coel_model::serve::lineage::{Lineage, Provenance, after_rounding};
use coel_model::serve::prompt_watch::PromptWatch;
use coel_model::serve::requests::SessionOptions;
use coel_model::serve::stage::{StageError, StageSession};
use coel_model::serve::verify::Verified;
use coel_model::serve::{Advanced, Ran};
use coel_model::text::query::{Answer, Query};
use coel_pipeline::{
    AdapterVersion, CacheOwner, Fault, Job, Outcome, Resume, Reuse, Run, Serving, SessionKey, coarser,
};
use coel_placement::SLOWED_BELOW;
use coel_placement::budget::disk_rate::DISK_BYTES_S;
use coel_placement::ids::to_store_precision;
use coel_store::{BlobId, NodeId};
use coel_weights::slices::Precision;
use futures::FutureExt;
use tokio::sync::{mpsc, oneshot};
use tokio_util::task::AbortOnDropHandle;
use tracing::{Instrument, Span};

use super::prefixes::Prompt;
use super::topology::{layers_of, model_tag};
use super::{Stages, images, profile};
use crate::deployment::experts::unreadable::as_unavailable;
use crate::deployment::hosting::{KvHold, KvNeed, LoadedModel};
use crate::mesh::planning::routing;

/// Up to this many logits, sampling inline is faster than handing it to another thread.
const TRIVIAL_LOGITS_MAX: usize = 2048;

/// A session's task. Dropping it cancels the job and frees the session's pages.
pub(super) struct Worker {
    jobs: mpsc::Sender<Queued>,
    /// Dropping it cancels the latest job.
    wanted: Option<oneshot::Sender<()>>,
    confirmed: Arc<AtomicUsize>,
    watch: PromptWatch,
    _task: AbortOnDropHandle<()>,
}

struct Queued {
    job: Job,
    cancelled: oneshot::Receiver<()>,
}

struct Work {
    stages: Stages,
    device: u8,
    serving: Serving,
    session: Option<StageSession>,
    adapter: Option<AdapterVersion>,
    owner: Option<CacheOwner>,
    images: ImageLayout,
    watch: PromptWatch,
    /// Keeps the pool large enough for the session.
    kv: Option<KvHold>,
    need: Option<KvNeed>,
    /// The step that the next job will probably ask for. Cleared when its computation starts.
    expected: Option<Step>,
    /// The step that was computed ahead, with its result and duration.
    ahead: Option<(Step, Result<Ran, StageError>, Duration)>,
    /// When the step in `ahead` began.
    began: Option<Instant>,
    /// The rows that the entry declared final before it closed the session.
    confirmed: Arc<AtomicUsize>,
}

#[derive(Clone, Copy)]
struct Step {
    position: usize,
    token: u32,
    want: Want,
}

impl Step {
    fn is(&self, job: &Run) -> bool {
        job.compute.start == self.position && job.tokens[job.compute.clone()] == [self.token]
    }
}

/// Describes an engine's model and layers for the protocol.
pub(super) fn serving(model: &LoadedModel) -> Serving {
    let spec = model.meta.sizes.spec();
    Serving::new(model_tag(model.meta.id), layers_of(model), spec.layers().len() as u16, spec.residual_width())
}

impl Worker {
    pub fn spawn(stages: &Stages, device: u8, key: SessionKey, serving: Serving, span: Span) -> Self {
        let (jobs, mut queued) = mpsc::channel(1);
        let confirmed = Arc::<AtomicUsize>::default();
        let watch = PromptWatch::default();
        let mut work = Work {
            stages: stages.clone(),
            device,
            serving,
            session: None,
            adapter: None,
            owner: None,
            images: ImageLayout::default(),
            watch: watch.clone(),
            kv: None,
            need: None,
            expected: None,
            ahead: None,
            began: None,
            confirmed: confirmed.clone(),
        };
        let run = async move {
            while let Some(Queued { job, cancelled }) = work.next_job(&mut queued).await {
                // Catch panics. If this task died without a result, heartbeats would keep the request waiting forever.
                let job = AssertUnwindSafe(work.run(job)).catch_unwind();
                let result = tokio::select! {
                    biased;
                    // The host ignores the result of a cancelled job.
                    _ = cancelled => Err(Fault::Lost),
                    result = job => result.unwrap_or_else(|_| Err(Fault::Internal("it panicked; see its log".into()))),
                };
                if matches!(result, Err(Fault::NotServing | Fault::Internal(_) | Fault::TooLong { .. })) {
                    work.session = None;
                    work.kv = None;
                }
                work.stages.switchboard().finished(device, key, result);
            }
        };
        let task = tokio::spawn(run.instrument(span));
        Self { jobs, wanted: None, confirmed, watch, _task: AbortOnDropHandle::new(task) }
    }

    pub fn start(&mut self, job: Job) {
        let (wanted, cancelled) = oneshot::channel();
        self.wanted = Some(wanted);
        // A session has one job at a time, so this fails only while the runtime shuts down.
        let _ = self.jobs.try_send(Queued { job, cancelled });
    }

    /// The positions that the engine has computed, with a share of those of its current chunk.
    pub fn position(&self) -> Option<usize> {
        self.watch.position()
    }

    pub fn cancel(&mut self) {
        self.wanted = None;
    }

    pub fn confirm(&self, rows: usize) {
        self.confirmed.store(rows, Ordering::Relaxed);
    }
}

impl Drop for Work {
    /// Routing counts and timings are recorded once per request, by the node that computed it.
    fn drop(&mut self) {
        let node = &self.stages.0.node;
        let confirmed = self.confirmed.load(Ordering::Relaxed);
        if confirmed > 0
            && let Some(session) = &mut self.session
        {
            session.confirm(confirmed);
            node.traffic.note_routes(&session.take_decoded_routes());
        }
        if let Ok(model) = self.model() {
            routing::record_request(&node.view, &node.traffic, &model.engine);
            // Plans account for outside load separately.
            let is_slowed = node.view.gossip().status().is_some_and(|status| status.compute < SLOWED_BELOW);
            let times = model.engine.take_times();
            tracing::debug!(device = self.device, ?times, is_slowed, "timed a request");
            if !is_slowed && let Some(times) = times {
                node.offer.note_times(self.device.into(), &model.meta.sizes, model.trunk, times);
            }
        }
    }
}

impl Work {
    fn model(&self) -> Result<LoadedModel, Fault> {
        let model = self.stages.0.node.loaded.stage(self.device);
        model.filter(|model| serving(model) == self.serving).ok_or(Fault::NotServing)
    }

    async fn run(&mut self, job: Job) -> Result<Outcome, Fault> {
        let model = self.model()?;
        let outcome = match job {
            Job::Resume(job) => self.resume(&model, job).await,
            Job::Run(job) => self.compute_rounded(&model, job).await,
        };
        // An engine that is shut down drops its calls to other nodes. The request continues on the next engine.
        let is_retired = || !model.has_failed_for_good() && (model.engine.is_stopped() || self.model().is_err());
        let mut outcome = outcome.map_err(|fault| if is_retired() { Fault::NotServing } else { fault })?;
        // The trunk may have been replaced meanwhile.
        let trunk = self.model().map_or(model.trunk, |now| now.trunk.min(model.trunk));
        outcome.classes.push(model.class(&[trunk].into()));
        Ok(outcome)
    }

    /// Waits for the next job, and computes the expected step meanwhile. That step is cancelled if a different job
    /// arrives first.
    async fn next_job(&mut self, queued: &mut mpsc::Receiver<Queued>) -> Option<Queued> {
        let (Some(step), Some(session)) = (self.expected.take(), &mut self.session) else { return queued.recv().await };
        let began = Instant::now();
        self.began = Some(began);
        let tokens = [step.token];
        let (ran, next) = {
            let run = session.run(step.position, &tokens, None, Lineage::TOKENS, step.want);
            let mut run = pin!(AssertUnwindSafe(run).catch_unwind());
            tokio::select! {
                biased;
                next = queued.recv() => match &next.as_ref()?.job {
                    Job::Run(job) if step.is(job) => (run.await, next),
                    _ => return next,
                },
                ran = &mut run => (ran, None),
            }
        };
        match ran {
            Ok(ran) => self.ahead = Some((step, ran, began.elapsed())),
            // The step has panicked, so the session's state is unknown.
            Err(_) => self.session = None,
        }
        if next.is_some() { next } else { queued.recv().await }
    }

    /// See [`Outcome::paged_rows`].
    fn paged_rows(&self, model: &LoadedModel) -> usize {
        let Some(bytes) = model.engine.streamed_bytes() else { return 0 };
        let node = &self.stages.0.node;
        let bytes_s = node.view.offer().disk_bytes_s().map_or(DISK_BYTES_S, |bytes_s| bytes_s.max(1) as f64);
        let row_us = profile::of(&node.view, &node.loaded, self.device, model).prefill_us.max(1);
        let read_us = 1e6 * bytes as f64 / bytes_s;
        ((read_us / f64::from(row_us)) as usize).max(1)
    }

    async fn resume(&mut self, model: &LoadedModel, job: Resume) -> Result<Outcome, Fault> {
        model.meta.detect_turns().await;
        let engine = &model.engine;
        self.images = images::layout(&job.images)?;
        self.adapter = job.adapter;
        self.owner = job.owner;
        self.ahead = None;
        let growth = self.stages.0.node.loaded.kv_growth();
        self.need.get_or_insert_with(|| growth.begin()).make_room(engine, job.tokens.len()).await;
        let prompt = Prompt { tokens: &job.tokens, images: &self.images, adapter: job.adapter, owner: job.owner };
        let input = self.stages.input_precision(job.sender, self.device, model, job.quality);
        // Peers' files are found by their tokens alone, and rounded rows cannot use exact ones.
        if job.may_store && job.stages.is_some() && self.session.is_none() && input == WirePrecision::Exact {
            self.stages.gather(self.device, prompt, None).await;
        }
        if let Some(stages) = job.stages {
            engine.set_pipeline_depth(stages);
        }
        let mut kv = self.stages.0.node.loaded.hold_kv();
        let capacity = job.capacity.min(growth.reachable(engine)).min(model.meta.spec().max_position_embeddings());
        if job.is_open_ended() {
            kv.set_open_ended(job.tokens.len(), capacity);
        } else {
            kv.set(capacity);
        }
        self.kv = Some(kv);
        // Reuse the session only if it is large enough. A standby asks for more capacity with each attempt.
        let session = match self.session.take().filter(|session| session.capacity() >= capacity) {
            Some(session) => session,
            None => {
                let options = SessionOptions::default().with_turns(model.meta.text.turns(&job.tokens));
                let options = options.with_watch(self.watch.clone()).owned_by(job.owner);
                let mut options = self.stages.with_images(options, &job)?;
                if !job.may_store {
                    options = options.memory_only();
                }
                if let Some(version) = job.adapter {
                    let adapter = self.stages.0.node.loaded.adapters().load(BlobId(version), engine.layers()).await;
                    options.adapter = Some(adapter.map_err(|error| Fault::Internal(error.to_string()))?);
                }
                engine.open_stage_with(capacity, job.priority, options.outgrowing_pool()).map_err(engine_fault)?
            }
        };
        let paged_rows = self.paged_rows(model);
        let session = self.session.insert(session);
        let upstream = set_upstream(session, job.upstream, &job.provenance, input);
        let resumed = session.resume(&job.tokens, upstream).await.map_err(fault)?;
        let mut outcome = Outcome {
            held: resumed.held,
            lineage: Some(resumed.lineage.0),
            provenance: provenance(session),
            paged_rows,
            input,
            ..Outcome::default()
        };
        let lookup = resumed.lookup;
        outcome.reuse = Reuse {
            disk_tokens: lookup.disk_tokens as u32,
            earlier_tokens: lookup.earlier_tokens as u32,
            miss: lookup.obstacle as u8,
        };
        self.stages.note_pages(self.device, Prompt { tokens: &job.tokens[..resumed.held], ..prompt }, 0);
        outcome.classes = classes(model, resumed.origin.classes, &resumed.origin.precisions);
        Ok(outcome)
    }

    /// Computes a job, rounds its rows for the next stage, and reports its helpers and how its input and expert calls
    /// were rounded.
    async fn compute_rounded(&mut self, model: &LoadedModel, job: Run) -> Result<Outcome, Fault> {
        let Run { input, output, .. } = job;
        let began = self.began.take().unwrap_or_else(Instant::now);
        let mut outcome = self.compute(model, job).await?;
        output.round_residual(&mut outcome.rows, self.serving.width);
        outcome.helpers = self.stages.0.node.loaded.help_record().since(began);
        outcome.rounded = input;
        if outcome.pairs_elsewhere > 0 {
            outcome.rounded = coarser(input, self.stages.0.node.loaded.rounded_calls().since(began));
        }
        Ok(outcome)
    }

    async fn compute(&mut self, model: &LoadedModel, job: Run) -> Result<Outcome, Fault> {
        if let Some(need) = &self.need {
            need.make_room(&model.engine, job.compute.end).await;
        }
        let began = Instant::now();
        let ahead = self.ahead.take().filter(|(step, ..)| step.is(&job));
        if let Some(kv) = &mut self.kv {
            kv.advance(job.compute.end);
        }
        let session = self.session.as_mut().ok_or(Fault::Lost)?;
        let mut outcome = Outcome::default();
        if !job.saved.is_empty() {
            outcome.rows = session.saved(job.saved).await.map_err(fault)?;
        }
        if job.compute.is_empty() {
            return Ok(outcome);
        }
        let verified = job.verified.unwrap_or(job.compute.end);
        let has_drafts = verified < job.compute.end;
        outcome.profile.refuses_drafts = !model.engine.is_batch_invariant();
        if has_drafts && outcome.profile.refuses_drafts {
            return Err(Fault::RefusesDrafts);
        }
        let query = job.query.as_deref().map_or(Ok(Query::Nothing), Query::decode).map_err(internal)?;
        let mut compute = job.compute;
        // The first stage has no upstream, and starts from the tokens instead of input rows.
        let mut rows = job.upstream.map(|_| job.rows);
        let upstream = set_upstream(session, job.upstream, &job.provenance, job.input);
        let positions_computed = &self.stages.0.node.metrics.stage.positions_computed;
        // After a failover, the chunk may begin with replayed positions. They are not scored.
        if let Query::Score { targets, .. } = &query
            && !targets.is_empty()
            && targets.len() < compute.len()
        {
            let replayed = compute.start..compute.end - targets.len();
            let input = rows.as_mut().map(|rows| rows.drain(..replayed.len() * self.serving.width).collect());
            let tokens = &job.tokens[replayed.clone()];
            let mut ran = session.run(replayed.start, tokens, input, upstream, Want::Nothing).await.map_err(fault)?;
            positions_computed.inc_by(tokens.len() as u64);
            count(&mut outcome, model, &mut ran.advanced);
            compute.start = replayed.end;
        }
        let tokens = &job.tokens[compute.clone()];
        query.check(tokens.len(), model.meta.spec().vocab_size()).map_err(internal)?;
        let want = query.want();
        let is_window = has_drafts || (matches!(query, Query::Sample(_)) && query.rows() > 1);
        let (ran, sampled, time_ahead) = match ahead {
            // `next_job` has already computed this step.
            Some((step, ran, took)) if step.want == want => (ran.map_err(fault)?, None, took),
            _ if is_window => {
                let window = session.verify(compute.start, tokens, rows, upstream, query.verify(verified));
                let Verified { ran, sampled, .. } = window.await.map_err(fault)?;
                (ran, Some(sampled), Duration::ZERO)
            }
            _ => {
                let ran = session.run(compute.start, tokens, rows, upstream, want).await.map_err(fault)?;
                (ran, None, Duration::ZERO)
            }
        };
        positions_computed.inc_by(tokens.len() as u64);
        let prompt = Prompt {
            tokens: &job.tokens[..compute.end],
            images: &self.images,
            adapter: self.adapter,
            owner: self.owner,
        };
        self.stages.note_pages(self.device, prompt, compute.start);
        if !job.is_standby {
            self.stages.0.node.traffic.note_routes(&session.take_decoded_routes());
        }
        let Ran { mut advanced, rows: output_rows, lineage, .. } = ran;
        if outcome.rows.is_empty() {
            outcome.rows = output_rows;
        } else {
            outcome.rows.extend(output_rows);
        }
        outcome.lineage = Some(lineage.0);
        outcome.provenance = provenance(session);
        count(&mut outcome, model, &mut advanced);
        if job.query.is_some() {
            let answer = answer(session, query, job.tokens, sampled.unwrap_or_else(|| vec![advanced])).await?;
            // Do not run ahead at the end of the context, since a request's last token is never computed. Do not run
            // ahead after drafts either, since the next step would commit them.
            let may_run_ahead = job.upstream.is_none() && !has_drafts && compute.end + 1 < session.capacity();
            if may_run_ahead && let Answer::Token(choice) = &answer {
                self.expected = Some(Step { position: compute.end, token: choice.token, want });
            }
            outcome.answer = answer.encode();
            outcome.profile.proposes = model.engine.has_mtp();
        }
        let took = time_ahead + began.elapsed();
        outcome.profile.compute = took;
        outcome.profile.slowest = took;
        outcome.profile.load = model.engine.active_sessions() as u32;
        Ok(outcome)
    }
}

/// Answers `query` from the logits of the last rows of `tokens`, and adds the MTP drafts that it asks for.
async fn answer(
    session: &mut StageSession,
    query: Query,
    tokens: Arc<Vec<u32>>,
    sampled: Vec<Advanced>,
) -> Result<Answer, Fault> {
    let len = tokens.len();
    let logits = sampled.iter().map(|row| row.logits.len()).sum::<usize>();
    // Top-k needs only one scan of the vocabulary.
    let is_trivial = matches!(query.want(), Want::Top(_)) || logits <= TRIVIAL_LOGITS_MAX;
    let sample = move || query.answer_rows(&tokens, &sampled).map(|answer| (query, answer));
    let answered = if is_trivial { sample() } else { run_blocking(sample).await };
    let (query, mut answer) = answered.map_err(internal)?;
    if let Answer::Window(verdict) = &mut answer
        && let Some((held, token)) = query.proposal_point(len, verdict)
    {
        let began = Instant::now();
        verdict.proposed = session.propose(held, token, query.proposals()).await;
        verdict.proposing = began.elapsed();
    }
    Ok(answer)
}

/// Tells `session` the origin of its input, which was rounded to `input`. Returns the input's lineage.
fn set_upstream(session: &mut StageSession, lineage: Option<u64>, provenance: &[u8], input: WirePrecision) -> Lineage {
    let (lineage, provenance) = match lineage {
        Some(lineage) => after_rounding(input, Lineage(lineage), Provenance::decode(provenance)),
        None => (Lineage::TOKENS, None),
    };
    session.set_upstream(provenance);
    lineage
}

fn provenance(session: &StageSession) -> Vec<u8> {
    session.provenance().map_or_else(Vec::new, |provenance| provenance.encode())
}

/// Adds a run's pair counts, expert hosts and kernel classes to `outcome`.
fn count(outcome: &mut Outcome, model: &LoadedModel, advanced: &mut Advanced) {
    outcome.pairs_here += advanced.pairs_here;
    outcome.pairs_elsewhere += advanced.pairs_elsewhere;
    outcome.expert_hosts.extend(advanced.expert_hosts.iter().copied().map(NodeId));
    outcome.classes.extend(classes(model, std::mem::take(&mut advanced.classes), &advanced.precisions));
}

/// The kernel classes of other machines, plus this engine's class at the precisions of its own experts.
fn classes(model: &LoadedModel, mut others: Vec<String>, own: &BTreeSet<Precision>) -> Vec<String> {
    if !own.is_empty() {
        others.push(model.class(&own.iter().map(|&precision| to_store_precision(precision)).collect()));
    }
    others
}

fn internal(error: impl std::fmt::Display) -> Fault {
    Fault::Internal(error.to_string())
}

fn fault(error: StageError) -> Fault {
    match error {
        StageError::Evicted => Fault::Evicted,
        StageError::Engine(error) => engine_fault(error),
    }
}

fn engine_fault(error: EngineError) -> Fault {
    match as_unavailable(error) {
        EngineError::Source(SourceError::Unavailable { why, .. }) => Fault::ExpertsAway(why),
        EngineError::Source(SourceError::Missing(why)) => Fault::ExpertsMissing(why),
        // A paged expert was dropped while the batch waited for it. The next attempt calls another replica.
        EngineError::NotHeld(_) => Fault::Lost,
        EngineError::TooLong { limit, .. } | EngineError::Decode(DecodeError::CacheFull { capacity: limit, .. }) => {
            Fault::TooLong { limit: u32::try_from(limit).unwrap_or(u32::MAX) }
        }
        EngineError::Stopped | EngineError::NoTrunk | EngineError::Failed(_) => Fault::NotServing,
        error => Fault::Internal(error.to_string()),
    }
}
