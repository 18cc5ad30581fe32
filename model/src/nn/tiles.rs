//! The forward pass of a chunk that is longer than a batch, within the buffers of a batch.
//!
//! The chunk is divided into *tiles*, which pass a layer's trunk one after another. Each expert then runs once, on its
//! rows from all tiles. Only the CPU's tuned kernels do this, with all experts in memory. They are batch-invariant, so
//! the rows have the same bits as in ordinary batches.

use std::{collections::VecDeque, mem};

use coel_common::internal::TILE_ROWS;
use coel_kernels::{DeviceExpert, DeviceWork};

use super::{
    adapter::{BatchAdapters, ExpertGroup},
    batch::{Batch, BatchInput, DecodeError, SequenceChunk, Step},
    blocks::gated,
    forward::ForwardContext,
    sums::ExpertSums,
};

/// A tile that waits for the layer's experts.
struct Routed {
    batch: Batch,
    /// The experts' input, moved out of the batch's stream.
    input: Vec<f32>,
    sums: ExpertSums,
}

/// The rows of a long chunk. The chunk's own [`Batch`] holds only its layer, routes and adapters.
#[derive(Default)]
pub(crate) struct Tiles {
    /// The tiles that have not begun their first layer.
    entered: VecDeque<Batch>,
    /// The tiles at the chunk's layer, and those that have reached the next one.
    current: VecDeque<Routed>,
    next: VecDeque<Routed>,
    /// The layer's expert work that is not computed yet.
    groups: VecDeque<ExpertGroup>,
    outputs: Vec<f32>,
}

impl Tiles {
    /// Whether any tile has yet to reach the next layer's experts, or the end.
    pub(crate) fn has_trunk_work(&self) -> bool {
        !self.entered.is_empty() || !self.current.is_empty()
    }

    pub(crate) fn has_expert_work(&self) -> bool {
        !self.groups.is_empty()
    }

    /// Gives `whole` the layer and the routes that all tiles have reached, or returns the chunk's outputs.
    pub(crate) fn join(&mut self, whole: &mut Batch) -> Step {
        self.current = mem::take(&mut self.next);
        let Some(first) = self.current.front() else { return Step::Logits(vec![mem::take(&mut self.outputs)]) };
        whole.layer = first.batch.layer;
        whole.routes = self.current.iter_mut().flat_map(|tile| mem::take(&mut tile.batch.routes)).collect();
        Step::NeedExperts
    }

    /// Queues the expert work for the routes of `whole`.
    pub(crate) fn dispatch(&mut self, whole: &Batch) {
        self.groups = whole.adapters.groups(whole.layer(), &whole.routes).into();
    }

    /// Takes at most `room` (row, expert) pairs. An expert is split only if it has more than that.
    fn take_groups(&mut self, mut room: usize) -> Vec<ExpertGroup> {
        let mut taken = Vec::new();
        while let Some(group) = self.groups.front_mut().filter(|group| taken.is_empty() || group.pairs.len() <= room) {
            if group.pairs.len() > room {
                let pairs = group.pairs.drain(..room).collect();
                return vec![ExpertGroup { expert: group.expert, pairs, terms: group.terms.clone() }];
            }
            room -= group.pairs.len();
            taken.extend(self.groups.pop_front());
        }
        taken
    }
}

impl ForwardContext<'_> {
    /// Like [`enter`](Self::enter), for an `input` of one chunk of any length.
    pub(crate) fn enter_tiles(&mut self, input: BatchInput, has_state: bool) -> Result<(Batch, Tiles), DecodeError> {
        self.check(&input, usize::MAX)?;
        let BatchInput { chunks, windows, history, hidden, adapters, images, gates } = input;
        let (SequenceChunk { tokens, past, pages, wanted }, mut tiles) = (&chunks[0], Tiles::default());
        let (adapter, width) = (adapters.by_row().pop().flatten(), self.trunk.spec.residual_width());
        let tile_rows = tokens.len().div_ceil(tokens.len().div_ceil(TILE_ROWS));
        for (first, own) in (0..).step_by(tile_rows).zip(tokens.chunks(tile_rows)) {
            let (end, mut adapters) = (first + own.len(), BatchAdapters::default());
            let wanted = wanted.saturating_sub(tokens.len() - end).min(own.len());
            adapters.push(own.len(), &adapter);
            let mut tile = self.enter_checked(BatchInput {
                chunks: vec![SequenceChunk { tokens: own.to_vec(), past: past + first, pages: pages.clone(), wanted }],
                windows: windows.clone(),
                history: vec![[&history[0], &tokens[..first]].concat()],
                hidden: hidden.as_ref().map(|rows| rows[first * width..end * width].to_vec()),
                adapters,
                images: images.clone(),
                gates: gates.clone(),
            })?;
            // Later tiles update the uncommitted recurrent state in place.
            if let Some(slots) = tile.windows[0].last_mut().filter(|_| has_state && first > 0) {
                slots[0] = slots[1];
            }
            tiles.entered.push_back(tile);
        }
        let no_rows = self.kernels.upload(Vec::new(), width);
        let whole =
            Batch::new(chunks, windows, Vec::new(), self.trunk.range().start, [no_rows.clone(), no_rows].into());
        Ok((Batch { adapters, ..whole }, tiles))
    }

    /// Runs one tile up to its next experts. Returns the tile if it has passed the last layer instead.
    pub(crate) fn advance_tile(&mut self, tiles: &mut Tiles) -> Option<Batch> {
        let d = self.trunk.spec.expert_row_width();
        let mut batch = tiles.entered.pop_front().or_else(|| {
            let Routed { mut batch, input, sums } = tiles.current.pop_front()?;
            batch.stream.input = self.kernels.upload(input, d);
            batch.stream = self.finish_layer(&batch, &sums.into());
            batch.layer += 1;
            Some(batch)
        })?;
        if let Step::Logits(outputs) = self.compute_layers(&mut batch) {
            tiles.outputs.extend_from_slice(&outputs[0]);
            return Some(batch);
        }
        let input = mem::replace(&mut batch.stream.input, self.kernels.upload(Vec::new(), d));
        let input = batch.normed_values.take().unwrap_or_else(|| self.kernels.download(input));
        tiles.next.push_back(Routed { input, sums: ExpertSums::new(batch.steps.clone(), d), batch });
        None
    }

    /// Computes as many of the queued experts as fit a tile's buffers.
    ///
    /// # Errors
    /// The index of an expert that `held` does not return.
    pub(crate) fn run_tile_experts<'e>(
        &mut self,
        tiles: &mut Tiles,
        held: impl Fn(u16) -> Option<&'e DeviceExpert>,
    ) -> Result<(), u16> {
        let (d, tile_rows) = (self.trunk.spec.expert_row_width(), tiles.current[0].sums.rows());
        // Each pair has its own input row here, so half of a tile's pairs fill the buffers.
        let groups = tiles.take_groups(TILE_ROWS * self.trunk.config.num_experts_per_tok / 2);
        let pairs = groups.iter().flat_map(|group| &group.pairs);
        let pairs =
            Vec::from_iter(pairs.map(|it| (it.row as usize / tile_rows, it.row as usize % tile_rows, it.weight)));
        let input = Vec::from_iter(pairs.iter().map(|&(tile, row, _)| &tiles.current[tile].input[row * d..][..d]));
        let (input, rows) = (self.kernels.upload(input.concat(), d), Vec::from_iter(0..pairs.len() as u32));
        let (mut work, mut first) = (Vec::new(), 0);
        for ExpertGroup { expert, pairs, .. } in &groups {
            work.push(DeviceWork { expert: held(*expert).ok_or(*expert)?, rows: &rows[first..][..pairs.len()] });
            first += pairs.len();
        }
        let terms = Vec::from_iter(groups.iter().map(|group| group.terms.as_deref()));
        let outputs = gated(self.kernels, &input, &work, &terms);
        for ((tile, row, weight), output) in pairs.into_iter().zip(self.kernels.download(outputs).chunks_exact(d)) {
            tiles.current[tile].sums.add(row, weight, output);
        }
        Ok(())
    }
}
