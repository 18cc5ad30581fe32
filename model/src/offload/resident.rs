//! The experts in the memory of the device that computes them.

use coel_kernels::DeviceExpert;
use coel_weights::{layout::ExpertId, slices::Precision};

type Resident = (DeviceExpert, Precision);

/// Experts with their precisions, by layer and index. A GPU reads every layer's list for each token.
#[derive(Default)]
pub(crate) struct DeviceExperts {
    layers: Vec<Vec<Option<Resident>>>,
    count: usize,
}

impl DeviceExperts {
    pub(crate) fn len(&self) -> usize {
        self.count
    }

    /// The experts of `layer` by index. The list may end before the layer's last expert.
    pub(crate) fn of_layer(&self, layer: u16) -> &[Option<Resident>] {
        self.layers.get(usize::from(layer)).map_or(&[], Vec::as_slice)
    }

    pub(crate) fn get(&self, id: &ExpertId) -> Option<&Resident> {
        self.of_layer(id.layer).get(usize::from(id.index))?.as_ref()
    }

    pub(crate) fn contains(&self, id: &ExpertId) -> bool {
        self.get(id).is_some()
    }

    pub(crate) fn ids(&self) -> impl Iterator<Item = ExpertId> {
        self.layers.iter().zip(0..).flat_map(|(experts, layer)| {
            experts
                .iter()
                .zip(0..)
                .filter_map(move |(expert, index)| expert.as_ref().map(|_| ExpertId { layer, index }))
        })
    }

    pub(crate) fn insert(&mut self, id: ExpertId, resident: Resident) {
        let layer = usize::from(id.layer);
        let index = usize::from(id.index);
        self.layers.resize_with(self.layers.len().max(layer + 1), Vec::new);
        let experts = &mut self.layers[layer];
        experts.resize_with(experts.len().max(index + 1), || None);
        self.count += usize::from(experts[index].replace(resident).is_none());
    }

    pub(crate) fn remove(&mut self, id: &ExpertId) -> Option<Resident> {
        let removed = self.layers.get_mut(usize::from(id.layer))?.get_mut(usize::from(id.index))?.take()?;
        self.count -= 1;
        Some(removed)
    }
}
