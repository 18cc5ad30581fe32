//! Converts expert ids and precisions between the types of `coel_weights` and of `coel_store`.

use coel_weights::{layout, slices};

/// Converts the log's expert id to the model's.
pub fn to_model(expert: coel_store::ExpertId) -> layout::ExpertId {
    layout::ExpertId { layer: expert.layer, index: expert.index }
}

/// Converts the model's precision to the log's.
pub fn to_store_precision(precision: slices::Precision) -> coel_store::Precision {
    match precision {
        slices::Precision::Q4 => coel_store::Precision::Q4,
        slices::Precision::Q8 => coel_store::Precision::Q8,
        slices::Precision::Exact => coel_store::Precision::Exact,
    }
}

/// Converts the model's expert id to the log's.
pub fn to_store(expert: layout::ExpertId) -> coel_store::ExpertId {
    coel_store::ExpertId { layer: expert.layer, index: expert.index }
}

/// Converts the log's precision to the model's.
pub fn to_model_precision(precision: coel_store::Precision) -> slices::Precision {
    match precision {
        coel_store::Precision::Q4 => slices::Precision::Q4,
        coel_store::Precision::Q8 => slices::Precision::Q8,
        coel_store::Precision::Exact => slices::Precision::Exact,
    }
}
