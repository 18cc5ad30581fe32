//! The backend that holds a completion's KV cache: a session of this node's engine, or the stages of a route.
//!
//! The router chooses a route. If it is this node's complete copy of the model, the backend is a local session. When
//! that session loses its engine or outgrows its KV pool, or a much faster route appears, the completion opens another
//! backend and prefills its tokens again. Stages handle their own failover.

use std::ops::Range;

use coel_api::service::ServiceError;
use coel_base::system::run_blocking;
use coel_calls::wait::ExpertWait;
use coel_model::lossy::Reduction;
use coel_model::nn::batch::{DecodeError, Want};
use coel_model::serve::Advanced;
use coel_model::serve::error::EngineError;
use coel_model::serve::expert_source::SourceError;
use coel_model::serve::requests::SessionOptions;
use coel_model::serve::session::Session;
use coel_model::serve::verify::Verify;
use coel_model::speculation::Verifier;
use coel_model::text::query::{Answer, Query};
use coel_model::text::sequence::Sequence;
use coel_store::{NodeId, Slot};
use tracing::info;

use super::completion::Completion;
use super::overflow::Limit;
use super::reload::ReloadWatch;
use super::{Counted, internal};
use crate::deployment::experts::unreadable::as_unavailable;
use crate::deployment::experts::wait;
use crate::deployment::hosting::{KvNeed, LoadedModel};
use crate::deployment::stages::prefixes::Prompt;
use crate::deployment::stages::{self, RouteHints, StageClient, StageFailure, StageReply};

/// The maximum number of times that one forward pass is retried because an expert was evicted during it.
const DROPPED_RETRIES_MAX: usize = 64;

/// The holder of a completion's KV cache. Dropping it frees that cache on every node.
pub(super) enum Backend {
    Local(Box<Local>),
    Staged(Box<Staged>),
}

pub(super) struct Local {
    pub model: LoadedModel,
    pub session: Session,
    /// Registers the session with the router, if the router chose it.
    pub client: Option<StageClient>,
    /// The tokens that the session has computed. They are recorded so that other nodes can locate this prefix.
    computed: Vec<u32>,
    need: KvNeed,
}

pub(super) struct Staged {
    pub client: StageClient,
    /// The number of final tokens that the stages have computed.
    pub position: usize,
    /// Whether the latest final tokens were computed in a draft window, so the stages do not know yet that they are
    /// final.
    pub is_unconfirmed: bool,
    /// The stages' capabilities for verifying drafts, as of their latest reply.
    pub verifier: Option<Verifier>,
    /// The number of the client's failovers that the completion has already counted.
    failovers: u32,
}

impl Drop for Staged {
    fn drop(&mut self) {
        if self.is_unconfirmed {
            self.client.confirm(self.position);
        }
    }
}

/// The kind of forward pass on a local session.
#[derive(Clone, Copy)]
pub(super) enum Step {
    Final(Want),
    Window(Verify),
}

/// How a local session continues after a forward pass has failed.
enum Recovery {
    /// On another backend, for this reason.
    Reopen(&'static str),
    /// On the same session, at once.
    Retry,
    /// On the same session, once these experts have a live host.
    AwaitExperts { layer: u16, experts: Vec<u16>, why: String },
}

impl Completion {
    /// Opens an empty backend on the best route for `sequence`.
    pub(super) async fn open(&mut self, sequence: &Sequence) -> Result<Backend, ServiceError> {
        self.stopwatch.pause();
        let tokens = sequence.tokens();
        let tokens_max = sequence.tokens_max();
        let own = self.node.view.node();
        let stages = self.node.stages.clone();
        let id = self.meta.id;
        let adapter = self.adapter.as_ref().map(|it| it.id.0);
        let images = self.images.clone();
        let prompt = Prompt { tokens, images: &images.layout, adapter, owner: self.owner };
        let may_store = self.may_store;
        let stays_home = self.stays_home(tokens.len());
        let seeks_prefix = self.seeks_prefix(stays_home);

        // The last token never comes from the cache, so leave it out of the lookup.
        let prefix = Prompt { tokens: &tokens[..tokens.len().saturating_sub(1)], ..prompt };
        let located = match &stages {
            Some(stages) if seeks_prefix => stages.locate(prefix).await,
            _ => None,
        };

        let slots_ahead = match &located {
            Some(located) if stays_home => located.ahead_of(own),
            _ => Vec::new(),
        };
        // Start a reply on the stages that have cached more of its prompt. Predicted decode times are a poor guide
        // here, because with remote experts they change with every ping. The reply can still move later if those stages
        // stay much slower.
        let preferred: &[Slot] = if self.has_emitted { &[] } else { &slots_ahead };
        let hints = RouteHints { located: located.as_ref(), preferred, moves: self.moves };
        let trace = self.trace.clone();
        let open_route = || stages.as_ref().map(|stages| stages.open(id, prompt, tokens_max, may_store, hints, &trace));
        let client = if stays_home { follow_prefix(&slots_ahead, open_route) } else { open_route() };

        let is_local = client.as_ref().is_none_or(|client| runs_only_on(client, own));
        if is_local && let Some(model) = self.node.loaded.whole() {
            // A node's stages do not overlap, so the one that runs all layers is its only stage.
            let device = self.node.loaded.stages().first().map_or(0, |(device, _)| *device);
            let need = self.node.loaded.kv_growth().begin();
            need.make_room(&model.engine, tokens.len()).await;
            if seeks_prefix && let Some(stages) = &stages {
                stages.gather(device, prefix, located.clone()).await;
            }
            let options = self.session_options(&model, tokens).await?;
            if let Some(session) = self.open_session(&model, tokens_max, options)? {
                let layers = 0..self.meta.spec().num_hidden_layers() as u16;
                self.hops = vec![(Slot::new(own, device), layers)];
                self.trace_local_route();
                if let (Some(client), Some(watch)) = (&client, self.prefill.local_watch()) {
                    client.follow_session(watch);
                }
                return Ok(Backend::Local(Box::new(Local { model, session, client, computed: Vec::new(), need })));
            }
        }

        let no_stages = || ServiceError::NotReady("this node does not run all layers; ask another one".into());
        let client = client.or_else(open_route).ok_or_else(no_stages)?;
        Ok(self.open_staged(client))
    }

    /// Whether a sequence of this length would normally run on this node's complete copy, without the router.
    fn stays_home(&self, tokens: usize) -> bool {
        let loaded = &self.node.loaded;
        let fits = loaded.whole().is_some_and(|model| tokens <= loaded.kv_growth().reachable(&model.engine));
        fits && stages::stays_home(&self.node.view)
    }

    /// Whether to ask peers for a cached prefix. A scored prompt needs no lookup, because it is computed in full. A
    /// prompt that opts out of the disk cache is not announced to other members.
    fn seeks_prefix(&self, stays_home: bool) -> bool {
        self.may_store && self.scores.is_none() && !(stays_home && self.has_own_rows())
    }

    /// The options of a local session for `tokens`. Loads the request's adapter, if it has one.
    async fn session_options(&mut self, model: &LoadedModel, tokens: &[u32]) -> Result<SessionOptions, ServiceError> {
        let options = match &self.adapter {
            Some(adapter) => SessionOptions::default().with_adapter(Some(adapter.load(model).await?)),
            None => SessionOptions::default().with_gate(self.gate.clone()),
        };
        let options = options.owned_by(self.owner);
        self.meta.detect_turns().await;
        let options = self.images.add_to(options)?.with_turns(self.meta.text.turns(tokens)).continuing(self.treatment);
        Ok(self.prefill.watch_session(if self.may_store { options } else { options.memory_only() }))
    }

    /// Opens a session on this node's engine. `None` if hosting has retired that engine.
    fn open_session(
        &mut self,
        model: &LoadedModel,
        tokens_max: usize,
        options: SessionOptions,
    ) -> Result<Option<Session>, ServiceError> {
        // The pool may have shrunk while the request waited.
        let capacity = tokens_max.min(self.node.loaded.kv_growth().reachable(&model.engine));
        let opened = model.engine.open_session_with(capacity, options.outgrowing_pool());
        if self.is_retired(model) {
            return Ok(None);
        }
        opened.map(Some).map_err(|error| engine_error(&error, self.prompt.tokens()))
    }

    fn open_staged(&self, client: StageClient) -> Backend {
        if self.is_open_ended {
            client.set_open_ended();
        }
        self.prefill.watch_stages(client.position_probe());
        Backend::Staged(Box::new(Staged { client, position: 0, is_unconfirmed: false, verifier: None, failovers: 0 }))
    }

    /// Whether a local session's rows depend on this node's gate, fusion or pruning. If so, no peer has cached the same
    /// rows.
    fn has_own_rows(&self) -> bool {
        let lossy = self.node.loaded.whole().map(|model| model.engine.settings().lossy).unwrap_or_default();
        let [_, on_slow_links] = self.node.view.resolve_lossy(lossy, self.node.quality);
        self.gate.is_some() || self.node.gate_biased || on_slow_links != Reduction::OFF
    }

    /// Whether hosting has shut down the engine of `model`, or is about to.
    fn is_retired(&self, model: &LoadedModel) -> bool {
        !model.has_failed_for_good() && (model.engine.is_stopped() || self.node.loaded.whole().is_none())
    }

    /// Appends `tokens` and answers `query` about them. `None` if the backend is gone and must be opened again.
    pub(super) async fn ask(
        &mut self,
        backend: &mut Backend,
        tokens: &[u32],
        query: Query,
    ) -> Result<Option<Answer>, ServiceError> {
        let local = match backend {
            Backend::Staged(staged) => return self.ask_stages(staged, tokens, query).await,
            Backend::Local(local) => local,
        };
        let Some(advanced) = self.advance(local, tokens, query.want()).await? else { return Ok(None) };
        let tokens = tokens.to_vec();
        run_blocking(move || query.answer(&tokens, &advanced)).await.map(Some).map_err(|error| internal(&error))
    }

    pub(super) async fn ask_stages(
        &mut self,
        staged: &mut Staged,
        tokens: &[u32],
        query: Query,
    ) -> Result<Option<Answer>, ServiceError> {
        let end = staged.position + tokens.len();
        staged.client.send(staged.position, tokens, None, query);
        let Some(reply) = self.receive(staged, end).await? else { return Ok(None) };
        staged.position = end;
        staged.is_unconfirmed = false;
        self.count_rows(reply.cached_tokens, reply.pairs_local, reply.pairs_remote);
        Ok(Some(reply.answer))
    }

    /// Receives the next reply from the stages. `tokens` is the sequence length sent so far. Returns `None` if a much
    /// faster route has become available, if the stages refuse the drafts in flight, or to keep waiting for a reload.
    pub(super) async fn receive(
        &mut self,
        staged: &mut Staged,
        tokens: usize,
    ) -> Result<Option<StageReply>, ServiceError> {
        let outdone = staged.client.outdone.clone();
        let mut reload = ReloadWatch::new(&self.node.view);
        let receiving = reload.during(outdone.run_until_cancelled(staged.client.receive()));
        let received = self.node.admitter.unless_gone(receiving).await?;
        let reply = match received {
            // `outdone` was cancelled: a much faster route is available.
            None => {
                self.moves += 1;
                return Ok(None);
            }
            Some(Err(StageFailure::DraftsRefused)) => return Ok(None),
            Some(Err(StageFailure::Unavailable { .. })) if reload.check() => {
                // The client has ended, so a draft window must reopen the backend too.
                outdone.cancel();
                return Ok(None);
            }
            Some(reply) => reply.map_err(|failure| stage_error(failure, tokens))?,
        };
        self.failovers += reply.failovers.saturating_sub(staged.failovers);
        staged.failovers = reply.failovers;
        self.count_staged(&reply);
        staged.verifier = reply.is_batch_invariant.then(|| Verifier {
            stages: Some((reply.compute, reply.slowest)),
            ..Verifier::new(self.meta.sizes.spec(), reply.route.kv_tokens, reply.load, reply.has_mtp)
        });
        Ok(Some(reply))
    }

    /// Appends final (non-draft) tokens to a local session. Returns `None` if the backend must be reopened.
    pub(super) async fn advance(
        &mut self,
        local: &mut Local,
        tokens: &[u32],
        want: Want,
    ) -> Result<Option<Advanced>, ServiceError> {
        let position = local.session.used();
        let Some((advanced, _)) = self.step(local, tokens, Step::Final(want)).await? else { return Ok(None) };
        if let Some(client) = &local.client {
            client.note_computed(position, tokens);
        }
        self.count_rows(advanced.cached_tokens, advanced.pairs_here, advanced.pairs_elsewhere);
        Ok(Some(advanced))
    }

    /// Appends `tokens` to a local session, waiting for experts whose hosts are down. A draft window does not wait,
    /// and also returns each row's logits. Returns `None` if the backend must be reopened.
    pub(super) async fn step(
        &mut self,
        local: &mut Local,
        tokens: &[u32],
        step: Step,
    ) -> Result<Option<(Advanced, Vec<Advanced>)>, ServiceError> {
        let mut retries_left = DROPPED_RETRIES_MAX;
        let position = local.session.used();
        let outdone = local.client.as_ref().map(|it| it.outdone.clone()).unwrap_or_default();
        loop {
            local.need.make_room(&local.model.engine, position + tokens.len()).await;
            let start = self.start_step();
            let result = outdone.run_until_cancelled(self.step_once(&mut local.session, tokens, step)).await;
            let error = match result {
                // `outdone` was cancelled: a much faster route is available.
                None => {
                    self.moves += 1;
                    return Ok(None);
                }
                Some(Ok((advanced, sampled))) => {
                    self.record_step(local, position, tokens, &advanced);
                    self.trace_step(&start, position == 0);
                    self.count_lossy_calls(&advanced, start.at);
                    self.helpers.extend(self.node.loaded.help_record().since(start.at));
                    return Ok(Some((advanced, sampled)));
                }
                Some(Err(error)) => error,
            };
            let recovery = self.recovery(error, local, step, position..position + tokens.len(), &mut retries_left)?;
            match recovery {
                Recovery::Reopen(cause) => {
                    self.trace.interrupted(cause.into());
                    self.failovers += 1;
                    return Ok(None);
                }
                Recovery::Retry => {}
                Recovery::AwaitExperts { layer, experts, why } => {
                    self.wait_for_experts(layer, experts, why).await?;
                    self.trace_local_route();
                }
            }
        }
    }

    /// Records that `tokens` were computed from `position` on, for peers' prefix lookups and for the usage.
    fn record_step(&mut self, local: &mut Local, position: usize, tokens: &[u32], advanced: &Advanced) {
        local.computed.truncate(position);
        local.computed.extend(tokens);
        if let (Some(stages), Some((slot, _))) = (&self.node.stages, self.hops.first()) {
            let adapter = self.adapter.as_ref().map(|adapter| adapter.id.0);
            let prompt = Prompt { tokens: &local.computed, images: &self.images.layout, adapter, owner: self.owner };
            stages.note_pages(slot.device, prompt, position);
        }
        self.count_local(&local.model, advanced);
        self.count_reduced(local.session.reduced());
        self.treatment.get_or_insert(local.session.prompt_treatment());
    }

    /// Decides how to continue after the forward pass over `positions` has failed. A retry for an evicted expert
    /// uses up one of `retries_left`.
    ///
    /// # Errors
    /// If the pass cannot be recovered.
    fn recovery(
        &self,
        error: EngineError,
        local: &Local,
        step: Step,
        positions: Range<usize>,
        retries_left: &mut usize,
    ) -> Result<Recovery, ServiceError> {
        let is_window = matches!(step, Step::Window(_));
        let fits_context = || self.node.context() >= Some(self.prompt.tokens().max(positions.end));
        match as_unavailable(error) {
            EngineError::Failed(why) if local.model.engine.health().has_fallback() => {
                info!(why, "the GPU has failed; resuming the request");
                Ok(Recovery::Reopen("the GPU has failed"))
            }
            // Any error may come from an engine that hosting is shutting down.
            _ if self.is_retired(&local.model) => {
                info!("the layout is changing; continuing on the new one");
                Ok(Recovery::Reopen("the layout is changing"))
            }
            EngineError::Source(SourceError::Unavailable { layer, experts, why }) if !is_window => {
                Ok(Recovery::AwaitExperts { layer, experts, why })
            }
            EngineError::Source(SourceError::Unavailable { why, .. } | SourceError::Missing(why)) => {
                Err(ServiceError::MissingExperts(why))
            }
            // A paged expert was dropped while the batch waited for it. The next attempt calls another replica.
            EngineError::NotHeld(_) if *retries_left > 0 => {
                *retries_left -= 1;
                Ok(Recovery::Retry)
            }
            EngineError::TooLong { .. } | EngineError::Decode(DecodeError::CacheFull { .. })
                if is_window || fits_context() =>
            {
                info!("the request has outgrown this node's KV cache; continuing on a larger one");
                Ok(Recovery::Reopen("the request has outgrown the KV cache"))
            }
            error => Err(engine_error(&error, local.session.used() + positions.len())),
        }
    }

    /// Waits until `experts` have a live host. A reload of the model ends the wait, and resets its timeout.
    async fn wait_for_experts(&mut self, layer: u16, experts: Vec<u16>, why: String) -> Result<(), ServiceError> {
        info!(why, "waiting for experts");
        self.trace.interrupted(why.clone());
        self.stopwatch.pause();
        let _waiting = Counted::new(&self.node.metrics.answers_waiting);
        let waiting = wait::for_hosts(&mut self.waits, &self.node.view, &self.node.loaded, layer, experts);
        let mut reload = ReloadWatch::new(&self.node.view);
        let outcome = self.node.admitter.unless_gone(reload.during(waiting)).await?;
        if reload.check() {
            self.waits = ExpertWait::default();
            return Ok(());
        }
        if let Err(waited) = outcome {
            return Err(ServiceError::MissingExperts(format!("timed out after {} s: {why}", waited.as_secs())));
        }
        info!("the experts are available again");
        Ok(())
    }

    async fn step_once(
        &self,
        session: &mut Session,
        tokens: &[u32],
        step: Step,
    ) -> Result<(Advanced, Vec<Advanced>), EngineError> {
        Ok(match step {
            Step::Window(verify) => {
                let verified = session.verify(session.used(), tokens, verify).await?;
                (verified.ran.advanced, verified.sampled)
            }
            // Prefill needs few round trips per token, so it is left out of the routing statistics.
            Step::Final(want) if tokens.len() > 1 => (session.advance(tokens, want).await?, Vec::new()),
            Step::Final(want) => {
                let (advanced, routes) = session.advance_watched(tokens, want).await?;
                self.node.traffic.note_routes(&routes);
                (advanced, Vec::new())
            }
        })
    }
}

/// Whether the client's route, if it has one yet, never leaves `node`.
fn runs_only_on(client: &StageClient, node: NodeId) -> bool {
    client.route.iter().flat_map(|route| &route.hops).all(|hop| hop.slot.node == node)
}

/// Routes a request that would normally stay on this node. Returns its client only if the router picks one of the
/// stages that are `ahead` in caching its prompt.
fn follow_prefix(ahead: &[Slot], open_route: impl Fn() -> Option<StageClient>) -> Option<StageClient> {
    if ahead.is_empty() {
        return None;
    }
    open_route().filter(|client| client.route.iter().flat_map(|route| &route.hops).any(|hop| ahead.contains(&hop.slot)))
}

/// `tokens` is the KV cache length that the request needed.
fn stage_error(failure: StageFailure, tokens: usize) -> ServiceError {
    let text = failure.to_string();
    match failure {
        StageFailure::Unavailable { .. } | StageFailure::ExpertsMissing(_) => ServiceError::MissingExperts(text),
        StageFailure::TooLong { limit } => Limit::Stages(limit).shrunk(tokens),
        StageFailure::ModelChanged => ServiceError::NotReady(text),
        _ => ServiceError::Internal(text),
    }
}

fn engine_error(error: &EngineError, tokens: usize) -> ServiceError {
    match error {
        EngineError::TooLong { limit, .. } | EngineError::Decode(DecodeError::CacheFull { capacity: limit, .. }) => {
            Limit::Node(*limit).shrunk(tokens)
        }
        error => internal(error),
    }
}
