//! What the routers of later layers say about rows whose current layer is not finished.
//!
//! Nothing here changes a result. Rows that go through the next layer's attention leave keys, values or recurrent state where the
//! real rows will write their own before anything reads them.

use super::{
    batch::{Batch, SequenceChunk},
    blocks::Stream,
    forward::ForwardContext,
    outputs::{LayerOutputs, download_all},
    router::Route,
};

/// Router logits as [preferences](super::router::Selector::preferences), each `[n, experts]`.
pub(crate) struct LogitsAhead {
    /// Of the batch's own layer.
    pub own: Vec<f32>,
    /// Of each layer that was asked for, then of the next one after its attention if that was asked for.
    pub later: Vec<Vec<f32>>,
}

impl ForwardContext<'_> {
    /// What the next layer with experts would choose for each row if the awaited experts had no other outputs than `known`.
    /// Nothing if there is no such layer.
    pub(crate) fn routes_ahead(&mut self, batch: &Batch, known: &LayerOutputs) -> Vec<Vec<Route>> {
        if let Some(routes) = self.fixed_routes(batch, batch.layer + 1) {
            return routes;
        }
        let stream = self.finish_layer(batch, known);
        let mut ahead = self.go_ahead(batch, stream);
        self.read_routes(&mut ahead, None);
        ahead.routes
    }

    /// Applies the routers of `layers` to the rows as far as they are `known`. `with_attention` needs a next layer with experts.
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
            let known = self.finish_layer(batch, known);
            for &layer in layers {
                let scores = match blocks.fused() {
                    Some(fused) => fused.scores_ahead(self.kernels, layer, &known.residual),
                    // An interpreter does not expose its norms, so its routers get this layer's input.
                    None => {
                        blocks.scores(self.kernels, layer, &[known.residual.clone(), batch.stream.input.clone()].into())
                    }
                };
                logits.push((layer, scores));
            }
            if with_attention {
                let ahead = self.go_ahead(batch, known);
                logits.push((ahead.layer, blocks.scores(self.kernels, ahead.layer, &ahead.stream)));
            }
        }
        let (layers, logits): (Vec<_>, Vec<_>) = logits.into_iter().unzip();
        let mut later = download_all(self.kernels, logits);
        for (layer, logits) in layers.into_iter().zip(&mut later) {
            let (selector, experts) = (self.trunk.selector(layer), logits.len() / batch.rows());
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

    /// The routes in `layer`, with equal weights, if the trunk has that layer and it chooses experts by token.
    fn fixed_routes(&self, batch: &Batch, layer: usize) -> Option<Vec<Vec<Route>>> {
        let experts = self.trunk.spec.layers()[..self.trunk.range().end].get(layer)?.experts()?;
        let selector = self.trunk.selector(layer);
        let route = |chosen| selector.route_to(&mut vec![0.0; experts.count], chosen);
        let chosen = selector.experts_of(batch.tokens())?;
        Some(chosen.chunks_exact(experts.router.top_k).map(route).collect())
    }

    /// Takes a copy of the batch, with `stream` as its layer's output, to the next router.
    fn go_ahead(&mut self, batch: &Batch, stream: Stream) -> Batch {
        let chunks = batch.chunks.iter().map(|chunk| SequenceChunk { wanted: 0, ..chunk.clone() }).collect();
        let mut ahead = Batch::new(chunks, batch.windows.clone(), batch.angles.clone(), batch.layer + 1, stream);
        (ahead.adapters, ahead.journals) = (batch.adapters.clone(), batch.journals.clone());
        ahead.ngrams = batch.ngrams.clone();
        self.compute_layers(&mut ahead);
        ahead
    }
}
