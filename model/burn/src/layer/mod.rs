//! The blocks of a layer, for serving and for training. The formulas are those in the documentation of [`LayerSpec`].
//!
//! Blocks hold no weights and no cache. They reach both through [`Operations`] and [`Sequences`], and compute the rest
//! with [`Array`], which burn differentiates when they run on an `Autodiff` backend.

use burn::tensor::backend::Backend;
use coel_weights::{
    config::{Indexer, LayerSpec, Mixer, ModelSpec, Multipliers, PerLayerInputs},
    layout::{Role, StreamRoles},
};

pub use self::{
    context::{Attend, FromTokens, GroupKeys, Groups, Operations, Sequences},
    ends::{embed, logits},
    feed_forward::Chosen,
    parameters::{Parameters, bias_of},
};
use self::{per_layer::join_inputs, streams::Connection};
use crate::array::Array;

mod context;
mod delta_net;
mod ends;
mod feed_forward;
mod groups;
mod ngrams;
mod parameters;
mod per_layer;
mod rotary;
mod self_attention;
mod streams;

pub(crate) const IN_LAYOUT: &str = "the layout has every tensor that the layer's spec implies";

/// A layer, ready to compute. Activations are `[n, width]`.
pub struct Layer<'a, B: Backend> {
    ops: &'a dyn Operations<B>,
    spec: &'a LayerSpec,
    /// The indexer whose choice the layer attends to, which may be that of an earlier layer.
    selector: Option<&'a Indexer>,
    multipliers: Option<Multipliers>,
}

impl<'a, B: Backend> Layer<'a, B> {
    /// `ops` has the [layer's tensors](Parameters::of_layer).
    pub fn new(spec: &'a ModelSpec, layer: usize, ops: &'a dyn Operations<B>) -> Self {
        let layer = &spec.layers()[layer];
        Self { ops, spec: layer, selector: spec.indexer_for(layer), multipliers: spec.multipliers() }
    }

    /// The whole layer in one step. `experts` sums the routed experts' outputs, given their input, their weights
    /// `[n, experts]` and the router's choice.
    pub fn apply(
        &self,
        residual: Array<B>,
        sequences: &mut dyn Sequences<B>,
        tokens: FromTokens<B>,
        experts: impl FnOnce(&Array<B>, Array<B>, &Chosen) -> Array<B>,
    ) -> Array<B> {
        let [residual, normed] = self.mix(residual, tokens.ngrams, sequences);
        let routed = self.spec.experts().map(|_| {
            let scores = self.scoring(self.scores(residual.clone(), normed.clone()));
            let chosen = self.choose_among(scores.clone(), tokens.experts.as_deref());
            experts(&normed, self.gates(scores, &chosen), &chosen)
        });
        self.feed_forward(residual, normed, routed)
    }

    /// The residual stream after the mixer, and the input of the routed experts or the dense block.
    pub(crate) fn mix(
        &self,
        residual: Array<B>,
        table: Option<Array<B>>,
        sequences: &mut dyn Sequences<B>,
    ) -> [Array<B>; 2] {
        const LOOKED_UP: &str = "the caller looks up the rows of the layer's table";
        let (mut residual, mut inputs) = self.split_inputs(residual);
        if let Some(spec) = &self.spec.ngrams {
            residual = self.add_ngrams(spec, residual, &table.expect(LOOKED_UP), sequences);
        } else if let Some(spec) = self.spec.per_layer.filter(PerLayerInputs::is_source) {
            inputs = Some(self.compute_inputs(spec, &residual, table.expect(LOOKED_UP)));
        }
        if self.spec.mixer != Mixer::None {
            let output = self.mixer(&self.input(residual.clone(), StreamRoles::MIXER), sequences);
            residual = self.add(residual, self.norm(output, Role::MixerOutputNorm), StreamRoles::MIXER);
        }
        let [residual, normed] = self.after_mixer(residual);
        [join_inputs(residual, inputs), normed]
    }

    /// The results of [`mix`](Self::mix), given the residual stream after the mixer.
    pub(crate) fn after_mixer(&self, residual: Array<B>) -> [Array<B>; 2] {
        let norm = if self.has(Role::RoutedNorm) { Role::RoutedNorm } else { Role::FeedForwardNorm };
        let x = self.input(residual.clone(), StreamRoles { norm, ..StreamRoles::FEED_FORWARD });
        // Some routed experts work in a latent space, which `RoutedDown` projects into.
        [residual, self.project(x, Role::RoutedDown)]
    }

    fn mixer(&self, x: &Array<B>, sequences: &mut dyn Sequences<B>) -> Array<B> {
        match &self.spec.mixer {
            Mixer::Attention(spec) => self.attend(spec, x, sequences),
            Mixer::Latent(spec) => self.attend_latent(spec, x, sequences),
            Mixer::DeltaNet(spec) => self.recur(spec, x, sequences),
            Mixer::Compressed(spec) => self.attend_compressed(spec, x, sequences),
            other => unreachable!("{other:?} needs a definition here"),
        }
    }

    /// A block's normed input.
    fn input(&self, residual: Array<B>, roles: StreamRoles) -> Array<B> {
        match self.connection(roles) {
            Some(streams) => streams.read(residual),
            None => self.norm(residual, roles.norm),
        }
    }

    /// Adds a block's output to the residual.
    fn add(&self, residual: Array<B>, output: Array<B>, roles: StreamRoles) -> Array<B> {
        match self.connection(roles) {
            Some(streams) => streams.write(residual, output),
            None => output * self.multipliers.map_or(1.0, |m| m.residual_multiplier) + residual,
        }
    }

    /// `None` with one residual stream.
    fn connection(&self, roles: StreamRoles) -> Option<Connection<'a, B>> {
        Some(Connection { ops: self.ops, streams: self.spec.streams?, roles, norm_eps: self.spec.norm.eps })
    }

    fn has(&self, role: Role) -> bool {
        self.ops.has(role)
    }

    fn vector(&self, role: Role) -> Array<B> {
        self.ops.vector(role).expect(IN_LAYOUT)
    }

    /// The norm with this role, if the layer has one.
    fn norm(&self, x: Array<B>, role: Role) -> Array<B> {
        match self.ops.vector(role) {
            Some(weight) => self.ops.rms_norm(x, &weight, self.spec.norm.eps),
            None => x,
        }
    }

    /// The projection with this role, if the layer has one.
    fn project(&self, x: Array<B>, role: Role) -> Array<B> {
        if self.has(role) { self.linear(&x, role) } else { x }
    }

    fn linear(&self, x: &Array<B>, role: Role) -> Array<B> {
        self.ops.linear(x, role)
    }
}
