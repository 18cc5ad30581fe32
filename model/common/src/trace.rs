//! Per-token routing traces, used to plan and evaluate placements offline.
//!
//! A trace file is plain safetensors with two tensors, `experts` (U16) and `weights` (F32), both `[tokens, sparse
//! layers, num_experts_per_tok]`. A token's experts are in ascending order, and the metadata lists the layers. Every
//! token has routes in every layer that has experts.

use std::{
    io,
    ops::Deref,
    path::{Path, PathBuf},
};

use coel_weights::input::{bytes::read_bytes, fault};
use safetensors::{Dtype, SafeTensors};

/// Maximum experts per layer, since indices have 16 bits.
const EXPERTS_MAX: usize = 1 << 16;
/// Maximum experts of all layers together, each of which gets a counter. The largest models have about 30,000.
const ALL_EXPERTS_MAX: usize = 1 << 22;
/// The size limit of a trace file: more than a million tokens of the largest models.
const FILE_BYTES_MAX: u64 = 4 << 30;

/// The routes of every token of a text.
#[derive(Clone, Debug, PartialEq)]
pub struct RouteTrace {
    /// The layers that have experts, ascending.
    pub layers: Vec<u16>,
    pub num_experts: usize,
    pub num_experts_per_tok: usize,
    /// `[tokens, layers, num_experts_per_tok]`.
    pub experts: Vec<u16>,
    /// Gate weights, with the same shape as `experts`.
    pub weights: Vec<f32>,
}

/// Why a trace cannot be read.
#[derive(Debug, thiserror::Error)]
pub enum TraceError {
    #[error("{}: {why}", file.display())]
    Read { file: PathBuf, why: Box<TraceError> },
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error("not a trace of routes: {0}; make one with `coel model trace`")]
    Format(String),
}

/// Runs tokens through a model and records their routes. `coel-model` implements it for `Engine`.
pub trait RouteRecorder {
    type Error;

    fn record_routes(&self, tokens: &[u32]) -> impl Future<Output = Result<RouteTrace, Self::Error>> + Send;
}

impl<P: Deref<Target: RouteRecorder>> RouteRecorder for P {
    type Error = <P::Target as RouteRecorder>::Error;

    fn record_routes(&self, tokens: &[u32]) -> impl Future<Output = Result<RouteTrace, Self::Error>> + Send {
        (**self).record_routes(tokens)
    }
}

impl RouteTrace {
    /// Runs `tokens` through an engine that holds every expert.
    ///
    /// # Errors
    /// Any error of the engine.
    pub async fn record<E: RouteRecorder>(engine: &E, tokens: &[u32]) -> Result<Self, E::Error> {
        engine.record_routes(tokens).await
    }

    pub fn tokens(&self) -> usize {
        self.experts.len() / (self.layers.len() * self.num_experts_per_tok).max(1)
    }

    /// How often each expert was chosen, `[layers, num_experts]`.
    pub fn counts(&self) -> Vec<Vec<u32>> {
        let mut counts = vec![vec![0; self.num_experts]; self.layers.len()];
        for (token_layer, chosen) in self.experts.chunks_exact(self.num_experts_per_tok.max(1)).enumerate() {
            let layer_counts = &mut counts[token_layer % self.layers.len()];
            chosen.iter().for_each(|&expert| layer_counts[usize::from(expert)] += 1);
        }
        counts
    }

    /// Reads a trace file.
    ///
    /// # Errors
    /// [`TraceError`], naming the file, if it is unreadable, malformed or inconsistent.
    pub fn read(path: &Path) -> Result<Self, TraceError> {
        let explained = |error: io::Error| io::Error::new(error.kind(), fault::cause(path, &error));
        let read = || Self::decode(&read_bytes(path, FILE_BYTES_MAX).map_err(explained)?).map_err(TraceError::Format);
        read().map_err(|why| TraceError::Read { file: path.to_owned(), why: Box::new(why) })
    }

    fn decode(bytes: &[u8]) -> Result<Self, String> {
        let to_message = |error: safetensors::SafeTensorError| error.to_string();
        let (_, header) = SafeTensors::read_metadata(bytes).map_err(to_message)?;
        let metadata_value = |key: &str| header.metadata().as_ref()?.get(key).cloned();
        let layers = metadata_value("layers").ok_or("its metadata has no list of layers")?;
        let layers: Result<Vec<u16>, _> = layers.split(',').map(str::parse).collect();
        let layers = layers.map_err(|_| "its layers are not numbers")?;
        let num_experts = metadata_value("num_experts").and_then(|number| number.parse().ok());
        let num_experts = num_experts.filter(|count| (1..=EXPERTS_MAX).contains(count));
        let num_experts = num_experts.ok_or("its metadata has no valid num_experts")?;
        if layers.len().saturating_mul(num_experts) > ALL_EXPERTS_MAX {
            return Err(format!("its layers have more than {ALL_EXPERTS_MAX} experts, the limit"));
        }
        let tensors = SafeTensors::deserialize(bytes).map_err(to_message)?;
        let tensor = |name, dtype| {
            let found = tensors.tensor(name).map_err(to_message)?;
            if found.dtype() == dtype {
                Ok(found)
            } else {
                Err(format!("{name} is {:?}, not {dtype:?}", found.dtype()))
            }
        };
        let experts = tensor("experts", Dtype::U16)?;
        let weights = tensor("weights", Dtype::F32)?;
        let &[_, tensor_layers, num_experts_per_tok] = experts.shape() else {
            return Err("the experts tensor is not three-dimensional".into());
        };
        if weights.shape() != experts.shape() || tensor_layers != layers.len() || num_experts_per_tok == 0 {
            return Err("its tensor shapes are inconsistent".into());
        }
        let trace = Self {
            layers,
            num_experts,
            num_experts_per_tok,
            experts: experts.data().as_chunks().0.iter().map(|bytes| u16::from_le_bytes(*bytes)).collect(),
            weights: weights.data().as_chunks().0.iter().map(|bytes| f32::from_le_bytes(*bytes)).collect(),
        };
        match trace.experts.iter().find(|expert| usize::from(**expert) >= num_experts) {
            Some(expert) => Err(format!("expert {expert} is out of range for {num_experts} experts")),
            None if trace.experts.is_empty() => Err("it has no tokens".into()),
            None => Ok(trace),
        }
    }
}
