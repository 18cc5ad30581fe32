//! Plans the reassembly of a checkpoint from its parts. Does no I/O.
//!
//! An [`Assembly`] lists the weight files, their headers and the destination of each part's tensors. Invariant: the
//! files hold every tensor exactly once, so writing all parts in any order gives the checkpoint.
//!
//! Sharding, tensor order and headers follow transformers' `save_pretrained`, so a checkpoint that it saved with the
//! same shard size is reproduced byte for byte.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
    ops::Range,
};

use coel_weights::{
    config::ModelSpec,
    layout::{ExpertId, TensorSpec, expert_tensors, exported_name, published_fused},
    matrix::DType,
    packed::Encoding,
    parts::{Entry, Part, PartKind, TensorRange, frame},
};
use serde_json::{Map, json};

/// The shard index, which maps tensors to files.
pub const INDEX: &str = "model.safetensors.index.json";

/// A weight file to be written: its header, then tensors.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WeightFile {
    pub name: String,
    pub header: Vec<u8>,
    /// File size, including the header.
    pub bytes: u64,
}

/// A byte range of a part's exact blob, with its destination in the checkpoint.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Run {
    /// Offset in the blob.
    pub start: u64,
    pub bytes: u64,
    /// Index into [`Assembly::files`].
    pub file: usize,
    /// Offset in that file.
    pub offset: u64,
}

/// The weight files of a checkpoint.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Assembly {
    pub files: Vec<WeightFile>,
    /// The runs of each part's exact blob, in input order. Blob headers are not copied.
    pub runs: Vec<Vec<Run>>,
    /// The content of [`INDEX`], if there are several files.
    pub index: Option<Vec<u8>>,
}

impl Assembly {
    /// The checkpoint of these parts, in shards of at most `shard_bytes` bytes of tensors.
    pub fn of(parts: &[Part], shard_bytes: u64) -> Self {
        Self::of_tensors(parts, placed(parts), shard_bytes, &str::to_owned)
    }

    /// Like [`of`](Self::of), but fuses experts and renames tensors to match the family's published checkpoints.
    /// With `has_tower`, the last part is a vision tower, whose tensors keep their names.
    pub fn with_tower(spec: &ModelSpec, parts: &[Part], has_tower: bool, shard_bytes: u64) -> Self {
        let by_name = placed(parts).into_iter().map(|placed| (placed.tensor.name.clone(), placed));
        let mut tensors: BTreeMap<_, _> = by_name.collect();
        fuse_experts(spec, &mut tensors);
        let tower = if has_tower { parts.last() } else { None };
        let tower_tensors = tower.into_iter().flat_map(|part| &part.tensors);
        let tower_names: BTreeSet<&str> = tower_tensors.map(|tensor| tensor.name.as_str()).collect();
        let rename = |name: &str| {
            if tower_names.contains(name) {
                return name.to_owned();
            }
            let exported = exported_name(spec, name);
            // Beside a tower, the text model is a submodule.
            if has_tower && exported == name { name.replacen("model.", "model.language_model.", 1) } else { exported }
        };
        Self::of_tensors(parts, tensors.into_values().collect(), shard_bytes, &rename)
    }

    fn of_tensors(parts: &[Part], mut tensors: Vec<Placed>, shard_bytes: u64, rename: &dyn Fn(&str) -> String) -> Self {
        tensors.sort_by_cached_key(|placed| declared(&placed.tensor.name));
        let mut files = Vec::new();
        let mut runs = vec![Vec::new(); parts.len()];
        let mut weight_map = Map::new();
        let shards = shards(tensors, shard_bytes);
        for (file, mut shard) in (0..).zip(shards.iter().cloned()) {
            let name = match shards.len() {
                1 => "model.safetensors".to_owned(),
                count => format!("model-{:05}-of-{count:05}.safetensors", file + 1),
            };
            shard.sort_by_cached_key(|placed| (Reverse(width_rank(&placed.tensor)), rename(&placed.tensor.name)));
            let header = header(&shard, rename);
            let mut offset = header.len() as u64;
            for Placed { tensor, sources } in shard {
                for Source { part, start, bytes } in sources {
                    runs[part].push(Run { start, bytes, file, offset });
                    offset += bytes;
                }
                weight_map.insert(rename(&tensor.name), json!(name));
            }
            files.push(WeightFile { name, header, bytes: offset });
        }
        runs.iter_mut().for_each(|runs| runs.sort_by_key(|run| run.start));
        let index = (files.len() > 1).then(|| {
            let total: u64 = parts.iter().map(Part::data_bytes).sum();
            let index = json!({"metadata": {"total_size": total}, "weight_map": weight_map});
            let mut text = serde_json::to_vec_pretty(&index).expect("a JSON value");
            text.push(b'\n');
            text
        });
        Self { files, runs, index }
    }
}

/// Maps the blob range `start..start + bytes` through `runs`. Yields each subrange, relative to `start`, with its file
/// and file offset.
pub fn pieces(runs: &[Run], start: u64, bytes: usize) -> impl Iterator<Item = (Range<usize>, usize, u64)> {
    let end = start + bytes as u64;
    runs.iter().filter_map(move |run| {
        let from = run.start.max(start);
        let to = (run.start + run.bytes).min(end);
        let range = || (from - start) as usize..(to - start) as usize;
        (from < to).then(|| (range(), run.file, run.offset + (from - run.start)))
    })
}

/// Infers a part from its configured tensors and `dtype`, without reading its blob. `None` unless the resulting exact
/// blob is `bytes` long.
pub fn expected(kind: PartKind, specs: Vec<TensorSpec>, bytes: u64, dtype: impl Fn(&str) -> DType) -> Option<Part> {
    let range = |TensorSpec { name, shape }| {
        let dtype = dtype(&name);
        let bytes = (shape.iter().product::<usize>() * dtype.size()) as u64;
        TensorRange { name, dtype, shape, file: 0, offset: 0, bytes }
    };
    laid_out(Part { kind, tensors: specs.into_iter().map(range).collect() }, bytes)
}

/// Like [`expected`], for an expert with the same tensor types as the expert `like`.
pub fn expected_like(spec: &ModelSpec, id: ExpertId, bytes: u64, like: &Part) -> Option<Part> {
    let names: Vec<_> = expert_tensors(spec, like.expert()?).into_iter().zip(expert_tensors(spec, id)).collect();
    // A stored name may have a suffix, for its encoding or for its scales.
    let renamed = |tensor: &TensorRange| {
        names.iter().find_map(|(from, to)| {
            let suffix = tensor.name.strip_prefix(&from.name)?;
            Some(TensorRange { name: to.name.clone() + suffix, ..tensor.clone() })
        })
    };
    let tensors = like.tensors.iter().map(renamed).collect::<Option<_>>()?;
    laid_out(Part { kind: PartKind::Expert(id), tensors }, bytes)
}

/// Sets the offsets of the part's tensors to those in its exact blob. `None` unless that blob is `bytes` long.
fn laid_out(mut part: Part, bytes: u64) -> Option<Part> {
    let mut offset = part.header().len() as u64;
    for tensor in &mut part.tensors {
        tensor.offset = offset;
        offset += tensor.bytes;
    }
    (offset == bytes).then_some(part)
}

/// A tensor of the checkpoint, and the ranges of exact blobs that it consists of.
#[derive(Clone)]
struct Placed {
    tensor: TensorRange,
    sources: Vec<Source>,
}

#[derive(Clone, Copy)]
struct Source {
    /// Index of the part.
    part: usize,
    /// Offset in the part's exact blob.
    start: u64,
    bytes: u64,
}

fn placed(parts: &[Part]) -> Vec<Placed> {
    let mut tensors = Vec::new();
    for (part, Part { tensors: of_part, .. }) in parts.iter().enumerate() {
        let mut start = parts[part].header().len() as u64;
        for tensor in of_part {
            tensors.push(Placed { tensor: tensor.clone(), sources: vec![Source { part, start, bytes: tensor.bytes }] });
            start += tensor.bytes;
        }
    }
    tensors
}

/// Replaces the pieces of each tensor that the family publishes fused with that tensor. Pieces stay separate if one of
/// them is missing or is FP8.
fn fuse_experts(spec: &ModelSpec, tensors: &mut BTreeMap<String, Placed>) {
    for (whole, pieces) in published_fused(spec) {
        let pieces: Vec<_> = pieces.collect();
        // An MXFP4 matrix is stored as two tensors, with the suffixes `_blocks` and `_scales`.
        for suffix in ["", "_blocks", "_scales"] {
            let names = pieces.iter().map(|piece| format!("{}{suffix}", piece.name));
            let can_fuse =
                |name: String| tensors.get(&name).is_some_and(|piece| piece.tensor.encoding() != Some(Encoding::FP8));
            if pieces.is_empty() || !names.clone().all(can_fuse) {
                continue;
            }
            let pieces: Vec<_> = names.filter_map(|name| tensors.remove(&name)).collect();
            let name = format!("{}{suffix}", whole.name);
            let first = &pieces[0].tensor;
            let shape =
                if suffix == "_scales" { [&[pieces.len()], &first.shape[..]].concat() } else { whole.shape.clone() };
            let bytes = pieces.iter().map(|piece| piece.tensor.bytes).sum();
            let tensor = TensorRange { name: name.clone(), dtype: first.dtype, shape, file: 0, offset: 0, bytes };
            let sources = pieces.into_iter().flat_map(|piece| piece.sources).collect();
            tensors.insert(name, Placed { tensor, sources });
        }
    }
}

/// A sort key for the order in which transformers declares a model's modules and their tensors.
fn declared(name: &str) -> Vec<usize> {
    const WORDS: [&str; 28] = [
        "model",
        "lm_head",
        "embed_tokens",
        "layers",
        "norm",
        "self_attn",
        "mlp",
        "block_sparse_moe",
        "input_layernorm",
        "post_attention_layernorm",
        "q_proj",
        "k_proj",
        "v_proj",
        "o_proj",
        "q_norm",
        "k_norm",
        "gate",
        "experts",
        "shared_expert",
        "shared_expert_gate",
        "gate_proj",
        "up_proj",
        "down_proj",
        "w1",
        "w2",
        "w3",
        "weight",
        "bias",
    ];
    let rank = |word: &str| WORDS.iter().position(|one| *one == word).unwrap_or(WORDS.len());
    // A number, such as a layer's index, is its own rank.
    name.split('.').map(|word| word.parse().unwrap_or_else(|_| rank(word))).collect()
}

/// Packs consecutive tensors into shards. An oversized tensor gets its own shard, without closing the current one.
fn shards(tensors: Vec<Placed>, shard_bytes: u64) -> Vec<Vec<Placed>> {
    let mut shards = Vec::new();
    let mut last = Vec::new();
    let mut bytes = 0;
    for placed in tensors {
        if placed.tensor.bytes > shard_bytes {
            shards.push(vec![placed]);
            continue;
        }
        if bytes + placed.tensor.bytes > shard_bytes {
            shards.push(std::mem::take(&mut last));
            bytes = 0;
        }
        bytes += placed.tensor.bytes;
        last.push(placed);
    }
    if !last.is_empty() {
        shards.push(last);
    }
    shards
}

/// The rank of a tensor's element type by width. In a file, wider types come first, so that every tensor is aligned.
fn width_rank(tensor: &TensorRange) -> Option<usize> {
    let dtype = Entry::of(tensor).dtype;
    ["F16", "BF16", "I32", "F32", "I64"].iter().position(|wide| *wide == dtype)
}

/// The header of a weight file. It is padded only to a multiple of 8 bytes, whereas blobs have a larger alignment.
fn header(shard: &[Placed], rename: &dyn Fn(&str) -> String) -> Vec<u8> {
    let named: Vec<_> = shard.iter().map(|Placed { tensor, .. }| (rename(&tensor.name), tensor)).collect();
    let entries: Vec<_> = named.iter().map(|(name, tensor)| Entry { name, ..Entry::of(tensor) }).collect();
    let mut header = frame(Some(r#"{"format":"pt"}"#), &entries);
    // Cut the padding, then correct the JSON length in the first 8 bytes.
    header.truncate(header.trim_ascii_end().len().next_multiple_of(8));
    let json_bytes = header.len() as u64 - 8;
    header[..8].copy_from_slice(&json_bytes.to_le_bytes());
    header
}

#[cfg(test)]
mod tests {
    use std::path::{Path, PathBuf};

    use coel_weights::{
        checkpoint::Checkpoint,
        layout::canonical,
        parts::{part_kinds, parts},
        tensors::safetensors_where,
    };
    use safetensors::SafeTensors;

    use super::*;

    const SHARD_BYTES: u64 = 5_000_000_000;

    /// Checkpoints that also store an image encoder, an MTP layer or constants. Only their text model is reassembled.
    const WITH_OTHER_TENSORS: &[&str] = &[
        "deepseek-v3",
        "deepseek-v32",
        "deepseek-v4",
        "flint",
        "gemma4",
        "gemma4-per-layer",
        "gemma4-unified",
        "glm4-moe",
        "glm5-next",
        "glm5-next-shared",
        "kimi-k25",
        "mistral4",
        "qwen3-vl-moe",
        "qwen3_5",
        "qwen3_5-moe",
        "qwen4",
        "qwen4-exp",
        "qwen4-exp-text",
        "qwen4-moe",
        "deepseek-v4-fp4",
        "kimi-k2-int4",
    ];

    /// The bundled model, and a tiny one of each family.
    fn checkpoints() -> Vec<PathBuf> {
        let root = Path::new(env!("CARGO_MANIFEST_DIR"));
        let families = std::fs::read_dir(root.join("tests/families")).unwrap().map(|entry| entry.unwrap().path());
        let found: Vec<_> = families.filter(|path| path.is_dir()).chain([root.join("fixture")]).collect();
        assert!(found.len() > 5, "{found:?}");
        found
    }

    /// The exact blob of a part.
    fn blob(part: &Part, files: &[Vec<u8>]) -> Vec<u8> {
        let data = part.tensors.iter().flat_map(|t| &files[t.file][t.offset as usize..][..t.bytes as usize]);
        part.header().iter().chain(data).copied().collect()
    }

    /// The weight files, written piece by piece, the last part first.
    fn written(assembly: &Assembly, blobs: &[Vec<u8>]) -> Vec<Vec<u8>> {
        const PIECE: usize = 1000;
        let file = |file: &WeightFile| {
            let mut bytes = file.header.clone();
            bytes.resize(file.bytes as usize, 0);
            bytes
        };
        let mut files: Vec<_> = assembly.files.iter().map(file).collect();
        for (runs, blob) in assembly.runs.iter().zip(blobs).rev() {
            for (index, piece) in blob.chunks(PIECE).enumerate() {
                for (range, file, offset) in pieces(runs, (index * PIECE) as u64, piece.len()) {
                    files[file][offset as usize..][..range.len()].copy_from_slice(&piece[range]);
                }
            }
        }
        files
    }

    #[test]
    fn single_file_checkpoint_is_reassembled_byte_for_byte() {
        let quantized = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/quantized");
        for dir in checkpoints().into_iter().chain(["deepseek-v4-fp4", "kimi-k2-int4"].map(|name| quantized.join(name)))
        {
            let source = std::fs::read(dir.join("model.safetensors")).unwrap();
            let checkpoint = Checkpoint::open(&dir).unwrap();
            let parts = parts(&checkpoint);
            let files = [source];
            let blobs: Vec<_> = parts.iter().map(|part| blob(part, &files)).collect();
            let assembly = Assembly::with_tower(checkpoint.spec(), &parts, false, SHARD_BYTES);
            assert_eq!(assembly.index, None);
            let written = written(&assembly, &blobs);
            if !WITH_OTHER_TENSORS.iter().any(|name| dir.ends_with(name)) {
                assert!(written == files, "{}", dir.display());
                continue;
            }
            if ["deepseek-v4", "deepseek-v4-fp4", "glm5-next", "kimi-k2-int4", "kimi-k25", "qwen3-vl-moe"]
                .iter()
                .any(|name| dir.ends_with(name))
            {
                let [original, exported] = [&files[0], &written[0]].map(|file| SafeTensors::deserialize(file).unwrap());
                for (name, tensor) in exported.iter() {
                    assert!(original.tensor(name).is_ok_and(|original| original == tensor), "{name}");
                    let offset = tensor.data().as_ptr().addr() - written[0].as_ptr().addr();
                    assert!(offset.is_multiple_of(tensor.dtype().bitsize() / 8), "{name}");
                }
            }
            let out = tempfile::tempdir().unwrap();
            std::fs::copy(dir.join("config.json"), out.path().join("config.json")).unwrap();
            std::fs::write(out.path().join("model.safetensors"), &written[0]).unwrap();
            let again = Checkpoint::open(out.path()).unwrap();
            for (name, view) in checkpoint.tensors().iter() {
                assert!(again.tensors().get(name).unwrap().bytes.as_slice() == view.bytes.as_slice(), "{name}");
            }
        }
    }

    #[test]
    fn a_tower_and_its_text_model_get_their_published_names() {
        for name in ["gemma4", "idefics3", "qwen3-vl", "qwen3-vl-moe", "qwen3.5-moe", "qwen4-exp"] {
            let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/vision").join(name);
            let checkpoint = Checkpoint::open(&dir).unwrap();
            let files = [std::fs::read(dir.join("model.safetensors")).unwrap()];
            let is_tower = |tensor: &str| canonical(checkpoint.spec(), tensor).is_none();
            let tower = safetensors_where(files[0].clone().into(), name, &is_tower).unwrap();
            let mut all = parts(&checkpoint);
            all.push(Part::of_all("encoder", &tower));
            let blobs: Vec<_> = all.iter().map(|part| blob(part, &files)).collect();
            let written = written(&Assembly::with_tower(checkpoint.spec(), &all, true, SHARD_BYTES), &blobs);
            let [original, exported] = [&files[0], &written[0]].map(|file| SafeTensors::deserialize(file).unwrap());
            for (tensor, view) in original.iter() {
                if is_tower(tensor) || tensor.contains("self_attn") {
                    assert!(exported.tensor(tensor).is_ok_and(|found| found == view), "{name}: {tensor}");
                }
            }
            let out = tempfile::tempdir().unwrap();
            std::fs::copy(dir.join("config.json"), out.path().join("config.json")).unwrap();
            std::fs::write(out.path().join("model.safetensors"), &written[0]).unwrap();
            Checkpoint::open(out.path()).unwrap();
        }
    }

    #[test]
    fn shards_open_as_the_same_checkpoint() {
        let dir = checkpoints().pop().unwrap();
        let source = Checkpoint::open(&dir).unwrap();
        let parts = parts(&source);
        let files = [std::fs::read(dir.join("model.safetensors")).unwrap()];
        let blobs: Vec<_> = parts.iter().map(|part| blob(part, &files)).collect();
        let assembly = Assembly::of(&parts, 4 << 20);
        assert!(assembly.files.len() > 5 && assembly.files.iter().all(|file| file.bytes < 5 << 20));
        let out = tempfile::tempdir().unwrap();
        std::fs::copy(dir.join("config.json"), out.path().join("config.json")).unwrap();
        std::fs::write(out.path().join(INDEX), assembly.index.as_ref().unwrap()).unwrap();
        for (file, bytes) in assembly.files.iter().zip(written(&assembly, &blobs)) {
            std::fs::write(out.path().join(&file.name), bytes).unwrap();
        }
        let again = Checkpoint::open(out.path()).unwrap();
        for (name, view) in source.tensors().iter() {
            assert!(again.tensors().get(name).unwrap().bytes.as_slice() == view.bytes.as_slice(), "{name}");
        }
    }

    #[test]
    fn shards_are_filled_in_module_order() {
        let tensor = |name: &str, bytes| TensorRange {
            name: name.into(),
            dtype: DType::BF16,
            shape: vec![bytes as usize / 2],
            file: 0,
            offset: 0,
            bytes,
        };
        let names = [
            "model.embed_tokens.weight",
            "model.layers.2.self_attn.q_proj.weight",
            "model.layers.2.self_attn.q_proj.bias",
            "model.layers.2.mlp.gate.weight",
            "model.layers.2.mlp.experts.9.gate_proj.weight",
            "model.layers.2.mlp.experts.10.gate_proj.weight",
            "model.layers.2.mlp.shared_expert.up_proj.weight",
            "model.layers.2.input_layernorm.weight",
            "model.layers.10.mlp.gate.weight",
            "model.norm.weight",
            "lm_head.weight",
        ];
        let bytes = [60, 6, 2, 6, 20, 6, 4, 2, 2, 2, 6];
        let mut tensors: Vec<_> = names.into_iter().zip(bytes).map(|(name, bytes)| tensor(name, bytes)).collect();
        tensors.reverse();
        let parts = [Part { kind: PartKind::Trunk { name: "all".into() }, tensors }];
        let assembly = Assembly::of(&parts, 16);
        let index: serde_json::Value = serde_json::from_slice(&assembly.index.unwrap()).unwrap();
        let shard = |name: &str| index["weight_map"][name].as_str().unwrap()[6..11].parse::<usize>().unwrap();
        // The two oversized tensors come before the shard that was being filled.
        assert_eq!(names.map(shard), [1, 3, 3, 3, 2, 4, 4, 4, 4, 4, 5]);
        assert_eq!(index["metadata"]["total_size"], 116);
    }

    #[test]
    fn remote_part_is_inferred_from_its_length() {
        let dir = checkpoints().pop().unwrap();
        let checkpoint = Checkpoint::open(&dir).unwrap();
        for (part, (kind, specs)) in parts(&checkpoint).into_iter().zip(part_kinds(checkpoint.spec())) {
            let bytes = part.header().len() as u64 + part.data_bytes();
            let found = expected(kind.clone(), specs.clone(), bytes, |_| DType::BF16).unwrap();
            assert_eq!(found.header(), part.header());
            assert_eq!(expected(kind, specs, bytes, |_| DType::F32), None);
        }
    }
}
