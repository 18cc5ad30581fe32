//! Runs an MoE layer on a device that does its own routing.
//!
//! Such a device computes its resident experts before the host knows which were chosen. If all of a layer's experts are
//! resident, the batch [passes](ForwardContext::pass) the layer without a round trip, and its routes arrive with the
//! next readback. Invariant: each (row, expert) pair is counted once, either on the device or in the host's sums, and
//! the result is bit-identical either way.

use coel_common::{router::Route, sums::SumStep};
use coel_kernels::{
    DeviceExpert, DeviceRows,
    routing::{Routes, Routing, Values},
};

use super::{
    batch::{Batch, Step},
    blocks::Stream,
    forward::ForwardContext,
    outputs::{Launched, LayerOutputs},
};

/// Waits for a readback and returns its values.
type Read = Box<dyn FnOnce(&mut Batch) -> Vec<Values>>;

/// Decodes the rows' routes and rounding steps from the `words` that were read back.
pub(super) fn decode(routes: &Routes, words: &[f32]) -> (Vec<Vec<Route>>, Vec<SumStep>) {
    let rows = (0..routes.rows()).map(|row| {
        let (chosen, step) = routes.row(words, row);
        let step = SumStep::from_exponent(step).expect("the device returns a valid step exponent");
        (chosen.map(|(expert, weight)| Route { expert, weight }).collect(), step)
    });
    rows.unzip()
}

impl ForwardContext<'_> {
    fn routing(&mut self) -> &mut dyn Routing {
        self.kernels.routing().expect("the device has routed these rows")
    }

    /// Launches the shared expert and the resident experts, which `held` lists by expert index. `None` if the host
    /// routed the rows.
    pub(crate) fn launch(&mut self, batch: &Batch, held: &[Option<&DeviceExpert>]) -> Option<Launched> {
        let routes = batch.on_device.as_ref()?;
        let mut experts = held.to_vec();
        experts.resize(self.trunk.spec.num_experts(), None);
        let block = self.trunk.blocks.fused()?.block(batch.layer);
        let adapted = batch.adapters.of_layer(batch.layer);
        let outputs = block.launch(self.kernels, batch.layer, &batch.stream, routes, &experts, &adapted);
        Some(Launched { outputs, held: experts.iter().map(Option::is_some).collect() })
    }

    /// Runs a layer whose experts are all resident, without waiting for the device.
    pub(crate) fn pass(&mut self, batch: &mut Batch, held: &[Option<&DeviceExpert>]) -> Step {
        let launched = self.launch(batch, held).expect("the device has routed these rows");
        batch.stream = self.add_up(batch, &launched, None);
        let layer = batch.layer();
        batch.unread.extend(batch.on_device.take().map(|routes| (layer, routes)));
        batch.layer += 1;
        self.compute_layers(batch)
    }

    /// Reads back the device's routes, with the rows that non-resident experts will need. The experts in `held` are
    /// queued after the readback, so the device keeps working while the host waits.
    pub(crate) fn read_routes(
        &mut self,
        batch: &mut Batch,
        held: Option<&[Option<&DeviceExpert>]>,
    ) -> Option<Launched> {
        let routes = batch.on_device.clone()?;
        let holds_all = held.is_some_and(|held| held.iter().all(Option::is_some));
        let rows = (!holds_all).then_some(&batch.stream.input);
        let read = self.begin_read(batch, [&routes.words].into_iter().chain(rows));
        let launched = held.and_then(|held| self.launch(batch, held));
        self.routing().flush();
        let mut values = read(batch).into_iter();
        (batch.routes, batch.steps) = decode(&routes, &values.next().expect("the values read include the routes"));
        batch.normed_values = values.next().map(|values| values.to_vec());
        launched
    }

    /// Reads back the batch's output `rows`, if any, and the unread routes of the layers that ran entirely on the
    /// device.
    pub(super) fn read_outputs(&mut self, batch: &mut Batch, rows: Option<DeviceRows>) -> Option<Values> {
        match self.kernels.routing() {
            Some(_) => self.read_last(batch, rows.as_ref()),
            None => rows.map(|rows| Box::new(self.kernels.download(rows)) as Values),
        }
    }

    /// Reads back each chunk's shortlisted `logits`. `None` if the batch needs all logits, or the device has no
    /// shortlists.
    pub(super) fn read_shortlists(&mut self, batch: &mut Batch, logits: &DeviceRows) -> Option<Vec<Vec<f32>>> {
        let shortlists = self.kernels.routing()?.shortlist(logits, batch.top?)?;
        let words = self.read_last(batch, Some(&shortlists.words))?;
        let (tokens, logits): (Vec<_>, Vec<_>) = shortlists.rows(&words).unzip();
        batch.shortlists = tokens;
        let mut rows = logits.into_iter();
        Some(batch.chunks.iter().map(|chunk| rows.by_ref().take(chunk.wanted).flatten().collect()).collect())
    }

    /// The batch's last readback. It includes the final hidden rows, if those are wanted.
    fn read_last(&mut self, batch: &mut Batch, rows: Option<&DeviceRows>) -> Option<Values> {
        let normed = batch.wants_final_rows.then_some(&batch.stream.input);
        let read = self.begin_read(batch, rows.into_iter().chain(normed));
        let mut values = read(batch);
        let final_rows = if batch.wants_final_rows { values.pop() } else { None };
        batch.normed_values = final_rows.map(|values| values.to_vec());
        values.pop()
    }

    /// Starts reading back `rows`. The same round trip fetches the unread routes of the layers that ran entirely on the
    /// device.
    fn begin_read<'b>(&mut self, batch: &'b Batch, rows: impl IntoIterator<Item = &'b DeviceRows>) -> Read {
        let all: Vec<_> = batch.unread.iter().map(|(_, routes)| &routes.words).chain(rows).collect();
        let read = self.routing().read(&all);
        Box::new(|batch| {
            let mut values = read().into_iter();
            let passed = batch.unread.drain(..).zip(&mut values);
            batch.passed.extend(passed.map(|((layer, routes), words)| {
                let (decoded, _) = decode(&routes, &words);
                (layer, decoded)
            }));
            values.collect()
        })
    }

    /// The device's version of [`finish_layer`](Self::finish_layer). `None` if the host routed the rows.
    pub(super) fn finish_on_device(&mut self, batch: &Batch, outputs: &LayerOutputs) -> Option<Stream> {
        let launched = match &outputs.launched {
            Some(launched) => launched,
            // Nothing was launched yet, so the shared expert still has to run.
            None => &self.launch(batch, &[])?,
        };
        let host_sums = (outputs.sums.added() > 0).then(|| outputs.sums.multiples());
        Some(self.add_up(batch, launched, host_sums))
    }

    /// Finishes the layer from the `launched` experts' outputs and the host's sums of the `others`.
    fn add_up(&mut self, batch: &Batch, launched: &Launched, others: Option<&[f64]>) -> Stream {
        let fused = self.trunk.blocks.fused().expect("only fused blocks route on the device");
        let adapted = batch.adapters.of_layer(batch.layer);
        fused.add_up(self.kernels, batch.layer, &batch.stream, &launched.outputs, others, &adapted)
    }
}
