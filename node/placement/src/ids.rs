//! Conversions between the ids of experts and precisions that the model has and those that the log has.

use coel_weights::{layout, slices};

/// The model's name for an expert of the placement.
pub fn to_model(expert: coel_store::ExpertId) -> layout::ExpertId {
    layout::ExpertId { layer: expert.layer, index: expert.index }
}

/// The placement's name for a precision of the model.
pub fn to_store_precision(precision: slices::Precision) -> coel_store::Precision {
    match precision {
        slices::Precision::Q4 => coel_store::Precision::Q4,
        slices::Precision::Q8 => coel_store::Precision::Q8,
        slices::Precision::Exact => coel_store::Precision::Exact,
    }
}

/// The placement's name for an expert of the model.
pub fn to_store(expert: layout::ExpertId) -> coel_store::ExpertId {
    coel_store::ExpertId { layer: expert.layer, index: expert.index }
}

/// The model's name for a precision of the placement.
pub fn to_model_precision(precision: coel_store::Precision) -> slices::Precision {
    match precision {
        coel_store::Precision::Q4 => slices::Precision::Q4,
        coel_store::Precision::Q8 => slices::Precision::Q8,
        coel_store::Precision::Exact => slices::Precision::Exact,
    }
}
