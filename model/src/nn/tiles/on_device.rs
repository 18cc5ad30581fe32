//! The tiles of a device that routes rows itself, and that has only some experts at a time.
//!
//! A layer takes one round trip, which reads the routes and rows of all tiles. Expert outputs are summed on the device,
//! including those that the host computes. If peers have sent sums too, a second round trip joins both on the host.

use coel_common::sums::ExpertSums;
use coel_kernels::{
    DeviceExpert, DeviceRows, DeviceWork,
    routing::summing::{RowWeight, Summing},
};

use super::Tiles;
use crate::nn::{
    adapter::ExpertGroup, batch::Batch, blocks::gated, forward::ForwardContext, on_device::decode,
    outputs::LayerOutputs,
};

/// A layer's sums for all rows of the chunk.
pub(super) struct DeviceSums {
    sums: DeviceRows,
    /// The experts' input, until all of them have run.
    input: Option<DeviceRows>,
    /// The first row of the next tile to leave the layer.
    next_row: usize,
}

impl Tiles {
    /// Takes up to `room` pairs of the experts that the host computes, and returns them with an input row for each.
    pub(crate) fn take_for_host(
        &mut self,
        room: usize,
        is_wanted: impl Fn(u16) -> bool,
    ) -> (Vec<ExpertGroup>, Vec<f32>) {
        let groups = self.take_groups(room, is_wanted);
        let mut input = Vec::new();
        for pair in groups.iter().flat_map(|group| &group.pairs) {
            let (tile, row) = self.places[pair.row as usize];
            let width = self.current[tile].sums.width();
            input.extend_from_slice(&self.current[tile].input()[row * width..][..width]);
        }
        (groups, input)
    }

    fn sum_terms(&self, groups: &[ExpertGroup]) -> Vec<RowWeight> {
        let terms = groups.iter().flat_map(|group| &group.pairs).map(|pair| {
            let (tile, row) = self.places[pair.row as usize];
            RowWeight { row: pair.row, weight: pair.weight, step: self.current[tile].batch.steps[row].exponent() }
        });
        terms.collect()
    }
}

impl ForwardContext<'_> {
    fn summing(&mut self) -> &dyn Summing {
        let routing = self.kernels.routing().expect("the device has routed these rows");
        routing.summing().expect("the device has made these sums")
    }

    /// Reads the routes and rows of the tiles that the device has routed. Must precede [`Tiles::join`].
    pub(crate) fn read_tiles(&mut self, tiles: &mut Tiles) {
        tiles.on_device = None;
        let Some(routing) = self.kernels.routing() else { return };
        let batches = tiles.next.iter().map(|tile| &tile.batch);
        // Two tensors are read for each tile that the device has routed: its routes, then its rows.
        let unread = batches.filter_map(|batch| Some([&batch.on_device.as_ref()?.words, &batch.stream.input]));
        let unread = Vec::from_iter(unread.flatten());
        if unread.is_empty() {
            return;
        }
        let read = routing.read(&unread);
        let mut values = read().into_iter();
        for tile in &mut tiles.next {
            let Some(routes) = &tile.batch.on_device else { continue };
            (tile.batch.routes, tile.batch.steps) = decode(routes, &values.next().expect("the routes were read"));
            tile.downloaded = Some(values.next().expect("the rows were read"));
        }
        if let Some(summing) = routing.summing()
            && tiles.next.iter().all(|tile| tile.batch.is_on_device())
        {
            let input = summing.joined_input(&Vec::from_iter(tiles.next.iter().map(|tile| &tile.batch.stream.input)));
            let sums = summing.zeroed_sums(input.dims());
            tiles.on_device = sums.map(|sums| DeviceSums { sums, input: Some(input), next_row: 0 });
        }
    }

    /// Like [`run_tile_experts`](Self::run_tile_experts), without waiting for the device.
    pub(super) fn sum_tile_experts<'e>(
        &mut self,
        tiles: &mut Tiles,
        held: impl Fn(u16) -> Option<&'e DeviceExpert>,
    ) -> bool {
        let pairs_max = tiles.rows_max * self.trunk.spec.num_experts_per_tok();
        let groups = tiles.take_groups(pairs_max, |index| held(index).is_some());
        if groups.is_empty() {
            return false;
        }
        let Some(DeviceSums { sums, input: Some(input), .. }) = &tiles.on_device else {
            unreachable!("the sums are open while experts are queued")
        };
        let rows = Vec::from_iter(groups.iter().map(ExpertGroup::rows));
        let experts = groups.iter().map(|group| held(group.expert).expect("only held experts are taken"));
        let work = Vec::from_iter(experts.zip(&rows).map(|(expert, rows)| DeviceWork { expert, rows }));
        let terms = Vec::from_iter(groups.iter().map(|group| group.terms.as_deref()));
        let outputs = gated(self.kernels, input, &work, &terms);
        self.summing().add_terms(sums, &outputs, &tiles.sum_terms(&groups));
        true
    }

    /// Adds the `outputs` for `groups` from [`Tiles::take_for_host`].
    pub(crate) fn add_host_outputs(&mut self, tiles: &mut Tiles, groups: &[ExpertGroup], outputs: Vec<f32>) {
        let width = self.trunk.spec.expert_row_width();
        let terms = tiles.sum_terms(groups);
        if let Some(DeviceSums { sums, .. }) = &tiles.on_device {
            let outputs = self.kernels.upload(outputs, width);
            self.summing().add_terms(sums, &outputs, &terms);
            return;
        }
        for (term, output) in terms.iter().zip(outputs.chunks_exact(width)) {
            let (tile, row) = tiles.places[term.row as usize];
            tiles.current[tile].sums.add(row, term.weight, output);
        }
    }

    /// Frees the experts' input before the first tile leaves the layer. Moves the sums to the host if it has some too.
    pub(super) fn close_device_sums(&mut self, tiles: &mut Tiles) {
        let Some(on_device) = &mut tiles.on_device else { return };
        let is_first_tile = on_device.input.take().is_some();
        if !is_first_tile {
            return;
        }
        let has_host_sums = tiles.current.iter().any(|tile| tile.sums.added() > 0);
        if !has_host_sums {
            return;
        }
        let mut multiples = self.summing().read_sums(&on_device.sums);
        for tile in tiles.current.iter_mut().rev() {
            let own = multiples.split_off(multiples.len() - tile.input().len());
            // Any count of outputs above 0 will do: it only marks the sums as non-empty.
            let sums = ExpertSums::from_multiples(tile.batch.steps.clone(), tile.sums.width(), own, 1);
            tile.sums.join(0.., &sums.expect("the device has a sum for each input value"));
        }
        tiles.on_device = None;
    }

    /// The expert outputs of the next `tile` to leave the layer, from the host's `sums` or the device's.
    pub(super) fn tile_outputs(&mut self, tiles: &mut Tiles, tile: &Batch, sums: ExpertSums) -> LayerOutputs {
        let mut outputs = LayerOutputs::from(sums);
        if let Some(on_device) = &mut tiles.on_device {
            // With no held experts, this launches only the shared expert.
            let mut shared = self.launch(tile, &[]).expect("the device has routed every tile");
            self.summing().attach_sums(&mut shared.outputs.routed, &on_device.sums, on_device.next_row);
            on_device.next_row += tile.rows();
            outputs.launched = Some(shared);
        }
        outputs
    }
}
