//! Eviction priorities from the predicted next use of each expert.
//!
//! Decoding visits the layers in a cycle. An expert's *worth* is its expected number of cache hits, divided by the time
//! that it must stay in memory for those hits. An unlikely expert is therefore evicted just after its layer has run,
//! not just before the layer runs again.
//!
//! Each layer's residents are sorted by their worth just after the layer has run. Choosing a victim compares only the
//! first candidate of each layer.

use coel_weights::layout::ExpertId;

/// The probabilities that an expert is needed when its layer is computed.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(crate) struct Outlook {
    /// On the layer's next visit.
    pub next: f32,
    /// On each later visit.
    pub later: f32,
}

impl Outlook {
    /// The worth of an expert whose layer runs next after this fraction of a cycle.
    fn worth(self, wait: f32) -> f32 {
        (self.next + (1.0 - self.next) * self.later) / (wait + 1.0 - self.next)
    }
}

/// The key that orders a layer's residents, given the layer's `outlooks`.
fn sort_key(outlooks: &[Outlook], index: u16) -> u32 {
    // The bits of non-negative floats are ordered as their values are.
    outlooks.get(usize::from(index)).map_or(0, |outlook| outlook.worth(1.0).abs().to_bits())
}

#[derive(Debug, Default)]
pub(super) struct Forecast {
    /// By layer and expert.
    outlooks: Vec<Vec<Outlook>>,
    /// The indices of each layer's resident experts, by ascending [`sort_key`].
    residents: Vec<Vec<u16>>,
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
        if let Some(residents) = self.residents.get_mut(self.current) {
            residents.sort_by_cached_key(|index| sort_key(&outlooks, *index));
        }
        self.outlooks[self.current] = outlooks;
        let first_layer = self.outlooks[..self.current].iter().take_while(|outlooks| outlooks.is_empty()).count();
        self.cycle = self.outlooks.len() - first_layer;
    }

    /// Drops all outlooks.
    pub(super) fn forget(&mut self) {
        self.outlooks.clear();
    }

    /// Records that an expert has become resident.
    pub(super) fn arrived(&mut self, id: ExpertId) {
        self.evicted(id);
        let layer = usize::from(id.layer);
        self.residents.resize_with(self.residents.len().max(layer + 1), Vec::new);
        let outlooks = self.outlooks.get(layer).map(Vec::as_slice).unwrap_or_default();
        let key = sort_key(outlooks, id.index);
        let at = self.residents[layer].partition_point(|index| sort_key(outlooks, *index) < key);
        self.residents[layer].insert(at, id.index);
    }

    /// Records that an expert is no longer resident.
    pub(super) fn evicted(&mut self, id: ExpertId) {
        if let Some(residents) = self.residents.get_mut(usize::from(id.layer)) {
            residents.retain(|index| *index != id.index);
        }
    }

    /// The residents that pass `is_spare`, those of least worth first.
    pub(super) fn eviction_order(&self, is_spare: &dyn Fn(ExpertId) -> bool) -> impl Iterator<Item = ExpertId> {
        let mut layers = Vec::new();
        for (layer, residents) in (0..=u16::MAX).zip(&self.residents) {
            let ids = residents.iter().map(move |index| ExpertId { layer, index: *index });
            layers.push(ids.filter(move |id| is_spare(*id)).peekable());
        }
        std::iter::from_fn(move || {
            let candidates = layers.iter_mut().filter_map(|ids| ids.peek().copied());
            let victim = candidates.min_by(|a, b| self.worth(*a).total_cmp(&self.worth(*b)))?;
            layers[usize::from(victim.layer)].next()
        })
    }

    /// The expert's expected cache hits divided by the cycles that it would stay in memory. The expert is assumed to
    /// stay until its next use, but for at most two visits of its layer. Returns 0 for an expert without an outlook.
    fn worth(&self, id: ExpertId) -> f32 {
        let layer = usize::from(id.layer);
        let outlook = self.outlooks.get(layer).and_then(|outlooks| outlooks.get(usize::from(id.index)));
        let Some(outlook) = outlook else { return 0.0 };
        let layers = if layer > self.current { layer - self.current } else { layer + self.cycle - self.current };
        outlook.worth(layers as f32 / self.cycle as f32)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn choosing_a_victim_visits_one_expert_per_layer() {
        let mut forecast = Forecast::default();
        for layer in 0..48 {
            (0..512).for_each(|index| forecast.arrived(ExpertId { layer, index }));
            let outlook = |index: u16| Outlook { next: f32::from(index.abs_diff(7)) / 512.0, later: 0.1 };
            forecast.set(layer, (0..512).map(outlook).collect());
        }
        forecast.evicted(ExpertId { layer: 47, index: 7 });
        let visits = std::cell::Cell::new(0);
        let is_spare = |id: ExpertId| {
            visits.set(visits.get() + 1);
            id != ExpertId { layer: 0, index: 7 }
        };
        assert_eq!(forecast.eviction_order(&is_spare).next(), Some(ExpertId { layer: 46, index: 7 }));
        assert_eq!(visits.get(), 48 + 1);
    }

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
