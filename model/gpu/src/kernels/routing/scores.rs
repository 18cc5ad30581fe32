//! Launches a single row's residual addition and norm together with its router.

use burn_cubecl::CubeRuntime;
use coel_kernels::routing::Scored;
use cubecl::CubeCount;

use crate::{
    device::{exact, norm, product::LINEAR, scores},
    kernels::{
        GpuKernels, Rows,
        products::{Projection, SLABS_FEW},
        words,
    },
    launch::{ProductArg, launch},
    matrix::{Form, GpuMatrix, GpuVector},
    tables::Launch,
};

impl<R: CubeRuntime> GpuKernels<R> {
    /// `None` unless the rows are single, and the `matrices` are floats of one type. With more rows, the norm that each
    /// cube repeats would cost more than a launch.
    pub(super) fn scored_sum(
        &mut self,
        [a, b]: [&Rows<R>; 2],
        weight: &GpuVector,
        eps: f32,
        matrices: &[(&GpuMatrix, Option<&GpuVector>)],
    ) -> Option<Scored> {
        let [n, width] = a.dims();
        assert!(b.dims() == [n, width] && weight.values.len() == width);
        let Form::Exact(kind) = matrices[0].0.form else { return None };
        if n != 1 || kind == exact::FP8 || !width.is_multiple_of(exact::LANES) {
            return None;
        }
        let Projection { table, out: logits, outputs: parts } = self.projection([n, width], matrices, 1);
        let [Launch { slabs, outputs, .. }] = &table.launches[..] else { return None };
        if slabs.len() > SLABS_FEW {
            return None;
        }
        self.copier.borrow_mut().finish_staged(&self.queue, &self.arena.borrow());
        self.queue.add_work(logits.len() * width);
        let sum = self.queue.empty(width);
        let (norm, out) = self.norm([n, width], weight, eps);
        let arena = self.arena.borrow();
        let residual = words(a);
        let product = ProductArg {
            slabs: slabs.iter().cycle().take(SLABS_FEW).map(|slab| arena.slab(*slab).vectors(4)).collect(),
            // The table is also the placeholder for the plan and the pairs.
            table: table.words.arg(),
            plan: table.words.arg(),
            pairs: table.words.arg(),
            x: residual.arg(),
            int8_at: 0,
            stage: LINEAR,
            launch: 0,
            unit_rows: 1,
            stride: 1,
            first_row: 0,
        };
        // SAFETY: both rows, the norm and the matrices have one width, and the last cube has no outputs.
        unsafe {
            launch!(
                scores::norm_and_score::NormAndScore,
                self.queue,
                CubeCount::Static(outputs.div_ceil(exact::NARROW) as u32 + 1, 1, table.parts as u32),
                norm::THREADS,
                [product, words(b).arg(), norm, logits.arg(), sum.arg(), out.arg()],
                [kind, norm::thread_values(width)]
            );
        }
        let logits = parts.into_iter().zip(matrices).map(|(part, (matrix, _))| self.handle(part, [n, matrix.rows]));
        Some(Scored { logits: logits.collect(), rows: [sum, out].map(|words| self.handle(words, [n, width])) })
    }
}
