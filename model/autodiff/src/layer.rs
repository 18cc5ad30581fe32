//! What one layer computes, in the families that have adapters. `coel_burn::Decoder` is the same with a KV cache.

use std::sync::Arc;

use burn::tensor::backend::Backend;
use coel_adapters::LayerAdapter;
use coel_autodiff_cpu::attention::Attention;
use coel_burn::internals::{Array, angles};
use coel_weights::{
    config::{Experts, LayerSpec, Multipliers},
    layer_weights::LayerWeights,
    layout::Role,
};

use crate::{
    batch::Layout,
    blocks::{Blocks, softmax},
    frozen::{Frozen, Site},
    graph::{Graph, Var, constant, value},
    routes::{Routes, Routing},
};

pub(crate) struct Layer<'a, B: Backend, K: Blocks<B>> {
    pub(crate) blocks: &'a K,
    pub(crate) spec: &'a LayerSpec,
    pub(crate) multipliers: Option<Multipliers>,
    /// For norms and biases.
    pub(crate) weights: &'a LayerWeights,
    pub(crate) frozen: &'a Frozen<K::Matrix>,
    pub(crate) adapter: &'a LayerAdapter,
    pub(crate) layout: &'a Arc<Layout>,
    pub(crate) graph: &'a mut Graph<B>,
}

impl<B: Backend, K: Blocks<B>> Layer<'_, B, K> {
    /// The residual stream after the layer.
    pub(crate) fn apply(&mut self, x: Var<B>) -> (Var<B>, Routing) {
        let multiplier = self.multipliers.map_or(1.0, |m| m.residual_multiplier);
        let x = self.attend(&self.norm(x.clone(), Role::InputNorm)) * multiplier + x;
        let normed = self.norm(x.clone(), Role::FeedForwardNorm);
        let (routed, routing) = self.spec.experts().map(|experts| self.route(experts, &normed)).unzip();
        let output = routed.into_iter().chain(self.block(&normed)).reduce(|routed, shared| routed + shared);
        (output.expect("a layer has experts or a dense block") * multiplier + x, routing.unwrap_or_default())
    }

    /// The norm with this role, if the layer has one.
    fn norm(&self, x: Var<B>, role: Role) -> Var<B> {
        match self.weights.vector(role) {
            Some(weight) => self.blocks.norm(x, weight, self.spec.norm.eps),
            None => x,
        }
    }

    fn linear(&mut self, x: &Var<B>, role: Role) -> Var<B> {
        let updates = &mut |sites: &[Site]| self.graph.updates(self.adapter, sites.iter().copied());
        self.blocks.linear(x, self.frozen, Site::Trunk(role), updates)
    }

    /// [`linear`](Self::linear) plus `bias`, if the layer has it.
    fn affine(&mut self, x: &Var<B>, role: Role, bias: Role) -> Var<B> {
        let y = self.linear(x, role);
        match self.weights.vector(bias) {
            Some(bias) => y + constant(Array::<B>::row(bias, self.blocks.platform().device())),
            None => y,
        }
    }

    fn attend(&mut self, x: &Var<B>) -> Var<B> {
        let spec = self.spec.attention().expect("`Model::open` refuses other mixers");
        let roles = [(Role::Query, Role::QueryBias), (Role::Key, Role::KeyBias), (Role::Value, Role::ValueBias)];
        let [q, k, v] = roles.map(|(role, bias)| self.affine(x, role, bias));
        let mut qkv = [self.norm(q, Role::QueryNorm), self.norm(k, Role::KeyNorm), v];
        if let Some(limit) = spec.clip_qkv {
            qkv = qkv.map(|x| x.clamp(-limit, limit));
        }
        let positions = self.layout.positions.iter().copied();
        let ([q, k, v], angles) =
            (qkv, Arc::new(angles(&spec.rotary.frequencies(spec.head_dim), &spec.rotary, positions)));
        let qkv = [self.blocks.rotate(q, &angles), self.blocks.rotate(k, &angles), v];
        let attention = Attention {
            heads: spec.heads,
            kv_heads: spec.kv_heads,
            head_dim: spec.head_dim,
            window: self.spec.cache.window(),
            scale: self.multipliers.map_or((spec.head_dim as f32).sqrt().recip(), |m| m.attention_multiplier),
        };
        self.affine(&self.blocks.attend(qkv, attention, self.layout), Role::Output, Role::OutputBias)
    }

    /// The routed experts. Gradients flow through the weights of their outputs into the router's input, but not through its choice.
    fn route(&mut self, experts: &Experts, x: &Var<B>) -> (Var<B>, Routing) {
        let mut scores = self.linear(x, Role::Router);
        let routes = Arc::new(Routes::choose(experts, &self.blocks.download(value(&scores))));
        if experts.router.normalize {
            // Rescaling the chosen probabilities to sum to 1 is a softmax over the chosen scores.
            let shape: [usize; 2] = scores.dims();
            scores = scores + constant(Array::<B>::new(routes.mask(shape[0]), shape, self.blocks.platform().device()));
        }
        let gates = softmax(scores);
        let routing = routes.summary(&self.blocks.download(value(&gates)));
        let updates = &mut |sites: &[Site]| self.graph.updates(self.adapter, sites.iter().copied());
        (self.blocks.experts(x, gates, routes, self.frozen, updates), routing)
    }

    /// The dense block or the shared expert, if the layer has one.
    fn block(&mut self, x: &Var<B>) -> Option<Var<B>> {
        self.weights.matrix(Role::Gate)?;
        let (gate, up) = (self.linear(x, Role::Gate), self.linear(x, Role::Up));
        let y = self.linear(&self.blocks.swiglu(gate, up), Role::Down);
        Some(match self.weights.matrix(Role::SharedGate) {
            Some(_) => y * self.linear(x, Role::SharedGate).sigmoid(),
            None => y,
        })
    }
}
