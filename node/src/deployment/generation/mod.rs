//! Generations: a prompt through the engine, token by token, with experts from wherever they are.
//!
//! [`Generator`] is the node's [`Service`]. One task per generation runs the model crate's generation loop on a session of the engine, which computes the rows
//! of all sessions together and asks peers for experts it lacks. The task samples, and counts what its rows cost. Where the
//! hosts of an expert are away, it waits for them and goes on with the same tokens. No request has a deadline but that wait's: an answer
//! that advances is bounded by its tokens.

mod answers;
mod driver;
mod form;
mod place;
mod prompt;
mod score;

use std::collections::BTreeSet;
use std::sync::Arc;

use coel_model::generation;
use coel_model::kernels::is_batch_invariant;
use coel_model::nn::batch::{DecodeError, Want};
use coel_model::nn::rounding::WireMode;
use coel_model::nn::router::Route;
use coel_model::serve::Advanced;
use coel_model::serve::engine::EngineError;
use coel_model::serve::expert_source::SourceError;
use coel_model::serve::session::Session;
use coel_model::text::sequence::{self, FinishReason, Sequence, SequenceError};
use coel_store::Precision;
use prometheus_client::metrics::gauge::Gauge;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tracing::{Instrument, info, info_span, warn};

pub use answers::{AnswerGate, Answering};

// Generations are computed together, so that each costs the others little. They share the KV pool as they grow; the engine says who
// waits where it is full.
use crate::base::ids;
use crate::base::lifecycle::Lifecycle;
use crate::base::metrics::Metrics;
#[doc(hidden)]
pub use crate::budget::RUNNING_MAX;
use crate::deployment::experts::class;
use crate::deployment::experts::wait::{ExpertWait, wait};
use crate::deployment::hosting::{Loaded, LoadedModel};
use crate::deployment::readiness::ReadinessView;
use crate::mesh::reports::OwnTraffic;
use crate::mesh::{MeshView, routing};
use coel_api::service::{
    Event, GenerateRequest, ModelInfo, Prompt, Readiness, ServiceError, TracedAnswer, Usage, take_final_message,
    take_prefill,
};
use driver::NodeDriver;
use form::Guide;
use prompt::{Encoded, Encoding};

/// Generations that may wait for a place.
const WAITING_MAX: usize = 64;
/// Events that a client may be behind. A scored prompt fits: nobody who does not read holds up the next one.
const EVENTS_BEHIND_MAX: usize = 4096;
/// How often one advance is retried because an expert was dropped under it.
const DROPPED_RETRIES_MAX: usize = 64;

/// Takes generations and runs them.
pub(crate) struct Requests {
    node: RequestHandles,
    queue: Arc<Queue>,
    admitted: Arc<Semaphore>,
    /// The same for prompts that are scored, which wait longer.
    scored: Arc<Semaphore>,
    encoding: Encoding,
}

/// What a generator needs of the node.
#[derive(Clone)]
pub(crate) struct RequestHandles {
    /// The mesh.
    pub view: MeshView,
    /// What is loaded here.
    pub loaded: Loaded,
    /// Whether a request would be served.
    pub readiness: ReadinessView,
    /// Lets answers begin.
    pub answers: AnswerGate,
    /// What tokens that are written here need.
    pub traffic: OwnTraffic,
    /// What this node counts.
    pub metrics: Arc<Metrics>,
    /// How the node ends.
    pub lifecycle: Lifecycle,
    /// Routers prefer experts that this node holds.
    pub gate_biased: bool,
    /// How exactly rows travel to other nodes, and their sums back.
    pub quality: WireMode,
    /// KV cache that was configured, in tokens.
    pub kv_tokens: usize,
}

/// What generations wait for.
struct Queue {
    running: Semaphore,
    /// One prompt at a time is scored.
    scoring: Semaphore,
}

/// One generation on its way.
struct Generation {
    node: RequestHandles,
    model: LoadedModel,
    usage: Usage,
    waits: ExpertWait,
    events: mpsc::Sender<Event>,
    /// Whether the prompt ends where the answer's thoughts begin.
    thinking: bool,
    /// With how many of the likeliest tokens each one of the prompt is listed, if they are scored.
    scores: Option<usize>,
    /// Whether nothing is wanted but the prompt.
    prompt_alone: bool,
}

/// Counts one more, until dropped.
struct Counted<'a>(&'a Gauge);

impl<'a> Counted<'a> {
    fn new(gauge: &'a Gauge) -> Self {
        gauge.inc();
        Self(gauge)
    }
}

impl Drop for Counted<'_> {
    fn drop(&mut self) {
        self.0.dec();
    }
}

/// Why a generation ends early.
#[derive(Debug)]
enum End {
    /// Nobody listens any more.
    Cancelled,
    Failed(ServiceError),
}

impl From<ServiceError> for End {
    fn from(error: ServiceError) -> Self {
        Self::Failed(error)
    }
}

impl From<SequenceError> for End {
    fn from(error: SequenceError) -> Self {
        Self::Failed(internal(&error))
    }
}

impl Requests {
    /// A generator for the node.
    pub fn new(node: RequestHandles) -> Self {
        let queue = Queue { running: Semaphore::new(RUNNING_MAX), scoring: Semaphore::new(1) };
        Self {
            node,
            queue: Arc::new(queue),
            admitted: Arc::new(Semaphore::new(RUNNING_MAX + WAITING_MAX)),
            scored: Arc::new(Semaphore::new(WAITING_MAX)),
            encoding: Encoding::default(),
        }
    }

    /// The model of this id or name, if it is served here.
    fn model(&self, asked: &str) -> Result<LoadedModel, ServiceError> {
        let state = self.node.view.state();
        if !self.node.view.is_caught_up(&state) {
            return Err(ServiceError::NotReady(self.readiness().to_string()));
        }
        let named = state.model(asked).map(|(id, _)| id).ok_or_else(|| ServiceError::UnknownModel {
            asked: asked.to_owned(),
            known: self.models().into_iter().map(|model| model.name).collect(),
        })?;
        let not_ready = || ServiceError::NotReady(self.readiness().to_string());
        let model = self.node.loaded.model().ok_or_else(not_ready)?;
        if model.meta.id != named {
            let served = state.models.get(&model.meta.id).map_or("another model", |model| model.name.as_str());
            return Err(ServiceError::NotReady(format!("the mesh serves '{served}' only")));
        }
        // A later import may have added tokenizer or template files.
        Ok(LoadedModel { meta: self.node.view.model_meta(named).unwrap_or(model.meta), ..model })
    }

    async fn begin(&self, mut request: GenerateRequest) -> Result<Vec<mpsc::Receiver<Event>>, ServiceError> {
        let retiring = || ServiceError::NotReady("this node is leaving the mesh; ask another one".into());
        let answering = self.node.answers.begin().ok_or_else(retiring)?;
        let model = self.model(&request.model)?;
        let places = if request.scores_prompt { &self.scored } else { &self.admitted };
        let mut admitted = places.clone().try_acquire_many_owned(request.answers as u32).map_err(|_| {
            let waiting = self.waiting(&model);
            let running = self.taken().saturating_sub(waiting);
            ServiceError::Busy(format!(
                "{running} requests are running and {waiting} are queued for memory or a slot; try again in a moment \
                 or ask another node"
            ))
        })?;
        let prefill = take_prefill(&mut request)?;
        let starts_text = matches!(request.prompt, Prompt::Chat(_))
            && request.form.is_none()
            && prefill.as_ref().is_none_or(|message| message.content.is_empty());
        let Encoded { tokens: prompt, thinking } =
            self.encoding.encode(model.meta.clone(), request.prompt, prefill).await?;
        let pool = model.engine.kv_tokens();
        let context = model.meta.config.max_position_embeddings;
        if prompt.len() < context && prompt.len() >= pool {
            return Err(ServiceError::ContextExceeded(format!(
                "the prompt has {} tokens, but this node keeps a KV cache of {pool}; shorten it or restart the node with a \
                     larger --memory or --kv-tokens",
                prompt.len()
            )));
        }
        let mut params = request.params;
        let prompt_alone = params.max_tokens.take_if(|tokens| *tokens == 0).is_some();
        if prompt_alone {
            params.max_tokens = Some(1);
        }
        params.sampling = request.sampling.or(model.meta.text.sampling).over(params.sampling);
        if let Some(token) =
            params.sampling.logit_bias.keys().find(|&&token| token as usize >= model.meta.config.vocab_size)
        {
            return Err(prompt::beyond_vocabulary("logit_bias", *token, &model.meta));
        }
        let sequence = |answer: usize| {
            let mut params = params.clone();
            params.sampling.seed = params.sampling.seed.wrapping_add(answer as u64);
            let sequence = Sequence::new(prompt.clone(), params, context.min(pool), model.meta.text.tokenizer.clone());
            let sequence = sequence.map(|sequence| if starts_text { sequence.starting_text() } else { sequence });
            sequence.map(|one| if request.scores_prompt { one.with_eos_logprobs() } else { one }).map_err(invalid)
        };
        let sequences = (0..request.answers).map(sequence).collect::<Result<Vec<_>, _>>()?;
        let guide = Guide::new(model.meta.clone(), &self.encoding, request.form, thinking).await?;
        // Faults of the request are reported before those of the node.
        if !self.readiness().ready {
            return Err(ServiceError::NotReady(self.readiness().to_string()));
        }
        let answering = Arc::new(answering);
        let scores = params.logprobs.filter(|_| request.scores_prompt);
        let mut receivers = Vec::new();
        for sequence in sequences {
            let (events, receiver) = mpsc::channel(EVENTS_BEHIND_MAX);
            let RequestHandles { gate_biased, quality, .. } = self.node;
            let usage = Usage { gate_biased, quality: self.node.view.resolve_wire(quality), ..Usage::default() };
            let (node, waits) = (self.node.clone(), ExpertWait::default());
            let span = info_span!("request", prompt_tokens = sequence.prompt().len());
            let (model, guide) = (model.clone(), guide.clone());
            let generation = Generation { node, model, usage, waits, events, thinking, scores, prompt_alone };
            let admitted = admitted.split(1).expect("there is one for each answer");
            let (answering, queue) = (answering.clone(), self.queue.clone());
            let run = async move {
                generation.run(&queue, admitted, sequence, guide).await;
                drop(answering);
            };
            tokio::spawn(run.instrument(span));
            receivers.push(receiver);
        }
        self.node.metrics.requests.inc();
        Ok(receivers)
    }
}

impl Requests {
    /// Answers that were taken and are not being written: they wait for one of the places, or for pages of the KV cache.
    fn waiting(&self, model: &LoadedModel) -> usize {
        let running = RUNNING_MAX - self.queue.running.available_permits();
        self.taken().saturating_sub(running) + model.engine.activity().waiting_for_pages
    }

    fn taken(&self) -> usize {
        RUNNING_MAX + WAITING_MAX - self.admitted.available_permits()
    }
}

impl Generation {
    async fn run(mut self, queue: &Queue, admitted: OwnedSemaphorePermit, sequence: Sequence, guide: Guide) {
        let stopping = self.node.lifecycle.stopping().clone();
        let events = self.events.clone();
        let metrics = self.node.metrics.clone();
        let ended = tokio::select! {
            ended = self.generate(queue, admitted, sequence, guide) => ended,
            () = events.closed() => Err(End::Cancelled),
            () = stopping.cancelled() => Err(ServiceError::NotReady("this node is stopping; ask another one".into()).into()),
        };
        routing::record_request(&self.node.view, &self.node.traffic, &self.model.engine);
        match ended {
            Ok(()) => {}
            Err(End::Cancelled) => info!("cancelled by the client"),
            Err(End::Failed(error)) => {
                warn!(%error, "failed");
                metrics.requests_failed.inc();
                let _ = events.send(Event::Failed(error)).await;
            }
        }
    }

    async fn generate(
        &mut self,
        queue: &Queue,
        admitted: OwnedSemaphorePermit,
        sequence: Sequence,
        guide: Guide,
    ) -> Result<(), End> {
        // One prompt is scored at a time. Whoever waits for that holds nothing that others need.
        let scoring = match self.scores {
            Some(_) => Some(queue.scoring.acquire().await.map_err(|_| End::Cancelled)?),
            None => None,
        };
        let mut place = self.enter(queue, admitted, &sequence).await?;
        let prefilled = match self.scores {
            Some(count) => Some(self.score_prompt(&mut place.session, sequence.prompt(), count).await?),
            None => None,
        };
        drop(scoring);
        if self.prompt_alone {
            return self.finish(FinishReason::Length, sequence.usage()).await;
        }
        let mut driver = NodeDriver::new(self, queue, place);
        let (sequence, reason) = generation::generate(&mut driver, sequence, guide, prefilled).await?;
        driver.finish(reason, sequence.usage()).await
    }

    /// Tells how the answer has ended, and what it took.
    async fn finish(&self, reason: FinishReason, counted: sequence::Usage) -> Result<(), End> {
        let sequence::Usage { prompt_tokens, completion_tokens } = counted;
        let usage = Usage { prompt_tokens, completion_tokens, ..self.usage.clone() };
        info!(completion_tokens, rows_local = usage.rows_local, rows_remote = usage.rows_remote, "request finished");
        self.events.send(Event::Finished { reason, usage }).await.map_err(|_| End::Cancelled)
    }

    /// Advances the session by these tokens, again and again while the hosts of experts are away.
    async fn advance(&mut self, session: &mut Session, tokens: &[u32], want: Want) -> Result<Advanced, ServiceError> {
        let mut drops = 0..DROPPED_RETRIES_MAX;
        loop {
            let (layer, experts, why) = match self.advance_once(session, tokens, want).await {
                Ok(advanced) => return Ok(advanced),
                Err(EngineError::Source(SourceError::Unavailable { layer, experts, why })) => (layer, experts, why),
                Err(EngineError::Source(SourceError::Missing(why))) => return Err(ServiceError::MissingExperts(why)),
                // A paged expert was dropped while the batch waited for it. The next attempt calls another replica.
                Err(EngineError::NotHeld(_)) if drops.next().is_some() => continue,
                Err(error) => return Err(engine_error(&error)),
            };
            info!(why, "waiting for experts");
            let _waiting = Counted::new(&self.node.metrics.answers_waiting);
            let waited = wait(&mut self.waits, &self.node.view, &self.node.loaded, layer, experts).await;
            waited.map_err(|waited| {
                ServiceError::MissingExperts(format!("waited {} s in vain: {why}", waited.as_secs()))
            })?;
            info!("going on");
        }
    }

    /// Notes which experts a written token needs. A prompt takes few rounds for many tokens, and does not count.
    async fn advance_once(&self, session: &mut Session, tokens: &[u32], want: Want) -> Result<Advanced, EngineError> {
        if tokens.len() > 1 {
            return session.advance(tokens, want).await;
        }
        let (advanced, routes) = session.advance_watched(tokens, want).await?;
        let chosen = |row: &Vec<Route>| row.iter().map(|route| route.expert).collect();
        let layers = (0u16..).zip(&routes).filter_map(|(layer, rows)| Some((layer, rows.first()?)));
        self.node
            .traffic
            .note(&layers.filter(|(_, row)| !row.is_empty()).map(|(layer, row)| (layer, chosen(row))).collect());
        Ok(advanced)
    }

    fn count(&mut self, advanced: &Advanced) {
        self.node.metrics.rows_local.inc_by(advanced.pairs_here);
        self.node.metrics.rows_remote.inc_by(advanced.pairs_elsewhere);
        let local: BTreeSet<_> = advanced.precisions.iter().map(|&p| ids::to_store_precision(p)).collect();
        let class_of = |precisions: &BTreeSet<Precision>| self.model.class(precisions);
        // The trunk may have been replaced since the request began.
        let trunk = self.node.loaded.model().map_or(self.model.trunk, |model| model.trunk.min(self.model.trunk));
        count(&mut self.usage, advanced, &local, trunk, class_of);
    }
}

/// Adds to the usage what an advance took. `local` are the precisions of the experts that were computed here, `trunk` is that of
/// everything else; `class_of` gives this node's class at some precisions.
fn count(
    usage: &mut Usage,
    advanced: &Advanced,
    local: &BTreeSet<Precision>,
    trunk: Precision,
    class_of: impl Fn(&BTreeSet<Precision>) -> String,
) {
    usage.cached_tokens += advanced.cached_tokens;
    usage.rows_local += advanced.pairs_here;
    usage.rows_remote += advanced.pairs_elsewhere;
    let own = class_of(&[Precision::Exact].into());
    let mut classes = advanced.classes.clone();
    if advanced.pairs_here > 0 && !local.is_empty() {
        classes.push(class_of(local));
    }
    // A class that is not batch-invariant is always named, even where it is this node's own.
    let is_own_named = !is_batch_invariant(&own);
    if trunk != Precision::Exact || is_own_named {
        classes.push(class_of(&[trunk].into()));
    }
    usage.precisions.insert(trunk);
    for class in classes {
        usage.precisions.extend(class::precisions(&class));
        if (class != own || is_own_named) && !usage.other_classes.contains(&class) {
            usage.other_classes.push(class);
        }
    }
}

fn invalid(error: SequenceError) -> ServiceError {
    match error {
        SequenceError::ContextOverflow { .. } => ServiceError::ContextExceeded(error.to_string()),
        error => ServiceError::Invalid { param: None, message: error.to_string() },
    }
}

fn engine_error(error: &EngineError) -> ServiceError {
    match error {
        EngineError::TooLong { limit, .. } | EngineError::Decode(DecodeError::CacheFull { capacity: limit, .. }) => {
            ServiceError::ContextExceeded(format!(
                "the request no longer fits: this node's KV cache has shrunk to {limit} tokens to free memory for \
                 experts; shorten it, or reserve more with --kv-tokens"
            ))
        }
        error => internal(error),
    }
}

fn internal(error: &dyn std::fmt::Display) -> ServiceError {
    ServiceError::Internal(error.to_string())
}

impl Requests {
    pub fn node(&self) -> &RequestHandles {
        &self.node
    }

    pub fn models(&self) -> Vec<ModelInfo> {
        let state = self.node.view.state();
        state.models.iter().map(|(id, model)| ModelInfo { id: id.to_string(), name: model.name.clone() }).collect()
    }

    fn readiness(&self) -> Readiness {
        self.node.readiness.now()
    }

    pub fn max_model_len(&self, model: &str) -> Option<usize> {
        let meta = self.node.view.model_meta(self.node.view.state().model(model)?.0)?;
        let configured = || meta.sizes.kv_tokens(self.node.kv_tokens);
        let pool = self.node.loaded.model().map_or_else(configured, |model| model.engine.kv_tokens());
        Some(pool.min(meta.config.max_position_embeddings))
    }

    pub async fn submit(&self, request: GenerateRequest) -> Result<Vec<TracedAnswer>, ServiceError> {
        Ok(self.begin(request).await?.into_iter().map(Into::into).collect())
    }

    pub async fn count(&self, model: &str, mut prompt: Prompt) -> Result<usize, ServiceError> {
        let prefill = if let Prompt::Chat(chat) = &mut prompt { take_final_message(chat)? } else { None };
        Ok(self.encoding.encode(self.model(model)?.meta, prompt, prefill).await?.tokens.len())
    }

    pub fn token_bytes(&self, model: &str, token: u32) -> Vec<u8> {
        let meta = self.node.view.state().model(model).and_then(|(id, _)| self.node.view.model_meta(id));
        meta.map(|meta| meta.text.tokenizer.token_bytes(token).to_vec()).unwrap_or_default()
    }

    pub fn update_metrics(&self) {
        if let Some(model) = self.node.loaded.model() {
            self.node.metrics.note_engine(model.engine.activity());
            self.node.metrics.sessions_waiting.set(self.waiting(&model) as i64);
            self.node.metrics.note_offload(&model.engine.offload_stats());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn class_of(precisions: &BTreeSet<Precision>) -> String {
        let names: Vec<_> = precisions.iter().map(|precision| precision.name()).collect();
        format!("cpu-avx2/{}", names.join("+"))
    }

    /// The usage after one advance with experts at `local` precisions here, and of `classes` elsewhere.
    fn counted(local: &[Precision], classes: &[&str], trunk: Precision) -> Usage {
        let advanced = Advanced {
            pairs_here: local.len() as u64,
            pairs_elsewhere: classes.len() as u64,
            classes: classes.iter().map(|&class| class.into()).collect(),
            ..Advanced::default()
        };
        let mut usage = Usage::default();
        count(&mut usage, &advanced, &local.iter().copied().collect(), trunk, class_of);
        usage
    }

    #[test]
    fn an_exact_answer_of_one_class_says_so() {
        let usage = counted(&[Precision::Exact], &["cpu-avx2/exact"], Precision::Exact);
        assert_eq!((usage.rows_local, usage.rows_remote), (1, 1));
        assert_eq!(usage.precisions, [Precision::Exact].into());
        assert_eq!(usage.other_classes, [] as [String; 0]);
    }

    #[test]
    fn every_precision_that_took_part_is_named() {
        use Precision::{Exact, Q4, Q8};
        let usage = counted(&[Q4], &["cuda/q8 and cpu-avx512/exact"], Exact);
        assert_eq!(usage.precisions, [Q4, Q8, Exact].into());
        assert_eq!(usage.other_classes, ["cuda/q8 and cpu-avx512/exact", "cpu-avx2/q4"]);
        assert_eq!(counted(&[Exact], &["cpu-avx2/q4+q8"], Exact).precisions, [Q4, Q8, Exact].into());
        assert_eq!(counted(&[Exact], &[], Q8).precisions, [Q8, Exact].into(), "the trunk takes part too");
        assert_eq!(counted(&[Q4], &["of an unknown form"], Q4).precisions, [Q4].into());
    }

    #[test]
    fn burn_at_home_or_at_a_host_is_not_batch_invariant() {
        use Precision::{Exact, Q8};
        assert!(counted(&[Q8], &["cuda/exact and cpu-avx2/q4"], Exact).is_batch_invariant());
        assert!(!counted(&[Exact], &["cpu-avx2/exact", "burn-cpu/q4"], Exact).is_batch_invariant());
        // Without local experts, as with a dense model.
        let mut usage = Usage::default();
        let burn = |precisions: &BTreeSet<Precision>| class_of(precisions).replace("cpu-avx2", "burn-cpu");
        count(&mut usage, &Advanced::default(), &BTreeSet::new(), Exact, burn);
        assert_eq!(usage.other_classes, ["burn-cpu/exact"]);
        let mut sum = counted(&[Exact], &[], Exact);
        sum.add(usage);
        assert!(!sum.is_batch_invariant());
    }

    #[test]
    fn what_took_part_more_than_once_is_named_once() {
        let mut usage = counted(&[Precision::Q4], &["cpu-avx512/q8"], Precision::Q8);
        let again = Advanced { pairs_elsewhere: 2, classes: vec!["cpu-avx512/q8".into()], ..Advanced::default() };
        count(&mut usage, &again, &BTreeSet::new(), Precision::Q8, class_of);
        assert_eq!(usage.rows_remote, 3);
        assert_eq!(usage.other_classes, ["cpu-avx512/q8", "cpu-avx2/q4", "cpu-avx2/q8"]);
        assert_eq!(usage.precisions, [Precision::Q4, Precision::Q8].into());
    }
}
