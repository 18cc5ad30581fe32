//! What precisions mean for a checkpoint that is quantized already.
//!
//! Exact is the checkpoint's own values at its own size, which may be less than that of Q8 or Q4. Slices of such weights are
//! quantized twice, so they are made only on request, and only if they are smaller.

use super::{part_slices::part_bytes, widened::widened_parts};
use crate::{
    config::ModelSpec,
    folder::ModelFolder,
    parts::{Part, parts},
    slices::Precision,
};

/// A quantized type as users know it, such as `Q4_K_M`, `FP8` or `MXFP4`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SourceType<'a>(&'a str);

/// A precision that the source does not have.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "the model's weights are {source_type}, and {asked} is more precision than they have; use them as they are (exact), \
     or pull a {tag} GGUF of the model (ORG/NAME:{tag}) or its original BF16 checkpoint",
    tag = if *.asked == Precision::Q4 { "Q4_K_M" } else { "Q8_0" }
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

    /// The nominal bits of a weight, which every such name begins its digits with.
    fn bits(self) -> u32 {
        self.0.chars().find_map(|c| c.to_digit(10)).unwrap_or(8)
    }

    /// Whether slices at `precision` have fewer bits.
    pub fn exceeds(self, precision: Precision) -> bool {
        bits(precision).is_some_and(|bits| bits < self.bits())
    }

    /// The precision at which weights of this type are held when `asked` is: exact, unless slices have fewer bits.
    ///
    /// # Errors
    /// [`TooPrecise`] if they have more.
    pub fn resolve(self, asked: Precision) -> Result<Precision, TooPrecise> {
        if bits(asked).is_some_and(|bits| bits > self.bits()) {
            return Err(TooPrecise { source_type: self.0.to_owned(), asked });
        }
        Ok(if self.exceeds(asked) { asked } else { Precision::Exact })
    }

    /// The notice for slices of such weights.
    pub fn quantized_twice(self, precision: Precision) -> String {
        format!(
            "the model's weights are {self} already, so {precision} quantizes them twice, which loses more than quantizing once; \
             a Q4_K_M GGUF of the model (ORG/NAME:Q4_K_M) or its original BF16 checkpoint avoids that"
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

/// Which weights of a checkpoint a mesh holds only as they are. One packed tensor decides for the whole trunk or for all
/// experts, so that a precision always describes all of them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct ExactOnly {
    pub trunk: bool,
    pub experts: bool,
}

impl ExactOnly {
    pub fn of(spec: &ModelSpec, parts: &[Part]) -> Self {
        let is_packed = |experts| parts.iter().any(|part| part.expert().is_some() == experts && part.is_packed());
        Self { trunk: is_packed(false), experts: is_packed(true) || !spec.has_sliceable_experts() }
    }

    /// Whether `part` gets no slices.
    pub fn includes(self, part: &Part) -> bool {
        if part.expert().is_some() { self.experts } else { self.trunk }
    }
}

/// The precisions at which one machine holds a model folder.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Resolved {
    pub trunk: Precision,
    pub experts: Precision,
    /// What the user has to be told: that weights are quantized twice, or are not held as asked.
    pub notice: Option<String>,
    /// Whether any weights are quantized twice.
    pub is_requantized: bool,
}

impl Resolved {
    /// Resolves the precisions that were asked for. It changes nothing for a model that is not quantized.
    ///
    /// # Errors
    /// [`TooPrecise`].
    pub fn new(folder: &ModelFolder, trunk: Precision, experts: Precision) -> Result<Self, TooPrecise> {
        let (spec, mut held) = (folder.spec(), Self { trunk, experts, notice: None, is_requantized: false });
        let has_experts = spec.config().sparse_layers().next().is_some();
        let Some(source) = SourceType::of(spec) else {
            if has_experts && experts != Precision::Exact && !spec.has_sliceable_experts() {
                held.experts = Precision::Exact;
                held.notice = Some("the experts of this checkpoint have no slices, and are used as they are".into());
            }
            return Ok(held);
        };
        let (packed, exact) = match folder {
            ModelFolder::Checkpoint(checkpoint) => {
                let parts = parts(checkpoint);
                (ExactOnly::of(spec, &parts), Some(parts))
            }
            ModelFolder::Sliced(_) => (ExactOnly { trunk: true, experts: true }, None),
        };
        let classes =
            [(&mut held.trunk, packed.trunk, false), (&mut held.experts, packed.experts && has_experts, true)];
        for (precision, is_packed, of_experts) in classes {
            let asked = *precision;
            if !is_packed || asked == Precision::Exact {
                continue;
            }
            let has_fewer_bits = source.resolve(asked)? != Precision::Exact;
            if exact.as_ref().is_some_and(|parts| !has_fewer_bits || !is_q4_smaller(parts, of_experts)) {
                *precision = Precision::Exact;
                let as_they_are =
                    || format!("the model's weights are {source} already, and are used as they are for {asked}");
                held.notice.get_or_insert_with(as_they_are);
            } else {
                (held.notice, held.is_requantized) = (Some(source.quantized_twice(asked)), true);
            }
        }
        Ok(held)
    }
}

/// A type's name can mislead: the experts of a Q8_0 file of gpt-oss are MXFP4.
fn is_q4_smaller(parts: &[Part], of_experts: bool) -> bool {
    let parts: Vec<_> = parts.iter().filter(|part| part.expert().is_some() == of_experts).cloned().collect();
    let exact: u64 = parts.iter().map(Part::data_bytes).sum();
    let sliced =
        widened_parts(parts, 0).iter().map(|part| part_bytes(part).map(|bytes| bytes.base)).sum::<Result<u64, _>>();
    sliced.is_ok_and(|sliced| sliced < exact)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_fewer_bits_are_sliced_and_more_are_refused() {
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
    }
}
