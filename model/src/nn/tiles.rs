//! The forward pass of a chunk that is longer than a batch, within the buffers of a batch.
//!
//! The chunk is divided into *tiles*, which pass a layer's trunk one after another. Each expert then runs once, on its
//! rows from all tiles. Experts may run in any order, since their sums are fixed-point. Only the tuned kernels do this.
//! They are batch-invariant, so the rows have the same bits as in ordinary batches.

use std::{
    collections::{BTreeSet, VecDeque},
    mem,
    ops::Range,
};

use coel_common::{
    TILE_ROWS,
    sums::{ExpertSums, SumTerm},
};
use coel_kernels::{DeviceExpert, DeviceWork, cpu::rows::RowPool, routing::Values};

use super::{
    adapter::{BatchAdapters, ExpertGroup},
    batch::{Batch, BatchInput, DecodeError, SequenceChunk, Step},
    blocks::gated,
    expert_call::ExpertCall,
    forward::ForwardContext,
};

mod on_device;

/// A position inside a long chunk at which the recurrent state is kept, in a slot of its own.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Snapshot {
    pub(crate) position: usize,
    pub(crate) slot: u32,
}

/// A tile that waits for the layer's experts.
struct Routed {
    batch: Batch,
    /// The experts' input, moved out of the batch's stream. Empty if a device has routed the tile.
    input: Vec<f32>,
    /// That device's input, in the buffer that it was downloaded to. The host needs few of its rows.
    downloaded: Option<Values>,
    /// Has no rows while a device keeps the sums and no peer has replied.
    sums: ExpertSums,
}

impl Routed {
    fn input(&self) -> &[f32] {
        match &self.downloaded {
            Some(values) => values,
            None => &self.input,
        }
    }
}

/// The rows of a long chunk. The chunk's own [`Batch`] holds only its layer, routes and adapters.
#[derive(Default)]
pub(crate) struct Tiles {
    /// The most rows of a tile, unless it is an image.
    rows_max: usize,
    /// The tiles that have not begun their first layer.
    entered: VecDeque<Batch>,
    /// The tiles at the chunk's layer, and those that have reached the next one.
    current: VecDeque<Routed>,
    next: VecDeque<Routed>,
    /// The host memory of rows that wait on a device.
    host_rows: coel_kernels::tally::Tally,
    /// For each row of the chunk, its tile and its index there.
    places: Vec<(usize, usize)>,
    /// The layer's expert work that is not computed yet.
    groups: VecDeque<ExpertGroup>,
    /// The (row, expert) pairs that were queued for the layer. `None` before the first layer with experts.
    dispatched_pairs: Option<usize>,
    /// The layer's sums, while a device keeps them.
    on_device: Option<on_device::DeviceSums>,
    outputs: Vec<f32>,
}

impl Tiles {
    /// Whether any tile has yet to reach the next layer's experts, or the end.
    pub(crate) fn has_trunk_work(&self) -> bool {
        !self.entered.is_empty() || !self.current.is_empty()
    }

    /// Gives `whole` the layer and the routes that all tiles have reached, or returns the chunk's outputs.
    pub(crate) fn join(&mut self, whole: &mut Batch) -> Step {
        self.current = mem::take(&mut self.next);
        if self.on_device.is_none() {
            self.allocate_host_sums();
        }
        let Some(first) = self.current.front() else { return Step::Logits(vec![mem::take(&mut self.outputs)]) };
        whole.layer = first.batch.layer;
        whole.routes = self.current.iter_mut().flat_map(|tile| mem::take(&mut tile.batch.routes)).collect();
        Step::NeedExperts
    }

    fn allocate_host_sums(&mut self) {
        for tile in self.current.iter_mut().filter(|tile| tile.sums.rows() == 0) {
            tile.sums = ExpertSums::new(tile.batch.steps.clone(), tile.sums.width());
        }
    }

    /// Reports the inputs and sums that the host holds after a [join](Self::join) as scratch memory. This is for a
    /// chunk on a GPU, whose rows neither the engine's buffers nor the disk cache cover.
    pub(crate) fn tally_host_rows(&mut self) {
        let tile_bytes = self.current.iter().map(|tile| size_of_val(tile.input()) + size_of_val(tile.sums.multiples()));
        self.host_rows.set(tile_bytes.sum());
    }

    /// Queues the expert work for the routes of `whole`, except that of the `remote` experts.
    pub(crate) fn dispatch(&mut self, whole: &Batch, remote: &BTreeSet<u16>) {
        self.groups = whole.adapters.groups(whole.layer(), &whole.routes).into();
        self.groups.retain(|group| !remote.contains(&group.expert));
        self.dispatched_pairs = Some(self.queued_pairs());
    }

    fn queued_pairs(&self) -> usize {
        self.queued().map(|(_, rows)| rows).sum()
    }

    /// The fraction of the work on `layers` layers that is done, if the chunk is past `passed` of them. It never falls.
    /// The work has `2 * layers + 1` equal phases: the trunk up to the first experts, then for each layer its experts
    /// and the trunk after them.
    pub(crate) fn share_done(&self, passed: usize, layers: usize) -> f64 {
        let tiles = self.count().max(1) as f64;
        let phases = match self.dispatched_pairs {
            None => 1.0 - self.entered.len() as f64 / tiles,
            Some(pairs) => {
                let earlier_phases = (2 * passed + 1) as f64;
                let experts_done = 1.0 - self.queued_pairs() as f64 / pairs.max(1) as f64;
                let trunk_done = self.departed() as f64 / tiles;
                earlier_phases + experts_done + trunk_done
            }
        };
        phases / (2 * layers + 1) as f64
    }

    /// The experts with queued work, ascending, each with its remaining rows.
    pub(crate) fn queued(&self) -> impl Iterator<Item = (u16, usize)> {
        self.groups.iter().map(|group| (group.expert, group.pairs.len()))
    }

    /// All experts that these `rows` of `whole` await, as plain values.
    pub(crate) fn call(&self, whole: &Batch, rows: Range<usize>) -> ExpertCall {
        let hidden = self.current[0].sums.width();
        let routes = whole.routes[rows.clone()].to_vec();
        let mut call = ExpertCall { layer: whole.layer(), hidden, rows: Vec::new(), routes, steps: Vec::new() };
        for &(tile, row) in &self.places[rows] {
            call.rows.extend_from_slice(&self.current[tile].input()[row * hidden..][..hidden]);
            call.steps.push(self.current[tile].batch.steps[row]);
        }
        call
    }

    /// Adds the reply to a [call](Self::call) for `rows`.
    pub(crate) fn add_sums(&mut self, rows: Range<usize>, sums: &ExpertSums) {
        self.allocate_host_sums();
        let departed = self.departed();
        // A device ignores the host's sums while their count of added outputs is 0, and `sums_of_row` adds nothing to
        // that count. Joining these empty sums raises it by one.
        let one_output = ExpertSums::from_multiples(Vec::new(), sums.width(), Vec::new(), 1).expect("it has no rows");
        for (index, &(tile, row)) in self.places[rows].iter().enumerate() {
            let own = &mut self.current[tile - departed].sums;
            own.join([row], &sums.row(index));
            own.join([row], &one_output);
        }
    }

    /// Whether the next tile must wait for the reply to a call that starts at `row`. A device's sums are joined for
    /// all tiles at once.
    pub(crate) fn awaits(&self, row: usize) -> bool {
        if self.on_device.is_some() {
            return true;
        }
        let (tile, _) = self.places[row];
        tile <= self.departed()
    }

    /// The number of tiles that have gone on from the chunk's layer.
    fn departed(&self) -> usize {
        self.count() - self.current.len()
    }

    fn count(&self) -> usize {
        self.places.last().map_or(0, |(tile, _)| tile + 1)
    }

    /// Takes at most `room` (row, expert) pairs of experts that are ready. An expert's pairs are split only if they
    /// alone exceed `room`.
    fn take_groups(&mut self, mut room: usize, is_ready: impl Fn(u16) -> bool) -> Vec<ExpertGroup> {
        let mut taken = Vec::new();
        while let Some(index) = self.groups.iter().position(|group| is_ready(group.expert)) {
            let group = &mut self.groups[index];
            if group.pairs.len() > room {
                if taken.is_empty() {
                    let pairs = group.pairs.drain(..room).collect();
                    taken.push(ExpertGroup { expert: group.expert, pairs, terms: group.terms.clone() });
                }
                break;
            }
            room -= group.pairs.len();
            taken.extend(self.groups.remove(index));
        }
        taken
    }
}

/// Divides a chunk's `positions` into tiles. A tile ends at each snapshot, and each of the `whole` spans is one tile.
fn divide(
    positions: Range<usize>,
    rows_max: usize,
    snapshots: &[Snapshot],
    whole: &[Range<usize>],
) -> Vec<Range<usize>> {
    let mut ends = BTreeSet::from([positions.end]);
    ends.extend(snapshots.iter().map(|snapshot| snapshot.position));
    ends.extend(whole.iter().flat_map(|span| [span.start, span.end]));
    let mut tiles = Vec::new();
    let mut start = positions.start;
    for &end in ends.range(positions.start + 1..=positions.end) {
        let rows = end - start;
        let count = if whole.iter().any(|span| span.contains(&start)) { 1 } else { rows.div_ceil(rows_max) };
        let tile_rows = rows.div_ceil(count);
        tiles.extend((start..end).step_by(tile_rows).map(|first| first..end.min(first + tile_rows)));
        start = end;
    }
    tiles
}

impl ForwardContext<'_> {
    /// Like [`enter`](Self::enter), for an `input` of one chunk of any length.
    pub(crate) fn enter_tiles(
        &mut self,
        input: BatchInput,
        tile_rows: usize,
        has_state: bool,
        snapshots: &[Snapshot],
    ) -> Result<(Batch, Tiles), DecodeError> {
        self.check(&input, usize::MAX)?;
        let BatchInput { chunks, windows, history, hidden, adapters, images, gates } = input;
        let SequenceChunk { tokens, past, pages, wanted } = &chunks[0];
        let mut tiles = Tiles { rows_max: tile_rows, ..Tiles::default() };
        let adapter = adapters.by_row().pop().flatten();
        let width = self.trunk.spec.residual_width();
        let positions = *past..past + tokens.len();
        let spans = images.layouts.iter().flat_map(|layout| layout.bidirectional(positions.clone()));
        let spans = Vec::from_iter(spans.map(|span| span.positions()));
        let mut last_written_slot = None;
        for (index, range) in divide(positions, tile_rows, snapshots, &spans).into_iter().enumerate() {
            let first = range.start - past;
            let end = range.end - past;
            let own = &tokens[first..end];
            let mut adapters = BatchAdapters::default();
            // The wanted rows are the chunk's last ones, so later tiles take their share first.
            let later_rows = tokens.len() - end;
            let wanted = wanted.saturating_sub(later_rows).min(own.len());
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
            // A tile reads the slot that the previous one wrote, and updates it in place unless it is a snapshot.
            if let Some(slots) = tile.windows[0].last_mut()
                && has_state
            {
                const READ: usize = 0;
                const WRITE: usize = 1;
                if let Some(snapshot) = snapshots.iter().find(|snapshot| snapshot.position >= range.end) {
                    slots[WRITE] = snapshot.slot;
                }
                if let Some(previous) = last_written_slot {
                    slots[READ] = previous;
                }
                last_written_slot = Some(slots[WRITE]);
            }
            tiles.places.extend((0..own.len()).map(|row| (index, row)));
            tiles.entered.push_back(tile);
        }
        // A GPU has no empty buffers, so a placeholder has one row.
        let unused = self.kernels.upload(vec![0.0; width], width);
        let whole = Batch::new(chunks, windows, Vec::new(), self.trunk.range().start, [unused.clone(), unused].into());
        Ok((Batch { adapters, ..whole }, tiles))
    }

    /// Runs one tile up to its next experts. Returns the tile if it has passed the last layer instead.
    pub(crate) fn advance_tile(&mut self, tiles: &mut Tiles) -> Option<Batch> {
        let d = self.trunk.spec.expert_row_width();
        let mut batch = match tiles.entered.pop_front() {
            Some(batch) => batch,
            None => self.finish_tile_layer(tiles)?,
        };
        // A finished tile without wanted rows returns here, because `compute_layers` would wait for the device.
        if batch.layer == self.trunk.range().end && batch.chunks[0].wanted == 0 {
            return Some(batch);
        }
        if let Step::Logits(outputs) = self.compute_layers(&mut batch) {
            tiles.outputs.extend_from_slice(&outputs[0]);
            return Some(batch);
        }
        if batch.is_on_device() {
            tiles.next.push_back(Routed {
                input: Vec::new(),
                downloaded: None,
                sums: ExpertSums::new(Vec::new(), d),
                batch,
            });
            return None;
        }
        let input = mem::replace(&mut batch.stream.input, self.kernels.upload(vec![0.0; d], d));
        let input = batch.normed_values.take().unwrap_or_else(|| self.kernels.download(input));
        let sums = ExpertSums::new_on(RowPool::of(self.kernels), batch.steps.clone(), d);
        tiles.next.push_back(Routed { input, downloaded: None, sums, batch });
        None
    }

    /// Takes the next tile at the chunk's layer, and finishes that layer with its experts' sums.
    fn finish_tile_layer(&mut self, tiles: &mut Tiles) -> Option<Batch> {
        self.close_device_sums(tiles);
        let Routed { mut batch, input, sums, .. } = tiles.current.pop_front()?;
        if !batch.is_on_device() {
            batch.stream.input = self.kernels.upload(input, self.trunk.spec.expert_row_width());
        }
        let outputs = self.tile_outputs(tiles, &batch, sums);
        batch.stream = self.finish_layer(&batch, &outputs);
        batch.layer += 1;
        Some(batch)
    }

    /// Computes the queued experts that `held` returns, as many as fit a tile's buffers. Returns whether there were
    /// any.
    pub(crate) fn run_tile_experts<'e>(
        &mut self,
        tiles: &mut Tiles,
        held: impl Fn(u16) -> Option<&'e DeviceExpert>,
    ) -> bool {
        if tiles.on_device.is_some() {
            return self.sum_tile_experts(tiles, held);
        }
        let d = self.trunk.spec.expert_row_width();
        // Each pair has its own input row here, so half of a tile's pairs fill the buffers.
        let groups =
            tiles.take_groups(TILE_ROWS * self.trunk.spec.num_experts_per_tok() / 2, |index| held(index).is_some());
        if groups.is_empty() {
            return false;
        }
        let pairs = groups.iter().flat_map(|group| &group.pairs);
        let pairs = Vec::from_iter(pairs.map(|pair| (tiles.places[pair.row as usize], pair.weight)));
        let input_rows =
            Vec::from_iter(pairs.iter().map(|&((tile, row), _)| &tiles.current[tile].input()[row * d..][..d]));
        let input = RowPool::of(self.kernels).gather(&input_rows);
        let input = self.kernels.upload(input, d);
        let rows = Vec::from_iter(0..pairs.len() as u32);
        let mut work = Vec::new();
        let mut first = 0;
        for ExpertGroup { expert, pairs, .. } in &groups {
            let expert = held(*expert).expect("only held experts are taken");
            work.push(DeviceWork { expert, rows: &rows[first..][..pairs.len()] });
            first += pairs.len();
        }
        let terms = Vec::from_iter(groups.iter().map(|group| group.terms.as_deref()));
        let outputs = gated(self.kernels, &input, &work, &terms);
        let outputs = self.kernels.download(outputs);
        let pair_outputs = pairs.into_iter().zip(outputs.chunks_exact(d));
        let sum_terms = pair_outputs.map(|((place, weight), output)| SumTerm { place, weight, output }).collect();
        ExpertSums::add_on(
            RowPool::of(self.kernels),
            tiles.current.iter_mut().map(|tile| &mut tile.sums).collect(),
            sum_terms,
        );
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tiles_end_at_snapshots_and_keep_bidirectional_images_whole() {
        assert_eq!(divide(10..310, 128, &[], &[]), [10..110, 110..210, 210..310]);
        let tiles = divide(10..700, 128, &[Snapshot { position: 672, slot: 0 }], &[10..290, 300..500]);
        assert_eq!(tiles, [10..290, 290..300, 300..500, 500..586, 586..672, 672..700]);
    }
}
