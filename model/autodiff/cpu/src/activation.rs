//! The activations of gated blocks, with their gradients.

use std::f32::consts::FRAC_2_PI;

use coel_kernels::{math::sigmoid, per_isa};
use coel_weights::matrix::Activation;

use crate::{
    Isa,
    rows::{sum, swiglu, swiglu_backward},
};

/// `g * sigmoid(linear * g + cubic * g^3) * (u + offset)`, after clamping `g <= limit` and `|u| <= limit`. Every
/// activation has this form. Squared ReLU has a step in place of the sigmoid, and takes `u` as `g`.
#[derive(Clone, Copy, PartialEq)]
pub struct Gating {
    linear: f32,
    cubic: f32,
    offset: f32,
    limit: f32,
    is_step: bool,
}

impl Gating {
    const SILU: Self = Self { linear: 1.0, cubic: 0.0, offset: 0.0, limit: f32::INFINITY, is_step: false };

    pub fn of(activation: Activation) -> Self {
        match activation {
            Activation::Silu => Self::SILU,
            // `(1 + tanh(x)) / 2` is `sigmoid(2 x)`.
            Activation::GeluTanh => {
                let linear = 2.0 * FRAC_2_PI.sqrt();
                Self { linear, cubic: 0.044715 * linear, ..Self::SILU }
            }
            Activation::ClampedSwiglu { alpha, limit } => Self { linear: alpha, offset: 1.0, limit, ..Self::SILU },
            Activation::ClampedSilu { limit } => Self { limit, ..Self::SILU },
            Activation::Relu2 => Self { is_step: true, ..Self::SILU },
        }
    }

    /// `out = factor * activation(gate, up)`.
    pub fn forward(self, gate: &[f32], up: &[f32], factor: f32, out: &mut [f32]) {
        if self == Self::SILU {
            swiglu(Isa::best(), gate, up, factor, out);
        } else {
            general(Isa::best(), self, gate, up, factor, out);
        }
    }

    /// Replaces the inputs with their gradients, given the output gradient `d`. Returns the gradient of `factor`.
    pub fn backward(self, gate: &mut [f32], up: &mut [f32], factor: f32, d: &mut [f32]) -> f32 {
        if self == Self::SILU {
            swiglu_backward(Isa::best(), gate, up, factor, d)
        } else {
            general_backward(Isa::best(), self, gate, up, factor, d)
        }
    }

    /// The three factors of the result: `g`, the sigmoid or step, and `u + offset`. Clamping propagates NaN.
    #[inline(always)]
    fn factors(self, gate: f32, up: f32) -> [f32; 3] {
        let g = if gate > self.limit { self.limit } else { gate };
        let u = if up.abs() > self.limit { self.limit.copysign(up) } else { up };
        let open = if self.is_step { f32::from(g > 0.0) } else { sigmoid(g * (self.linear + self.cubic * g * g)) };
        [g, open, u + self.offset]
    }
}

per_isa! {
    fn general(isa: Isa, form: Gating, gate: &[f32], up: &[f32], factor: f32, out: &mut [f32]) {
        for (out, (gate, up)) in out.iter_mut().zip(gate.iter().zip(up)) {
            let [g, open, u] = form.factors(*gate, *up);
            *out = factor * (g * open * u);
        }
    }
}

per_isa! {
    fn general_backward(isa: Isa, form: Gating, gate: &mut [f32], up: &mut [f32], factor: f32, d: &mut [f32]) -> f32 {
        for (d, (gate, up)) in d.iter_mut().zip(gate.iter_mut().zip(up)) {
            let [g, open, u] = form.factors(*gate, *up);
            let scaled = *d * factor;
            // The derivative of `g * open` with respect to `g`.
            let slope = open + g * open * (1.0 - open) * (form.linear + 3.0 * form.cubic * g * g);
            *gate = if *gate > form.limit { 0.0 } else { scaled * u * slope };
            *up = if up.abs() > form.limit { 0.0 } else { scaled * g * open };
            *d *= g * open * u;
        }
        sum(d, d, |d, _| d)
    }
}
