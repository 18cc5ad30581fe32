//! Checks that GGUF files hold the same model, and estimates the quantization error of each. Pure.
//!
//! The same elements are decoded from every file. Quantized elements may differ by the expected error of their types.
//! Norms and routers are stored as floats and must be equal, which detects fine-tunes whose differences would be lost
//! in quantization noise.

use std::collections::BTreeSet;
use std::ops::Range;

use coel_weights::checkpoint::Checkpoint;
use coel_weights::layout::tables::table_layer;
use coel_weights::packed::Encoding;
use coel_weights::parts::{Part, TensorRange};
use serde_json::Value;

use super::error::Mismatch;
use crate::util::median::lower_median;

/// A multiple of every type's block size.
const SAMPLE_ELEMENTS: u64 = 4096;
const SAMPLES_PER_GROUP: usize = 10;
/// Maximum relative squared distance between floats of the same type: converters may round computed values differently.
const SAME_FLOATS: f64 = 1e-10;
/// Maximum relative squared distance between different float types: the worst rounding error of BF16.
const ROUNDED_FLOATS: f64 = 2e-5;
/// Tolerances, as multiples of the distance that the quantization types predict. The first applies to a group's median.
/// The second applies to single samples, of which one per group may exceed it. Both are loose, because outlier weights
/// and importance matrices raise the unweighted error.
const MEDIAN_EXCESS_MAX: f64 = 4.0;
const EXCESS_MAX: f64 = 16.0;
/// Absolute limit on the distance. Unrelated weights are at a distance of 2.
const DISTANCE_MAX: f64 = 1.0;
/// The same limit for types whose nominal errors add up to more than [`COARSE`]. Q1_0 is at 1.3 from TQ1_0.
const COARSE_DISTANCE_MAX: f64 = 1.6;
const COARSE: f64 = 0.65;
/// The squared error tolerated per element for tiny weights, which become zero when their block's F16 scale underflows.
const UNDERFLOW: f64 = 1e-8;

/// Checks everything but the weights' values. Chat templates and sampling defaults may differ.
pub(super) fn check_headers(files: [&Checkpoint; 2], parts: [&[Part]; 2]) -> Result<(), Mismatch> {
    let generated = |name: &str| {
        files.map(|file| {
            let found = file.generated_files().iter().find(|(file_name, _)| *file_name == name);
            found.map_or(&[][..], |(_, bytes)| bytes)
        })
    };
    let [one, other] = generated("config.json").map(|text| {
        let mut config: serde_json::Map<_, _> = serde_json::from_slice(text).unwrap_or_default();
        config.remove("dtype");
        if let Some(Value::Object(gguf)) = config.get_mut("gguf") {
            gguf.remove("type");
        }
        config
    });
    if let Some(key) = one.keys().chain(other.keys()).find(|key| one.get(*key) != other.get(*key)) {
        let [first, second] = [&one, &other].map(|config| config.get(key).map_or("absent".into(), Value::to_string));
        return Err(Mismatch::Config { key: key.clone(), first, second });
    }
    let [one_tokenizer, other_tokenizer] = generated("tokenizer.json");
    if one_tokenizer != other_tokenizer {
        return Err(Mismatch::Tokenizers);
    }
    // Gemma 4's router holds these scales, so its NVFP4 experts are correct only with their own file's trunk.
    let all = || parts.into_iter().flatten().flat_map(|part| &part.tensors);
    if all().any(|it| it.name.ends_with("per_expert_scale"))
        && all().any(|it| it.name.contains("experts.") && it.encoding() == Some(Encoding::NVFP4))
    {
        return Err(Mismatch::FoldedScales);
    }
    let [one, other] = parts.map(|parts| {
        parts.iter().flat_map(|part| without_scales(part).map(move |(_, it)| (&part.kind, it.plain_name(), &it.shape)))
    });
    if one.eq(other) { Ok(()) } else { Err(Mismatch::Shapes) }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Group {
    Experts,
    Trunk,
    /// Matrices that no file quantizes, such as routers.
    FloatMatrices,
    FloatVectors,
}

/// A range of elements of one tensor.
#[derive(Debug, Clone)]
pub(super) struct Sample {
    pub part: usize,
    /// An index into [`without_scales`].
    tensor: usize,
    elements: Range<u64>,
    group: Group,
}

/// Whether the part is an n-gram table. Tables are left out of samples and error estimates. They have far more weights
/// than the rest of the trunk, but a token reads only a few of their rows.
fn is_table(part: &Part) -> bool {
    table_layer(&part.kind.to_string()).is_some()
}

/// The tensors of a part and their indices, without global scales, which only some quantizations have.
fn without_scales(part: &Part) -> impl Iterator<Item = (usize, &TensorRange)> {
    part.tensors.iter().enumerate().filter(|(_, tensor)| !tensor.is_global_scale())
}

fn elements(tensor: &TensorRange) -> u64 {
    tensor.shape.iter().map(|side| *side as u64).product()
}

/// The relative mean squared error of a tensor's type on normally distributed weights. In most types it falls by 6 dB
/// per stored bit.
fn nominal_error(tensor: &TensorRange) -> f64 {
    let bits = 8.0 * tensor.bytes as f64 / elements(tensor) as f64;
    match tensor.encoding() {
        Some(Encoding::Q1_0) => 0.36,
        // These round to zero or to the block's largest magnitude.
        Some(Encoding::Q2_0) => 0.52,
        Some(Encoding::TQ1_0 | Encoding::TQ2_0) => 0.65,
        Some(Encoding::Q4_1 | Encoding::Q5_1) => 6.0 * 0.25f64.powf(bits),
        _ => 3.0 * 0.25f64.powf(bits),
    }
}

impl Sample {
    /// Chooses the samples to compare. The headers of `files` must already agree.
    pub fn choose(files: &[&[Part]]) -> Vec<Self> {
        let mut groups: [Vec<Self>; 4] = Default::default();
        for (part, own) in files[0].iter().enumerate().filter(|(_, own)| !is_table(own)) {
            for (tensor, (_, range)) in without_scales(own).enumerate() {
                let whole = Self { part, tensor, elements: 0..elements(range), group: Group::Trunk };
                let is_quantized = files.iter().any(|parts| whole.tensor(parts).is_packed());
                let group = match is_quantized {
                    true if own.expert().is_some() => Group::Experts,
                    true => Group::Trunk,
                    false if range.shape.len() > 1 => Group::FloatMatrices,
                    false => Group::FloatVectors,
                };
                // A global scale follows its tensor, so one range covers it and the last elements.
                let has_global_scale = files.iter().any(|parts| whole.scale_bytes(parts) > 0);
                let start = if has_global_scale {
                    elements(range).saturating_sub(SAMPLE_ELEMENTS)
                } else {
                    elements(range) / SAMPLE_ELEMENTS / 2 * SAMPLE_ELEMENTS
                };
                let elements = start..elements(range).min(start + SAMPLE_ELEMENTS);
                groups[group as usize].push(Self { part, tensor, elements, group });
            }
        }
        // Steps of the golden ratio cover the layers evenly, and do not keep hitting one kind of tensor.
        let spread = |all: &Vec<Self>| {
            let at = |step: usize| ((step as f64 * 0.618_034).fract() * all.len() as f64) as usize;
            let indices: BTreeSet<_> = (1..=SAMPLES_PER_GROUP).map(at).collect();
            Vec::from_iter(indices.into_iter().filter_map(|index| all.get(index).cloned()))
        };
        groups.iter().flat_map(spread).collect()
    }

    /// The tensor's index among all tensors of its part, including global scales.
    fn index(&self, parts: &[Part]) -> usize {
        without_scales(&parts[self.part]).nth(self.tensor).expect("the headers agree").0
    }

    /// The size of the tensor's global scale, or 0 if it has none.
    fn scale_bytes(&self, parts: &[Part]) -> u64 {
        parts[self.part].tensors.get(self.index(parts) + 1).filter(|it| it.is_global_scale()).map_or(0, |it| it.bytes)
    }

    fn tensor<'a>(&self, parts: &'a [Part]) -> &'a TensorRange {
        &parts[self.part].tensors[self.index(parts)]
    }

    /// The sample's byte range in its part's blob.
    pub fn range(&self, parts: &[Part]) -> Range<u64> {
        let part = &parts[self.part];
        let tensor = self.tensor(parts);
        let earlier_bytes: u64 = part.tensors[..self.index(parts)].iter().map(|it| it.bytes).sum();
        let start = part.header().len() as u64 + earlier_bytes;
        // An unpacked tensor counts as blocks of one element.
        let (block_elements, block_bytes) =
            tensor.encoding().map_or((1, tensor.dtype.size()), |it| (it.block_cols(), it.block_bytes()));
        let at = |element: u64| start + element / block_elements as u64 * block_bytes as u64;
        at(self.elements.start)..at(self.elements.end) + self.scale_bytes(parts)
    }

    /// Dequantizes the bytes of [`Self::range`].
    pub fn decode(&self, parts: &[Part], bytes: &[u8]) -> Vec<f32> {
        let tensor = self.tensor(parts);
        let mut values = vec![0.0; (self.elements.end - self.elements.start) as usize];
        let (bytes, scale_bytes) = bytes.split_at(bytes.len() - self.scale_bytes(parts) as usize);
        // Without a global scale, `scale_bytes` is empty and the conversion fails.
        let scale = scale_bytes.try_into().map_or(1.0, f32::from_le_bytes);
        match tensor.encoding() {
            Some(encoding) => encoding.decode(bytes, &mut values),
            None => tensor.dtype.widen(bytes, &mut values),
        }
        values.into_iter().map(|value| value * scale).map(|value| if value.is_finite() { value } else { 0.0 }).collect()
    }
}

/// A file and the values of each sample.
pub(super) struct Sampled<'a> {
    pub parts: &'a [Part],
    pub values: Vec<Vec<f32>>,
}

/// The relative squared distance: the sum of squared differences, minus `tolerance` per element, divided by the mean of
/// the two squared norms.
fn distance(one: &[f32], other: &[f32], tolerance: f64) -> f64 {
    let pairs = one.iter().zip(other).map(|(a, b)| (f64::from(*a), f64::from(*b)));
    let difference: f64 = pairs.clone().map(|(a, b)| (a - b).powi(2) - tolerance).sum();
    if difference > 0.0 { difference / pairs.map(|(a, b)| (a * a + b * b) / 2.0).sum::<f64>() } else { 0.0 }
}

/// Fails with a tensor's name if the two files were made from different weights.
pub(super) fn check_weights(samples: &[Sample], one: &Sampled, other: &Sampled) -> Result<(), Mismatch> {
    for group in [Group::FloatMatrices, Group::FloatVectors, Group::Experts, Group::Trunk] {
        let mut excesses = Vec::new();
        let mut outliers = 0;
        let mut worst_excess = 0.0;
        let mut worst_tensor = "";
        for (index, sample) in samples.iter().enumerate().filter(|(_, sample)| sample.group == group) {
            let a = sample.tensor(one.parts);
            let b = sample.tensor(other.parts);
            let is_packed = a.is_packed() || b.is_packed();
            let tolerance = if is_packed { UNDERFLOW } else { 0.0 };
            let found = distance(&one.values[index], &other.values[index], tolerance);
            if is_packed {
                let nominal = nominal_error(a) + nominal_error(b);
                let excess = found / nominal;
                let limit = if nominal > COARSE { COARSE_DISTANCE_MAX } else { DISTANCE_MAX };
                outliers += usize::from(excess > EXCESS_MAX || found > limit);
                excesses.push(excess);
                if excess > worst_excess {
                    worst_excess = excess;
                    worst_tensor = a.plain_name();
                }
            } else {
                let limit = if a.dtype == b.dtype { SAME_FLOATS } else { ROUNDED_FLOATS };
                if found > limit {
                    return Err(Mismatch::Unquantized { tensor: a.name.clone() });
                }
            }
        }
        if outliers > 1 || lower_median(&excesses).is_some_and(|excess| excess > MEDIAN_EXCESS_MAX) {
            return Err(Mismatch::Quantized { tensor: worst_tensor.to_owned() });
        }
    }
    Ok(())
}

/// The relative mean squared errors of a file's experts and of its trunk. The nominal error follows from the tensor
/// types in the headers, and is corrected by the measured distance to `top`, the most precise file.
pub(super) fn errors(samples: &[Sample], file: &Sampled, top: &Sampled) -> [f32; 2] {
    let experts = group_error(Group::Experts, samples, file, top);
    let trunk = group_error(Group::Trunk, samples, file, top);
    // A file without experts gets the trunk's error for both.
    [experts.or(trunk).unwrap_or_default(), trunk.unwrap_or_default()]
}

/// The [error](errors) of either the experts or the trunk. `None` if the file has no such weights.
fn group_error(group: Group, samples: &[Sample], file: &Sampled, top: &Sampled) -> Option<f32> {
    let parts = file.parts.iter().filter(|part| part.expert().is_some() == (group == Group::Experts));
    let tensors = parts.filter(|part| !is_table(part)).flat_map(|part| &part.tensors);
    let count: u64 = tensors.clone().map(elements).sum();
    if count == 0 {
        return None;
    }
    let nominal_sum: f64 = tensors.map(|tensor| elements(tensor) as f64 * nominal_error(tensor)).sum();

    // Measured over nominal error, for each sample that `top` stores more precisely.
    let mut ratios = Vec::new();
    for (index, sample) in samples.iter().enumerate() {
        let tensor = sample.tensor(file.parts);
        let own_error = nominal_error(tensor);
        let top_error = nominal_error(sample.tensor(top.parts));
        if sample.group == group && tensor.is_packed() && top_error < own_error {
            ratios.push(distance(&file.values[index], &top.values[index], 0.0) / (own_error + top_error));
        }
    }
    let correction = lower_median(&ratios).unwrap_or(1.0);
    Some((nominal_sum / count as f64 * correction) as f32)
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use coel_weights::matrix::DType;
    use coel_weights::parts::parts;

    use super::*;

    #[test]
    fn samples_include_global_scales_that_only_one_file_has() {
        let fixture = Checkpoint::open(&Path::new(env!("CARGO_MANIFEST_DIR")).join("../model/fixture")).unwrap();
        let plain = fixture.to_gguf(|name, _| name.contains("_exps").then_some(Encoding::Q8_0)).unwrap();
        let (mut scaled, dir) = (plain.clone(), tempfile::tempdir().unwrap());
        for tensor in plain.tensors.iter().filter(|it| it.name.contains("_exps")) {
            let (name, count) = (tensor.name.replace(".weight", ".scale"), tensor.shape[0]);
            scaled.add(name, &[count], DType::F32, 3f32.to_le_bytes().repeat(count));
        }
        let files = [("a.gguf", &plain), ("b.gguf", &scaled)].map(|(name, file)| {
            file.write(&dir.path().join(name)).unwrap();
            Checkpoint::open(&dir.path().join(name)).unwrap()
        });
        let (all, bytes) = (files.each_ref().map(parts), [plain.to_bytes(), scaled.to_bytes()]);
        let all = all.each_ref().map(Vec::as_slice);
        check_headers(files.each_ref(), all).unwrap();
        for sample in Sample::choose(&all) {
            let [plain, scaled] = [0, 1].map(|file| {
                let (part, range) = (&all[file][sample.part], sample.range(all[file]));
                let mut blob = part.header();
                part.tensors.iter().for_each(|it| blob.extend(&bytes[file][it.offset as usize..][..it.bytes as usize]));
                sample.decode(all[file], &blob[range.start as usize..range.end as usize])
            });
            let factor = if sample.group == Group::Experts { 3.0 } else { 1.0 };
            assert!(plain.iter().map(|value| value * factor).eq(scaled), "{sample:?}");
        }
    }

    #[test]
    fn ngram_tables_are_not_sampled_and_add_no_error() {
        let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../model/tests/gguf/qwen4-exp.gguf");
        let mut all = parts(&Checkpoint::open(&path).unwrap());
        let tables: Vec<Part> = all.iter().filter(|part| is_table(part)).cloned().collect();
        assert!(!tables.is_empty() && Sample::choose(&[tables.as_slice()]).is_empty());
        let nominal = |parts: &[Part]| {
            let file = Sampled { parts, values: Vec::new() };
            errors(&[], &file, &file).map(f32::to_bits)
        };
        let before = nominal(&all);
        all.iter_mut().filter(|part| is_table(part)).for_each(|part| part.tensors[0].bytes /= 4);
        assert_eq!(nominal(&all), before);
    }
}
