//! Splits a checkpoint into parts, which nodes store as blobs.
//!
//! A [`Part`] is an expert or a piece of the trunk, with the file ranges of its tensors. Its [`header`](Part::header)
//! followed by the tensors' bytes is an ordinary safetensors file, so one reader opens both shards and blobs, and
//! weights are referenced in place.
//!
//! Invariants: parts cover every tensor exactly once, a checkpoint gives the same bytes on every machine, and
//! [`Part::of_blob`] recovers a part from its exact blob. This module neither hashes nor opens files.

use std::{io, iter};

use safetensors::{Dtype, tensor::Metadata};
use serde_json::Value;

use crate::{
    checkpoint::Checkpoint,
    config::ModelSpec,
    error::LoadError,
    layout::{self, ExpertId, TensorSpec},
    matrix::DType,
    packed::Encoding,
    tensors::{ElementType, GLOBAL_SCALE, HEADER_BYTES_MAX, Packing, Tensors},
};

/// Alignment of a blob's data in bytes, so that mapped blobs are aligned for vector loads.
const ALIGNMENT: usize = 64;
/// Bytes of the header length with which a safetensors file starts.
const PREFIX_BYTES: usize = 8;

/// The identity of a part.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum PartKind {
    /// `embeddings`, `layer.N`, `head`, or `table.N.S` for a shard of the n-gram table of layer N.
    Trunk {
        name: String,
    },
    Expert(ExpertId),
}

impl std::fmt::Display for PartKind {
    /// `embeddings`, `layer.N`, `head`, `table.N.S` or `layer.N.expert.M`, as in file names.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            PartKind::Trunk { name } => f.write_str(name),
            PartKind::Expert(id) => write!(f, "layer.{}.expert.{}", id.layer, id.index),
        }
    }
}

/// One tensor of a part, with its file range.
///
/// For a [packed](Self::is_packed) tensor, `name` is the name stored in the blob, `shape` is the logical shape, and
/// `dtype` is a placeholder F32.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TensorRange {
    pub name: String,
    pub dtype: DType,
    pub shape: Vec<usize>,
    /// Index into [`Checkpoint::weight_files`].
    pub file: usize,
    /// Offset in that file, bytes.
    pub offset: u64,
    pub bytes: u64,
}

impl TensorRange {
    /// Whether the bytes are not plain floats: a quantized tensor, one-byte scales or an integer table.
    pub fn is_packed(&self) -> bool {
        self.packing().is_some()
    }

    /// The tensor's encoding; `None` for floats and for scales.
    pub fn encoding(&self) -> Option<Encoding> {
        let (packing, _) = self.packing()?;
        packing.encoding()
    }

    /// The tensor's name in the layout.
    pub fn plain_name(&self) -> &str {
        self.packing().map_or(&self.name, |(_, plain)| plain)
    }

    /// Whether this is the global scale of the ggml blocks that precede it in a part.
    pub fn is_global_scale(&self) -> bool {
        self.name.ends_with(GLOBAL_SCALE)
    }

    /// The packing and the plain name. Packed tensors have the placeholder type F32, so they are recognized by their
    /// name and their bits per element.
    pub(crate) fn packing(&self) -> Option<(Packing, &str)> {
        if self.dtype != DType::F32 {
            return None;
        }
        let elements = self.shape.iter().fold(1u64, |elements, side| elements.saturating_mul(*side as u64));
        Packing::of_range(&self.name, elements, self.bytes)
    }
}

/// Some tensors of a model, in a fixed order, which become one blob.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Part {
    pub kind: PartKind,
    pub tensors: Vec<TensorRange>,
}

impl Part {
    /// All of `tensors` in the order of their files, so that they are read in few ranges.
    pub fn of_all(name: &str, tensors: &Tensors) -> Self {
        let names = tensors.iter().flat_map(|(name, _)| iter::once(name.to_owned()).chain(tensors.scales_name(name)));
        let mut ranges: Vec<_> = names.map(|name| tensor_range(tensors, name)).collect();
        ranges.sort_by_key(|range| (range.file, range.offset));
        Self { kind: PartKind::Trunk { name: name.into() }, tensors: ranges }
    }

    /// A safetensors header. The exact blob consists of this header and each tensor's bytes, in order.
    pub fn header(&self) -> Vec<u8> {
        frame(None, &self.tensors.iter().map(Entry::of).collect::<Vec<_>>())
    }

    /// Parses the header of an exact blob of `bytes` bytes. `read` fills a buffer from an offset. The part's tensors
    /// refer to the blob as file 0.
    ///
    /// # Errors
    /// [`LoadError`] if this is not the exact blob of a part, or cannot be read.
    pub fn of_blob(
        kind: PartKind,
        bytes: u64,
        read: impl Fn(u64, &mut [u8]) -> io::Result<()>,
    ) -> Result<Self, LoadError> {
        let file = kind.to_string();
        let malformed = |why: String| LoadError::Header { file: file.clone(), why };
        let read =
            |offset, into: &mut [u8]| read(offset, into).map_err(|source| LoadError::Io { file: file.clone(), source });
        let mut prefix = [0; PREFIX_BYTES];
        read(0, &mut prefix)?;
        let json_bytes = u64::from_le_bytes(prefix);
        if json_bytes > HEADER_BYTES_MAX as u64 || json_bytes > bytes.saturating_sub(PREFIX_BYTES as u64) {
            return Err(malformed(format!("it claims to be {json_bytes} bytes long")));
        }
        let mut header = prefix.to_vec();
        header.resize(PREFIX_BYTES + json_bytes as usize, 0);
        read(PREFIX_BYTES as u64, &mut header[PREFIX_BYTES..])?;
        let metadata: Metadata =
            serde_json::from_slice(&header[PREFIX_BYTES..]).map_err(|error| malformed(error.to_string()))?;
        let data_start = header.len() as u64;
        if data_start.checked_add(metadata.data_len() as u64) != Some(bytes) {
            return Err(malformed(format!("the length that it describes is not the blob's {bytes} bytes")));
        }
        let range = |name: String| {
            let info = metadata.info(&name)?;
            let packed_shape = Packing::of_stored(&name, info.dtype, &info.shape).map(|(_, _, shape)| shape);
            let dtype = match info.dtype {
                _ if packed_shape.is_some() => DType::F32,
                Dtype::BF16 => DType::BF16,
                Dtype::F16 => DType::F16,
                Dtype::F32 => DType::F32,
                _ => return None,
            };
            let (from, to) = info.data_offsets;
            let offset = data_start + from as u64;
            let bytes = (to - from) as u64;
            let shape = packed_shape.unwrap_or_else(|| info.shape.clone());
            Some(TensorRange { name, dtype, shape, file: 0, offset, bytes })
        };
        let tensors = metadata.offset_keys().into_iter().map(range).collect::<Option<Vec<_>>>();
        let not_exact = || malformed("it is not the header of a part's exact weights".into());
        let part = Self { kind, tensors: tensors.ok_or_else(not_exact)? };
        // An exact blob's header must match the canonical one byte for byte.
        if part.header() != header {
            return Err(not_exact());
        }
        Ok(part)
    }

    /// Bytes of the tensors, without the header.
    pub fn data_bytes(&self) -> u64 {
        self.tensors.iter().map(|tensor| tensor.bytes).sum()
    }

    /// Whether any of the tensors is quantized.
    pub fn is_packed(&self) -> bool {
        self.tensors.iter().filter_map(TensorRange::packing).any(|(packing, _)| !packing.is_integers())
    }

    /// Whether this is a shard of an n-gram table.
    pub(crate) fn is_table(&self) -> bool {
        matches!(&self.kind, PartKind::Trunk { name } if layout::table_layer(name).is_some())
    }

    /// The expert's id, if this part is an expert.
    pub fn expert(&self) -> Option<ExpertId> {
        match self.kind {
            PartKind::Expert(id) => Some(id),
            PartKind::Trunk { .. } => None,
        }
    }
}

/// A tensor as a header describes it.
pub struct Entry<'a> {
    pub name: &'a str,
    pub dtype: &'static str,
    pub shape: Vec<usize>,
    pub bytes: u64,
}

impl<'a> Entry<'a> {
    /// The tensor in the checkpoint's own type and shape.
    pub fn of(tensor: &'a TensorRange) -> Self {
        let (dtype, shape) = match tensor.packing() {
            Some((packing, _)) => (packing.stored_dtype(), packing.stored_shape(&tensor.shape)),
            None => (tensor.dtype.name(), tensor.shape.clone()),
        };
        Self { name: &tensor.name, dtype, shape, bytes: tensor.bytes }
    }
}

/// The header of a safetensors file with these tensors one after the other, padded to [`ALIGNMENT`]. `metadata` is a
/// JSON object.
// Serialized without a JSON library, because the bytes are hashed and must not depend on its key order.
pub fn frame(metadata: Option<&str>, entries: &[Entry<'_>]) -> Vec<u8> {
    let mut fields: Vec<String> = metadata.map(|metadata| format!("\"__metadata__\":{metadata}")).into_iter().collect();
    let mut start = 0;
    for entry in entries {
        let shape = entry.shape.iter().map(usize::to_string).collect::<Vec<_>>().join(",");
        let name = Value::from(entry.name);
        let dtype = entry.dtype;
        let end = start + entry.bytes;
        fields.push(format!("{name}:{{\"dtype\":\"{dtype}\",\"shape\":[{shape}],\"data_offsets\":[{start},{end}]}}"));
        start = end;
    }
    let mut json = format!("{{{}}}", fields.join(",")).into_bytes();
    json.resize((PREFIX_BYTES + json.len()).next_multiple_of(ALIGNMENT) - PREFIX_BYTES, b' ');
    let mut header = (json.len() as u64).to_le_bytes().to_vec();
    header.append(&mut json);
    header
}

/// The parts of a model and the tensors each has: embeddings, one per layer, the head, the shards of n-gram tables,
/// then every expert in ascending order. In a quantized checkpoint, a part also has its tensors' separate scales.
pub fn part_kinds(spec: &ModelSpec) -> Vec<(PartKind, Vec<TensorSpec>)> {
    let trunk = |name: String, tensors: Vec<TensorSpec>| (PartKind::Trunk { name }, tensors);
    let mut kinds = vec![trunk("embeddings".into(), vec![layout::embedding_table(spec)])];
    for layer in 0..spec.num_hidden_layers() {
        let tensors = layout::layer_tensors(spec, layer).into_iter().map(|(_, tensor)| tensor);
        kinds.push(trunk(format!("layer.{layer}"), tensors.collect()));
    }
    kinds.push(trunk("head".into(), layout::head_tensors(spec)));
    kinds.extend(layout::table_parts(spec).map(|(name, shard)| trunk(name, vec![shard])));
    kinds.extend(spec.experts().map(|id| (PartKind::Expert(id), layout::expert_tensors(spec, id))));
    kinds
}

impl Checkpoint {
    /// The MTP layer's tensors as a part.
    pub fn mtp_part(&self) -> Option<Part> {
        self.mtp_tensors().map(|tensors| Part::of_all(crate::mtp::MTP_PART, tensors))
    }
}

/// Cuts a checkpoint into the parts of [`part_kinds`].
pub fn parts(checkpoint: &Checkpoint) -> Vec<Part> {
    let tensors = checkpoint.tensors();
    let ranges = |spec: TensorSpec| {
        let scales = tensors.scales_name(&spec.name);
        iter::once(spec.name).chain(scales).map(|name| tensor_range(tensors, name))
    };
    let kinds = part_kinds(checkpoint.spec()).into_iter();
    kinds.map(|(kind, specs)| Part { kind, tensors: specs.into_iter().flat_map(ranges).collect() }).collect()
}

fn tensor_range(tensors: &Tensors, name: String) -> TensorRange {
    let view = tensors.get(&name).expect("an open checkpoint is complete");
    let ElementType::Weight(dtype) = view.element else {
        unreachable!("an open checkpoint holds weights only");
    };
    TensorRange {
        name: tensors.packing(&name).map(|packing| packing.stored_name(&name)).unwrap_or(name),
        dtype,
        shape: view.shape.clone(),
        file: view.source,
        offset: view.offset,
        bytes: view.bytes.len() as u64,
    }
}
