//! Predicts which experts round their input to int8, so that a call can send it rounded without loss.
//!
//! Slices do, and so does every quantized type except FP8. Other nodes know only an expert's size, so its host has the
//! last word: it asks for unquantized rows if it needs them.

use coel_store::{ExpertId, Nesting, Precision};

use super::ModelSizes;

/// Between the widest quantized type, which has 8.5 bits per weight, and the 16-bit floats.
const QUANTIZED_BITS_MAX: u64 = 12;

/// Whether some experts read int8, for each of [`Precision::ALL`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Int8Inputs(pub [bool; 3]);

impl Int8Inputs {
    /// A float checkpoint and its slices.
    pub const OF_SLICES: Self = Self([true, true, false]);

    /// The experts of a layer all have the types of its first.
    pub fn of_layer(sizes: &ModelSizes, layer: u16) -> Self {
        let first = ExpertId { layer, index: 0 };
        Self::of_expert(sizes, Precision::ALL.map(|precision| sizes.expert_bytes(first, precision)))
    }

    /// For the model's largest experts.
    pub(super) fn of_model(sizes: &ModelSizes) -> Self {
        Self::of_expert(sizes, sizes.experts.largest_bytes)
    }

    fn of_expert(sizes: &ModelSizes, bytes: [u64; 3]) -> Self {
        let spec = sizes.spec();
        let has_integer_types = spec.is_gguf() || spec.quantization().is_some_and(|name| name != "FP8");
        Self::of_sizes(bytes, spec.expert_weights(), sizes.rungs().nesting(), has_integer_types)
    }

    fn of_sizes(bytes: [u64; 3], weights: u64, nesting: Nesting, has_integer_types: bool) -> Self {
        Self(Precision::ALL.map(|precision| {
            let is_slice = nesting == Nesting::Nested && precision != Precision::Exact;
            let is_quantized = bytes[precision as usize] < weights.saturating_mul(QUANTIZED_BITS_MAX) / 8;
            is_slice || (is_quantized && has_integer_types)
        }))
    }

    pub fn at(self, precision: Precision) -> bool {
        self.0[precision as usize]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slices_and_quantized_types_other_than_fp8_read_int8() {
        // 256 weights take 144 bytes as Q4_K, 257 as FP8, 272 as Q8_0 and 512 as BF16.
        let of = |bytes, nesting, has_integer_types| Int8Inputs::of_sizes(bytes, 256, nesting, has_integer_types);
        assert_eq!(of([144, 272, 512], Nesting::Nested, true), Int8Inputs::OF_SLICES);
        assert!(of([0, 0, 144], Nesting::Nested, true).at(Precision::Exact));
        assert!(of([0, 0, 272], Nesting::Nested, true).at(Precision::Exact));
        assert_eq!(of([144, 272, 257], Nesting::Nested, false), Int8Inputs::OF_SLICES);
        assert_eq!(of([84, 144, 272], Nesting::Separate, true), Int8Inputs([true; 3]));
        assert_eq!(of([144, 512, 1024], Nesting::Separate, true), Int8Inputs([true, false, false]));
    }
}
