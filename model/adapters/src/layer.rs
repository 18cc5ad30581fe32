//! The updates of one layer.

use std::collections::BTreeMap;

use coel_weights::config::ModelSpec;
use rand::SeedableRng;
use rand_chacha::ChaCha8Rng;

use crate::{AdapterError, Lora, Target};

/// The updates of one routed expert.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct ExpertAdapter {
    /// `[2 * width, hidden]`: the gate's outputs, then up's. They share A, as they do in PEFT. An ungated
    /// expert has only up.
    pub gate_up: Option<Lora>,
    pub down: Option<Lora>,
}

/// The updates of one layer. Its serde form is its [blob](Self::encode).
#[derive(Clone, Debug, Default, PartialEq)]
pub struct LayerAdapter {
    pub query: Option<Lora>,
    pub key: Option<Lora>,
    pub value: Option<Lora>,
    pub output: Option<Lora>,
    /// `gate`, `up` and `down` belong to the dense block or the shared expert.
    pub gate: Option<Lora>,
    pub up: Option<Lora>,
    pub down: Option<Lora>,
    /// Updates of the targets that have no field. An entry is `None` only transiently.
    others: BTreeMap<Target, Option<Lora>>,
    /// By the index of the routed expert.
    pub experts: BTreeMap<u16, ExpertAdapter>,
}

impl LayerAdapter {
    /// Adds an untrained update with scale `alpha / rank` for each of `targets` that has none yet.
    ///
    /// As in PEFT, A is uniform in `±1 / sqrt(inputs)` and B is zero. The values depend only on the seed, the layer and
    /// the target, so they do not change with the other targets or with the node that holds the layer.
    pub fn initialize(
        &mut self,
        spec: &ModelSpec,
        layer: usize,
        targets: impl IntoIterator<Item = Target>,
        rank: usize,
        alpha: f32,
        seed: u64,
    ) -> Result<(), AdapterError> {
        for target in targets {
            let shape = target.shape(spec, layer).ok_or(AdapterError::NoSuchTarget { layer, target })?;
            if self.get(target).is_none() {
                let mut rng = ChaCha8Rng::seed_from_u64(seed);
                rng.set_stream((layer as u64) << 32 | u64::from(target.code()));
                self.insert(target, Lora::initial(shape, rank, alpha / rank as f32, &mut rng)?);
            }
        }
        Ok(())
    }

    pub fn get(&self, target: Target) -> Option<&Lora> {
        match target {
            Target::Query => &self.query,
            Target::Key => &self.key,
            Target::Value => &self.value,
            Target::Output => &self.output,
            Target::Gate => &self.gate,
            Target::Up => &self.up,
            Target::Down => &self.down,
            Target::ExpertGateUp(index) => &self.experts.get(&index)?.gate_up,
            Target::ExpertDown(index) => &self.experts.get(&index)?.down,
            _ => self.others.get(&target)?,
        }
        .as_ref()
    }

    pub fn get_mut(&mut self, target: Target) -> Option<&mut Lora> {
        // Check first, because `slot` creates an entry for a missing target.
        self.get(target)?;
        self.slot(target).as_mut()
    }

    /// Sets the update of `target`, and returns the one it had.
    pub fn insert(&mut self, target: Target, lora: Lora) -> Option<Lora> {
        self.slot(target).replace(lora)
    }

    fn slot(&mut self, target: Target) -> &mut Option<Lora> {
        match target {
            Target::Query => &mut self.query,
            Target::Key => &mut self.key,
            Target::Value => &mut self.value,
            Target::Output => &mut self.output,
            Target::Gate => &mut self.gate,
            Target::Up => &mut self.up,
            Target::Down => &mut self.down,
            Target::ExpertGateUp(index) => &mut self.experts.entry(index).or_default().gate_up,
            Target::ExpertDown(index) => &mut self.experts.entry(index).or_default().down,
            _ => self.others.entry(target).or_default(),
        }
    }

    /// Every update in a fixed order: the targets outside routed experts, ascending, then expert by expert.
    pub fn pairs(&self) -> impl Iterator<Item = (Target, &Lora)> {
        let Self { query, key, value, output, gate, up, down, others, experts } = self;
        let experts = experts.iter().map(|(index, expert)| (*index, [&expert.gate_up, &expert.down]));
        labelled([query, key, value, output, gate, up, down], others, experts)
            .filter_map(|(target, slot)| Some((target, slot.as_ref()?)))
    }

    /// Like [`pairs`](Self::pairs), in the same order.
    pub fn pairs_mut(&mut self) -> impl Iterator<Item = (Target, &mut Lora)> {
        let Self { query, key, value, output, gate, up, down, others, experts } = self;
        let experts = experts.iter_mut().map(|(index, expert)| (*index, [&mut expert.gate_up, &mut expert.down]));
        labelled([query, key, value, output, gate, up, down], others, experts)
            .filter_map(|(target, slot)| Some((target, slot.as_mut()?)))
    }

    /// The same updates with all values zero: a holder for gradients or optimizer state.
    pub fn zeros_like(&self) -> Self {
        self.pairs().map(|(target, lora)| (target, lora.zeros_like())).collect()
    }

    /// Removes the updates that have no effect, such as those of experts that training never reached.
    pub fn prune(&mut self) {
        let unused: Vec<_> = self.pairs().filter(|(_, lora)| lora.is_zero()).map(|(target, _)| target).collect();
        unused.into_iter().for_each(|target| *self.slot(target) = None);
        self.others.retain(|_, lora| lora.is_some());
        self.experts.retain(|_, expert| expert.gate_up.is_some() || expert.down.is_some());
    }

    pub fn is_empty(&self) -> bool {
        self.pairs().next().is_none()
    }

    pub fn parameters(&self) -> usize {
        self.pairs().map(|(_, lora)| lora.parameters()).sum()
    }

    /// The memory that the weights occupy.
    pub fn bytes(&self) -> u64 {
        (self.parameters() * size_of::<f32>()) as u64
    }

    /// Checks that every update is finite and fits layer `layer` of the model.
    pub fn check(&self, spec: &ModelSpec, layer: usize) -> Result<(), AdapterError> {
        check_shapes(self, spec, layer)?;
        match self.pairs().find(|(_, lora)| !lora.is_finite()) {
            Some((target, _)) => Err(AdapterError::NotFinite { layer, target }),
            None => Ok(()),
        }
    }
}

/// [`LayerAdapter::check`] without reading the values.
pub fn check_shapes(updates: &LayerAdapter, spec: &ModelSpec, layer: usize) -> Result<(), AdapterError> {
    for (target, lora) in updates.pairs() {
        let expected = target.shape(spec, layer).ok_or(AdapterError::NoSuchTarget { layer, target })?;
        if lora.shape() != expected {
            return Err(AdapterError::Shape { layer, target, found: lora.shape(), expected });
        }
    }
    Ok(())
}

impl FromIterator<(Target, Lora)> for LayerAdapter {
    fn from_iter<I: IntoIterator<Item = (Target, Lora)>>(pairs: I) -> Self {
        let mut layer = Self::default();
        pairs.into_iter().for_each(|(target, lora)| *layer.slot(target) = Some(lora));
        layer
    }
}

/// Pairs each slot with its target, in the order of [`LayerAdapter::pairs`]. `trunk` has the named fields' slots.
fn labelled<'a, T>(
    trunk: [T; 7],
    others: impl IntoIterator<Item = (&'a Target, T)>,
    experts: impl Iterator<Item = (u16, [T; 2])>,
) -> impl Iterator<Item = (Target, T)> {
    let trunk = Target::ATTENTION.into_iter().chain(Target::BLOCK).zip(trunk);
    let trunk = trunk.chain(others.into_iter().map(|(target, slot)| (*target, slot)));
    trunk.chain(experts.flat_map(|(index, slots)| Target::of_expert(index).into_iter().zip(slots)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{self, assert_refused};

    fn initial(layer: usize, targets: &[Target], seed: u64) -> LayerAdapter {
        let mut updates = LayerAdapter::default();
        updates.initialize(&testing::qwen(), layer, targets.iter().copied(), 64, 128.0, seed).unwrap();
        updates
    }

    #[test]
    fn initial_values_depend_only_on_seed_layer_and_target() {
        let all = initial(1, &Target::ATTENTION, 5);
        assert_eq!(all.value, initial(1, &[Target::Value], 5).value);
        for other in [&all.key, &initial(0, &[Target::Value], 5).value, &initial(1, &[Target::Value], 6).value] {
            assert_ne!(&all.value, other);
        }

        let query = all.query.as_ref().unwrap();
        let (low, high) = query.a().iter().fold((0.0f32, 0.0f32), |(low, high), a| (low.min(*a), high.max(*a)));
        assert!([-low, high].iter().all(|end| (0.95..=1.0).contains(&(end * 8f32.sqrt()))), "{low} {high}");
        assert_eq!((query.scale(), query.bt()), (2.0, &[0.0; 512][..]));
    }

    #[test]
    fn initializing_keeps_trained_updates_and_pruning_drops_untrained_ones() {
        let spec = testing::qwen();
        let trained = testing::adapter(&spec, 2, 1.0, 1).layers.remove(&0).unwrap();
        let mut layer = trained.clone();
        layer.initialize(&spec, 0, (0..3).flat_map(Target::of_expert), 4, 4.0, 0).unwrap();
        assert_eq!(layer.bytes(), trained.bytes() + 4 * 4 * (8 + 12 + 6 + 8));
        layer.prune();
        assert_eq!(layer, trained);
    }

    #[test]
    fn a_check_names_the_matrix() {
        let check = |target, lora| LayerAdapter::from_iter([(target, lora)]).check(&testing::granite(), 1);
        check(Target::ExpertDown(2), testing::lora([8, 4], 2, 1.0, 0)).unwrap();
        assert_refused(
            check(Target::ExpertDown(2), testing::lora([4, 8], 2, 1.0, 0)),
            "expert 2 of layer 1 has shape [4, 8]",
        );
        assert_refused(check(Target::ExpertDown(3), testing::lora([8, 4], 2, 1.0, 0)), "the model does not have");
        assert_refused(check(Target::Down, testing::lora([8, 4], 2, 1.0, 0)), "the model does not have");
        assert_refused(check(Target::Query, testing::lora([8, 8], 2, f32::INFINITY, 0)), "infinite values in q_proj");
    }
}
