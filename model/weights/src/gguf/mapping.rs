//! Maps GGUF tensors to the tensors of the layout.
//!
//! A tensor of the layout is a whole GGUF tensor or consecutive rows of one: the experts of a layer are stacked, and
//! converters can fuse matrices that have the same input. Invariant: every tensor in the file is either used or
//! explicitly skipped, so a file with unsupported parts is rejected.

use std::collections::BTreeSet;

use super::{
    TensorInfo,
    header::ROPE_FREQS,
    names::{FUSED, NGRAM_TABLE, PER_LAYER_SOURCE, PROJECTIONS, TOKEN_EXPERTS, global_name, head_name, layer_name},
    table::{Table, layer_of},
};
use crate::{
    config::{ModelSpec, Recurrence},
    error::LoadError,
    layout::{self, ExpertId, TensorSpec},
    matrix::DType,
    mtp::MtpSpec,
    packed::Encoding,
    tensors::{ElementType, Packing, TensorView, Tensors},
};

/// The tensors of `spec` under the layout's names, in place. Blocks after the last layer of `spec`, up to `blocks`, are
/// for multi-token prediction and are skipped.
pub(super) fn tensors(
    spec: &ModelSpec,
    architecture: &str,
    blocks: usize,
    table: &Table,
) -> Result<Tensors, LoadError> {
    let mut mapper = Mapper::new(table);
    let head = layout::head_tensors(spec).into_iter().filter(|tensor| tensor.name == layout::HEAD);
    for tensor in [layout::embedding_table(spec)].into_iter().chain(head) {
        mapper.whole(global_name(&tensor.name), tensor)?;
    }
    for (role, tensor) in layout::head_roles(spec) {
        mapper.whole(head_name(architecture, role), tensor)?;
    }
    for index in 0..spec.layers().len() {
        mapper.layer(spec, architecture, index)?;
        mapper.experts(spec, index)?;
        mapper.rows(NGRAM_TABLE, layout::table_shards(spec, index))?;
    }
    let prediction_layers = spec.layers().len()..blocks;
    let is_skipped = |name: &str| {
        // `exp_probs_b_vl.bias` is used only to route image tokens.
        let is_unused = |(layer, rest)| {
            prediction_layers.contains(&layer)
                || rest == "exp_probs_b_vl.bias"
                || layout::is_unused_indexer(spec, layer, rest)
                || layout::is_unused_key_or_value(spec, layer, rest)
        };
        name == ROPE_FREQS || scales_activations(name) || layer_of(name).is_some_and(is_unused)
    };
    match table.tensors.iter().find(|(name, _)| !mapper.used.contains(name.as_str()) && !is_skipped(name)) {
        Some((name, (shard, _))) => {
            let why = format!("tensor {name} is not part of the {architecture} architecture as coel computes it");
            Err(LoadError::invalid(&table.shards[*shard].0, why))
        }
        None => Ok(mapper.tensors),
    }
}

/// The tensors of the MTP layer, if the file has one.
pub(super) fn mtp_tensors(mtp: &MtpSpec, architecture: &str, table: &Table) -> Result<Option<Tensors>, LoadError> {
    let mut mapper = Mapper::new(table);
    let outer = mtp.outer_tensors();
    let (first_name, _) = &outer[0];
    if !table.has(first_name) {
        return Ok(None);
    }
    for (name, tensor) in outer {
        let shares_norm = tensor.name == layout::NORM && !table.has(&name);
        mapper.whole(if shares_norm { global_name(layout::NORM) } else { &name }, tensor)?;
    }
    mapper.layer(&mtp.extended, architecture, mtp.layer)?;
    mapper.experts(&mtp.extended, mtp.layer)?;
    Ok(Some(mapper.tensors))
}

/// The tensors that `keep` accepts, under their GGUF names.
pub(super) fn stored_tensors(table: &Table, keep: &dyn Fn(&str) -> bool) -> Result<Tensors, LoadError> {
    let mut mapper = Mapper::new(table);
    // In reverse order, `NAME.weight` claims `NAME.scale` before that is reached.
    for (name, (_, info)) in table.tensors.iter().rev().filter(|(name, _)| keep(name) && !scales_activations(name)) {
        if !mapper.used.contains(name.as_str()) {
            mapper.whole(name, TensorSpec { name: name.clone(), shape: info.shape.clone() })?;
        }
    }
    Ok(mapper.tensors)
}

/// Whether the tensor is a scale for FP4 activations or an FP8 KV cache, neither of which coel uses.
fn scales_activations(name: &str) -> bool {
    [".input_scale", ".k_scale", ".v_scale"].iter().any(|end| name.ends_with(end))
}

struct Mapper<'a> {
    table: &'a Table<'a>,
    tensors: Tensors,
    /// The names of the GGUF tensors that have been mapped.
    used: BTreeSet<&'a str>,
}

impl<'a> Mapper<'a> {
    fn new(table: &'a Table<'a>) -> Self {
        let sources = table.shards.iter().map(|(file, _)| file.clone()).collect();
        Self { table, tensors: Tensors::of_sources(sources), used: BTreeSet::new() }
    }

    fn layer(&mut self, spec: &ModelSpec, architecture: &str, index: usize) -> Result<(), LoadError> {
        let named = |(role, tensor)| (layer_name(architecture, &spec.layers()[index], role), tensor);
        let mut tensors: Vec<_> = layout::layer_tensors(spec, index).into_iter().map(named).collect();
        // The pieces of each fused tensor in the file are taken out of `tensors`. The others are stored separately.
        for (fused, names) in FUSED {
            let fused = format!("blk.{index}.{fused}");
            if self.table.has(&fused) {
                let mut pieces = Vec::new();
                for name in names {
                    if let Some(at) = tensors.iter().position(|(found, _)| found == name) {
                        let (_, piece) = tensors.remove(at);
                        pieces.push(piece);
                    }
                }
                self.rows(&fused, pieces)?;
            }
        }
        for (name, tensor) in tensors {
            // Mamba's norm is stored with a row for each group.
            let shape = match spec.layers()[index].delta_net().filter(|net| net.recurrence == Recurrence::Mamba2) {
                Some(net) if name == "ssm_norm.weight" => vec![net.key_heads, net.value_width() / net.key_heads],
                _ => tensor.shape.clone(),
            };
            let stored = if PER_LAYER_SOURCE.contains(&name) { name.to_owned() } else { format!("blk.{index}.{name}") };
            self.cut(&stored, &shape, [tensor])?;
        }
        Ok(())
    }

    fn experts(&mut self, spec: &ModelSpec, layer: usize) -> Result<(), LoadError> {
        let Some(count) = spec.layers()[layer].experts().map(|experts| experts.count) else { return Ok(()) };
        // An expert's matrices (`rank` 2) or its biases (`rank` 1), in the order of `PROJECTIONS`.
        let of_expert = |index: usize, rank: usize| {
            let tensors = layout::expert_tensors(spec, ExpertId { layer: layer as u16, index: index as u16 });
            tensors.into_iter().filter(move |tensor| tensor.shape.len() == rank)
        };
        // The first projection is the gate.
        let projections = if spec.has_gates() { &PROJECTIONS[..] } else { &PROJECTIONS[1..] };
        for (kind, rank) in [("weight", 2), ("bias", 1)] {
            let shapes: Vec<_> = of_expert(0, rank).map(|tensor| tensor.shape).collect();
            let fused = format!("blk.{layer}.ffn_gate_up_exps.{kind}");
            let has_all_projections = shapes.len() == PROJECTIONS.len();
            let is_fused = has_all_projections && self.table.has(&fused);
            // A fused tensor holds the first two projections, gate and up.
            let fused_count = if is_fused { 2 } else { 0 };
            if is_fused {
                let gate_shape = &shapes[0];
                let shape = [&[count, fused_count * gate_shape[0]], &gate_shape[1..]].concat();
                self.cut(&fused, &shape, (0..count).flat_map(|index| of_expert(index, rank).take(fused_count)))?;
            }
            for (at, (projection, shape)) in projections.iter().zip(&shapes).enumerate().skip(fused_count) {
                let pieces = (0..count).filter_map(|index| of_expert(index, rank).nth(at));
                // Early Mixtral files have a separate tensor for each expert.
                if self.table.has(&format!("blk.{layer}.{projection}.0.{kind}")) {
                    for (index, piece) in pieces.enumerate() {
                        self.whole(&format!("blk.{layer}.{projection}.{index}.{kind}"), piece)?;
                    }
                } else {
                    let stacked_shape = [&[count], &shape[..]].concat();
                    self.cut(&format!("blk.{layer}.{projection}_exps.{kind}"), &stacked_shape, pieces)?;
                }
            }
        }
        Ok(())
    }

    fn whole(&mut self, name: &str, tensor: TensorSpec) -> Result<(), LoadError> {
        self.cut(name, &tensor.shape.clone(), [tensor])
    }

    /// Adds `pieces`, if there are any, as consecutive rows of the GGUF tensor `name`.
    fn rows(&mut self, name: &str, pieces: Vec<TensorSpec>) -> Result<(), LoadError> {
        let Some(first) = pieces.first() else { return Ok(()) };
        let rows: usize = pieces.iter().map(|piece| piece.shape[0]).sum();
        let shape = [&[rows], &first.shape[1..]].concat();
        self.cut(name, &shape, pieces)
    }

    /// Adds `pieces`, which make up the GGUF tensor `name` of the given shape, in order.
    fn cut(
        &mut self,
        name: &str,
        shape: &[usize],
        pieces: impl IntoIterator<Item = TensorSpec>,
    ) -> Result<(), LoadError> {
        let missing = || LoadError::Missing { file: self.table.file().to_owned(), tensor: name.to_owned() };
        let (shard, info) = self.table.tensors.get(name).ok_or_else(missing)?;
        let invalid = |why: String| LoadError::invalid(&self.table.shards[*shard].0, format!("tensor {name} {why}"));
        let TensorInfo { kind, shape: found, .. } = info;
        if !is_same_shape(found, shape) {
            return Err(invalid(format!("has shape {found:?}, but the metadata implies {shape:?}")));
        }
        let packing = if name.ends_with(TOKEN_EXPERTS) {
            if !kind.is_i32() {
                return Err(invalid(format!("has type {kind}, not I32")));
            }
            Some(Packing::I32)
        } else {
            kind.encoding().map(Packing::Blocks)
        };
        let Some(dtype) = kind.dtype().or(packing.map(|_| DType::F32)) else {
            let known = Encoding::ALL.iter().filter(|encoding| encoding.ggml_type().is_some());
            let known = known.map(|encoding| encoding.name()).collect::<Vec<_>>().join(", ");
            return Err(invalid(format!(
                "has type {kind}, which coel does not read; use another quantization of this model, such as Q4_K_M (coel \
                 reads F32, F16, BF16, {known})"
            )));
        };
        let global_scales = self.global_scales(info, shape)?;
        let whole = self.table.bytes(*shard, info);
        let mut start = 0;
        for TensorSpec { name, shape } in pieces {
            let length = kind.bytes(&shape).map_err(|error| invalid(error.to_string()))? as usize;
            let bytes = whole.slice(start..start + length).expect("the pieces make up the whole");
            let element = ElementType::Weight(dtype);
            let offset = info.offset + start as u64;
            if let Some(scales) = &global_scales
                && let Some(scale_name) = packing.and_then(|packing| packing.scales_name(&name))
            {
                let matrix_bytes = whole.len() / scales.shape[0];
                let matrix_index = start / matrix_bytes;
                let at = matrix_index * size_of::<f32>();
                let bytes = scales.bytes.slice(at..at + size_of::<f32>()).expect("one scale for each matrix");
                let scale = TensorView { shape: vec![1], bytes, offset: scales.offset + at as u64, ..scales.clone() };
                self.tensors.insert(scale_name, scale, None)?;
            }
            let view = TensorView { element, shape, bytes, refine: None, offset, source: *shard };
            self.tensors.insert(name, view, packing)?;
            start += length;
        }
        self.used.insert(&info.name);
        Ok(())
    }

    /// The tensor `NAME.scale` of a quantized `NAME.weight`, with a factor for each matrix of `shape`. `None` if the
    /// file has none, or the layer already applies it, as Gemma 4's router does with `ffn_down_exps.scale`.
    fn global_scales(&mut self, weight: &TensorInfo, shape: &[usize]) -> Result<Option<TensorView>, LoadError> {
        if weight.kind.encoding().is_none() {
            return Ok(None);
        }
        let Some(stem) = weight.name.strip_suffix(".weight") else { return Ok(None) };
        let Some((shard, info)) = self.table.tensors.get(format!("{stem}.scale").as_str()) else { return Ok(None) };
        let was_unused = self.used.insert(&info.name);
        if !was_unused {
            return Ok(None);
        }
        let matrix_count = if weight.name.ends_with("_exps.weight") { shape[0] } else { 1 };
        let shape = vec![matrix_count];
        let TensorInfo { name, kind, shape: found, offset, .. } = info;
        if kind.dtype() != Some(DType::F32) || !is_same_shape(found, &shape) {
            let why = format!("tensor {name} is {kind} of shape {found:?}, not F32 of shape {shape:?}");
            return Err(LoadError::invalid(&self.table.shards[*shard].0, why));
        }
        let element = ElementType::Weight(DType::F32);
        let bytes = self.table.bytes(*shard, info);
        Ok(Some(TensorView { element, shape, bytes, refine: None, offset: *offset, source: *shard }))
    }
}

/// Whether a stored shape has the elements of `expected` in the same order. Dimensions of size 1 are ignored, and a
/// stack of matrices equals one matrix with all their rows.
fn is_same_shape(found: &[usize], expected: &[usize]) -> bool {
    let squeezed = |shape: &[usize]| shape.iter().copied().filter(|side| *side != 1).collect::<Vec<_>>();
    match (found, expected) {
        ([stack, height, width], [rows, cols]) => stack.checked_mul(*height) == Some(*rows) && width == cols,
        _ => squeezed(found) == squeezed(expected),
    }
}
