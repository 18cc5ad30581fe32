//! The path of a request from its arrival to the start of its completions.
//!
//! Invariant: a request is validated before its model is loaded, so an invalid one evicts no model and gets its own
//! error.

use std::sync::Arc;

use coel_api::service::callable::take_callable_names;
use coel_api::service::submitted::{RequestError, SubmittedRequest};
use coel_api::service::{
    AnswerStream, GenerateRequest, Prompt, PromptUsage, ServiceError, SubmitOptions, Usage, take_prefill,
};
use coel_base::requests::{Phase, Trace, completion_span};
use coel_base::system::run_blocking;
use coel_calls::wait::ExpertWait;
use coel_model::nn::cost_gate::CostGate;
use coel_model::serve::prompt_watch::Lookup;
use coel_model::speculation::DraftCounts;
use coel_model::text::chat::Message;
use coel_model::text::grammar::Form;
use coel_model::text::images::{ChatImages, ImagePrompt};
use coel_model::text::sequence::{GenerateParams, Sequence, SequenceError};
use tokio::sync::{OwnedSemaphorePermit, mpsc};
use tracing::{Instrument, Span};

use super::adapter::RequestAdapter;
use super::completion::Completion;
use super::form::{self, Guide};
use super::hits::Fingerprint;
use super::holds::Holds;
use super::images::RequestImages;
use super::overflow::Limit;
use super::prefill::Prefill;
use super::prompt::{self, Encoded};
use super::stopwatch::Stopwatch;
use super::{Answering, Requests, Resubmit, SharedHitLog, node_is_leaving};
use crate::catalog::registry::ModelMeta;
use crate::deployment::Hold;
use crate::deployment::hosting::KvHold;

/// The capacity of a completion's event channel. It holds all events of a scored prompt, so a stalled client cannot
/// block the scoring of the next prompt.
const UNREAD_EVENTS_MAX: usize = 4096;

/// A request with its prompt tokenized and its sampling defaults applied.
struct Prepared {
    meta: Arc<ModelMeta>,
    tokens: Vec<u32>,
    images: Option<ImagePrompt>,
    params: GenerateParams,
    options: SubmitOptions,
    completions: usize,
    is_chat: bool,
    /// The number of messages in a chat, or else 0.
    messages: usize,
    /// Whether the prompt ends inside a reasoning block.
    thinking: bool,
    /// Whether the reply starts a chat message, with neither a prefill nor structured output.
    starts_text: bool,
    scores_prompt: bool,
    /// Whether the request asked for no tokens.
    prompt_alone: bool,
    form: Option<Form>,
    /// The tool calls that are allowed as an alternative to `form`, or that constrain a reply without one.
    calls: Option<Form>,
    /// The names of the strict tools among them.
    strict: Vec<String>,
    /// Whether such calls are allowed right after a tool's result.
    may_repeat_call: bool,
    /// The names of the tools that may be called, unless all may.
    callable: Option<Vec<String>>,
}

/// The resources of an admitted request, held until each completion has its own share. They are released in this order.
struct Guards {
    answering: Arc<Answering>,
    kv: KvHold,
    model: Hold,
    /// One for each completion.
    permits: OwnedSemaphorePermit,
}

/// The state that the completions of one request share, besides the [`Prepared`] request.
struct Common {
    adapter: Option<Arc<RequestAdapter>>,
    images: Arc<RequestImages>,
    gate: Option<Arc<CostGate>>,
    /// The request's `logprobs`, if it scores its prompt.
    scores: Option<usize>,
    /// The hit log, and the prompt that has yet to be counted in it. The first completion takes them, so that a prompt
    /// counts once.
    uncounted: Option<(SharedHitLog, Fingerprint)>,
    resubmit: Option<Resubmit>,
}

impl Requests {
    /// Starts the completions of the request whose span is the current one. Dropping the receiver of one cancels it.
    pub async fn submit(
        &self,
        submitted: SubmittedRequest,
        resubmit: Option<Resubmit>,
    ) -> Result<Vec<AnswerStream>, RequestError> {
        let SubmittedRequest { mut request, options, images } = submitted;
        let answering = self.node.answers.begin().ok_or_else(node_is_leaving)?;
        self.wait_for_tokenizer().await;
        let (mut meta, adapter) = self.select(&request.model)?;
        if let Some(adapter) = &adapter {
            meta = adapter.adapt(meta).await?.meta;
        }
        let hold_if_ready = self.node.admitter.try_hold();
        let permits = self.take_permits(&request)?;

        let prefill = take_prefill(&mut request)?;
        // The KV pool sizes are known only once every node has loaded the model.
        let loaded_limit = (hold_if_ready.is_some() && !self.node.is_loading(&meta)).then(|| self.node.limit(&meta));
        let limit =
            loaded_limit.as_ref().map_or(Limit::Context(meta.spec().max_position_embeddings()), |(limit, _)| *limit);
        let mut prepared =
            self.prepare(meta, request, images, prefill, options, limit).instrument(Phase::Prepare.span()).await?;
        let sequences = prepared.sequences(limit).await?;
        let guide = self.compile_guide(&mut prepared).await?;

        // The request is valid, so it may now cause the model to be loaded.
        let model = match hold_if_ready {
            Some(hold) => hold,
            None => self.node.admitter.hold().instrument(Phase::Load.span()).await?,
        };
        let (kv, sequences) = match loaded_limit {
            Some((_, kv)) => (kv, sequences),
            None => {
                self.node.wait_for_context(&prepared.meta, prepared.tokens.len()).instrument(Phase::Load.span()).await;
                self.fit_loaded_context(&prepared).await?
            }
        };

        let mut guards = Guards { answering: Arc::new(answering), kv, model, permits };
        let mut common = self.common(&mut prepared, adapter, resubmit);
        let mut answers = Vec::new();
        for (index, sequence) in sequences.into_iter().enumerate() {
            let span = completion_span(index);
            let (completion, answer) = self.completion(&prepared, &mut common, &guards, index, &sequence, &span);
            self.spawn_completion(completion, &mut guards, sequence, guide.clone(), span);
            answers.push(answer);
        }
        self.node.metrics.requests.inc();
        Ok(answers)
    }

    /// Takes a permit for each completion, or refuses the request because the queue is full.
    fn take_permits(&self, request: &GenerateRequest) -> Result<OwnedSemaphorePermit, ServiceError> {
        self.permits.take(request.answers, request.scores_prompt).ok_or_else(|| {
            let waiting = self.waiting();
            let running = self.permits.taken().saturating_sub(waiting);
            ServiceError::Busy(format!(
                "{running} requests are running and {waiting} are queued for memory or a slot; try again in a moment \
                 or ask another node"
            ))
        })
    }

    /// Tokenizes the prompt, and resolves the sampling parameters.
    async fn prepare(
        &self,
        meta: Arc<ModelMeta>,
        mut request: GenerateRequest,
        images: ChatImages,
        prefill: Option<Message>,
        options: SubmitOptions,
        limit: Limit,
    ) -> Result<Prepared, ServiceError> {
        let is_chat = matches!(request.prompt, Prompt::Chat(_));
        let starts_text =
            is_chat && request.form.is_none() && prefill.as_ref().is_none_or(|message| message.content.is_empty());
        let messages = if let Prompt::Chat(chat) = &request.prompt { chat.messages.len() } else { 0 };
        let calls = form::optional_calls(&request, options);
        let strict = form::strict_names(&request.prompt);
        let may_repeat_call = calls.is_some() && form::follows_tool_result(&request.prompt);
        let callable = if let Prompt::Chat(chat) = &mut request.prompt { take_callable_names(chat) } else { None };

        let images = self.node.image_prompt(&meta, images, options.owner)?;
        let Encoded { tokens, thinking, images } =
            self.encoding.encode(meta.clone(), request.prompt, images, prefill, Some(limit)).await?;

        let mut params = request.params;
        let prompt_alone = params.max_tokens == Some(0);
        if prompt_alone {
            params.max_tokens = Some(1);
        }
        meta.text.defaults.fill(&mut params);
        let sampling = request.sampling.or(meta.text.sampling);
        params.sampling = sampling.over(params.sampling);
        let options = SubmitOptions { penalty_window: sampling.penalty_window.or(options.penalty_window), ..options };
        check_logit_bias(&params, &meta)?;

        Ok(Prepared {
            meta,
            tokens,
            images,
            params,
            options,
            completions: request.answers,
            is_chat,
            messages,
            thinking,
            starts_text,
            scores_prompt: request.scores_prompt,
            prompt_alone,
            form: request.form,
            calls,
            strict,
            may_repeat_call,
            callable,
        })
    }

    /// Compiles the grammars for structured output and tool calls, which it takes out of `prepared`.
    async fn compile_guide(&self, prepared: &mut Prepared) -> Result<Guide, ServiceError> {
        let form = prepared.form.take();
        let calls = prepared.calls.take();
        let strict = std::mem::take(&mut prepared.strict);
        if form.is_none()
            && calls.is_none()
            && let Some(names) = prepared.callable.take()
        {
            return Guide::restricting_calls(prepared.meta.clone(), &self.encoding, names, prepared.tokens.clone())
                .await;
        }
        let meta = &prepared.meta;
        let thinking = prepared.thinking;
        let chat = prepared.is_chat.then_some(prepared.tokens.as_slice());
        // After a tool's result, a second grammar without calls lets the first token rule out another call.
        let answer_form = form.clone().filter(|_| prepared.may_repeat_call && !thinking);
        let answer_only =
            Guide::new(meta.clone(), &self.encoding, answer_form, None, Vec::new(), chat, thinking).await?;
        let guide = Guide::new(meta.clone(), &self.encoding, form, calls, strict, chat, thinking).await?;
        Ok(guide.or(answer_only))
    }

    /// Checks the prompt again, and rebuilds its sequences, now that the KV pool sizes are known.
    async fn fit_loaded_context(&self, prepared: &Prepared) -> Result<(KvHold, Vec<Sequence>), ServiceError> {
        let (limit, kv) = self.node.limit(&prepared.meta);
        limit.check(prepared.tokens.len(), prepared.messages)?;
        Ok((kv, prepared.sequences(limit).await?))
    }

    /// Offers the request's images to the stages, and gathers what else its completions share.
    fn common(
        &self,
        prepared: &mut Prepared,
        adapter: Option<Arc<RequestAdapter>>,
        resubmit: Option<Resubmit>,
    ) -> Common {
        let images = prepared.images.take().map(|images| self.node.offer_images(prepared.meta.id, images));
        let images = Arc::new(images.unwrap_or_default());
        let scores = prepared.params.logprobs.filter(|_| prepared.scores_prompt);
        // The gate's KL bound was measured on the base model only.
        let gate = self.node.gate.current().filter(|_| adapter.is_none());
        let version = adapter.as_ref().map(|adapter| adapter.id);
        // Scoring needs every row, so it cannot hit the cache.
        let uncounted = scores.is_none().then(|| {
            let fingerprint =
                self.hits.lock().fingerprint(&prepared.tokens, images.layout.spans(), version, prepared.options.owner);
            (self.hits.clone(), fingerprint)
        });
        Common { adapter, images, gate, scores, uncounted, resubmit }
    }

    /// Builds the completion with this `index`, and the client's end of it.
    fn completion(
        &self,
        prepared: &Prepared,
        common: &mut Common,
        guards: &Guards,
        index: usize,
        sequence: &Sequence,
        span: &Span,
    ) -> (Completion, AnswerStream) {
        let prompt_tokens = prepared.tokens.len();
        let (events, receiver) = mpsc::channel(UNREAD_EVENTS_MAX);
        let answer = AnswerStream { events: receiver, prompt: Arc::new(PromptUsage::new(prompt_tokens)) };
        let tokens_max = sequence.tokens_max();
        let is_open_ended = prepared.params.max_tokens.is_none_or(|asked| asked > tokens_max - prompt_tokens);
        let open_length = is_open_ended.then_some(prompt_tokens);
        let completion = Completion {
            node: self.node.clone(),
            holds: Some(Holds::new(guards.model.fork(), &self.node.loaded, guards.kv.limit(tokens_max), open_length)),
            is_open_ended,
            meta: prepared.meta.clone(),
            adapter: common.adapter.clone(),
            images: common.images.clone(),
            may_store: !prepared.options.memory_only,
            owner: prepared.options.owner,
            gate: common.gate.clone(),
            events,
            prompt: answer.prompt.clone(),
            prefill: Prefill::new(prompt_tokens),
            uncounted: common.uncounted.take(),
            lookup: Lookup::default(),
            thinking: prepared.thinking,
            scores: common.scores,
            prompt_alone: prepared.prompt_alone,
            warms_cache: prepared.prompt_alone && prepared.is_chat,
            resubmit: common.resubmit.clone().map(|resubmit| (resubmit, index)),
            has_emitted: false,
            has_probed: false,
            waits: ExpertWait::default(),
            usage: Usage::default(),
            own_class: None,
            hops: Vec::new(),
            failovers: 0,
            moves: 0,
            reduced: None,
            helpers: Default::default(),
            expert_hosts: Default::default(),
            treatment: None,
            drafts: DraftCounts::default(),
            stopwatch: Stopwatch::default(),
            trace: Trace::of(span),
        };
        (completion, answer)
    }

    /// Runs a completion in a task of its own, with one of the request's permits.
    fn spawn_completion(
        &self,
        completion: Completion,
        guards: &mut Guards,
        sequence: Sequence,
        guide: Guide,
        span: Span,
    ) {
        let permit = guards.permits.split(1).expect("there is one for each answer");
        let answering = guards.answering.clone();
        let queue = self.queue.clone();
        let run = async move {
            completion.run(&queue, permit, sequence, guide).await;
            drop(answering);
        };
        tokio::spawn(run.instrument(span));
    }
}

impl Prepared {
    /// The sequence of each completion, in a context of `limit`.
    async fn sequences(&self, limit: Limit) -> Result<Vec<Sequence>, ServiceError> {
        let sequences = (0..self.completions).map(|index| self.sequence(index, limit));
        let sequences = sequences.collect::<Result<Vec<_>, _>>().map_err(invalid)?;
        if !self.is_chat {
            return Ok(sequences);
        }
        let thinking = self.thinking;
        let budget = self.options.reasoning_budget;
        let replies = move || sequences.into_iter().map(|one| one.chat_reply_within(thinking, budget)).collect();
        // A reasoning budget encodes its closing text, which rebuilds the tokenizer's tables if they have been freed.
        Ok(if budget.is_some() { run_blocking(replies).await } else { replies() })
    }

    fn sequence(&self, index: usize, limit: Limit) -> Result<Sequence, SequenceError> {
        let mut params = self.params.clone();
        params.sampling.seed = params.sampling.seed.wrapping_add(index as u64);
        let tokenizer = self.meta.text.tokenizer.clone();
        let sequence = Sequence::lenient(self.tokens.clone(), params, limit.tokens(), tokenizer)?;
        let mut sequence = sequence.with_penalty_window(self.options.penalty_window);
        if self.starts_text {
            sequence = sequence.starting_text();
        }
        if self.scores_prompt {
            sequence = sequence.with_eos_logprobs();
        }
        Ok(sequence)
    }
}

fn check_logit_bias(params: &GenerateParams, meta: &ModelMeta) -> Result<(), ServiceError> {
    match params.sampling.logit_bias.keys().find(|&&token| token as usize >= meta.spec().vocab_size()) {
        Some(token) => Err(prompt::beyond_vocabulary("logit_bias", *token, meta)),
        None => Ok(()),
    }
}

fn invalid(error: SequenceError) -> ServiceError {
    ServiceError::Invalid {
        param: (error == SequenceError::EmptyPrompt).then_some("prompt"),
        message: error.to_string(),
    }
}
