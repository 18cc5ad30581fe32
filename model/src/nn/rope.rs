//! Computes the [`Angles`] of rotary position embeddings, which the kernels then apply.
//!
//! As in transformers, inverse frequencies and angles are f32. Sine and cosine are computed in f64 and rounded once, so
//! that results do not depend on the platform's f32 functions.

use coel_kernels::{DynKernels, angles::Angles, cpu::rows::RowPool, images::Coordinates};
use coel_weights::config::Rotary;

/// A model's inverse frequencies, and the factor that scales rotated vectors.
#[derive(Clone, Debug, PartialEq)]
pub struct Rope {
    inverse_frequencies: Vec<f32>,
    attention_factor: f32,
}

impl Rope {
    /// A rotary embedding that rotates `dims` values of each head.
    pub(crate) fn of(rotary: &Rotary, dims: usize) -> Self {
        Self { inverse_frequencies: rotary.frequencies(dims), attention_factor: rotary.magnitude() }
    }

    /// Also multiplies the rotated vectors by `factor`.
    pub(super) fn scaled(self, factor: f32) -> Self {
        Self { attention_factor: self.attention_factor * factor, ..self }
    }

    /// The angles of `positions`, one row each.
    #[cfg(test)]
    pub fn angles(&self, positions: impl IntoIterator<Item = usize>) -> Angles {
        self.angles_at(RowPool::default(), &Vec::from_iter(positions.into_iter().map(Coordinates::from)))
    }

    pub(super) fn angles_at(&self, pool: RowPool<'_>, positions: &[Coordinates]) -> Angles {
        /// The estimated cost of a sine and a cosine, in values of a simple pass over a row.
        const ANGLE_COST: usize = 32;
        let half = self.inverse_frequencies.len();
        let mut cos = vec![0.0f32; positions.len() * half];
        let mut sin = vec![0.0f32; positions.len() * half];
        let mut rows = Vec::from_iter(cos.chunks_mut(half.max(1)).zip(sin.chunks_mut(half.max(1))));
        pool.each(rows.as_mut_slice(), half * ANGLE_COST, |row, (cos, sin)| {
            for (pair, angle) in positions[row].angles(&self.inverse_frequencies).map(f64::from).enumerate() {
                cos[pair] = angle.cos() as f32 * self.attention_factor;
                sin[pair] = angle.sin() as f32 * self.attention_factor;
            }
        });
        Angles::new(half, cos, sin)
    }
}

/// The distinct rotary embeddings of a range of layers.
#[derive(Default)]
pub(super) struct Ropes(Vec<Rope>);

impl Ropes {
    /// The index of `rope`, which is added if it is new.
    pub(super) fn index(&mut self, rope: Rope) -> usize {
        if let Some(index) = self.0.iter().position(|known| *known == rope) {
            return index;
        }
        self.0.push(rope);
        self.0.len() - 1
    }

    /// The angles of `positions` for each embedding, in index order.
    pub(super) fn angles(&self, kernels: &mut dyn DynKernels, positions: &[Coordinates]) -> Vec<Angles> {
        self.0.iter().map(|rope| rope.angles_at(RowPool::of(kernels), positions)).collect()
    }
}

#[cfg(test)]
mod tests {
    use coel_kernels::cpu::CpuKernels;
    use coel_weights::{config::ModelSpec, isa::Isa};

    use super::*;

    #[test]
    fn a_batch_on_a_pool_has_the_angles_of_its_single_positions() {
        let rope = Rope { inverse_frequencies: vec![1.0, 0.1, 0.01], attention_factor: 1.25 };
        let positions = Vec::from_iter((0..300usize).map(Coordinates::from));
        let mut kernels = CpuKernels::new(Isa::best(), 7);
        let angles = rope.angles_at(RowPool::of(&mut kernels), &positions);
        for position in 0..positions.len() {
            assert_eq!(angles.row(position), rope.angles([position]).row(0));
        }
    }

    /// Qwen3-30B-A3B with the YaRN that its model card recommends, as transformers 5.27 computes it
    /// (`_compute_yarn_parameters`).
    #[test]
    fn yarn_frequencies_match_transformers() {
        let config = r#"{"architectures": ["Qwen3MoeForCausalLM"], "vocab_size": 151936, "hidden_size": 2048, "num_hidden_layers": 48,
            "num_attention_heads": 32, "num_key_value_heads": 4, "head_dim": 128, "max_position_embeddings": 40960,
            "rms_norm_eps": 1e-6, "rope_theta": 1000000.0, "num_experts": 128, "num_experts_per_tok": 8, "moe_intermediate_size": 768,
            "rope_scaling": {"rope_type": "yarn", "factor": 4.0, "original_max_position_embeddings": 32768}}"#;
        let spec = ModelSpec::parse(config).unwrap();
        let (rotary, dims) = spec.layers()[0].rotary().unwrap();
        let rope = Rope::of(rotary, dims);
        // With a beta_fast of 16, interpolation would start at pair 27 instead of 24.
        let expected = [
            (0, 1.0),
            (10, 1.154_782_027e-1),
            (23, 6.978_305_988e-3),
            (24, 5.375_321_489e-3),
            (28, 1.848_276_588e-3),
            (35, 2.462_583_943e-4),
            (39, 6.490_394_298e-5),
            (40, 4.445_698_505e-5),
            (63, 3.102_344_408e-7),
        ];
        for (pair, expected) in expected {
            let found = f64::from(rope.inverse_frequencies[pair]);
            assert!((found / expected - 1.0).abs() < 1e-6, "pair {pair}: {found:e}, not {expected:e}");
        }
        assert_eq!(rope.attention_factor, 1.138_629_4);
    }
}
