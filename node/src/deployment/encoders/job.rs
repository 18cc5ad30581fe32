//! The encoders that the log lists, the jobs that they run, and the memory that those need.

use std::sync::Arc;

use coel_api::service::encoders::ModelKind;
use coel_encoder::text::{EmbedError, Embedder, EmbedderConfig, Input};
use coel_encoder::vision::{Tower, TowerConfig};
use coel_encoder::{Cpu, Proceed};
use coel_image::Image;
use coel_placement::encoders::pace::Lane;
use coel_store::{BlobId, EncoderEntry, MeshState, ModelId};
use coel_weights::tensors::Tensors;
use serde::{Deserialize, Serialize};

use crate::catalog::encoder_files::EncoderError;

/// Memory is set aside for inputs up to this length. Longer ones are rare, and can need gigabytes.
const EXPECTED_TOKENS_MAX: usize = 8192;
/// A tokenizer's memory per token of its vocabulary. Unigram's trie is the largest: 300 MB for 250,000 tokens.
pub(super) const TOKENIZER_TOKEN_BYTES: u64 = 1200;

/// One call to a host. Its result is a list of floats.
#[derive(Debug, Clone, PartialEq)]
pub(super) enum Job {
    /// Loads the encoder, with memory for decoding an image of `decode_bytes`.
    Load {
        decode_bytes: u64,
    },
    /// Frees the encoder once its running jobs have ended.
    Unload,
    /// Returns once the requests that the node has received so far have ended.
    Drain,
    Embed {
        lane: Lane,
        inputs: Vec<Input>,
    },
    Encode {
        image: Image,
        tokens_max: usize,
    },
}

impl Job {
    /// A measure of its duration, comparable within one lane.
    pub fn cost(&self) -> u64 {
        match self {
            Self::Embed { inputs, .. } => inputs.iter().map(|input| input.tokens.len() as u64).sum(),
            Self::Encode { image, .. } => image.decode_bytes(),
            Self::Load { .. } | Self::Unload | Self::Drain => 0,
        }
    }
}

/// Why a host did not run a job.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Fault {
    /// The input would fail on any host.
    Invalid(String),
    Memory {
        needed_bytes: u64,
        room_bytes: u64,
        /// The host's draft model, adapters and scratch memory.
        unplanned_bytes: u64,
    },
    Unavailable(String),
}

#[derive(Debug, Clone)]
pub(super) enum Config {
    Tower(Arc<TowerConfig>),
    Embedder(Arc<EmbedderConfig>),
}

impl Config {
    fn parse(json: &str, is_embedder: bool) -> Result<Self, EncoderError> {
        if is_embedder {
            Ok(Self::Embedder(EmbedderConfig::from_json(json.as_bytes())?.into()))
        } else {
            Ok(Self::Tower(TowerConfig::from_json(json)?.into()))
        }
    }
}

/// Why the log has no usable encoder for a model.
#[derive(Debug, thiserror::Error)]
pub(super) enum FindError {
    #[error("the model has been removed")]
    Removed,
    #[error(transparent)]
    Unusable(#[from] EncoderError),
}

/// An embedding model, or the tower of a chat model.
#[derive(Debug, Clone)]
pub(super) struct Registered {
    pub model: ModelId,
    pub name: String,
    /// The hash of its weights and configuration. A tower can change while its model keeps its id.
    pub version: BlobId,
    pub entry: Arc<EncoderEntry>,
    pub config: Config,
}

/// A loaded encoder.
pub(super) enum Weights {
    Tower(Box<Tower>),
    Embedder(Box<Embedder>),
}

/// An embedding model's memory beside its blob, while it runs a query and a bulk job of `tokens`.
fn working_bytes(config: &EmbedderConfig, tokens: usize) -> u64 {
    let query_bytes = config.scratch_bytes(Lane::Query.chunk_tokens());
    let bulk_bytes = config.scratch_bytes(tokens.max(Lane::Bulk.chunk_tokens()));
    config.vector_bytes() + query_bytes + bulk_bytes
}

fn wrong_kind() -> Fault {
    Fault::Invalid("the model does not take this kind of input".into())
}

impl Registered {
    pub fn find(state: &MeshState, model: ModelId) -> Result<Self, FindError> {
        let record = state.record(model);
        let entry = record.details.encoder().ok_or(FindError::Removed)?.clone();
        let config = Config::parse(&entry.config, state.is_embedder(model))?;
        let version = BlobId::of(&[&entry.weights.id.0[..], entry.config.as_bytes()].concat());
        Ok(Self { model, name: record.registration.name.clone(), version, entry, config })
    }

    pub fn kind(&self) -> ModelKind {
        match &self.config {
            Config::Tower(_) => ModelKind::Vision,
            Config::Embedder(config) if config.is_reranker() => ModelKind::Reranker,
            Config::Embedder(_) => ModelKind::Embedding,
        }
    }

    /// Its name in messages.
    pub fn label(&self) -> String {
        format!("the {} '{}'", if self.kind() == ModelKind::Vision { "vision tower of" } else { "model" }, self.name)
    }

    /// The weights, and the working memory of `job` beside any job of another lane. Fails for a job that no host runs.
    pub fn memory_bytes(&self, job: &Job) -> Result<u64, Fault> {
        let scratch = match (&self.config, job) {
            (Config::Embedder(config), Job::Load { .. }) => working_bytes(config, 0),
            (Config::Embedder(config), Job::Embed { lane, inputs }) if *lane != Lane::Image => {
                for input in inputs {
                    config.check(input).map_err(|error| Fault::Invalid(error.to_string()))?;
                }
                let tokens: usize = inputs.iter().map(|input| input.tokens.len()).sum();
                let is_single_bulk_input = *lane == Lane::Bulk && inputs.len() == 1;
                if tokens > lane.chunk_tokens() && !is_single_bulk_input {
                    return Err(Fault::Invalid(format!("a chunk of {tokens} tokens is too long")));
                }
                working_bytes(config, tokens)
            }
            (Config::Tower(config), Job::Load { decode_bytes }) => {
                config.scratch_bytes(config.tokens_default()).saturating_add(*decode_bytes)
            }
            (Config::Tower(config), Job::Encode { image, tokens_max }) => {
                config.scratch_bytes(*tokens_max) + image.decode_bytes()
            }
            _ => return Err(wrong_kind()),
        };
        Ok(self.entry.weights.bytes.saturating_add(scratch))
    }

    /// The memory to set aside before the first use. `None` for a tower, which many users never need.
    pub fn expected_bytes(&self) -> Option<u64> {
        let Config::Embedder(config) = &self.config else { return None };
        let working = working_bytes(config, config.tokens_max.min(EXPECTED_TOKENS_MAX));
        Some(self.entry.weights.bytes.saturating_add(working + config.vocab_size as u64 * TOKENIZER_TOKEN_BYTES))
    }

    /// The number of floats that `job` returns.
    pub fn result_len(&self, job: &Job) -> usize {
        match (&self.config, job) {
            (Config::Embedder(config), Job::Embed { inputs, .. }) => inputs.len() * config.dimensions(),
            (Config::Tower(config), Job::Encode { image, tokens_max }) => {
                config.layout(image, *tokens_max).tokens() * config.row_width()
            }
            _ => 0,
        }
    }

    pub fn load(&self, tensors: &Tensors) -> Result<Weights, EncoderError> {
        Ok(match &self.config {
            Config::Tower(config) => Weights::Tower(Tower::load(config, tensors)?.into()),
            Config::Embedder(config) => Weights::Embedder(Embedder::load(config, tensors)?.into()),
        })
    }
}

impl Weights {
    pub fn compute(&self, job: &Job, cpu: &mut Cpu, proceed: Proceed<'_>) -> Result<Vec<f32>, Fault> {
        // Nobody reads the error of a cancelled job.
        match (self, job) {
            (Self::Tower(tower), Job::Encode { image, tokens_max }) => {
                tower.encode(image, *tokens_max, cpu, proceed).map_err(|error| Fault::Invalid(error.to_string()))
            }
            (Self::Embedder(embedder), Job::Embed { inputs, .. }) => match embedder.embed(cpu, inputs, proceed) {
                Ok(vectors) => Ok(vectors.concat()),
                Err(EmbedError::Invalid(error)) => Err(Fault::Invalid(error.to_string())),
                Err(error) => Err(Fault::Unavailable(error.to_string())),
            },
            _ => Err(wrong_kind()),
        }
    }
}
