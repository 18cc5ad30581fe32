//! The encoder in burn's tensor operations: its readable definition, and the oracle for the tuned loops.
//!
//! It computes one sequence, with dense f32 weights and the whole matrix of scores.

use std::f32::consts::{FRAC_2_PI, SQRT_2};

use burn::{
    backend::flex::{Flex, FlexDevice},
    tensor::{Tensor, TensorData, activation::sigmoid},
};
use coel_kernels::angles::Angles;
use coel_weights::tensors::Tensors;

use crate::{
    layer::Names,
    spec::{Activation, NormKind, NormPlace, Role, Spec},
};

/// `[tokens, width]`
type Rows = Tensor<Flex, 2>;

fn rows(values: &[f32], width: usize) -> Rows {
    Tensor::from_data(TensorData::new(values.to_vec(), [values.len() / width, width]), &FlexDevice)
}

/// The output of each layer for the sequence `x`.
pub(crate) fn forward(spec: &Spec, tensors: &Tensors, names: Names<'_>, x: &[f32], angles: &Angles) -> Vec<Vec<f32>> {
    let mut x = rows(x, spec.width);
    let mut outputs = Vec::new();
    for index in 0..spec.layers {
        let layer = Layer { spec, tensors, names, index, angles };
        x = layer.block(x, Layer::attention, Role::AttentionNorm, Role::AttentionOutNorm);
        x = layer.block(x, Layer::mlp, Role::MlpNorm, Role::MlpOutNorm);
        outputs.push(x.to_data().into_vec().expect("rows are f32"));
    }
    outputs
}

struct Layer<'a> {
    spec: &'a Spec,
    tensors: &'a Tensors,
    names: Names<'a>,
    index: usize,
    angles: &'a Angles,
}

impl Layer<'_> {
    fn block(&self, x: Rows, f: fn(&Self, Rows) -> Rows, role: Role, out_role: Role) -> Rows {
        let norm = |role, x| self.norm(self.spec.norm, role, x);
        match self.spec.norm_place {
            NormPlace::Pre => x.clone() + f(self, norm(role, x)),
            NormPlace::Post => norm(role, x.clone() + f(self, x)),
            NormPlace::Sandwich => x.clone() + norm(out_role, f(self, norm(role, x))),
        }
    }

    fn attention(&self, x: Rows) -> Rows {
        let spec = self.spec;
        let [tokens, _] = x.dims();
        let qkv = match self.tensor(Role::Qkv, "weight") {
            Some(_) => self.linear(Role::Qkv, x),
            None => {
                Tensor::cat([Role::Query, Role::Key, Role::Value].map(|role| self.linear(role, x.clone())).into(), 1)
            }
        };
        let mask_value = |at: usize| {
            let query = at / tokens;
            let key = at % tokens;
            if spec.causal && key > query { -1e30 } else { 0.0 }
        };
        let mask = rows(&(0..tokens * tokens).map(mask_value).collect::<Vec<_>>(), tokens);
        let heads = (0..spec.heads).map(|head| {
            // `qkv` has the query heads, then the key heads, then the value heads.
            let key = spec.heads + head * spec.kv_heads / spec.heads;
            let [mut q, mut k, mut v] = [head, key, key + spec.kv_heads].map(|at| part(&qkv, at, spec.head_size));
            if spec.qk_norm {
                q = self.norm(NormKind::Rms, Role::QueryNorm, q);
                k = self.norm(NormKind::Rms, Role::KeyNorm, k);
            }
            if spec.v_norm {
                v = self.rms(v);
            }
            if spec.rotary_blocks > 0 {
                q = self.rotate(q);
                k = self.rotate(k);
            }
            let scores = q.matmul(k.transpose()) * spec.score_scale() + mask.clone();
            let weights = (scores.clone() - scores.max_dim(1)).exp();
            (weights.clone() / weights.sum_dim(1)).matmul(v)
        });
        self.linear(Role::Output, Tensor::cat(heads.collect(), 1))
    }

    fn rotate(&self, head: Rows) -> Rows {
        let angles = self.angles;
        let half = self.angles.half() / self.spec.rotary_blocks;
        let halves = (0..self.spec.rotary_blocks).flat_map(|block| {
            let [cos, sin] = [angles.cos(), angles.sin()].map(|table| part(&rows(table, angles.half()), block, half));
            let [a, b] = [2 * block, 2 * block + 1].map(|at| part(&head, at, half));
            [a.clone() * cos.clone() - b.clone() * sin.clone(), b * cos + a * sin]
        });
        Tensor::cat(halves.collect(), 1)
    }

    fn mlp(&self, x: Rows) -> Rows {
        let up = self.linear(Role::Up, x.clone());
        let hidden = if self.spec.gated { self.activate(self.linear(Role::Gate, x)) * up } else { self.activate(up) };
        self.linear(Role::Down, hidden)
    }

    fn activate(&self, x: Rows) -> Rows {
        let x = || x.clone();
        x() * match self.spec.activation {
            Activation::Gelu => ((x() / SQRT_2).erf() + 1.0) * 0.5,
            Activation::GeluTanh => (((x() + x() * x() * x() * 0.044715) * FRAC_2_PI.sqrt()).tanh() + 1.0) * 0.5,
            Activation::Silu => sigmoid(x()),
        }
    }

    fn norm(&self, kind: NormKind, role: Role, x: Rows) -> Rows {
        let x = if kind == NormKind::Layer { x.clone() - x.mean_dim(1) } else { x };
        self.add_bias(role, self.rms(x) * self.tensor(role, "weight").expect("a norm has a weight"))
    }

    fn rms(&self, x: Rows) -> Rows {
        x.clone() / ((x.clone() * x).mean_dim(1) + self.spec.eps).sqrt()
    }

    fn linear(&self, role: Role, x: Rows) -> Rows {
        self.add_bias(role, x.matmul(self.tensor(role, "weight").expect("a projection has a weight").transpose()))
    }

    fn add_bias(&self, role: Role, x: Rows) -> Rows {
        match self.tensor(role, "bias") {
            Some(bias) => x.add(bias),
            None => x,
        }
    }

    fn tensor(&self, role: Role, suffix: &str) -> Option<Rows> {
        let (shape, values) = self.tensors.floats(&format!("{}.{suffix}", (self.names)(self.index, role))).ok()?;
        Some(rows(&values, *shape.last()?))
    }
}

/// Columns `index * width..(index + 1) * width`.
fn part(x: &Rows, index: usize, width: usize) -> Rows {
    x.clone().narrow(1, index * width, width)
}
