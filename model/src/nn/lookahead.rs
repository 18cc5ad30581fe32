//! Predicts the routes of later layers before the current layer has finished.
//!
//! Lookahead changes no result. Speculative rows that run through the next layer's attention write keys, values or
//! recurrent state, but the real rows overwrite these before anything reads them.

use coel_common::router::Route;

use super::{
    batch::{Batch, SequenceChunk},
    blocks::Stream,
    forward::ForwardContext,
    outputs::{LayerOutputs, download_all},
};

/// Router logits as [preferences](coel_common::router::Selector::preferences), each `[n, experts]`.
pub(crate) struct LogitsAhead {
    /// The logits of the batch's current layer.
    pub own: Vec<f32>,
    /// The logits of each requested layer. If `with_attention` was set, one more entry follows: the logits of the next
    /// MoE layer, computed after its attention.
    pub later: Vec<Vec<f32>>,
}

impl ForwardContext<'_> {
    /// Predicts each row's routes in the next MoE layer, using only the `known` expert outputs. Empty if there is no
    /// such layer.
    pub(crate) fn routes_ahead(&mut self, batch: &Batch, known: &LayerOutputs) -> Vec<Vec<Route>> {
        if let Some(routes) = self.fixed_routes(batch, batch.layer + 1) {
            return routes;
        }
        let stream = self.finish_layer(batch, known);
        let mut ahead = self.run_to_next_router(batch, stream);
        self.read_routes(&mut ahead, None);
        ahead.routes
    }

    /// Applies the routers of `layers` to the residual with only the `known` outputs added. `with_attention` requires a
    /// later MoE layer.
    pub(crate) fn logits_ahead(
        &mut self,
        batch: &Batch,
        known: &LayerOutputs,
        layers: &[usize],
        with_attention: bool,
    ) -> LogitsAhead {
        let blocks = &self.trunk.blocks;
        let mut logits = vec![(batch.layer, blocks.scores(self.kernels, batch.layer, &batch.stream))];
        if !layers.is_empty() {
            let stream = self.finish_layer(batch, known);
            for &layer in layers {
                let scores = match blocks.fused() {
                    Some(fused) => fused.scores_ahead(self.kernels, layer, &stream.residual),
                    // An interpreter does not expose its norms, so later routers reuse the current layer's normed
                    // input.
                    None => blocks.scores(
                        self.kernels,
                        layer,
                        &[stream.residual.clone(), batch.stream.input.clone()].into(),
                    ),
                };
                logits.push((layer, scores));
            }
            if with_attention {
                let ahead = self.run_to_next_router(batch, stream);
                logits.push((ahead.layer, blocks.scores(self.kernels, ahead.layer, &ahead.stream)));
            }
        }
        let (layers, logits): (Vec<_>, Vec<_>) = logits.into_iter().unzip();
        let mut later = download_all(self.kernels, logits);
        for (layer, logits) in layers.into_iter().zip(&mut later) {
            let selector = self.trunk.selector(layer);
            let experts = logits.len() / batch.rows();
            let rows = logits.chunks_exact_mut(experts);
            match self.fixed_routes(batch, layer) {
                None => rows.for_each(|row| selector.preferences(row)),
                Some(routes) => rows.zip(routes).for_each(|(row, routes)| {
                    row.fill(0.0);
                    routes.iter().for_each(|route| row[usize::from(route.expert)] = 1.0);
                }),
            }
        }
        LogitsAhead { own: later.remove(0), later }
    }

    /// The routes in `layer`, with equal weights, if the trunk has that layer and its router chooses experts by token
    /// id.
    fn fixed_routes(&self, batch: &Batch, layer: usize) -> Option<Vec<Vec<Route>>> {
        let experts = self.trunk.spec.layers()[..self.trunk.range().end].get(layer)?.experts()?;
        let selector = self.trunk.selector(layer);
        let route = |chosen| selector.route_to(&mut vec![0.0; experts.count], chosen);
        let chosen = selector.experts_of(batch.tokens())?;
        Some(chosen.chunks_exact(experts.router.top_k).map(route).collect())
    }

    /// Runs a copy of the batch up to the next router, with `stream` as the current layer's output.
    fn run_to_next_router(&mut self, batch: &Batch, stream: Stream) -> Batch {
        let chunks = batch.chunks.iter().map(|chunk| SequenceChunk { wanted: 0, ..chunk.clone() }).collect();
        let mut ahead = Batch::new(chunks, batch.windows.clone(), batch.angles.clone(), batch.layer + 1, stream);
        ahead.adapters = batch.adapters.clone();
        ahead.journals = batch.journals.clone();
        ahead.ngrams = batch.ngrams.clone();
        ahead.images = batch.images.clone();
        ahead.selection = batch.selection.clone();
        self.compute_layers(&mut ahead);
        ahead
    }
}
