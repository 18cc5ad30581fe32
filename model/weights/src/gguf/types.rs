//! ggml's tensor types, and the file type names such as `Q4_K_M`.

use std::fmt;

use crate::{matrix::DType, packed::Encoding};

/// The types that coel cannot decode: id, name, and the elements and bytes of a block. Their sizes are still needed to
/// validate a file and to skip unused tensors.
const OTHERS: [(u32, &str, usize, usize); 8] = [
    (9, "Q8_1", 32, 36),
    (15, "Q8_K", 256, 292),
    (24, "I8", 1, 1),
    (25, "I16", 1, 2),
    (26, "I32", 1, 4),
    (27, "I64", 1, 8),
    (28, "F64", 1, 8),
    (43, "F8_E4M3", 1, 1),
];

const FLOATS: [(u32, DType); 3] = [(0, DType::F32), (1, DType::F16), (30, DType::BF16)];

/// The quantized values of `general.file_type` whose tensors coel can decode.
const FILE_TYPES: [(u32, &str); 18] = [
    (2, "Q4_0"),
    (3, "Q4_1"),
    (7, "Q8_0"),
    (8, "Q5_0"),
    (9, "Q5_1"),
    (10, "Q2_K"),
    (11, "Q3_K_S"),
    (12, "Q3_K_M"),
    (13, "Q3_K_L"),
    (14, "Q4_K_S"),
    (15, "Q4_K_M"),
    (16, "Q5_K_S"),
    (17, "Q5_K_M"),
    (18, "Q6_K"),
    (21, "Q2_K_S"),
    (25, "IQ4_NL"),
    (30, "IQ4_XS"),
    (38, "MXFP4"),
];

/// File types that are reported only if the file has a codebook tensor. It may have none, because `llama-quantize`
/// falls back to other types where rows are not whole blocks. Such a file is named after its commonest tensor type
/// instead, and that name is part of the model's id.
const CODEBOOK_FILE_TYPES: [(u32, &str); 10] = [
    (19, "IQ2_XXS"),
    (20, "IQ2_XS"),
    (22, "IQ3_XS"),
    (23, "IQ3_XXS"),
    (24, "IQ1_S"),
    (26, "IQ3_S"),
    (27, "IQ3_M"),
    (28, "IQ2_S"),
    (29, "IQ2_M"),
    (31, "IQ1_M"),
];

/// File types that are reported only if the file has a tensor of that type, for the same reason.
const TENSOR_FILE_TYPES: [(i64, Encoding); 5] =
    [(36, Encoding::TQ1_0), (37, Encoding::TQ2_0), (39, Encoding::NVFP4), (40, Encoding::Q1_0), (41, Encoding::Q2_0)];

/// The name of a value of `general.file_type`, such as `Q4_K_M`, in a file with these encodings.
pub(super) fn file_type(number: i64, mut encodings: impl Iterator<Item = Encoding>) -> Option<&'static str> {
    if let Some((_, named)) = TENSOR_FILE_TYPES.iter().find(|(known, _)| *known == number) {
        return encodings.find(|encoding| encoding == named).map(Encoding::name);
    }
    let codebook_types = if encodings.any(Encoding::has_codebook) { &CODEBOOK_FILE_TYPES[..] } else { &[] };
    FILE_TYPES.iter().chain(codebook_types).find(|(known, _)| i64::from(*known) == number).map(|(_, name)| *name)
}

/// The type of a tensor in a GGUF file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TensorType {
    pub(super) number: u32,
    name: &'static str,
    block_cols: usize,
    block_bytes: usize,
}

/// A shape that a tensor of some type cannot have. The message is a phrase that follows the tensor's name.
#[derive(Debug, thiserror::Error)]
pub(super) enum ShapeError {
    #[error("has rows that are not whole {kind} blocks of {} elements", kind.block_cols)]
    PartialBlocks { kind: TensorType },
    #[error("is empty")]
    Empty,
    #[error("is too large")]
    TooLarge,
}

impl TensorType {
    /// The type with this number in a file.
    pub fn of(number: u32) -> Option<Self> {
        if let Some((_, dtype)) = FLOATS.iter().find(|(known, _)| *known == number) {
            return Some(Self { number, name: dtype.name(), block_cols: 1, block_bytes: dtype.size() });
        }
        if let Some(packed) = Encoding::from_ggml_type(number) {
            return Some(Self {
                number,
                name: packed.name(),
                block_cols: packed.block_cols(),
                block_bytes: packed.block_bytes(),
            });
        }
        let &(_, name, block_cols, block_bytes) = OTHERS.iter().find(|(known, ..)| *known == number)?;
        Some(Self { number, name, block_cols, block_bytes })
    }

    /// `None` for an encoding that GGUF does not have.
    pub fn packed(encoding: Encoding) -> Option<Self> {
        Self::of(encoding.ggml_type()?)
    }

    pub fn dtype(self) -> Option<DType> {
        FLOATS.iter().find(|(number, _)| *number == self.number).map(|(_, dtype)| *dtype)
    }

    /// `None` for floats, and for types that coel cannot decode.
    pub fn encoding(self) -> Option<Encoding> {
        Encoding::from_ggml_type(self.number)
    }

    pub(super) fn is_i32(self) -> bool {
        self.name == "I32"
    }

    /// Bytes of a tensor of this type.
    pub(super) fn bytes(self, shape: &[usize]) -> Result<u64, ShapeError> {
        let (cols, outer) = shape.split_last().unwrap_or((&1, &[]));
        if !cols.is_multiple_of(self.block_cols) {
            return Err(ShapeError::PartialBlocks { kind: self });
        }
        let factors = [cols / self.block_cols, self.block_bytes];
        let bytes = factors.iter().chain(outer).try_fold(1usize, |bytes, factor| bytes.checked_mul(*factor));
        match bytes {
            Some(0) => Err(ShapeError::Empty),
            Some(bytes) => Ok(bytes as u64),
            None => Err(ShapeError::TooLarge),
        }
    }
}

impl From<DType> for TensorType {
    fn from(dtype: DType) -> Self {
        let number = FLOATS.iter().find(|(_, known)| *known == dtype).map(|(number, _)| *number);
        number.and_then(Self::of).expect("every float type is listed")
    }
}

impl fmt::Display for TensorType {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn low_bit_file_types_require_a_tensor_of_their_kind() {
        assert_eq!(file_type(41, [Encoding::Q6_K, Encoding::Q2_0].into_iter()), Some("Q2_0"));
        assert_eq!(file_type(41, [Encoding::Q6_K, Encoding::Q4_0].into_iter()), None);
        assert_eq!(file_type(27, [Encoding::Q4_K, Encoding::IQ3_S].into_iter()), Some("IQ3_M"));
        assert_eq!(file_type(27, [Encoding::Q4_K, Encoding::IQ4_NL].into_iter()), None);
    }
}
