//! Decides whether a model's plan needs a calibration, and estimates the memory for one. Pure.

use coel_model::tools::popularity::{CALIBRATION_TEXT, WINDOW_TOKENS};
use coel_placement::budget::ModelSizes;
use coel_store::{ModelRecord, Precision};

/// Extra runs of the first window, which measure wire precisions, fusion and pruning.
const TRIALS: usize = 6;
/// Bytes per row element: three f32 values (the residual, its normalized copy and the copy sent to experts) and one f64
/// sum.
const VALUE_BYTES: usize = 20;
/// A low estimate for the tokenizers of published models.
const TEXT_BYTES_PER_TOKEN: usize = 3;
/// The part of a process's allowance beyond `--memory` that is assumed to be free for a calibration. A guess.
const SPARE_BYTES: u64 = 32 << 20;

/// Whether the model is uncalibrated, and its placement trades precision between experts.
pub(crate) fn is_needed_by_plan(record: &ModelRecord) -> bool {
    if !record.details.awaits_calibration() {
        return false;
    }
    let replicas = record.placement.iter().flat_map(|placed| placed.replicas.values().flatten());
    let mut precisions = replicas.map(|(_, replica)| replica.precision);
    match &record.details.ladder {
        Some(_) if record.precision.frozen.is_some() => false,
        Some(_) => precisions.next().is_some_and(|first| precisions.any(|other| other != first)),
        // Uniform slices count too: a calibration reads the exact weights, which may be deleted once they are unused.
        None => precisions.any(|precision| precision != Precision::Exact),
    }
}

/// An estimate of the memory that a calibration on `tokens` allocates. The trunk is only mapped.
pub(crate) fn memory_bytes(sizes: &ModelSizes, tokens: usize) -> u64 {
    let spec = sizes.spec();
    let hidden = spec.hidden_size();
    let residual = spec.residual_width();
    let ngrams: usize = spec.layers().iter().filter_map(coel_weights::config::LayerSpec::table_width).sum();
    let row_bytes = hidden * VALUE_BYTES + (residual - hidden + ngrams) * size_of::<f32>();
    let rows_bytes = (tokens + TRIALS * WINDOW_TOKENS) * row_bytes;
    rows_bytes as u64 + 2 * sizes.largest_expert_bytes(Precision::Exact)
}

/// The part of `--memory` that optional weights leave free until the model is calibrated.
pub(crate) fn reserved_bytes(sizes: &ModelSizes) -> u64 {
    memory_bytes(sizes, CALIBRATION_TEXT.len() / TEXT_BYTES_PER_TOKEN).saturating_sub(SPARE_BYTES)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use coel_store::Precision::{Exact, Q4};
    use coel_store::{Epoch, ExpertId, Ladder, ModelId, NodeId, Placement, Preparation, Replica, Rung};

    use super::*;

    /// The need for a calibration with all experts at the highest precision, at the lowest, and at both.
    fn needs(record: &ModelRecord) -> [bool; 3] {
        [[Exact, Exact], [Q4, Q4], [Exact, Q4]].map(|precisions| {
            let replica = |(index, at)| (ExpertId::new(0, index), [(NodeId(1), Replica::wanted(at))].into());
            let replicas = (0..).zip(precisions).map(replica).collect();
            let placed = Placement { epoch: Epoch(1), model: ModelId([1; 32]), replicas, trunk_ready: [].into() };
            is_needed_by_plan(&ModelRecord { placement: Some(placed), ..record.clone() })
        })
    }

    #[test]
    fn only_slices_and_mixed_rungs_need_a_calibration() {
        let mut record = ModelRecord::default();
        Arc::make_mut(&mut record.details).preparation = Some(Preparation::new(NodeId(1), &[]).into());
        assert!(!is_needed_by_plan(&record), "it has no placement");
        assert_eq!(needs(&record), [false, true, true]);

        let mut rungs = vec![Rung::new("Q4_0", vec![4]), Rung::new("Q8_0", vec![8])];
        rungs[0].is_registered = true;
        Arc::make_mut(&mut record.details).ladder = Some(Ladder::new(rungs).unwrap().into());
        assert_eq!(needs(&record), [false, false, true]);

        Arc::make_mut(&mut record.details).gate_energy = vec![vec![1.0; 2]];
        assert_eq!(needs(&record), [false; 3], "it is calibrated");
    }
}
