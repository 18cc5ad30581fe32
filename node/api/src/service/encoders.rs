//! The kinds of model, and the requests and results of embedding models and rerankers. Plain data.

use serde::{Deserialize, Serialize};

use super::ModelDetails;

/// A model's input and output modalities.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ModelKind {
    /// A language model that reads only text.
    #[default]
    Text,
    /// A language model with a vision tower.
    Vision,
    Embedding,
    Reranker,
}

impl ModelKind {
    /// Whether it is a language model.
    pub fn generates(self) -> bool {
        matches!(self, Self::Text | Self::Vision)
    }

    /// Its capabilities in model listings. All but `rerank` are Ollama's names.
    pub(crate) fn capabilities(self) -> &'static [&'static str] {
        match self {
            Self::Text => &["completion"],
            Self::Vision => &["completion", "vision"],
            Self::Embedding => &["embedding"],
            Self::Reranker => &["rerank"],
        }
    }
}

/// Everything that a model can do, in the terms of model listings.
pub fn capabilities(kind: ModelKind, details: &ModelDetails) -> Vec<&'static str> {
    let mut capabilities = kind.capabilities().to_vec();
    // Tools work with every chat template: coel describes them to a model whose template does not.
    if details.chats {
        capabilities.push("tools");
    }
    if details.infill.is_some() {
        capabilities.push("insert");
    }
    if details.reasons {
        capabilities.push("thinking");
    }
    capabilities
}

/// One passage to embed or score.
#[derive(Debug, Clone, PartialEq)]
pub enum EmbedInput {
    Text(String),
    /// Token ids, which the service checks against the model's vocabulary.
    Tokens(Vec<u32>),
}

/// A batch for an embedding model or a reranker.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct EmbedRequest {
    /// The model's id.
    pub model: String,
    /// For a reranker, the text that each input is paired with.
    pub query: Option<String>,
    pub inputs: Vec<EmbedInput>,
    /// Whether an input past the length limit is truncated instead of refused.
    pub truncate: bool,
    /// The client's length limit, which applies if it is below the model's.
    pub tokens_max: Option<usize>,
}

/// The result of an [`EmbedRequest`].
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Embeddings {
    /// A vector for each input, normalized if the model's files say so. A reranker's has only its logit.
    pub vectors: Vec<Vec<f32>>,
    /// The tokens of all inputs, after truncation.
    pub tokens: usize,
    /// The number of inputs that were truncated.
    pub truncated: usize,
}
