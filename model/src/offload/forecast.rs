//! Eviction priorities from the predicted next use of each expert.
//!
//! Decoding visits the layers in a cycle. An expert's *worth* is its expected number of cache hits, divided by the time
//! that it must stay in memory for those hits. An unlikely expert is therefore evicted just after its layer has run,
//! not just before the layer runs again.

use coel_weights::layout::ExpertId;

/// The probabilities that an expert is needed when its layer is computed.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(crate) struct Outlook {
    /// On the layer's next visit.
    pub next: f32,
    /// On each later visit.
    pub later: f32,
}

#[derive(Debug, Default)]
pub(super) struct Forecast {
    /// By layer and expert.
    outlooks: Vec<Vec<Outlook>>,
    /// The layer that is being computed.
    current: usize,
    /// The cycle length: the number of layers from the first that has outlooks to the last.
    cycle: usize,
}

impl Forecast {
    pub(super) fn is_empty(&self) -> bool {
        self.outlooks.is_empty()
    }

    /// Records that `layer` is being computed, with the outlooks for its following visits.
    pub(super) fn set(&mut self, layer: u16, outlooks: Vec<Outlook>) {
        self.current = layer.into();
        self.outlooks.resize_with(self.outlooks.len().max(self.current + 1), Vec::new);
        self.outlooks[self.current] = outlooks;
        self.cycle = self.outlooks.len() - self.outlooks[..self.current].iter().take_while(|of| of.is_empty()).count();
    }

    /// The expert's expected cache hits divided by the cycles that it would stay in memory. The expert is assumed to
    /// stay until its next use, but for at most two visits of its layer. Returns 0 for an expert without an outlook.
    pub(super) fn worth(&self, id: ExpertId) -> f32 {
        let layer = usize::from(id.layer);
        let outlook = self.outlooks.get(layer).and_then(|outlooks| outlooks.get(usize::from(id.index)));
        let Some(Outlook { next, later }) = outlook else { return 0.0 };
        let layers = if layer > self.current { layer - self.current } else { layer + self.cycle - self.current };
        (next + (1.0 - next) * later) / (layers as f32 / self.cycle as f32 + 1.0 - next)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn likely_experts_and_those_of_the_coming_layers_are_worth_more() {
        let mut forecast = Forecast::default();
        for layer in [4, 5, 6, 7, 5] {
            forecast.set(layer, [0.1, 0.6].map(|next| Outlook { next, later: 0.2 }).into());
        }
        let worth = |layer, index| forecast.worth(ExpertId { layer, index });
        assert!(worth(5, 1) > worth(5, 0));
        assert!([6, 7, 4, 5].map(|layer| worth(layer, 0)).is_sorted_by(|sooner, later| sooner > later));
        assert_eq!((worth(3, 0), worth(5, 2)), (0.0, 0.0), "experts without a forecast are worth 0");
    }
}
