//! Computes expert calls from peers.
//!
//! A call whose experts are all in memory takes one kernel call. Otherwise experts are computed as they arrive from
//! disk. Outputs are always in call order.

use std::{
    borrow::Cow,
    collections::{BTreeMap, BTreeSet},
    time::Instant,
};

use coel_common::codec::RowFormat;
use coel_kernels::DeviceWork;
use coel_weights::{layout::ExpertId, slices::Precision};

use super::{Executor, cpu_offload::phase_of_rows};
use crate::{
    nn::blocks::gated,
    offload::{cpu::CpuOffload, disk::ClaimId},
    serve::{error::EngineError, requests::RemoteCall, results::Computed, state::health::is_finite},
};

/// A call in progress.
pub(crate) struct PendingCall {
    call: RemoteCall,
    /// Pins the call's disk-offloaded experts. `None` if it has none.
    claim: Option<ClaimId>,
    /// The outputs of each expert, once computed. Without a claim, the first entry gets all outputs and the others are
    /// empty.
    outputs: Vec<Option<Vec<f32>>>,
    /// Precisions of the experts computed under CPU offload.
    on_cpu: BTreeSet<Precision>,
}

impl PendingCall {
    pub(crate) fn finish(self) -> Computed {
        let names: Vec<_> = self.on_cpu.iter().map(|precision| precision.name()).collect();
        let cpu_class = (!names.is_empty()).then(|| format!("{}/{}", CpuOffload::class(), names.join("+")));
        // Usually the first entry has all outputs, and nothing is copied.
        let mut parts = self.outputs.into_iter().flatten();
        let mut outputs = parts.next().unwrap_or_default();
        parts.for_each(|part| outputs.extend(part));
        Computed { outputs, cpu_class }
    }
}

/// The input of some of a call's experts. The kernels copy and quantize every row that they are given, so it has no
/// more rows than those experts compute.
struct CallInput<'a> {
    rows: Cow<'a, [f32]>,
    /// Expert indices, each with its indices into `rows`.
    experts: Vec<(u16, Vec<u32>)>,
}

impl<'a> CallInput<'a> {
    fn new(call: &'a RemoteCall, places: &[usize], width: usize) -> Self {
        let mut experts = Vec::from_iter(places.iter().map(|&place| call.experts[place].clone()));
        let pairs: usize = experts.iter().map(|(_, rows)| rows.len()).sum();
        // Copy the used rows only if that shrinks the input. It must not become empty: a GPU has no empty buffers.
        if pairs == 0 || pairs * width >= call.rows.len() {
            return Self { rows: Cow::Borrowed(&call.rows), experts };
        }
        let mut rows = Vec::with_capacity(pairs * width);
        for (index, row) in experts.iter_mut().flat_map(|(_, rows)| rows).enumerate() {
            rows.extend_from_slice(&call.rows[*row as usize * width..][..width]);
            *row = index as u32;
        }
        Self { rows: Cow::Owned(rows), experts }
    }
}

impl Executor {
    /// Starts a call. Fails unless all its experts are held.
    pub(crate) fn begin_call(&mut self, call: RemoteCall) -> Result<PendingCall, EngineError> {
        let ids = call.experts.iter().map(|(index, _)| ExpertId { layer: call.layer, index: *index });
        // Check first, so that a caller with a stale placement fails fast.
        if let Some(id) = ids.clone().find(|id| self.precision(*id).is_none()) {
            return Err(EngineError::NotHeld(id));
        }
        let from_disk: Vec<ExpertId> = ids.filter(|id| self.comes_from_disk(*id)).collect();
        let claim = if from_disk.is_empty() { None } else { self.claim() };
        if let Some(claim) = claim {
            // Pin first, or the loan would evict the experts that were just read for the layer's earlier calls.
            self.need(claim, &from_disk);
            self.lend_to_call(&call);
            self.move_call_window(&call, &from_disk);
        }
        let outputs = vec![None; call.experts.len()];
        Ok(PendingCall { call, claim, outputs, on_cpu: BTreeSet::new() })
    }

    /// Computes the experts that are in memory, and returns whether the call is complete.
    pub(crate) fn step_call(&mut self, pending: &mut PendingCall) -> Result<bool, EngineError> {
        let Some(claim) = pending.claim else {
            self.promote_for_call(pending);
            let PendingCall { call, outputs, .. } = pending;
            let computed = self.run_experts(call, &Vec::from_iter(0..call.experts.len()))?;
            // The first entry stores the outputs of all experts.
            if let Some((first, rest)) = outputs.split_first_mut() {
                *first = Some(computed);
                rest.fill(Some(Vec::new()));
            }
            self.settle_swaps();
            return Ok(true);
        };
        // Pin the remaining experts again, since some may have been demoted from the GPU after the call arrived.
        let open = pending.call.experts.iter().zip(&pending.outputs).filter(|(_, output)| output.is_none());
        let missing = open.map(|((index, _), _)| ExpertId { layer: pending.call.layer, index: *index });
        let missing: Vec<_> = missing.filter(|id| self.comes_from_disk(*id)).collect();
        self.need(claim, &missing);
        let ready = self.ready(claim)?;
        self.promote_for_call(pending);
        let PendingCall { call, outputs, .. } = pending;
        let RemoteCall { layer, rows, experts, .. } = &*call;
        let width = self.state.spec.expert_row_width();
        let mut places = Vec::new();
        for (place, (index, _)) in experts.iter().enumerate() {
            let id = ExpertId { layer: *layer, index: *index };
            let can_run = outputs[place].is_none() && (ready.contains(&id) || !self.comes_from_disk(id));
            if can_run {
                places.push(place);
            }
        }
        if !places.is_empty() {
            let mut computed = self.run_experts(call, &places)?;
            // Split the outputs by expert, from the end.
            for &place in places.iter().rev() {
                let (_, expert_rows) = &experts[place];
                let start = computed.len() - expert_rows.len() * width;
                outputs[place] = Some(computed[start..].to_vec());
                computed.truncate(start);
            }
        }
        let call_rows = (rows.len() / width).max(1);
        for id in ready {
            let entries = experts.iter().filter(|(index, _)| *index == id.index);
            let used: usize = entries.map(|(_, rows)| rows.len()).sum();
            // A prompt's experts get no cache score, or they would evict those of its later layers and of decode.
            let share = if self.is_prompt_call(call) { 0.0 } else { used as f64 / call_rows as f64 };
            self.computed(claim, &[(id, share)]);
        }
        self.settle_swaps();
        Ok(outputs.iter().all(Option::is_some))
    }

    /// Ends a call: unpins its experts.
    pub(crate) fn end_call(&mut self, pending: &mut PendingCall) {
        if let Some(claim) = pending.claim.take() {
            self.release(claim);
            self.repay_call(&pending.call);
        }
    }

    /// Starts promoting the call's remaining experts where that pays off, and records the precisions of the
    /// experts that the CPU may compute.
    fn promote_for_call(&mut self, pending: &mut PendingCall) {
        if !self.has_cpu_offload() {
            return;
        }
        let RemoteCall { layer, rows, experts, .. } = &pending.call;
        let mut needs = BTreeMap::<ExpertId, usize>::new();
        for ((index, rows), _) in experts.iter().zip(&pending.outputs).filter(|(_, output)| output.is_none()) {
            // An expert that is named more than once counts with all its rows.
            *needs.entry(ExpertId { layer: *layer, index: *index }).or_default() += rows.len();
        }
        let row_count = rows.len() / self.state.spec.expert_row_width();
        let on_cpu = self.promote(&Vec::from_iter(needs), row_count, phase_of_rows(row_count));
        pending.on_cpu.extend(on_cpu.into_iter().filter_map(|id| self.precision(id)));
    }

    /// Computes the experts at indices `places` of a validated call, and returns their outputs in order. All must be in
    /// memory.
    fn run_experts(&mut self, call: &RemoteCall, places: &[usize]) -> Result<Vec<f32>, EngineError> {
        let input = CallInput::new(call, places, self.state.spec.expert_row_width());
        let outputs = self.compute(|executor| executor.run_experts_now(call, places, &input))?;
        if self.state.checks_outputs() && is_finite(&input.rows) {
            self.state.check_outputs(&outputs)?;
        }
        Ok(outputs)
    }

    fn run_experts_now(
        &mut self,
        call: &RemoteCall,
        places: &[usize],
        CallInput { rows, experts }: &CallInput<'_>,
    ) -> Result<Vec<f32>, EngineError> {
        let layer = call.layer;
        let mut work = Vec::new();
        let mut on_cpu = Vec::new();
        let since = Instant::now();
        let mut device_terms = Vec::new();
        for (&place, (index, rows)) in places.iter().zip(experts) {
            let id = ExpertId { layer, index: *index };
            let terms = call.terms.get(place).and_then(Option::as_deref);
            // The expert may have been replaced while the call waited.
            if call.format == RowFormat::Quantized && self.needs_floats.get(&id) == Some(&true) {
                return Err(EngineError::RowsWanted(id));
            }
            match self.experts.get(&id) {
                Some((expert, _)) => {
                    work.push(DeviceWork { expert, rows });
                    device_terms.push(terms);
                }
                None if self.is_in_memory(id) => on_cpu.push((id, &rows[..], terms)),
                None => return Err(EngineError::NotHeld(id)),
            }
        }
        let hidden = self.state.spec.expert_row_width();
        let pending = work.iter().any(|work| !work.rows.is_empty()).then(|| {
            let input = self.kernels.upload(rows.to_vec(), hidden);
            gated(&mut *self.kernels, &input, &work, &device_terms)
        });
        // Overlap CPU and device work.
        if !on_cpu.is_empty() {
            self.flush();
        }
        let phase = phase_of_rows(call.rows.len() / hidden);
        let cpu_outputs = if on_cpu.is_empty() { None } else { self.compute_offloaded(rows.to_vec(), &on_cpu, phase) };
        let device_outputs = pending.map_or_else(Vec::new, |rows| self.kernels.download(rows));
        let computed = experts.iter().map(|(index, rows)| (ExpertId { layer, index: *index }, rows.len()));
        self.record_throughput(computed, 0, layer, since);
        let Some(cpu_outputs) = cpu_outputs else { return Ok(device_outputs) };
        // Interleave the two in call order.
        let mut cpu_rest = cpu_outputs.as_slice();
        let mut device_rest = device_outputs.as_slice();
        let mut outputs = Vec::with_capacity(cpu_rest.len() + device_rest.len());
        for (index, rows) in experts {
            let is_on_device = self.experts.contains(&ExpertId { layer, index: *index });
            let source = if is_on_device { &mut device_rest } else { &mut cpu_rest };
            let (own, rest) = source.split_at(rows.len() * hidden);
            outputs.extend_from_slice(own);
            *source = rest;
        }
        Ok(outputs)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn experts_that_arrive_from_disk_get_only_their_own_rows() {
        let rows = Vec::from_iter((0..8u8).map(f32::from));
        let experts = vec![(5, vec![3, 1]), (6, vec![0, 2]), (7, vec![1])];
        let call = RemoteCall { layer: 0, rows, format: RowFormat::F32, experts, terms: Vec::new() };
        let some = CallInput::new(&call, &[0, 2], 2);
        assert_eq!(some.rows.into_owned(), [6.0, 7.0, 2.0, 3.0, 2.0, 3.0]);
        assert_eq!(some.experts, [(5, vec![0, 1]), (7, vec![2])]);
        let all = CallInput::new(&call, &[0, 1, 2], 2);
        assert_eq!(all.rows.into_owned(), call.rows);
        assert_eq!(all.experts, call.experts);
    }
}
