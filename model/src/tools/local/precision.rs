//! Resolves the precisions at which the local tools load a model that is already quantized.

use coel_weights::{
    folder::ModelFolder,
    parts::{Part, parts},
    slices::Precision,
    slicing::{
        part_slices::part_bytes,
        quantized::{ExactOnly, SourceType, TooPrecise},
        widened_parts,
    },
};

/// The precisions at which one machine holds a model folder.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Resolved {
    pub trunk: Precision,
    pub experts: Precision,
    /// A warning for the user: weights are quantized twice, or the requested precision was not used.
    pub notice: Option<String>,
    /// Whether any weights are quantized twice.
    pub is_requantized: bool,
}

impl Resolved {
    /// Resolves the requested precisions. For a model that is not quantized they are unchanged, except that experts
    /// that cannot be sliced stay exact.
    ///
    /// # Errors
    /// [`TooPrecise`].
    pub fn new(folder: &ModelFolder, trunk: Precision, experts: Precision) -> Result<Self, TooPrecise> {
        let spec = folder.spec();
        let mut held = Self { trunk, experts, notice: None, is_requantized: false };
        let has_experts = spec.sparse_layers().next().is_some();
        let Some(source) = SourceType::of(spec) else {
            if has_experts && experts != Precision::Exact && !spec.has_sliceable_experts() {
                held.experts = Precision::Exact;
                held.notice = Some("the experts of this checkpoint have no slices, and are used as they are".into());
            }
            return Ok(held);
        };
        let ([is_trunk_packed, are_experts_packed], checkpoint_parts) = match folder {
            ModelFolder::Checkpoint(checkpoint) => {
                let parts = parts(checkpoint);
                let packed = ExactOnly::of(spec, &parts);
                ([packed.trunk, packed.experts], Some(parts))
            }
            ModelFolder::Sliced(_) => ([true; 2], None),
        };
        let classes =
            [(&mut held.trunk, is_trunk_packed, false), (&mut held.experts, are_experts_packed && has_experts, true)];
        for (precision, is_packed, of_experts) in classes {
            let asked = *precision;
            if !is_packed || asked == Precision::Exact {
                continue;
            }
            let has_fewer_bits = source.resolve(asked)? != Precision::Exact;
            let stays_exact =
                checkpoint_parts.as_ref().is_some_and(|parts| !has_fewer_bits || !is_q4_smaller(parts, of_experts));
            if stays_exact {
                *precision = Precision::Exact;
                let as_they_are =
                    || format!("the model's weights are {source} already, and are used as they are for {asked}");
                held.notice.get_or_insert_with(as_they_are);
            } else {
                held.notice = Some(source.quantized_twice(asked));
                held.is_requantized = true;
            }
        }
        Ok(held)
    }
}

/// Whether Q4 slices of the experts or of the trunk are smaller than the stored weights. A file's type name can
/// mislead: the experts of a Q8_0 file of gpt-oss are MXFP4.
fn is_q4_smaller(parts: &[Part], of_experts: bool) -> bool {
    let parts: Vec<_> = parts.iter().filter(|part| part.expert().is_some() == of_experts).cloned().collect();
    let exact: u64 = parts.iter().map(Part::data_bytes).sum();
    let sliced =
        widened_parts(parts, 0).iter().map(|part| part_bytes(part).map(|bytes| bytes.base)).sum::<Result<u64, _>>();
    sliced.is_ok_and(|sliced| sliced < exact)
}
