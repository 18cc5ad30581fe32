//! A loaded tower, and the encoding of an image.
//!
//! Patches are ordered token by token in every family. Attention does not depend on the order, and merging a token's
//! patches then moves no data.

use std::io;

use coel_image::{Image, ImageError, Pixels, Size};
use coel_weights::{
    error::LoadError,
    matrix::{DType, Matrix},
    tensors::Tensors,
};

use super::{
    config::{Family, TowerConfig},
    layout::Grid,
    names::{GEMMA_PATCHES, Names, PATCHES, POSITIONS, STANDARDIZATION},
};
use crate::{Activation, Batch, Cancelled, Cpu, Encoder, Linear, Norm, Proceed, angles, frequencies};

/// Patches embedded, or tokens merged, between two chances to pause.
const STEP_ROWS: usize = 128;

/// Why an image was not encoded.
#[derive(Debug, thiserror::Error)]
pub enum TowerError {
    #[error(transparent)]
    Image(#[from] ImageError),
    #[error(transparent)]
    Cancelled(#[from] Cancelled),
}

/// A vision tower with its projector.
pub struct Tower {
    config: TowerConfig,
    patches: Linear,
    positions: Matrix,
    encoder: Encoder,
    /// Gemma's bias and scale of pooled rows.
    standardization: Option<[Vec<f32>; 2]>,
    /// One for the embedding, then one for each deepstack output.
    mergers: Vec<Merger>,
}

/// The layers that turn the patches of a token into a row of the language model.
struct Merger {
    norm: Norm,
    hidden: Option<Linear>,
    projection: Linear,
}

impl TowerConfig {
    /// Peak memory of encoding any image under this cap, with the result. The tensors and
    /// [`Image::decode_bytes`] come on top.
    pub fn scratch_bytes(&self, tokens_max: usize) -> u64 {
        let view_tokens = self.view_tokens_max(tokens_max);
        let (tokens, unsplit_pixels) = match self.family {
            Family::Idefics { edge, is_split: false, .. } => (view_tokens, edge * edge),
            Family::Idefics { edge, tile, .. } => {
                // A square of tiles, and the whole image.
                let views_max = edge.div_ceil(tile).pow(2) + 1;
                (tokens_max.clamp(view_tokens, view_tokens * views_max), 0)
            }
            _ => (view_tokens, 0),
        };
        let patches = view_tokens * self.merge.pow(2);
        let width = self.spec.width;
        let pixels = tokens * (self.patch * self.merge).pow(2) + unsplit_pixels;
        let merger_floats = STEP_ROWS.min(view_tokens) * (4 * self.merged_width() + 2 * self.output);
        let embedding_floats = 3 * (width + STEP_ROWS) * self.patch_values();
        let floats =
            tokens * self.row_width() + patches * (self.taps.len() * width + 4) + merger_floats + embedding_floats;
        self.spec.scratch_bytes(patches) + (4 * floats + 3 * 3 * pixels) as u64
    }
}

impl Tower {
    /// Loads a tower from tensors under the names of their source. Matrices stay in place.
    pub fn load(config: &TowerConfig, tensors: &Tensors) -> Result<Self, LoadError> {
        let shape_of = |name: &str| tensors.get(name).map(|view| view.shape.clone());
        config.check(&shape_of).map_err(|why| LoadError::Io {
            file: tensors.sources().join(", "),
            source: io::Error::new(io::ErrorKind::InvalidData, why),
        })?;
        let names = Names::new(&shape_of);
        let spec = config.spec;
        let merged = config.merged_width();
        let merger = |output: usize| -> Result<Merger, LoadError> {
            let [norm, hidden, projection] = names.merger(output, &config.taps);
            // The embedding's merger normalizes each patch, and a deepstack merger all patches of a token together.
            let norm_width = if output == 0 { spec.width } else { merged };
            let (norm, inputs) = match config.family {
                Family::Gemma { .. } => (Norm::unweighted(spec.norm, spec.width, spec.eps), spec.width),
                _ => (Norm::load(tensors, &norm, spec.norm, norm_width, spec.eps)?, merged),
            };
            let is_qwen = matches!(config.family, Family::Qwen { .. });
            let hidden = is_qwen.then(|| Linear::load(tensors, &hidden, merged, merged)).transpose()?;
            Ok(Merger { norm, hidden, projection: Linear::load(tensors, &projection, config.output, inputs)? })
        };
        let [bias, scale] = STANDARDIZATION.map(|aliases| tensors.floats(&names.tensor(aliases)));
        let is_standardized = matches!(config.family, Family::Gemma { is_standardized: true, .. });
        Ok(Self {
            config: config.clone(),
            patches: patch_embedding(config, tensors, &names)?,
            positions: tensors.matrix(&names.tensor(POSITIONS), &config.positions_shape())?,
            encoder: Encoder::load(&spec, tensors, &|layer, role| names.layer(layer, role))?,
            standardization: if is_standardized { Some([bias?.1, scale?.1]) } else { None },
            mergers: (0..=config.taps.len()).map(merger).collect::<Result<_, _>>()?,
        })
    }

    /// The rows for the placeholders of [`TowerConfig::layout`], `[tokens, row_width]`.
    pub fn encode(
        &self,
        image: &Image,
        tokens_max: usize,
        cpu: &mut Cpu,
        proceed: Proceed<'_>,
    ) -> Result<Vec<f32>, TowerError> {
        let views = self.config.views(image.size(), tokens_max);
        let pixels = self.config.cut(image.decode()?, &views);
        let view_floats = views.tokens.count() * self.config.row_width();
        let mut rows = vec![0.0; views.count() * view_floats];
        for (view, out) in pixels.iter().zip(rows.chunks_exact_mut(view_floats)) {
            self.encode_view(view, views.tokens, out, cpu, proceed)?;
        }
        Ok(rows)
    }

    fn encode_view(
        &self,
        view: &Pixels,
        tokens: Grid,
        out: &mut [f32],
        cpu: &mut Cpu,
        proceed: Proceed<'_>,
    ) -> Result<(), Cancelled> {
        let TowerConfig { spec, merge, output, rope_theta, ref taps, .. } = self.config;
        let token_patches = Grid { rows: merge, columns: merge };
        let patches_of =
            |[row, column]: [usize; 2]| token_patches.cells().map(move |[y, x]| [row * merge + y, column * merge + x]);
        let patches: Vec<_> = tokens.cells().flat_map(patches_of).collect();
        let mut rows = Vec::with_capacity(patches.len() * spec.width);
        for chunk in patches.chunks(STEP_ROWS) {
            if !proceed() {
                return Err(Cancelled);
            }
            rows.extend(self.embed(view, chunk, cpu));
        }

        let is_gemma = matches!(self.config.family, Family::Gemma { .. });
        let positions = patches.iter().flat_map(|&[y, x]| if is_gemma { [x, y] } else { [y, x] });
        let angles =
            (spec.rotary_blocks > 0).then(|| angles(&frequencies(rope_theta, spec.head_size / 4), 2, positions));
        let batch = Batch { rows: &rows, lengths: &[patches.len()], angles: angles.as_ref(), taps };
        let encoded = self.encoder.forward(cpu, batch, proceed)?;

        let outputs = [encoded.rows].into_iter().chain(encoded.taps);
        for (index, (merger, rows)) in self.mergers.iter().zip(outputs).enumerate() {
            // A token's row in `out` holds the result of each merger in turn.
            let mut targets = out.chunks_exact_mut(output).skip(index).step_by(self.mergers.len());
            for chunk in rows.chunks(STEP_ROWS * self.config.merged_width()) {
                if !proceed() {
                    return Err(Cancelled);
                }
                let mut x = if is_gemma { self.pool(chunk) } else { chunk.to_vec() };
                merger.norm.apply(&mut x);
                if let Some(hidden) = &merger.hidden {
                    x = hidden.apply(cpu, &x);
                    Activation::Gelu.apply(&mut x);
                }
                let projected = merger.projection.apply(cpu, &x);
                projected.chunks_exact(output).zip(&mut targets).for_each(|(row, target)| target.copy_from_slice(row));
            }
        }
        Ok(())
    }

    /// The embeddings of the patches at these rows and columns, with their learned positions.
    fn embed(&self, view: &Pixels, patches: &[[usize; 2]], cpu: &mut Cpu) -> Vec<f32> {
        let TowerConfig { spec, patch, positions: side, mean, std, .. } = self.config;
        let mut values = Vec::with_capacity(patches.len() * self.config.patch_values());
        let lines = patches.iter().flat_map(|at| view.lines(*at, Size { width: patch, height: patch }));
        for pixel in lines.flat_map(|line| line.as_chunks::<3>().0) {
            values.extend([0, 1, 2].map(|c: usize| (f32::from(pixel[c]) - mean[c] * 255.0) / (std[c] * 255.0)));
        }
        let mut rows = self.patches.apply(cpu, &values);
        let mut entry = vec![0.0; spec.width];
        // Bilinear interpolation with aligned corners: the two nearest entries along an axis, and their weights.
        let nearest = |at: usize, pixels: usize| {
            let exact = (at * (side - 1)) as f32 / (pixels / patch - 1).max(1) as f32;
            let below = (exact as usize).min(side - 1);
            let above = (exact as usize + 1).min(side - 1);
            [(below, 1.0 - exact.fract()), (above, exact.fract())]
        };
        for (row, &[y, x]) in rows.chunks_exact_mut(spec.width).zip(patches) {
            let mut add = |index: usize, weight: f32| {
                self.positions.widen_row(index, &mut entry);
                row.iter_mut().zip(&entry).for_each(|(sum, value)| *sum += weight * value);
            };
            match self.config.family {
                Family::Idefics { .. } => add(y * side + x, 1.0),
                Family::Gemma { .. } => {
                    add(x, 1.0);
                    add(side + y, 1.0);
                }
                Family::Qwen { .. } => {
                    for (table_y, weight_y) in nearest(y, view.size.height) {
                        for (table_x, weight_x) in nearest(x, view.size.width) {
                            add(table_y * side + table_x, weight_y * weight_x);
                        }
                    }
                }
            }
        }
        rows
    }

    /// Gemma's scaled and standardized mean of each token's patches.
    fn pool(&self, patches: &[f32]) -> Vec<f32> {
        let width = self.config.spec.width;
        let count = self.config.merge.pow(2) as f32;
        let pooled = move |token: &[f32], at: usize| {
            let value = token[at..].iter().step_by(width).sum::<f32>() / count * (width as f32).sqrt();
            self.standardization.as_ref().map_or(value, |[bias, scale]| (value - bias[at]) * scale[at])
        };
        let tokens = patches.chunks_exact(self.config.merged_width());
        tokens.flat_map(|token| (0..width).map(move |at| pooled(token, at))).collect()
    }
}

/// The patch embedding for pixels with their channels last. All frames of a still image are equal, so their weights are
/// summed.
fn patch_embedding(config: &TowerConfig, tensors: &Tensors, names: &Names<'_>) -> Result<Linear, LoadError> {
    let module = names.module(PATCHES);
    let width = config.spec.width;
    let area = config.patch * config.patch;
    let mut weights = vec![0.0f32; width * 3 * area];
    for name in names.patch_weights() {
        let (_, stored) = tensors.floats(&name)?;
        let frames = stored.len() / weights.len();
        let has_channels_last = module.ends_with(GEMMA_PATCHES);
        // Unless its channels are last already, the source is `[width, 3, frames, area]`.
        for (at, value) in stored.iter().enumerate() {
            let index = if has_channels_last {
                at / frames
            } else {
                let plane = at / (frames * area);
                let output = plane / 3;
                let channel = plane % 3;
                (output * area + at % area) * 3 + channel
            };
            weights[index] += value;
        }
    }
    let bytes: Vec<u8> = weights.into_iter().flat_map(f32::to_le_bytes).collect();
    let matrix = Matrix::new(bytes.into(), DType::F32, width, 3 * area).expect("sized above");
    let has_bias = !matches!(config.family, Family::Gemma { .. });
    let bias = has_bias.then(|| tensors.floats(&format!("{module}.bias"))).transpose()?;
    Ok(Linear::new(matrix, bias.map(|(_, values)| values)))
}
