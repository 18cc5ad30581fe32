//! The interface between a node and its API: generations, models and readiness.
//!
//! The HTTP server sees a node only through [`Service`], never the log, the swarm or the engine. So the API is tested
//! with a scripted service, and the node without HTTP.
//!
//! Invariant: a submitted generation ends with exactly one [`Event::Finished`] or [`Event::Failed`].

mod adapters;
pub mod callable;
mod details;
pub mod encoders;
mod overview;
mod prefill;
pub(crate) mod prompt_usage;
mod pull;
pub(crate) mod route;
pub mod submitted;
mod thinking_levels;
pub mod tokenizing;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;

pub use adapters::{AdapterInfo, AdapterUsage, Selected};
use coel_base::memory::MemoryLedger;
use coel_base::requests::{Journal, Record, Times};
use coel_common::rounding::WireMode;
use coel_kernels::is_batch_invariant;
use coel_model::text::chat::Conversation;
use coel_model::text::grammar::Form;
use coel_model::text::images::ChatImages;
use coel_model::text::sampling::{Logprobs, SamplingPreferences};
use coel_model::text::sequence::{Emitted, FinishReason, GenerateParams};
use coel_store::Precision;
pub use details::{ModelDetails, ModelState};
pub(crate) use encoders::{EmbedInput, EmbedRequest, Embeddings, ModelKind};
use futures::future::BoxFuture;
pub use overview::{Audience, Overview};
pub use prefill::{CONTINUE_FINAL_MESSAGE, take_final_message, take_prefill};
pub use prompt_usage::{PrefillProgress, PromptUsage};
pub use pull::{Pull, PullProgress, PullRefusal};
pub use route::{NodeApi, RouteUsage, api_url};
use serde::{Deserialize, Serialize};
pub(crate) use submitted::{RequestError, SubmittedRequest};
pub use thinking_levels::ThinkingLevels;
pub(crate) use tokenizing::Tokenizing;
use tokio::sync::{mpsc, watch};

/// How long a streamed request waits for its model to load before the response starts with keep-alives. An error after
/// that point cannot get its own HTTP status.
pub const LOAD_SILENCE: std::time::Duration = std::time::Duration::from_secs(4);

/// The input of a generation.
#[derive(Debug, Clone)]
pub enum Prompt {
    /// A chat, rendered with the model's chat template.
    Chat(Conversation),
    /// Text, continued as it is.
    Text(String),
    /// Token ids, continued as they are.
    Tokens(Vec<u32>),
}

/// A request for completions of one prompt.
#[derive(Debug, Clone)]
pub struct GenerateRequest {
    /// Model id or name, or the [id of an adapter](Selected::pinned_id).
    pub model: String,
    /// The prompt.
    pub prompt: Prompt,
    /// The number of completions. Completion `i` uses the seed plus `i`.
    pub answers: usize,
    /// Generation parameters. With `max_tokens` 0, nothing is generated, and a chat is only prefilled into the prefix
    /// cache.
    pub params: GenerateParams,
    /// Whether to return the log-probabilities of the prompt's tokens too.
    pub scores_prompt: bool,
    /// The request's sampling fields. They override the model's defaults, which override `params`.
    pub sampling: SamplingPreferences,
    /// The structured output constraint. With a JSON schema, a chat with tools may reply with calls instead.
    pub form: Option<Form>,
}

/// Further settings of a [`GenerateRequest`].
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct SubmitOptions {
    /// See [`Sequence::with_penalty_window`](coel_model::text::sequence::Sequence::with_penalty_window).
    pub penalty_window: Option<usize>,
    /// After this many tokens of reasoning, the reasoning of a chat's reply is closed and the model answers.
    pub reasoning_budget: Option<usize>,
    /// Whether a reply that calls tools instead of answering in the request's schema may have only one call.
    pub one_call: bool,
    /// Whether the request has opted out of the prompt cache on disk, on every node.
    pub memory_only: bool,
    /// The hash of the caller's named key. Requests share cached prompts only if this is equal.
    pub owner: Option<[u8; 32]>,
}

/// The token counts of a generation, and the nodes, precisions and kernels that computed it.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Usage {
    /// Tokens of the rendered prompt.
    pub prompt_tokens: usize,
    /// Prompt tokens that were found in the prefix cache.
    pub cached_tokens: usize,
    /// Tokens generated, the end-of-text token included.
    pub completion_tokens: usize,
    /// (row, expert) pairs computed by this node.
    pub rows_local: u64,
    /// (row, expert) pairs computed by peers.
    pub rows_remote: u64,
    /// Precisions of all weights used: the trunk, and local and remote experts. A completion is exact if this set
    /// contains only `exact` and `quality` is exact too.
    pub precisions: BTreeSet<Precision>,
    /// The kernel classes and precisions that were used, other than this node's own class at exact precision, such as
    /// `cpu-avx2/exact` or `cpu-avx512/q4+q8`. Empty if one class computed everything with the checkpoint's own
    /// weights. A class that is not batch-invariant is always listed, even if it is this node's.
    pub other_classes: Vec<String>,
    /// The router preferred this node's experts, so its choices may differ from the checkpoint's.
    pub gate_biased: bool,
    /// The coarsest rounding that was applied, to rows between stages or in expert calls.
    pub quality: WireMode,
    /// The route, failovers, speculation and adapter, once the completion has ended. It is boxed to keep every
    /// [`Event`] small.
    pub route: Option<Box<RouteUsage>>,
}

impl Usage {
    /// Whether all kernels that were used give bit-identical results for a row in any batch. The burn executor's
    /// kernels do not.
    pub fn is_batch_invariant(&self) -> bool {
        self.other_classes.iter().all(|class| is_batch_invariant(class))
    }

    /// The adapter that the request selected.
    pub(crate) fn adapter(&self) -> Option<&AdapterUsage> {
        self.route.as_ref()?.adapter.as_ref()
    }

    /// The times of the completion that ended last.
    pub(crate) fn times(&self) -> Option<Times> {
        self.route.as_ref()?.times
    }

    /// Adds the usage of a completion of the same request that ended later.
    pub fn add(&mut self, other: Self) {
        self.prompt_tokens += other.prompt_tokens;
        self.cached_tokens += other.cached_tokens;
        self.completion_tokens += other.completion_tokens;
        self.rows_local += other.rows_local;
        self.rows_remote += other.rows_remote;
        self.precisions.extend(other.precisions);
        self.gate_biased |= other.gate_biased;
        let coarseness = |quality: WireMode| quality.coarsest().and_finer().count();
        if coarseness(other.quality) > coarseness(self.quality) {
            self.quality = other.quality;
        }
        for class in other.other_classes {
            if !self.other_classes.contains(&class) {
                self.other_classes.push(class);
            }
        }
        if let Some(route) = other.route {
            self.route.get_or_insert_default().add(*route);
        }
    }
}

/// A token of a prompt, with its log-probabilities. The first one has none.
pub type ScoredToken = (u32, Option<Logprobs>);

/// One step of a generation.
#[derive(Debug, Clone)]
pub enum Event {
    /// The next scored tokens of the prompt, if scoring was requested. All of them precede the completion.
    Prompt(Vec<ScoredToken>),
    /// A token was sampled. `Emitted::text` may be empty while a stop string or a character is incomplete. If the
    /// template has opened the reasoning, the first text begins with `<think>`.
    Token(Emitted),
    /// The generation succeeded.
    Finished { reason: FinishReason, usage: Usage },
    /// The generation failed.
    Failed(ServiceError),
}

/// The client's end of one completion.
#[derive(Debug)]
pub struct AnswerStream {
    /// Dropping the receiver cancels the completion.
    pub events: mpsc::Receiver<Event>,
    /// The size of the prompt, which is known before the first token.
    pub prompt: Arc<PromptUsage>,
}

/// The reason that a request was refused or failed. `Display` gives the user the cause and the remedy.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ServiceError {
    /// The request is invalid. `param` is the offending OpenAI field.
    #[error("{message}")]
    Invalid { param: Option<&'static str>, message: String },
    /// The prompt is longer than the context, or than the KV cache. A node's message begins with
    /// `prompt is too long: N tokens > M maximum`.
    #[error("{0}")]
    ContextExceeded(String),
    /// No model of that id or name is registered.
    #[error("the model '{asked}' is not registered in this mesh; registered: {}", list(.known))]
    UnknownModel { asked: String, known: Vec<String> },
    /// The node does not serve yet, or no longer; retry later.
    #[error("not serving: {0}")]
    NotReady(String),
    /// All slots are taken; retry later.
    #[error("{0}")]
    Busy(String),
    /// Some experts have no reachable replica.
    #[error("{0}")]
    MissingExperts(String),
    /// An internal error of the node.
    #[error("{0}")]
    Internal(String),
}

impl ServiceError {
    /// Its name in the record of a request.
    pub(crate) fn kind(&self) -> &'static str {
        match self {
            Self::Invalid { .. } => "invalid",
            Self::ContextExceeded(_) => "context_exceeded",
            Self::UnknownModel { .. } => "unknown_model",
            Self::NotReady(_) => "not_ready",
            Self::Busy(_) => "busy",
            Self::MissingExperts(_) => "missing_experts",
            Self::Internal(_) => "internal",
        }
    }
}

fn list(names: &[String]) -> String {
    if names.is_empty() { "none (add one with `coel pull ORG/NAME`)".into() } else { names.join(", ") }
}

/// A registered model.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ModelInfo {
    /// The manifest's hash, in hex.
    pub id: String,
    /// The name it was registered under.
    pub name: String,
}

/// Whether a node can serve requests now.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Readiness {
    /// True once a request would be served.
    pub ready: bool,
    /// A description of the condition that the node waits for.
    pub waiting_for: Option<String>,
    /// A problem that waiting will not fix.
    pub problem: Option<String>,
    /// Share of the model's experts with a ready replica on a live node, 0 to 1.
    pub coverage: f64,
    /// Bytes of the blobs assigned to this node.
    pub bytes_assigned: u64,
    /// Bytes of those blobs that this node has stored and verified.
    pub bytes_held: u64,
}

/// Names that select the default model, for clients that must send a model name.
pub(crate) const ALIASES: [&str; 2] = ["default", "coel"];

impl ModelInfo {
    /// Finds a model by id or name, or case-insensitively by the last part of its name (`Qwen3-30B-A3B`). Without a
    /// name, or with a name for the default, it returns the only model.
    pub fn find<'a>(models: &'a [Self], asked: Option<&str>) -> Option<&'a Self> {
        let only_model = if let [model] = models { Some(model) } else { None };
        let Some(asked) = asked else { return only_model };
        if let Some(exact) = models.iter().find(|model| model.id == asked || model.name == asked) {
            return Some(exact);
        }
        let is_similar = |model: &&Self| {
            let last_part = model.name.rsplit('/').next().unwrap_or_default();
            model.name.eq_ignore_ascii_case(asked) || last_part.eq_ignore_ascii_case(asked)
        };
        let similar: Vec<_> = models.iter().filter(is_similar).collect();
        if let [model] = similar[..] {
            return Some(model);
        }
        if ALIASES.contains(&asked) { only_model } else { None }
    }
}

impl Readiness {
    /// The reason that requests wait. `None` if they would be served.
    pub fn reason(&self) -> Option<String> {
        (!self.ready).then(|| self.to_string())
    }
}

impl fmt::Display for Readiness {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (&self.problem, &self.waiting_for) {
            (Some(problem), _) => f.write_str(problem),
            (None, Some(waiting)) => f.write_str(waiting),
            (None, None) => f.write_str("ready"),
        }
    }
}

/// The operations that the API needs from a node.
pub trait Service: Send + Sync + 'static {
    /// Models that can be named in a request.
    fn models(&self) -> Vec<ModelInfo>;

    /// The id of the model that serves requests without a `model`. If this is `None`, such requests are served only if
    /// exactly one model is registered.
    fn default_model(&self) -> Option<String>;

    /// Other names of models, each with the id that it stands for.
    fn aliases(&self) -> BTreeMap<String, String>;

    /// Further ids that select models and are not listed, each with the id that it stands for.
    fn other_ids(&self) -> BTreeMap<String, String>;

    /// The state of the model with this id. [`Self::generate`] may wait for a load in any state but
    /// [`ModelState::Loaded`].
    fn model_state(&self, model: &str) -> ModelState;

    /// The details of the model with this id, once it is known here, whether or not it is loaded.
    fn model_details(&self, model: &str) -> Option<ModelDetails>;

    /// The reasoning settings that the model with this id tells apart. It is too slow for chats and lists of models.
    fn thinking_levels(&self, model: &str) -> Option<ThinkingLevels>;

    /// The kind of the model with this id. It is called for every request, so it must be cheap.
    fn model_kind(&self, model: &str) -> ModelKind;

    /// Gives the work on this model a fair share of the CPU, instead of the node's usual low priority, until the
    /// returned guard is dropped.
    fn prioritize(&self, model: &str) -> Option<Arc<dyn std::any::Any + Send + Sync>>;

    /// The ledger that request bodies and stored responses are charged to.
    fn memory_ledger(&self) -> MemoryLedger;

    /// Whether no node has the memory to run this model's tower on an image that takes `decode_bytes` to decode.
    fn refuses_image(&self, model: &str, decode_bytes: u64) -> BoxFuture<'_, bool>;

    /// Loads the model with this id as a request would, and resolves once it serves.
    ///
    /// # Errors
    /// The model cannot be loaded, or the node does not serve.
    fn load(&self, model: &str) -> BoxFuture<'_, Result<(), ServiceError>>;

    /// Unloads the model with this id once its running requests have ended, and resolves then.
    ///
    /// # Errors
    /// The model is unknown or pinned, or the mesh cannot record the change.
    fn unload(&self, model: &str) -> BoxFuture<'_, Result<(), ServiceError>>;

    /// Adapters that can be named in a request.
    fn adapters(&self) -> Vec<AdapterInfo>;

    /// Most tokens of a prompt and its completion together on this node, once the model is known here.
    fn max_model_len(&self, model: &str) -> Option<usize>;

    /// The quantization type of the model's checkpoint, such as `Q4_K_M` or `MXFP4`, if it is quantized and known here.
    fn source_type(&self, model: &str) -> Option<String>;

    /// The quantization type at each precision, for a model with a precision ladder (several GGUF files). Empty for any
    /// other model.
    fn rungs(&self, model: &str) -> BTreeMap<Precision, String>;

    /// Whether a request would be served now, and otherwise the node's progress.
    fn readiness(&self) -> Readiness;

    /// The [reason](Readiness::reason) that requests for the model with this id cannot advance now, if there is one.
    fn wait_reason(&self, model: &str) -> Option<String>;

    /// Starts the completions of a prompt, each with its own receiver. Dropping a receiver cancels that completion.
    ///
    /// The future may wait for the model to load, for any length of time. Dropping it cancels the request.
    ///
    /// # Errors
    /// Any error before the first token: an invalid request, an unknown model, or a node that is busy or not serving.
    fn generate(&self, submitted: SubmittedRequest) -> BoxFuture<'_, Result<Vec<AnswerStream>, RequestError>>;

    /// Runs a batch on an embedding model or a reranker, which is loaded if necessary. Dropping the future cancels it.
    ///
    /// # Errors
    /// [`ServiceError::ContextExceeded`] for a long input that may not be truncated, and those of [`Self::generate`].
    fn embed(&self, request: EmbedRequest) -> BoxFuture<'_, Result<Embeddings, ServiceError>>;

    /// Downloads the model `name` from the Hugging Face Hub, and registers it so that requests can use that name.
    ///
    /// # Errors
    /// [`PullRefusal`].
    fn pull(&self, name: &str) -> Result<Pull, PullRefusal>;

    /// Waits briefly if [`Self::models`] is known to be out of date. It is called before a name is refused as unknown.
    fn refresh_models(&self) -> BoxFuture<'_, ()>;

    /// The progress of an import that may register the still unknown `model`. A request for it then gets 503, not 404.
    fn import_progress(&self, model: Option<&str>) -> Option<String>;

    /// The other nodes that a client can fail over to, nearest first.
    fn other_nodes(&self) -> Vec<NodeApi>;

    /// Counts a prompt's tokens, even if they exceed the context. It uses the chat template of the model or adapter that
    /// the [pinned id](Selected::pinned_id) names. None of the images that the prompt refers to is decoded.
    ///
    /// # Errors
    /// The same errors that a generation would return for this prompt.
    fn count(&self, pinned_id: &str, prompt: Prompt, images: ChatImages) -> BoxFuture<'_, Result<usize, ServiceError>>;

    /// Whether a chat with tools keeps the reasoning of earlier turns, unless its request says otherwise.
    fn keeps_reasoning(&self) -> bool;

    /// The tokens of a text. The model need not be loaded.
    fn tokenize(&self, model: &str, text: Tokenizing) -> BoxFuture<'_, Result<Vec<u32>, ServiceError>>;

    /// The text of `tokens`, with the names of the special ones.
    fn detokenize(&self, model: &str, tokens: Vec<u32>) -> BoxFuture<'_, Result<String, ServiceError>>;

    /// The bytes of `token` in the vocabulary of `model` (an id or a name). They may be part of a character, and are
    /// empty for an unknown token or model.
    fn token_bytes(&self, model: &str, token: u32) -> Vec<u8>;

    /// The records of the requests that this node has received.
    fn journal(&self) -> &Journal;

    /// The records of all members that reply, newest first: those that [match](Journal::find) `id`, or else all.
    fn records(&self, id: Option<String>) -> BoxFuture<'_, Vec<Record>>;

    /// The node's metrics in the OpenMetrics text format.
    fn metrics(&self) -> String;

    /// Subscribes to the dashboard's overview of the mesh. The first value may be empty.
    fn overview(&self) -> watch::Receiver<Arc<Overview>>;

    /// Like [`Self::overview`], about the model with this id instead of the default one.
    fn overview_of(&self, model: &str) -> watch::Receiver<Arc<Overview>>;
}
