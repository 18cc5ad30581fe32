//! Precision rules for a checkpoint that is already quantized: its weights stay unchanged, whatever the bounds.
//!
//! A manifest cannot depend on a node's settings, so it lists no slices of such weights. They are therefore never
//! quantized a second time.

use coel_store::{Bounds, Precision};
use coel_weights::slicing::quantized::{ExactOnly, SourceType};

use super::{Limits, ModelSizes};
use crate::ids;

/// The reason that a quantized model cannot meet precision bounds.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Unmet {
    /// The bounds ask for more bits than the model has.
    #[error("{0}")]
    TooPrecise(String),
    /// The bounds ask for fewer bits than the model has.
    #[error("{0}")]
    TooCoarse(String),
}

impl ModelSizes {
    /// Records which weights exist only at exact precision, because the checkpoint's format cannot be sliced.
    pub(super) fn with_exact_only(mut self) -> Self {
        let is_quantized = self.spec.quantization().is_some();
        let has_slices = self.experts.values().any(|bytes| bytes.bytes(Precision::Q4).is_some());
        self.exact_only = ExactOnly::default();
        self.exact_only.trunk = is_quantized && !self.has_trunk_at(Precision::Q4);
        self.exact_only.experts =
            (is_quantized || !self.spec.has_sliceable_experts()) && !has_slices && !self.is_dense();
        self
    }

    /// The expert precisions allowed by both a node's `own` bounds and the mesh's `wanted` ones.
    pub(crate) fn expert_bounds(&self, own: Bounds, wanted: Bounds) -> Option<Bounds> {
        let both = own.and(wanted);
        let is_empty_slot = self.lacks_middle_rung() && both == Some(Bounds::only(Precision::Q8));
        if self.exact_only.experts || is_empty_slot { Some(Bounds::only(Precision::Exact)) } else { both }
    }

    /// A suffix for messages that suggest a lower precision, saying how to get one for a quantized model or a ladder.
    /// Empty if the model has slices.
    pub(crate) fn quantized_remedy(&self) -> String {
        if let Some(lowest) = self.rungs.get(Precision::Q4) {
            return format!(". The model's lowest rung is {}; a ladder from a smaller file needs less", lowest.name);
        }
        if !self.exact_only.experts && !self.exact_only.trunk {
            return String::new();
        }
        let Some(source) = SourceType::of(&self.spec) else { return String::new() };
        let remedy = if self.spec.is_gguf() {
            "use a ladder that starts at a smaller quantization: `coel run ORG/NAME:auto`, or \
             `coel model import SMALLER.gguf THIS.gguf`"
        } else {
            "pull a smaller quantization"
        };
        format!(". The model's weights are {source} and are held as they are; for a lower precision, {remedy}")
    }

    /// Checks that the experts can be held within `bounds`. A quantized type is compared with them by its bit width.
    ///
    /// # Errors
    /// [`Unmet`]. The experts are still held at the checkpoint's precision.
    pub fn check_expert_bounds(&self, bounds: Bounds) -> Result<(), Unmet> {
        if self.exact_only.experts { self.check_bounds(bounds) } else { Ok(()) }
    }

    /// Like [`Self::check_expert_bounds`], for a node's `--precision` and `--trunk`. The error names the flag.
    ///
    /// # Errors
    /// [`Unmet`].
    pub fn check_precisions(&self, limits: &Limits) -> Result<(), Unmet> {
        let (trunk_flag, trunk) = if self.is_dense() && limits.trunk == Bounds::AUTO {
            ("--precision", limits.experts)
        } else {
            ("--trunk", limits.trunk)
        };
        let asked =
            [(self.exact_only.experts, "--precision", limits.experts), (self.exact_only.trunk, trunk_flag, trunk)];
        asked.into_iter().filter(|(applies, ..)| *applies).try_for_each(|(_, flag, bounds)| {
            self.check_bounds(bounds).map_err(|unmet| match unmet {
                Unmet::TooPrecise(why) => Unmet::TooPrecise(format!("{flag} {bounds}: {why}")),
                Unmet::TooCoarse(why) => Unmet::TooCoarse(format!("{flag} {bounds}: {why}")),
            })
        })
    }

    fn check_bounds(&self, bounds: Bounds) -> Result<(), Unmet> {
        let source = SourceType::of(&self.spec);
        let highest = ids::to_model_precision(bounds.highest());
        let Some(source) = source else {
            let why =
                "the experts of this checkpoint have no slices, and are held as they are; pull a GGUF of the model";
            return if bounds.has(Precision::Exact) { Ok(()) } else { Err(Unmet::TooCoarse(why.into())) };
        };
        // Q4 is the lowest bound that a user can specify, so as the start of a range it means "no lower bound".
        if bounds.lowest() > Precision::Q4 || bounds.highest() == Precision::Q4 {
            source
                .resolve(ids::to_model_precision(bounds.lowest()))
                .map_err(|error| Unmet::TooPrecise(error.to_string()))?;
        }
        if source.exceeds(highest) {
            return Err(Unmet::TooCoarse(format!(
                "the model's weights are {source}, and a mesh holds them as they are, because {highest} would \
                 quantize them twice; for fewer bits, pull a Q4_K_M GGUF of the model (ORG/NAME:Q4_K_M) or its \
                 original BF16 checkpoint"
            )));
        }
        Ok(())
    }
}
