//! Connects batches, calls and long chunks to [`CpuOffload`].

use std::collections::BTreeSet;

use coel_common::TILE_ROWS;
use coel_kernels::low_rank::GatedPairs;
use coel_weights::layout::ExpertId;

use super::{Executor, on_device::FEW_ROWS};
use crate::{
    nn::{batch::Batch, forward::ForwardContext, tiles::Tiles},
    offload::cpu::{CpuOffload, Need, Phase},
    serve::{batch::InFlightBatch, error::EngineError},
};

/// The phase of work whose shortest sequence has `rows` rows. A mixed batch counts as decode, so that its decode rows
/// wait for no upload.
pub(super) fn phase_of_rows(rows: usize) -> Phase {
    if rows > FEW_ROWS { Phase::Prefill } else { Phase::Decode }
}

pub(super) fn phase_of(batch: &Batch) -> Phase {
    phase_of_rows(batch.chunks().iter().map(|chunk| chunk.tokens.len()).min().unwrap_or(0))
}

/// The arguments of a [`promote`](Executor::promote) that has been put off.
pub(super) struct LayerNeeds {
    pub(super) experts: Vec<(ExpertId, usize)>,
    pub(super) rows: usize,
    pub(super) phase: Phase,
}

impl Executor {
    /// Promotes for a layer once the next one is queued, because until then the GPU waits for the host. The disk cache
    /// may evict an expert as soon as it is computed, so with one it promotes at once.
    pub(super) fn promote_later(&mut self, needs: LayerNeeds) {
        self.deferred_needs.push(needs);
        if self.disk.is_some() {
            self.promote_deferred();
        }
    }

    pub(super) fn promote_deferred(&mut self) {
        for LayerNeeds { experts, rows, phase } in std::mem::take(&mut self.deferred_needs) {
            self.promote(&experts, rows, phase);
        }
    }

    /// Records the experts that a layer needs, starts the promotions that pay off, and returns the experts that are
    /// only in host memory. `needs` has the number of rows routed to each expert, out of the layer's `rows`.
    pub(super) fn promote(&mut self, needs: &[(ExpertId, usize)], rows: usize, phase: Phase) -> Vec<ExpertId> {
        let Some((cpu, kernels, experts)) = self.cpu() else { return Vec::new() };
        let in_memory = |id: &ExpertId| experts.contains(id) || cpu.weights(*id).is_some();
        let needs = needs.iter().filter(|(id, _)| in_memory(id));
        let needs = Vec::from_iter(needs.map(|&(id, needed)| Need { id, share: needed as f64 / rows.max(1) as f64 }));
        cpu.need(&needs, phase, kernels, experts);
        let on_host = needs.iter().map(|need| need.id).filter(|id| !experts.contains(id)).collect();
        self.note_device();
        on_host
    }

    /// Starts promoting the next layer's predicted experts where that pays off. The current layer must be done with its
    /// experts on the GPU.
    pub(super) fn promote_predicted(&mut self, ids: &[ExpertId]) {
        // Otherwise a prediction could displace an expert whose latest use has not been scored.
        self.promote_deferred();
        let Some((cpu, kernels, experts)) = self.cpu() else { return };
        cpu.prefetch(ids, kernels, experts);
        self.note_device();
    }

    /// Applies the swaps whose copies have finished. Must not run while a layer divides its experts among their
    /// sources.
    pub(super) fn settle_swaps(&mut self) {
        let Some((cpu, kernels, experts)) = self.cpu() else { return };
        let was_moving = cpu.settle(kernels, experts);
        if was_moving {
            self.note_device();
        }
    }

    /// See [`CpuOffload::compute`].
    pub(super) fn compute_offloaded(
        &mut self,
        rows: Vec<f32>,
        calls: &[(ExpertId, &[u32], Option<&GatedPairs>)],
        phase: Phase,
    ) -> Option<Vec<f32>> {
        let hidden = self.state.spec.expert_row_width();
        let outputs = self.cpu.as_mut()?.compute(rows, hidden, calls, phase, &mut *self.kernels);
        self.note_device();
        Some(outputs)
    }

    /// The experts of a long chunk's next layer that are worth streaming at their expected rows, and are not staged yet.
    /// There are none with experts on disk, whose buffers the next layer has not pinned.
    fn experts_to_stage_ahead(&self, batch: &InFlightBatch) -> Vec<ExpertId> {
        let Some(cpu) = self.cpu.as_ref().filter(|_| self.disk.is_none()) else { return Vec::new() };
        let Some(layer) = self.layer_to_read_ahead(batch) else { return Vec::new() };
        let spec = &self.state.spec;
        let rows = batch.entries[0].chunk.rows * spec.num_experts_per_tok() / spec.num_experts();
        let ids = (0..spec.num_experts() as u16).map(|index| ExpertId { layer, index });
        let on_host = ids.filter(|id| !self.experts.contains(id) && cpu.weights(*id).is_some());
        on_host.filter(|id| !cpu.is_staged(*id) && cpu.streams(*id, rows)).collect()
    }

    /// Computes one wave of a long chunk's experts from host memory, and some with few rows on the CPU during its
    /// upload. Later waves are uploaded meanwhile. Returns whether there were any.
    pub(super) fn run_offloaded_tiles(
        &mut self,
        batch: &mut InFlightBatch,
        tiles: &mut Tiles,
    ) -> Result<bool, EngineError> {
        let mut ahead = self.experts_to_stage_ahead(batch);
        let Self { cpu: Some(cpu), kernels, trunk, experts, state, .. } = &mut *self else { return Ok(false) };
        let Some(stream) = &mut batch.stream else { return Ok(false) };
        let (trunk, cache) = trunk.as_mut().ok_or(EngineError::NoTrunk)?;
        let mut context = ForwardContext { kernels: &mut **kernels, trunk, cache, gate_bias: None };
        let layer = batch.batch.layer();
        let id = |index: u16| ExpertId { layer, index };

        let mut streamed = Vec::new();
        let mut on_cpu = BTreeSet::new();
        for (index, rows) in tiles.queued() {
            if experts.contains(&id(index)) || cpu.weights(id(index)).is_none() || cpu.is_staged(id(index)) {
                continue;
            }
            if cpu.streams(id(index), rows) {
                streamed.push(id(index));
            } else {
                on_cpu.insert(id(index));
            }
        }

        cpu.drop_waves_before(layer);
        cpu.stage_waves([&mut streamed, &mut ahead], context.kernels);
        let wave = cpu.take_wave(layer);
        let has_wave = wave.is_some();
        // If the GPU has no memory for a wave, the CPU computes these experts too.
        if !has_wave {
            on_cpu.extend(&streamed);
        }

        // Each pair has its own input row, so half of a tile's pairs fill the buffers.
        let pairs_max = TILE_ROWS * state.spec.num_experts_per_tok() / 2;
        let (groups, input) = tiles.take_for_host(pairs_max, |index| on_cpu.contains(&id(index)));
        let rows = Vec::from_iter(0..pairs_max as u32);
        let mut calls = Vec::new();
        let mut pairs_on_cpu = 0;
        for group in &groups {
            calls.push((id(group.expert), &rows[pairs_on_cpu..][..group.pairs.len()], group.terms.as_deref()));
            pairs_on_cpu += group.pairs.len();
            if let Some(precision) = cpu.precision(id(group.expert)) {
                batch.entries[0].advanced.note_class(format!("{}/{precision}", CpuOffload::class()));
            }
        }
        stream.counts.rows_on_cpu += pairs_on_cpu;
        if !groups.is_empty() {
            let outputs = cpu.compute_on_cpu(input, state.spec.expert_row_width(), &calls, Phase::Prefill);
            context.add_host_outputs(tiles, &groups, outputs);
        }
        if let Some(wave) = wave {
            // Each call computes as much of the wave as fits the buffers.
            while context.run_tile_experts(tiles, |index| wave.get(&id(index))) {}
            stream.counts.uploads += wave.len();
            stream.counts.uploaded.extend(wave.into_keys());
            // After the layer's last wave, its half must be filled before the trunk runs.
            cpu.stage_waves([&mut streamed, &mut ahead], context.kernels);
        }
        self.flush();
        self.note_device();
        Ok(has_wave || !groups.is_empty())
    }

    /// Updates the GPU figures in the meter.
    pub(super) fn note_device(&self) {
        let Some(cpu) = &self.cpu else { return };
        let uses = cpu.uses();
        self.state.meter.update(|stats| {
            stats.device.experts = self.experts.len();
            stats.device.bytes = cpu.device_bytes();
            stats.device.on_disk_bytes = cpu.on_disk_bytes();
            stats.device.staging_bytes = cpu.staging_bytes();
            stats.device.bytes_promoted = cpu.promoted_bytes();
            stats.device.hits = uses.hits;
            stats.device.promoted = uses.promoted;
            stats.device.on_cpu = uses.on_cpu;
        });
    }
}
