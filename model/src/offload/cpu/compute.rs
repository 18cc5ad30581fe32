//! Computes experts that are in host memory: on the CPU, or by streaming them through the GPU.
//!
//! Streamed experts go to the staging area in *waves*. A wave takes at most half of it, so that the next one can be
//! uploaded while the GPU computes. No resident expert is displaced.

use std::{collections::BTreeMap, time::Instant};

use coel_kernels::{
    DeviceExpert, DeviceRows, DeviceWork, DynKernels, ExpertWork, Kernels, low_rank::GatedPairs, streaming::Destination,
};
use coel_weights::layout::ExpertId;

use super::{CpuOffload, Phase, started, unless_full, weight_bytes};
use crate::{
    budget::streaming::staging_bytes,
    nn::{blocks::gated, outputs::download_all},
};

/// An expert, the rows that it computes, and its LoRA pairs.
type Call<'a> = (ExpertId, &'a [u32], Option<&'a GatedPairs>);

impl CpuOffload {
    /// Whether to stream an expert in host memory for `rows` rows of a prompt.
    pub(crate) fn streams(&self, id: ExpertId, rows: usize) -> bool {
        // The self-check skips experts that are larger than the capacity.
        rows > 0 && self.cache.bytes(id) <= self.capacity() && self.costs.prefers_upload(rows)
    }

    /// Returns the size of the staging area, if the GPU has one. After a refusal, only the smallest is tried.
    fn begin_wave(&mut self, expert_bytes: u64, kernels: &dyn DynKernels) -> Option<u64> {
        let least = staging_bytes(expert_bytes);
        if self.wanted_staging_bytes > least {
            if kernels.reserve_expert_staging(self.wanted_staging_bytes, self.threads) {
                return Some(self.wanted_staging_bytes);
            }
            self.wanted_staging_bytes = 0;
        }
        kernels.reserve_expert_staging(least, self.threads).then_some(least)
    }

    /// Starts uploading as many leading `ids` as fit in one wave. The wave is empty if the GPU has no memory for it.
    /// The caller drops the wave once its work is queued.
    pub(super) fn stage(&mut self, ids: &[ExpertId], kernels: &dyn DynKernels) -> BTreeMap<ExpertId, DeviceExpert> {
        let mut wave = BTreeMap::new();
        let Some(first) = ids.first() else { return wave };
        let Some(area) = self.begin_wave(self.cache.bytes(*first), kernels) else { return wave };
        self.staging_bytes = self.staging_bytes.max(area);
        let since = self.costs.wants_upload_sample().then(|| {
            kernels.wait();
            Instant::now()
        });
        let mut staged_bytes = 0;
        let mut uploaded_bytes = 0;
        for id in ids {
            staged_bytes += self.cache.bytes(*id);
            let Some(weights) = self.weights(*id) else { break };
            if staged_bytes > area / 2 {
                break;
            }
            let copy = unless_full(|| kernels.start_expert_upload(weights, Destination::Staging));
            let Some(copy) = copy.flatten() else { break };
            uploaded_bytes += weight_bytes(weights);
            wave.insert(*id, copy);
        }
        if let Some(since) = since
            && uploaded_bytes > 0
        {
            kernels.wait();
            self.costs.moved(uploaded_bytes, since.elapsed().as_secs_f64());
        }
        self.costs.count(wave.len());
        self.uses.promoted += wave.len() as u64;
        self.promoted_bytes += uploaded_bytes;
        wave
    }

    /// Computes experts in host memory, each on some of `rows [n, hidden]`. Returns `hidden` values per row, in the
    /// order of `calls`.
    pub(crate) fn compute(
        &mut self,
        rows: Vec<f32>,
        hidden: usize,
        calls: &[Call<'_>],
        phase: Phase,
        kernels: &mut dyn DynKernels,
    ) -> Vec<f32> {
        let is_streamed = |index: &usize| {
            let (id, rows, _) = calls[*index];
            phase == Phase::Prefill && self.streams(id, rows.len())
        };
        let mut streamed = Vec::from_iter((0..calls.len()).filter(is_streamed));
        if streamed.is_empty() {
            return self.compute_on_cpu(rows, hidden, calls, phase);
        }
        let input = kernels.upload(rows.clone(), hidden);
        let streamed_calls = Vec::from_iter(streamed.iter().map(|index| calls[*index]));
        let (pending, launched) = self.launch_waves(&input, &streamed_calls, kernels);
        // The calls that did not fit on the GPU go to the CPU too.
        streamed.truncate(launched);
        let rest = (0..calls.len()).filter(|index| !streamed.contains(index)).map(|index| calls[index]);
        let mut on_cpu = self.compute_on_cpu(rows, hidden, &Vec::from_iter(rest), phase).into_iter();
        let mut on_gpu = download_all(kernels, pending).concat().into_iter();
        let mut outputs = Vec::new();
        for (index, (_, rows, _)) in calls.iter().enumerate() {
            let source = if streamed.contains(&index) { &mut on_gpu } else { &mut on_cpu };
            outputs.extend(source.take(rows.len() * hidden));
        }
        outputs
    }

    /// Streams `calls` until the GPU has no memory. Returns each wave's outputs, and the number of calls in them.
    fn launch_waves(
        &mut self,
        input: &DeviceRows,
        calls: &[Call<'_>],
        kernels: &mut dyn DynKernels,
    ) -> (Vec<DeviceRows>, usize) {
        let mut outputs = Vec::new();
        let mut launched = 0;
        loop {
            let rest = &calls[launched..];
            let mut ids = Vec::from_iter(rest.iter().map(|(id, ..)| *id));
            ids.dedup();
            let wave = self.stage(&ids, kernels);
            if wave.is_empty() {
                return (outputs, launched);
            }
            let staged =
                rest.iter().map_while(|&(id, rows, pairs)| Some((DeviceWork { expert: wave.get(&id)?, rows }, pairs)));
            let (work, pairs): (Vec<_>, Vec<_>) = staged.unzip();
            outputs.push(gated(kernels, input, &work, &pairs));
            launched += work.len();
            if let Some(routing) = kernels.routing() {
                routing.flush();
            }
        }
    }

    /// Like [`compute`](Self::compute), without streaming.
    pub(crate) fn compute_on_cpu(
        &mut self,
        rows: Vec<f32>,
        hidden: usize,
        calls: &[Call<'_>],
        phase: Phase,
    ) -> Vec<f32> {
        let Self { experts, kernels, threads, costs, uses, .. } = self;
        let kernels = started(kernels, *threads);
        let work = calls.iter().filter_map(|(id, rows, pairs)| {
            let expert = experts.get(id)?.weights.as_ref()?;
            Some((ExpertWork { expert, rows }, *pairs))
        });
        let (work, pairs): (Vec<_>, Vec<_>) = work.filter(|(work, _)| !work.rows.is_empty()).unzip();
        if work.is_empty() {
            return Vec::new();
        }
        // Decode's uses are counted when its swaps are decided.
        if phase == Phase::Prefill {
            uses.on_cpu += work.len() as u64;
            costs.count(work.len());
        }
        let since = Instant::now();
        let input = Kernels::upload(kernels, rows, hidden);
        let outputs = Kernels::adapted_experts(kernels, &input, &work, &pairs);
        let outputs = Kernels::download(kernels, outputs);
        let bytes: u64 = work.iter().map(|work| weight_bytes(work.expert)).sum();
        let bytes_by_rows: u64 = work.iter().map(|work| weight_bytes(work.expert) * work.rows.len() as u64).sum();
        let mean_rows = bytes_by_rows as f64 / bytes.max(1) as f64;
        costs.computed(bytes, mean_rows, since.elapsed().as_secs_f64());
        outputs
    }
}
