//! The predictor's models for all MoE layers of one engine.

use std::{collections::BTreeMap, ops::Range};

use coel_common::router::Route;
use coel_weights::{config::ModelSpec, error::LoadError, layer_weights::LayerWeights, layout::Role, tensors::Tensors};

use super::{
    ahead::{Guess, Head, Horizon, Recall, Source},
    file::Checksum,
    next_token::{NextToken, Run},
};
use crate::offload::forecast::Outlook;

/// The model dimensions and routers that a predictor must match.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Shape {
    pub hidden: usize,
    pub experts: usize,
    pub top_k: usize,
    /// For each MoE layer, a hash of the first row of its router. Routers are never quantized, so the hash is the same
    /// at every precision.
    pub routers: BTreeMap<usize, u64>,
}

impl Shape {
    /// The shape of `layers`, whose trunk is in `tensors`.
    pub fn of(spec: &ModelSpec, layers: Range<usize>, tensors: &Tensors) -> Result<Self, LoadError> {
        let mut routers = BTreeMap::new();
        for layer in layers.filter(|layer| spec.is_sparse(*layer)) {
            let mut row = vec![0.0; spec.hidden_size()];
            if let Some(router) = LayerWeights::read(spec, layer, tensors)?.matrix(Role::Router) {
                router.widen_row(0, &mut row);
            }
            let mut hash = Checksum::default();
            row.iter().for_each(|value| hash.add(&value.to_le_bytes()));
            routers.insert(layer, hash.value());
        }
        Ok(Self { hidden: spec.hidden_size(), experts: spec.num_experts(), top_k: spec.num_experts_per_tok(), routers })
    }

    /// The memory of a predictor of this shape.
    pub fn bytes(&self) -> u64 {
        Layer::bytes(self.experts) * self.routers.len() as u64
    }
}

/// The models that make predictions from one layer's state.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Layer {
    /// The number of rows trained on.
    pub rows: u64,
    heads: [Head; Horizon::ALL.len()],
    next_token: NextToken,
}

impl Layer {
    pub fn new(shape: &Shape) -> Self {
        let heads = Horizon::ALL.map(|_| Head::new(shape.experts));
        Self { rows: 0, heads, next_token: NextToken::new(shape.experts, shape.top_k) }
    }

    fn bytes(experts: usize) -> u64 {
        let values = Horizon::ALL.len() * Head::size(experts) + NextToken::size(experts);
        ((values + NextToken::pending_size(experts)) * size_of::<f32>()) as u64
    }

    /// All stored parameters, in file order.
    pub fn parameters(&mut self) -> impl Iterator<Item = &mut f32> {
        self.heads.iter_mut().flat_map(Head::parameters).chain(self.next_token.parameters()).flatten()
    }
}

#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Network {
    top_k: usize,
    pub(super) layers: BTreeMap<usize, Layer>,
    /// Disables training.
    pub(super) is_frozen: bool,
    /// Indexed by horizon.
    pub(super) recall: [Recall; Horizon::ALL.len()],
}

impl Network {
    /// An untrained predictor, whose predictions equal its priors.
    pub fn new(shape: &Shape) -> Self {
        let layers = shape.routers.keys().map(|layer| (*layer, Layer::new(shape))).collect();
        Self { top_k: shape.top_k, layers, is_frozen: false, recall: Default::default() }
    }

    /// The most rows that a layer has learned from.
    pub fn rows(&self) -> u64 {
        self.layers.values().map(|layer| layer.rows).max().unwrap_or(0)
    }

    /// The layer that `horizon` predicts from `layer`, if the engine runs it.
    pub fn target(&self, layer: usize, horizon: Horizon) -> Option<usize> {
        self.layers.range(layer + 1..).nth(horizon.layers() - 1).map(|(target, _)| *target)
    }

    /// Predicts the routes of the [target](Self::target) layer, whose router logits are in `prior`.
    pub fn guess(&mut self, from: &Source<'_>, horizon: Horizon, prior: &[f32]) -> Option<Guess> {
        let target = self.target(from.layer, horizon)?;
        let head = &mut self.layers.get_mut(&from.layer)?.heads[horizon as usize];
        Some(head.guess(from, horizon, target, prior, self.top_k))
    }

    /// Trains on the real `logits` and `routes` of the guess's target layer. Also records the guess's recall if
    /// `counts_recall` is set.
    pub fn learn(&mut self, guess: &Guess, logits: &[f32], routes: &[Vec<Route>], counts_recall: bool) {
        let Some(layer) = self.layers.get_mut(&guess.source) else { return };
        let index = guess.horizon as usize;
        // `None` turns training off.
        let trained_rows = (!self.is_frozen).then_some(layer.rows);
        let recall = counts_recall.then_some(&mut self.recall[index]);
        layer.heads[index].learn(guess, logits, routes, trained_rows, recall);
    }

    /// Trains on a layer's `rows` and `routes`, skipping the rows before `first_row`. Returns a forecast of the layer's
    /// expert use in the next batch.
    pub fn observe(
        &mut self,
        layer: usize,
        runs: &[Run],
        rows: &[f32],
        routes: &[Vec<Route>],
        first_row: usize,
    ) -> Vec<Outlook> {
        let Some(layer) = self.layers.get_mut(&layer) else { return Vec::new() };
        if !self.is_frozen {
            layer.rows = layer.rows.saturating_add((routes.len() - first_row) as u64);
        }
        layer.next_token.observe(runs, rows, routes, first_row, !self.is_frozen)
    }

    /// Moves the parameters towards those of `other` by the fraction `share`, and copies its row counts.
    pub fn blend(&mut self, other: &mut Self, share: f32) {
        for (own, other) in self.layers.values_mut().zip(other.layers.values_mut()) {
            own.rows = other.rows;
            own.parameters().zip(other.parameters()).for_each(|(own, other)| *own += share * (*other - *own));
        }
    }

    /// For each expert of `layer`, whether it is in the top quartile by recent use.
    pub fn busiest_quarter(&self, layer: usize) -> Vec<bool> {
        let rates = self.layers.get(&layer).map(|layer| layer.next_token.rates()).unwrap_or_default();
        let mut order: Vec<usize> = (0..rates.len()).collect();
        order.sort_by(|a, b| rates[*b].total_cmp(&rates[*a]));
        let mut is_busy = vec![false; rates.len()];
        order.iter().take(rates.len() / 4).for_each(|expert| is_busy[*expert] = true);
        is_busy
    }
}
