//! The tensors of all shards of a model, by their GGUF names.

use std::collections::BTreeMap;

use super::{
    Header, Metadata, TensorInfo, TensorType,
    header::{ROPE_FREQS, ROPE_FREQS_BYTES_MAX},
    metadata::KeyError,
    names::NGRAM_TABLE,
};
use crate::{error::LoadError, memory::WeightBytes};

/// A tensor that the configuration is derived from is missing or unusable.
#[derive(Debug, thiserror::Error)]
pub(super) enum TensorError {
    #[error("tensor {name} is missing")]
    Missing { name: String },
    #[error("tensor {ROPE_FREQS} is {kind} of shape {shape:?}; the metadata implies {pairs} floats")]
    RopeShape { kind: TensorType, shape: Vec<usize>, pairs: usize },
    #[error("tensor {ROPE_FREQS} has the value {value}, which is not a positive number")]
    RopeValue { value: f32 },
}

/// A file whose metadata does not fit its position among the shards.
#[derive(Debug, thiserror::Error)]
enum ShardError {
    #[error(transparent)]
    Key(#[from] KeyError),
    #[error(
        "it is shard {number} of {total}, but its name does not say so; shards must be named \
         NAME-{number:05}-of-{total:05}.gguf"
    )]
    Misnamed { number: i64, total: i64 },
}

/// The shards of a model in order: each file's name for messages, and its bytes.
pub(super) type Shards<'a> = &'a [(String, WeightBytes)];

/// The tensors of all shards of a model. Names are unique across shards.
pub(super) struct Table<'a> {
    pub shards: Shards<'a>,
    /// Each tensor with the index of its shard.
    pub tensors: BTreeMap<String, (usize, TensorInfo)>,
}

impl<'a> Table<'a> {
    /// Reads the header of each shard. The metadata is that of the first.
    pub fn read(shards: Shards<'a>) -> Result<(Metadata, Self), LoadError> {
        let mut first = None;
        let mut tensors = BTreeMap::<_, (usize, TensorInfo)>::new();
        let numbered = shards.len() - usize::from(has_separate_ngram_table(shards));
        for (index, (file, bytes)) in shards.iter().enumerate() {
            let parsed = Header::parse(bytes.as_slice(), bytes.len() as u64);
            bytes.intact()?;
            let header = parsed.map_err(|error| LoadError::invalid(file, error))?;
            if let Some(header_bytes) = bytes.slice(0..header.bytes as usize) {
                header_bytes.release();
            }
            if index < numbered {
                check_shard(&header.metadata, index, numbered).map_err(|error| LoadError::invalid(file, error))?;
            }
            for tensor in header.tensors {
                if let Some((other, twin)) = tensors.insert(tensor.name.clone(), (index, tensor)) {
                    let file = file.clone();
                    let other = shards[other].0.clone();
                    return Err(LoadError::Duplicate { file, tensor: twin.name, other });
                }
            }
            first.get_or_insert(header.metadata);
        }
        Ok((first.unwrap_or_default(), Self { shards, tensors }))
    }

    /// The name of the first file, which identifies the model in messages.
    pub fn file(&self) -> &str {
        &self.shards[0].0
    }

    pub fn has(&self, name: &str) -> bool {
        self.tensors.contains_key(name)
    }

    /// Whether any layer has a tensor `blk.N.{suffix}`.
    pub fn any_layer_has(&self, suffix: &str) -> bool {
        self.tensors.keys().any(|name| layer_of(name).is_some_and(|(_, rest)| rest == suffix))
    }

    /// A dimension of the tensor `name`, counted from the last: 0 is its columns and 1 its rows.
    pub fn side(&self, name: &str, from_last: usize) -> Result<usize, TensorError> {
        let (_, tensor) = self.tensors.get(name).ok_or_else(|| TensorError::Missing { name: name.to_owned() })?;
        Ok(tensor.shape.iter().rev().nth(from_last).copied().unwrap_or(1))
    }

    /// The bytes of a tensor of this table.
    pub fn bytes(&self, shard: usize, tensor: &TensorInfo) -> WeightBytes {
        let start = tensor.offset as usize;
        self.shards[shard].1.slice(start..start + tensor.bytes as usize).expect("checked with the header")
    }

    /// The divisors of the `pairs` rotary frequencies, if the file has them.
    pub fn rope_freqs(&self, pairs: usize) -> Result<Option<Vec<f32>>, TensorError> {
        let Some((shard, tensor)) = self.tensors.get(ROPE_FREQS) else { return Ok(None) };
        let fits = tensor.shape == [pairs] && tensor.bytes <= ROPE_FREQS_BYTES_MAX;
        let Some(dtype) = tensor.kind.dtype().filter(|_| fits) else {
            return Err(TensorError::RopeShape { kind: tensor.kind, shape: tensor.shape.clone(), pairs });
        };
        let mut divisors = vec![0.0; pairs];
        dtype.widen(self.bytes(*shard, tensor).as_slice(), &mut divisors);
        match divisors.iter().find(|divisor| !(divisor.is_finite() && **divisor > 0.0)) {
            Some(&value) => Err(TensorError::RopeValue { value }),
            None => Ok(Some(divisors)),
        }
    }
}

/// Splits `blk.N.rest` into `N` and `rest`.
pub(super) fn layer_of(name: &str) -> Option<(usize, &str)> {
    let (layer, rest) = name.strip_prefix("blk.")?.split_once('.')?;
    Some((layer.parse().ok()?, rest))
}

/// Whether the last file has only the n-gram table, and no number among the shards before it.
fn has_separate_ngram_table(shards: Shards<'_>) -> bool {
    let [_, .., (_, last)] = shards else { return false };
    Header::parse(last.as_slice(), last.len() as u64).is_ok_and(|header| {
        header.metadata.get("split.count").is_none()
            && matches!(&header.tensors[..], [tensor] if tensor.name == NGRAM_TABLE)
    })
}

/// Checks that a file is shard `index` of `count`. Merged files have a `split.count` of 0.
fn check_shard(metadata: &Metadata, index: usize, count: usize) -> Result<(), ShardError> {
    let total = metadata.get_integer("split.count")?.unwrap_or(1).max(1);
    let stated_index = metadata.get_integer("split.no")?.unwrap_or(0);
    let number = if total > 1 { stated_index.saturating_add(1) } else { 1 };
    if number != index as i64 + 1 || total != count as i64 {
        return Err(ShardError::Misnamed { number, total });
    }
    Ok(())
}
