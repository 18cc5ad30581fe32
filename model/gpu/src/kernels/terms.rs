//! LoRA terms on the GPU: one launch per term, after the matmul that it adds to.

use std::{
    collections::HashMap,
    sync::{Arc, Weak},
};

use burn_cubecl::CubeRuntime;
use coel_kernels::{
    Gated,
    low_rank::{Factor, GatedPairs, LowRank},
};
use cubecl::CubeCount;

use super::GpuKernels;
use crate::{
    device::low_rank,
    launch::launch,
    matrix::GpuMatrix,
    queue::{MatmulInput, Memo, Words},
};

/// Device copies of LoRA factors, keyed by host address. The weak reference prevents reuse of that address.
pub(super) type Factors = HashMap<usize, (Weak<Factor>, Memo<(), Words>)>;

/// The rows or pairs `first`, `first + step` and so on, `count` in all.
#[derive(Clone, Copy)]
pub(super) struct Strided {
    pub(super) first: usize,
    pub(super) step: usize,
    pub(super) count: usize,
}

/// An expert's LoRA matrices, and the (row, expert) pairs of a plan that they apply to.
pub(super) struct ExpertTerms<'a> {
    pub(super) expert: &'a Gated<GpuMatrix>,
    pub(super) pairs: &'a GatedPairs,
    pub(super) at: Strided,
}

/// The buffers of a matmul.
pub(super) struct Operands<'a> {
    /// One of the stages of [`product`](crate::device::product).
    pub(super) stage: u32,
    pub(super) x: &'a MatmulInput,
    /// The plan's pairs. Projections do not read them.
    pub(super) pairs: &'a Words,
    pub(super) out: &'a Words,
}

impl<R: CubeRuntime> GpuKernels<R> {
    /// Adds the LoRA term of the factors `pair` to the outputs of `matrix`, which begin at `offset`. `at`
    /// selects the rows or pairs that get the term.
    pub(super) fn add_term(
        &self,
        matrix: &GpuMatrix,
        pair: &LowRank,
        operands: &Operands<'_>,
        offset: usize,
        at: Strided,
    ) {
        assert_eq!([pair.outputs(), pair.inputs()], [matrix.rows, matrix.cols]);
        if at.count == 0 {
            return;
        }
        let [a, b] = pair.factors().map(|factor| self.factor(factor));
        let int8_at = if matrix.form.reads_int8() { operands.x.int8_at } else { 0 };
        // SAFETY: the LoRA factors match the matrix's shape, and the matmul has read and written the same ranges.
        unsafe {
            launch!(
                low_rank::add_term::AddTerm,
                self.queue,
                CubeCount::new_1d(at.count as u32),
                low_rank::THREADS,
                [
                    operands.x.words.arg(),
                    operands.pairs.arg(),
                    a.arg(),
                    b.arg(),
                    operands.out.arg(),
                    operands.stage,
                    int8_at,
                    at.first as u32,
                    at.step as u32,
                    offset as u32,
                    pair.inputs() as u32,
                    pair.outputs() as u32,
                    pair.rank() as u32
                ]
            );
        }
    }

    /// The device's copy of `factor`. Copies of dropped adapters are freed when a new one is made.
    fn factor(&self, factor: &Arc<Factor>) -> Arc<Words> {
        let mut factors = self.factors.borrow_mut();
        let address = Arc::as_ptr(factor).addr();
        if !factors.contains_key(&address) {
            factors.retain(|_, (factor, _)| factor.strong_count() > 0);
        }
        let (_, copy) = factors.entry(address).or_insert_with(|| (Arc::downgrade(factor), Memo::default()));
        copy.get((), |()| self.queue.keep(factor.bytes()))
    }
}
