//! The weights of a layer. Matrices stay in place at their stored precision; only biases and norms are widened to f32.

use std::{io, ops::Range};

use coel_kernels::cpu::lanes::LANES;
use coel_weights::{error::LoadError, matrix::Matrix, tensors::Tensors};

use crate::{
    cpu::{CHUNK_ROWS, Cpu, Finish, Line, Simd, Strips, matmul, normalize},
    spec::{NormKind, NormPlace, Role, Spec},
};

/// Maps a layer and a role to the module's name, without `.weight` or `.bias`.
pub type Names<'a> = &'a dyn Fn(usize, Role) -> String;

fn vector(tensors: &Tensors, name: &str, len: usize) -> Result<Vec<f32>, LoadError> {
    let matrix = tensors.matrix(name, &[len])?;
    let mut values = vec![0.0; len];
    matrix.widen_row(0, &mut values);
    Ok(values)
}

fn bias(tensors: &Tensors, module: &str, len: usize) -> Result<Option<Vec<f32>>, LoadError> {
    let name = format!("{module}.bias");
    tensors.get(&name).map(|_| vector(tensors, &name, len)).transpose()
}

/// A weight matrix and its optional bias.
pub struct Linear {
    matrix: Matrix,
    bias: Option<Vec<f32>>,
}

impl Linear {
    pub fn new(matrix: Matrix, bias: Option<Vec<f32>>) -> Self {
        assert!(bias.as_ref().is_none_or(|bias| bias.len() == matrix.rows()));
        Self { matrix, bias }
    }

    /// Reads a module. A weight of another rank than two, such as a convolution's, is reshaped.
    pub fn load(tensors: &Tensors, module: &str, outputs: usize, inputs: usize) -> Result<Self, LoadError> {
        let name = format!("{module}.weight");
        let reshaped = tensors.get(&name).filter(|view| view.shape.len() != 2).and_then(|view| {
            let stored = tensors.matrix(&name, &view.shape).ok()?;
            match stored.encoding() {
                Some(encoding) => Matrix::packed(stored.memory().clone(), encoding, outputs, inputs)
                    .map(|matrix| matrix.with_global_scale(stored.global_scale())),
                None => Matrix::new(stored.memory().clone(), stored.dtype(), outputs, inputs),
            }
        });
        // A weight of rank two is read as it is. So is one that could not be reshaped, which yields the error.
        let matrix = match reshaped {
            Some(matrix) => matrix,
            None => tensors.matrix(&name, &[outputs, inputs])?,
        };
        Ok(Self { matrix, bias: bias(tensors, module, outputs)? })
    }

    pub fn outputs(&self) -> usize {
        self.matrix.rows()
    }

    pub fn inputs(&self) -> usize {
        self.matrix.cols()
    }

    /// Maps row-major `[n, inputs]` to `[n, outputs]`.
    pub fn apply(&self, cpu: &mut Cpu, x: &[f32]) -> Vec<f32> {
        let mut result = vec![0.0; x.len() / self.inputs() * self.outputs()];
        for (x, result) in x.chunks(CHUNK_ROWS * self.inputs()).zip(result.chunks_mut(CHUNK_ROWS * self.outputs())) {
            let x = Strips::from_rows(x, self.inputs());
            let mut out = Strips::default();
            self.project(cpu, &x, &mut out, &|_, _, _| ());
            out.write_rows(result);
        }
        result
    }

    pub(crate) fn project(&self, cpu: &mut Cpu, x: &Strips, out: &mut Strips, finish: Finish<'_>) {
        matmul(cpu, &self.matrix, self.bias.as_deref(), x, out, finish);
    }

    fn rows(&self, rows: Range<usize>) -> Self {
        let bias = self.bias.as_ref().map(|bias| bias[rows.clone()].to_vec());
        Self { matrix: self.matrix.row_range(rows).expect("the shape was checked on loading"), bias }
    }
}

/// A LayerNorm or an RMS norm.
pub struct Norm {
    kind: NormKind,
    pub(crate) weight: Vec<f32>,
    bias: Vec<f32>,
    eps: f32,
}

impl Norm {
    pub fn load(tensors: &Tensors, module: &str, kind: NormKind, width: usize, eps: f32) -> Result<Self, LoadError> {
        let weight = vector(tensors, &format!("{module}.weight"), width)?;
        Ok(Self { kind, weight, bias: bias(tensors, module, width)?.unwrap_or_else(|| vec![0.0; width]), eps })
    }

    pub fn unweighted(kind: NormKind, width: usize, eps: f32) -> Self {
        Self { kind, weight: vec![1.0; width], bias: vec![0.0; width], eps }
    }

    /// Normalizes row-major `[n, width]`.
    pub fn apply(&self, x: &mut [f32]) {
        for rows in x.chunks_mut(LANES * self.weight.len()) {
            let mut strips = Strips::from_rows(rows, self.weight.len());
            strips.iter_mut().for_each(|strip| self.normalize(Simd::best(), strip));
            strips.write_rows(rows);
        }
    }

    /// Normalizes a whole strip or each of its heads, depending on the length of the weight.
    pub(crate) fn normalize(&self, simd: Simd, strip: &mut [Line]) {
        for part in strip.chunks_exact_mut(self.weight.len()) {
            normalize(simd, part, self.kind, &self.weight, &self.bias, self.eps);
        }
    }
}

/// The norms around a block `f`. With each field as a function, the result is `sum(x + output(f(input(x))))`.
pub(crate) struct BlockNorms {
    pub(crate) input: Option<Norm>,
    pub(crate) output: Option<Norm>,
    pub(crate) sum: Option<Norm>,
}

pub(crate) struct Layer {
    pub(crate) attention_norms: BlockNorms,
    pub(crate) qkv: [Linear; 3],
    pub(crate) head_norms: [Option<Norm>; 3],
    pub(crate) output: Linear,
    pub(crate) mlp_norms: BlockNorms,
    pub(crate) gate: Option<Linear>,
    pub(crate) up: Linear,
    pub(crate) down: Linear,
}

impl Layer {
    pub(crate) fn load_all(spec: &Spec, tensors: &Tensors, names: Names<'_>) -> Result<Vec<Self>, LoadError> {
        let invalid = |why| io::Error::new(io::ErrorKind::InvalidData, why);
        spec.check().map_err(|why| LoadError::Io { file: tensors.sources().join(", "), source: invalid(why) })?;
        (0..spec.layers).map(|layer| Self::load(spec, tensors, &|role| names(layer, role))).collect()
    }

    fn load(spec: &Spec, tensors: &Tensors, name: &dyn Fn(Role) -> String) -> Result<Self, LoadError> {
        let Spec { width, head_size, mlp_width, norm_place, eps, .. } = *spec;
        let [q, k, v] = spec.qkv_widths();
        let linear = |role, outputs, inputs| Linear::load(tensors, &name(role), outputs, inputs);
        let norm = |is_used: bool, role, kind, width| {
            is_used.then(|| Norm::load(tensors, &name(role), kind, width, eps)).transpose()
        };
        let head_norm = |role| norm(spec.qk_norm, role, NormKind::Rms, head_size);
        let value_norm = spec.v_norm.then(|| Norm::unweighted(NormKind::Rms, head_size, eps));
        let block_norms = |role, out_role| -> Result<_, LoadError> {
            Ok(BlockNorms {
                input: norm(norm_place != NormPlace::Post, role, spec.norm, width)?,
                output: norm(norm_place == NormPlace::Sandwich, out_role, spec.norm, width)?,
                sum: norm(norm_place == NormPlace::Post, role, spec.norm, width)?,
            })
        };
        let qkv = if tensors.get(&format!("{}.weight", name(Role::Qkv))).is_some() {
            let fused = linear(Role::Qkv, q + k + v, width)?;
            [0..q, q..q + k, q + k..q + k + v].map(|rows| fused.rows(rows))
        } else {
            [linear(Role::Query, q, width)?, linear(Role::Key, k, width)?, linear(Role::Value, v, width)?]
        };
        Ok(Self {
            attention_norms: block_norms(Role::AttentionNorm, Role::AttentionOutNorm)?,
            qkv,
            head_norms: [head_norm(Role::QueryNorm)?, head_norm(Role::KeyNorm)?, value_norm],
            output: linear(Role::Output, width, q)?,
            mlp_norms: block_norms(Role::MlpNorm, Role::MlpOutNorm)?,
            gate: spec.gated.then(|| linear(Role::Gate, mlp_width, width)).transpose()?,
            up: linear(Role::Up, mlp_width, width)?,
            down: linear(Role::Down, width, mlp_width)?,
        })
    }
}
