//! The messages between the training loop and a range of layers.
//!
//! They carry activations, gradients and adapter weights, and never tokens or labels. Each side validates what it
//! receives.

use std::ops::Range;

use coel_adapters::LayerAdapter;
use coel_autodiff::{Batch, Routing};
use serde::{Deserialize, Deserializer, Serialize, Serializer, de::DeserializeOwned, de::Error as _};

use crate::optimizer::Update;

/// The longest message that is decoded.
pub const MESSAGE_BYTES_MAX: usize = 1 << 30;

/// The most rows of `width` values in a message. A sixteenth of the message is reserved for positions and routing.
pub(crate) fn rows_per_message(width: usize) -> usize {
    MESSAGE_BYTES_MAX / 16 * 15 / (size_of::<f32>() * width)
}

/// A range of layers that takes part in training, in this process or elsewhere.
pub trait Stage: Send {
    /// Blocks until the request is done, which can take minutes.
    fn call(&mut self, request: Request) -> Result<Reply, StageError>;

    /// For errors: where it runs and what limits its memory. `None` in this process.
    fn place(&self) -> Option<String> {
        None
    }
}

/// A stage's failure to serve a request.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum StageError {
    /// The link or the node is gone. Training can resume on other stages.
    #[error("{0}")]
    Lost(String),
    /// The stage refused the request, and would refuse it again.
    #[error("{0}")]
    Failed(String),
}

impl StageError {
    pub(crate) fn failed(cause: impl ToString) -> Self {
        Self::Failed(cause.to_string())
    }
}

/// A request from the training loop to a stage.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum Request {
    /// Asks for the stage's [`Limits`] with the adapter that it holds, for sequences of up to `longest` rows.
    Describe { longest: usize },
    /// Replaces a layer's adapter and optimizer state.
    Load { layer: usize, state: Box<LayerState> },
    /// Asks for a layer's adapter and optimizer state.
    Save { layer: usize },
    /// `input` is that of [`Model::forward`](coel_autodiff::Model::forward).
    Forward { batch: Batch, input: Rows, pass: Pass },
    /// Follows a [`Pass::Train`], and adds to the adapter's gradient.
    Backward { gradient: Rows },
    /// Asks for the squared norm of each layer's gradient.
    Norms,
    /// Updates the adapter and clears its gradient.
    Step(Update),
}

/// A stage's reply to a [`Request`].
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum Reply {
    Done,
    Limits(Limits),
    State(Box<LayerState>),
    /// `routing` has an entry for each layer.
    Output {
        rows: Rows,
        routing: Vec<Routing>,
    },
    /// Empty from the stage that has the first layer.
    Gradient(Rows),
    Norms(Vec<f64>),
}

/// The mode of a forward pass.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Pass {
    /// Without the adapter.
    Base,
    Evaluate,
    /// Saves a tape for the backward pass.
    Train,
}

/// The layers of a stage, and the batches that fit its memory.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Limits {
    pub layers: Range<usize>,
    pub rows_max: usize,
    /// Additional memory needed for the longest sequence alone; 0 if it fits.
    pub missing_bytes: u64,
}

/// One layer's adapter weights and optimizer state.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct LayerState {
    pub weights: LayerAdapter,
    /// AdamW's first and second moment, shaped like `weights`; `None` before the first step.
    pub moments: Option<[LayerAdapter; 2]>,
}

/// Row-major values, encoded as little-endian bytes.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Rows(pub Vec<f32>);

impl Serialize for Rows {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_bytes(self.0.iter().map(|value| value.to_le_bytes()).collect::<Vec<_>>().as_flattened())
    }
}

impl<'de> Deserialize<'de> for Rows {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        match serde_bytes::ByteBuf::deserialize(deserializer)?.as_chunks() {
            (values, []) => Ok(Self(values.iter().map(|bytes| f32::from_le_bytes(*bytes)).collect())),
            _ => Err(D::Error::custom("the length of the rows is not a multiple of 4")),
        }
    }
}

impl Request {
    pub fn to_bytes(&self) -> Vec<u8> {
        encode(self)
    }

    pub fn from_bytes(bytes: &[u8]) -> Result<Self, StageError> {
        decode(bytes)
    }
}

impl Reply {
    pub fn to_bytes(&self) -> Vec<u8> {
        encode(self)
    }

    pub fn from_bytes(bytes: &[u8]) -> Result<Self, StageError> {
        decode(bytes)
    }
}

pub(crate) fn encode(value: &impl Serialize) -> Vec<u8> {
    serde_cbor::to_vec(value).expect("plain values can be encoded")
}

fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, StageError> {
    if bytes.len() > MESSAGE_BYTES_MAX {
        return Err(StageError::Failed(format!("a training message of {} bytes is too long", bytes.len())));
    }
    serde_cbor::from_slice(bytes).map_err(|error| StageError::Failed(format!("malformed training message: {error}")))
}
