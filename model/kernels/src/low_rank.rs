//! LoRA terms, which adapters add to a matrix's outputs: `W x + B (A x)`.
//!
//! The weights stay in host memory and belong to no device, so an expert can move between a GPU and the CPU without
//! them. Kernels that need another form, such as a device copy or BF16, create it on first use.
//!
//! The terms of a sliced expert read int8 activations, as the expert does. A peer that receives only those therefore
//! computes the same bits.

use std::{
    collections::BTreeMap,
    ops::Range,
    sync::{Arc, OnceLock},
};

use coel_weights::{
    layout::Role,
    matrix::{DType, Matrix},
    slices::BLOCK_ROWS,
};
use half::bf16;

use crate::Gated;

/// The largest rank. A GPU keeps `A x` in shared memory.
pub const RANK_MAX: usize = 1024;

/// One of the two matrices of a [`LowRank`].
#[derive(Debug)]
pub struct Factor {
    exact: Matrix,
    narrow: OnceLock<Matrix>,
}

impl Factor {
    fn new(values: &[f32], cols: usize) -> Arc<Self> {
        let exact = matrix(values.iter().map(|value| value.to_le_bytes()), DType::F32, cols);
        Arc::new(Self { exact, narrow: OnceLock::new() })
    }

    /// The values as little-endian f32.
    pub fn bytes(&self) -> &[u8] {
        self.exact.bytes()
    }

    /// In f32, or rounded to BF16 if `narrow`.
    pub(crate) fn matrix(&self, narrow: bool) -> &Matrix {
        let round = || {
            let values = self.bytes().as_chunks().0.iter().map(|value| f32::from_le_bytes(*value));
            matrix(values.map(|value| bf16::from_f32(value).to_le_bytes()), DType::BF16, self.exact.cols())
        };
        if narrow { self.narrow.get_or_init(round) } else { &self.exact }
    }
}

fn matrix<const N: usize>(values: impl ExactSizeIterator<Item = [u8; N]>, dtype: DType, cols: usize) -> Matrix {
    let rows = values.len() / cols;
    Matrix::new(values.flatten().collect::<Vec<u8>>().into(), dtype, rows, cols).expect("whole rows")
}

/// A pair of matrices `A [rank, inputs]` and `B [outputs, rank]`.
#[derive(Clone, Debug)]
pub struct LowRank {
    a: Arc<Factor>,
    b: Arc<Factor>,
    outputs: usize,
}

impl LowRank {
    /// Packs row-major `a [rank, inputs]` and `scale` times the transpose of `bt [rank, outputs]`. `None` unless `rank`
    /// is in `1..=RANK_MAX` and both have that rank.
    pub fn new(a: &[f32], bt: &[f32], rank: usize, scale: f32) -> Option<Self> {
        Self::split(a, bt, rank, scale).map(|[whole]| whole)
    }

    /// Like [`new`](Self::new), for `N` matrices of equal shape that were adapted as one, such as a fused gate and up
    /// projection. The pairs share `A`.
    pub fn split<const N: usize>(a: &[f32], bt: &[f32], rank: usize, scale: f32) -> Option<[Self; N]> {
        let divides = |values: &[f32], parts| !values.is_empty() && values.len().is_multiple_of(parts);
        if !(1..=RANK_MAX).contains(&rank) || !divides(a, rank) || !divides(bt, rank * N) {
            return None;
        }
        let a = Factor::new(a, a.len() / rank);
        let outputs = bt.len() / rank / N;
        Some(std::array::from_fn(|part| {
            let mut blocks = vec![0.0; outputs.next_multiple_of(BLOCK_ROWS) * rank];
            // A row of `bt` has the outputs of all `N` matrices, one after the other.
            for (index, row) in bt.chunks_exact(outputs).skip(part).step_by(N).enumerate() {
                for (output, value) in row.iter().enumerate() {
                    let block = output / BLOCK_ROWS;
                    let lane = output % BLOCK_ROWS;
                    blocks[(block * rank + index) * BLOCK_ROWS + lane] = value * scale;
                }
            }
            Self { a: a.clone(), b: Factor::new(&blocks, rank * BLOCK_ROWS), outputs }
        }))
    }

    pub fn rank(&self) -> usize {
        self.a.exact.rows()
    }

    pub fn inputs(&self) -> usize {
        self.a.exact.cols()
    }

    pub fn outputs(&self) -> usize {
        self.outputs
    }

    /// `A [rank, inputs]`, and `B` as `[blocks of 16 outputs, rank, 16]`.
    pub fn factors(&self) -> [&Arc<Factor>; 2] {
        [&self.a, &self.b]
    }
}

/// The host memory that `pairs` use, including the BF16 copies that the CPU may make. An `A` that consecutive pairs
/// share is counted once.
pub fn bytes<'a>(pairs: impl IntoIterator<Item = &'a LowRank>) -> u64 {
    let mut previous: Option<&LowRank> = None;
    let mut f32_bytes: usize = 0;
    for pair in pairs {
        let shares_a = previous.is_some_and(|previous| Arc::ptr_eq(&previous.a, &pair.a));
        if !shares_a {
            f32_bytes += pair.a.bytes().len();
        }
        f32_bytes += pair.b.bytes().len();
        previous = Some(pair);
    }
    // A BF16 copy adds half.
    f32_bytes as u64 * 3 / 2
}

/// The pairs of a gated block.
pub type GatedPairs = Gated<Option<LowRank>>;

/// One adapter's pairs for a layer, without those of routed experts.
#[derive(Clone, Debug, Default)]
pub struct LayerPairs {
    pub qkv: [Option<LowRank>; 3],
    pub output: Option<LowRank>,
    /// Pairs of the dense block or the shared expert.
    pub block: Option<GatedPairs>,
    /// Pairs of the mixer's other projections.
    pub others: BTreeMap<Role, LowRank>,
}

impl LayerPairs {
    /// The pair of one of the mixer's projections.
    pub fn get(&self, role: Role) -> Option<&LowRank> {
        match role {
            Role::Query => self.qkv[0].as_ref(),
            Role::Key => self.qkv[1].as_ref(),
            Role::Value => self.qkv[2].as_ref(),
            Role::Output => self.output.as_ref(),
            _ => self.others.get(&role),
        }
    }
}

/// Consecutive rows of a batch, and their adapter's pairs for a layer.
pub type AdaptedRows<'a> = (Range<usize>, &'a LayerPairs);

/// A LoRA pair applied to one of an operation's matrices, for a range of batch rows.
#[derive(Clone, Debug)]
pub struct Term<'a> {
    /// An index into the operation's matrices.
    pub matrix: usize,
    pub pair: &'a LowRank,
    pub rows: Range<usize>,
}

impl<'a> Term<'a> {
    /// The terms of the `adapted` rows. `select` returns an adapter's pair for each of the operation's matrices.
    pub fn all<const N: usize>(
        adapted: &[AdaptedRows<'a>],
        select: impl Fn(&'a LayerPairs) -> [Option<&'a LowRank>; N],
    ) -> Vec<Self> {
        let terms = adapted.iter().flat_map(|(rows, pairs)| {
            let pairs = select(pairs).into_iter().enumerate();
            pairs.filter_map(move |(matrix, pair)| Some(Self { matrix, pair: pair?, rows: rows.clone() }))
        });
        terms.collect()
    }

    /// Like [`all`](Self::all), for the mixer's projections with these roles.
    pub fn of_roles(adapted: &[AdaptedRows<'a>], roles: impl IntoIterator<Item = Role>) -> Vec<Self> {
        if adapted.is_empty() {
            return Vec::new();
        }
        let roles: Vec<_> = roles.into_iter().collect();
        let terms = adapted.iter().flat_map(|(rows, pairs)| {
            let term =
                |(matrix, role): (usize, &Role)| Some(Self { matrix, pair: pairs.get(*role)?, rows: rows.clone() });
            roles.iter().enumerate().filter_map(term)
        });
        terms.collect()
    }

    /// Adds the term to `y [n, outputs]`, given `x [n, inputs]`, on the caller's thread.
    pub fn add_to(&self, x: &[f32], y: &mut [f32]) {
        let Range { start, end } = self.rows.clone();
        let inputs = self.pair.inputs();
        let outputs = self.pair.outputs();
        self.pair.add_to(&x[start * inputs..end * inputs], &mut y[start * outputs..end * outputs]);
    }
}
