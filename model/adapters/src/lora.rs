//! The low-rank update of one matrix: `W + scale * B A`.

use rand::Rng;

use crate::{AdapterError, error::invalid};

/// The highest rank of one update. It leaves room for merged adapters, whose ranks add up.
pub const RANK_MAX: usize = 1024;

/// The update `scale * B A` of a matrix of shape `[outputs, inputs]`.
///
/// A is `[rank, inputs]`. **B is stored transposed**, as `[rank, outputs]`, so that both matmuls run over long
/// contiguous vectors. Both are row-major. The rank is between 1 and [`RANK_MAX`], and neither matrix is empty.
#[derive(Clone, PartialEq)]
pub struct Lora {
    rank: usize,
    scale: f32,
    a: Vec<f32>,
    bt: Vec<f32>,
}

impl Lora {
    /// An update from A, `[rank, inputs]`, and the transpose of B, `[rank, outputs]`.
    pub fn new(rank: usize, scale: f32, a: Vec<f32>, bt: Vec<f32>) -> Result<Self, AdapterError> {
        check_rank(rank)?;
        if [&a, &bt].iter().any(|matrix| matrix.is_empty() || !matrix.len().is_multiple_of(rank)) {
            return Err(invalid(format!("matrices of {} and {} values cannot have rank {rank}", a.len(), bt.len())));
        }
        Ok(Self { rank, scale, a, bt })
    }

    /// PEFT's default initialization: A is uniform in `±1 / sqrt(inputs)` and B is zero.
    pub(crate) fn initial(
        [outputs, inputs]: [usize; 2],
        rank: usize,
        scale: f32,
        rng: &mut impl Rng,
    ) -> Result<Self, AdapterError> {
        check_rank(rank)?;
        let bound = 1.0 / (inputs as f32).sqrt();
        // 24 random bits, scaled to `[-1, 1)`.
        let a = (0..rank * inputs).map(|_| ((rng.next_u32() >> 8) as f32 / (1 << 23) as f32 - 1.0) * bound).collect();
        Self::new(rank, scale, a, vec![0.0; rank * outputs])
    }

    pub fn rank(&self) -> usize {
        self.rank
    }

    /// The factor of `B A`; `alpha / rank` in plain LoRA.
    pub fn scale(&self) -> f32 {
        self.scale
    }

    pub fn inputs(&self) -> usize {
        self.a.len() / self.rank
    }

    pub fn outputs(&self) -> usize {
        self.bt.len() / self.rank
    }

    /// `[outputs, inputs]`, the shape of the matrix that this updates.
    pub fn shape(&self) -> [usize; 2] {
        [self.outputs(), self.inputs()]
    }

    /// A, `[rank, inputs]`.
    pub fn a(&self) -> &[f32] {
        &self.a
    }

    /// The transpose of B, `[rank, outputs]`.
    pub fn bt(&self) -> &[f32] {
        &self.bt
    }

    /// [`a`](Self::a) and [`bt`](Self::bt), for an optimizer.
    pub fn weights_mut(&mut self) -> [&mut [f32]; 2] {
        [&mut self.a, &mut self.bt]
    }

    /// The same shape, rank and scale with all values zero: a holder for gradients or optimizer state.
    pub fn zeros_like(&self) -> Self {
        Self { rank: self.rank, scale: self.scale, a: vec![0.0; self.a.len()], bt: vec![0.0; self.bt.len()] }
    }

    /// Drops the rank components whose row of A or column of B is zero, such as padding. Keeps at least one.
    pub(crate) fn trimmed(self) -> Self {
        let components = || self.a.chunks(self.inputs()).zip(self.bt.chunks(self.outputs()));
        let (a, bt): (Vec<_>, Vec<_>) = components().filter(|(a, b)| !is_zero(a) && !is_zero(b)).unzip();
        match a.len() {
            // Trimming could drop non-finite values, which a later check must still find.
            rank if rank == self.rank || !self.is_finite() => self,
            0 => Self { rank: 1, scale: self.scale, a: vec![0.0; self.inputs()], bt: vec![0.0; self.outputs()] },
            rank => Self { rank, scale: self.scale, a: a.concat(), bt: bt.concat() },
        }
    }

    /// The number of values in A and B.
    pub fn parameters(&self) -> usize {
        self.a.len() + self.bt.len()
    }

    /// Whether the scale, A or B is zero, so that the update has no effect.
    pub fn is_zero(&self) -> bool {
        self.scale == 0.0 || is_zero(&self.a) || is_zero(&self.bt)
    }

    pub fn is_finite(&self) -> bool {
        self.scale.is_finite() && self.a.iter().chain(&self.bt).all(|value| value.is_finite())
    }
}

impl std::fmt::Debug for Lora {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Lora {{ shape: {:?}, rank: {}, scale: {} }}", self.shape(), self.rank, self.scale)
    }
}

pub(crate) fn check_rank(rank: usize) -> Result<(), AdapterError> {
    match rank {
        1..=RANK_MAX => Ok(()),
        _ => Err(invalid(format!("the rank must be between 1 and {RANK_MAX}, not {rank}"))),
    }
}

pub(crate) fn is_zero(values: &[f32]) -> bool {
    values.iter().all(|value| *value == 0.0)
}

/// The transpose of a row-major matrix.
pub(crate) fn transposed(matrix: &[f32], columns: usize) -> Vec<f32> {
    (0..columns).flat_map(|column| matrix[column..].iter().step_by(columns).copied()).collect()
}
