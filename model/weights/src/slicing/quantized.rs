//! Resolves precisions for an already quantized checkpoint.
//!
//! Exact means the checkpoint's own encoding, which may be smaller than Q8 or Q4. Slicing such weights quantizes them
//! twice, so it is done only on request, and only if the slices are smaller.

use crate::{config::ModelSpec, parts::Part, slices::Precision};

/// A quantized type as users know it, such as `Q4_K_M`, `FP8` or `MXFP4`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SourceType<'a>(&'a str);

/// The requested precision is higher than the source's.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "the model's weights are {source_type}, and {asked} is more precision than they have; use them as they are \
     (exact), or pull a {tag} GGUF of the model (ORG/NAME:{tag}) or its original BF16 checkpoint{exception}",
    tag = if *.asked == Precision::Q4 { "Q4_K_M" } else { "Q8_0" },
    exception = if .source_type == "MXFP4" { " (gpt-oss has no more precise version)" } else { "" }
)]
pub struct TooPrecise {
    source_type: String,
    asked: Precision,
}

impl<'a> SourceType<'a> {
    /// `None` for a model that is not quantized.
    pub fn of(spec: &'a ModelSpec) -> Option<Self> {
        spec.quantization().map(Self)
    }

    /// The nominal bits per weight: the first digit in the type's name.
    fn bits(self) -> u32 {
        self.0.chars().find_map(|c| c.to_digit(10)).unwrap_or(8)
    }

    /// Whether slices at `precision` have fewer bits.
    pub fn exceeds(self, precision: Precision) -> bool {
        bits(precision).is_some_and(|bits| bits < self.bits())
    }

    /// The precision to use for a request of `asked`: exact, unless the slices have fewer bits.
    ///
    /// # Errors
    /// [`TooPrecise`] if the slices would have more bits than the source.
    pub fn resolve(self, asked: Precision) -> Result<Precision, TooPrecise> {
        if bits(asked).is_some_and(|bits| bits > self.bits()) {
            return Err(TooPrecise { source_type: self.0.to_owned(), asked });
        }
        Ok(if self.exceeds(asked) { asked } else { Precision::Exact })
    }

    /// The warning about requantizing these weights.
    pub fn quantized_twice(self, precision: Precision) -> String {
        format!(
            "the model's weights are {self} already, so {precision} quantizes them twice, which loses more than \
             quantizing once; a Q4_K_M GGUF of the model (ORG/NAME:Q4_K_M) or its original BF16 checkpoint avoids that"
        )
    }
}

impl std::fmt::Display for SourceType<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(self.0)
    }
}

fn bits(precision: Precision) -> Option<u32> {
    match precision {
        Precision::Q4 => Some(4),
        Precision::Q8 => Some(8),
        Precision::Exact => None,
    }
}

/// The weights of a checkpoint that a mesh never slices. One packed tensor makes the whole trunk, or all experts,
/// exact-only, so that each of the two has a single precision.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ExactOnly {
    pub trunk: bool,
    pub experts: bool,
}

impl ExactOnly {
    pub fn of(spec: &ModelSpec, parts: &[Part]) -> Self {
        let packed = || parts.iter().filter(|part| part.is_packed() && !part.is_table());
        let is_packed = |experts| packed().any(|part| part.expert().is_some() == experts);
        Self { trunk: is_packed(false), experts: is_packed(true) || !spec.has_sliceable_experts() }
    }

    /// Whether `part` gets no slices.
    pub fn includes(self, part: &Part) -> bool {
        if part.expert().is_some() { self.experts } else { self.trunk || part.is_table() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requantizing_is_allowed_only_to_fewer_bits() {
        use Precision::{Exact, Q4, Q8};
        for (name, expected) in [
            ("Q3_K_M", [None, None]),
            ("IQ4_XS", [Some(Exact), None]),
            ("MXFP4", [Some(Exact), None]),
            ("Q6_K", [Some(Q4), None]),
            ("Q8_0", [Some(Q4), Some(Exact)]),
            ("FP8", [Some(Q4), Some(Exact)]),
        ] {
            assert_eq!([Q4, Q8].map(|asked| SourceType(name).resolve(asked).ok()), expected, "{name}");
            assert_eq!(SourceType(name).resolve(Exact), Ok(Exact));
        }
        let message = SourceType("Q4_K_M").resolve(Q8).unwrap_err().to_string();
        assert!(message.contains("are Q4_K_M") && message.contains("pull a Q8_0 GGUF"), "{message}");
        assert!(!message.contains("gpt-oss"), "{message}");
        assert!(SourceType("MXFP4").resolve(Q8).unwrap_err().to_string().contains("gpt-oss has no more precise"));
    }
}
