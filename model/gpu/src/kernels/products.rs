//! Launches the matmuls of projections and experts.
//!
//! Any number of projections of the same rows take one launch. All experts of a layer take three: gate and up,
//! activation, and down. With block types and single rows, the first two are one. A matmul needs one more launch for each
//! additional [`Form`] among its matrices, and on CUDA for each additional common block type. Projections of
//! single rows take their first two types in one launch.

use std::{ops::Range, sync::Arc};

use burn_cubecl::CubeRuntime;
use coel_kernels::{ExpertWork, Gated, low_rank::GatedPairs};
use coel_weights::{matrix::Activation, slices::GROUP};
use cubecl::{CubeCount, Runtime, wgpu::WgpuRuntime};

use super::{
    GpuKernels, Rows, TensorCores,
    terms::{ExpertTerms, Operands, Strided},
    words,
};
use crate::{
    device::{
        dot::Language,
        exact, gate_up, mma, packed,
        product::{BLOCK, DOWN, GATE_UP, LINEAR},
        quantize, sliced,
        specialized::Decoder,
        wide,
    },
    launch::{ProductArg, SEQUENCE_MAX, launch},
    matrix::{Form, GpuMatrix, GpuVector},
    queue::{MatmulInput, Words, cubes},
    tables::{self, Bias, Division, Entry, Launch, Table},
    vulkan::Opened,
};

/// Rows per tile without tensor cores.
const TILE_ROWS: usize = packed::ROWS;
/// Up to this many rows are multiplied one by one, where the alternative is a tile on tensor cores.
const SINGLE_ROWS_MAX: usize = 2;
const WIDE_ROWS_MAX: usize = wide::SHAPES[wide::SHAPES.len() - 1].rows;
/// A float matmul has narrow cubes if it has at most this many outputs in all of its rows.
const NARROW_OUTPUTS_MAX: usize = 4096;
/// The most threads that exchange values by shuffles.
const SHUFFLED_THREADS: usize = 8;
/// The two slab counts that a launch can bind. There are only two, because each count compiles a separate kernel.
pub(super) const SLABS_FEW: usize = 2;
const SLABS_MANY: usize = SEQUENCE_MAX;
/// The most bindings of a matmul apart from its slabs.
const OTHER_BINDINGS: usize = 6;

/// The instructions available to kernels on a device, apart from tensor cores.
#[derive(Clone, Copy)]
pub(super) struct Instructions {
    pub(super) language: Language,
    pub(super) shuffles: bool,
}

impl Instructions {
    pub(super) const CUDA: Self = Self { language: Language::Cuda, shuffles: true };

    pub(super) fn wgsl(opened: &Opened) -> Self {
        let threads = WgpuRuntime::client(&opened.device).properties().hardware.plane_size_min as usize;
        Self { language: Language::Wgsl, shuffles: opened.has_shuffles && threads >= SHUFFLED_THREADS }
    }
}

/// The gate and up table, and the down table.
pub(super) type ExpertTables = [Table<Words>; 2];

/// Matrices that read the same rows, and the memory for their outputs.
pub(super) struct Projection {
    pub(super) table: Arc<Table<Words>>,
    pub(super) out: Words,
    /// Each matrix's part of `out`.
    pub(super) outputs: Vec<Words>,
}

/// The result of [`tables::pairs`], on the device.
#[derive(Clone)]
pub(super) struct Pairs {
    pub(super) words: Words,
    /// The number of hidden values of all pairs together.
    pub(super) hidden: usize,
}

impl Pairs {
    /// The number of pairs. Each takes two words.
    fn pair_count(&self) -> usize {
        self.words.len() / 2
    }
}

/// The assignment of rows to experts, on the device. A *unit* is up to `unit_rows` pairs of one expert.
pub(super) struct RowAssignment {
    pub(super) words: Words,
    pub(super) units: usize,
    pub(super) unit_rows: usize,
    pub(super) pairs: Pairs,
}

/// The kind of a matmul, and the rows that it reads.
#[derive(Clone, Copy)]
enum Stage<'a> {
    Linear {
        rows: usize,
    },
    GateUp(&'a RowAssignment),
    /// Gate and up with their activation, for a paired table and units of one row.
    Hidden(&'a RowAssignment, Activation),
    Down(&'a RowAssignment),
}

/// The kind, the alpha and the limit that [`quantize::activated`] takes for `activation`.
fn activation_arguments(activation: Activation) -> (u32, f32, f32) {
    match activation {
        Activation::Silu => (quantize::SILU, 0.0, 0.0),
        Activation::GeluTanh => (quantize::GELU_TANH, 0.0, 0.0),
        Activation::ClampedSwiglu { alpha, limit } => (quantize::CLAMPED_SWIGLU, alpha, limit),
        Activation::ClampedSilu { limit } => (quantize::CLAMPED_SILU, 0.0, limit),
        Activation::Relu2 => (quantize::RELU2, 0.0, 0.0),
    }
}

/// The tables of `experts` over rows of `d` values.
pub(super) fn expert_tables(
    experts: &[Option<&Gated<GpuMatrix>>],
    d: usize,
    division: Division,
) -> [Table<Vec<u32>>; 2] {
    for Gated { gate, up, down } in experts.iter().flatten() {
        assert!([gate.cols, up.cols, down.rows] == [d; 3] && down.cols == up.rows);
        // The empty gate of an ungated expert has no parts, and so no entries.
        assert_eq!(gate.rows, if gate.activation.is_gated() { up.rows } else { 0 });
    }
    // The first table has each expert's gate and up matrices, and the second its down matrix.
    [0..2, 2..3].map(|indices| {
        let entries = experts.iter().map(|expert| {
            let matrices = expert.iter().flat_map(|expert| indices.clone().map(|index| expert.each()[index]));
            matrices.zip(0..).map(|(matrix, offset)| Entry { matrix, bias: Bias::Own, offset, heads: 1 }).collect()
        });
        Table::new(&entries.collect::<Vec<_>>(), division)
    })
}

impl<R: CubeRuntime> GpuKernels<R> {
    pub(super) fn division(&self) -> Division {
        let bindings = self.queue.client().properties().hardware.max_bindings as usize;
        let slabs_max = bindings.saturating_sub(OTHER_BINDINGS).clamp(1, SLABS_MANY);
        Division { slabs_max, specializes: self.instructions.language == Language::Cuda }
    }

    /// Whether `launch` has [`wide`] tiles.
    fn is_wide(&self, launch: &Launch) -> bool {
        launch.decoder.is_specialized() && self.tensor_cores == TensorCores::Auto
    }

    /// The decoder of `launch` without tensor cores.
    fn packed_decoder(&self, launch: &Launch) -> Decoder {
        // Turning subgroups off is how the self-check falls back to the portable kernels.
        let is_portable = !self.instructions.shuffles || self.tensor_cores == TensorCores::Emulated;
        if is_portable { Decoder::Portable } else { launch.decoder }
    }

    /// Whether [`gate_up`] can run `table`. On CUDA, two portable decoders exceed a thread's registers.
    fn can_activate(&self, table: &Table<Words>) -> bool {
        let is_specialized = |launch| self.packed_decoder(launch).is_specialized();
        table.is_paired && (self.instructions.language != Language::Cuda || table.launches.iter().all(is_specialized))
    }

    /// Rows per unit, when a matrix of `table` gets up to `rows` rows, and `usual_rows` on average. A unit should hold all
    /// of a matrix's rows, since each reads it again.
    pub(super) fn unit_rows<W>(&self, rows: usize, usual_rows: usize, table: &Table<W>) -> usize {
        let is_wide = table.launches.iter().any(|launch| self.is_wide(launch));
        if rows <= 1 || (is_wide && rows <= SINGLE_ROWS_MAX) {
            return 1;
        }
        if is_wide {
            // Routes are uneven, so there is room for half as many rows again.
            let wanted = rows.min(usual_rows + usual_rows / 2);
            return wide::SHAPES.iter().map(|shape| shape.rows).find(|rows| *rows >= wanted).unwrap_or(WIDE_ROWS_MAX);
        }
        // With few rows, these tensor core kernels would launch too few cubes to pay off.
        if rows > TILE_ROWS && self.tensor_cores != TensorCores::Off && table.reads_int8() {
            mma::ROWS
        } else {
            TILE_ROWS
        }
    }

    /// The largest tile within a unit that keeps the multiprocessors busy, or else the smallest.
    fn wide_shape(&self, launch: &Launch, unit_rows: usize, rows: usize) -> wide::Shape {
        let shared_bytes = self.queue.client().properties().hardware.max_shared_memory_size;
        let fills_device = |shape: &wide::Shape| {
            let cubes = rows.div_ceil(shape.rows) * launch.outputs.div_ceil(shape.outputs());
            if shape.needs_neighbours() {
                cubes >= 2 * self.processors && 2 * shape.shared_bytes(launch.decoder.common()) < shared_bytes
            } else {
                cubes >= self.processors * 3 / 4
            }
        };
        wide::SHAPES.into_iter().filter(|shape| shape.rows <= unit_rows).rfind(fills_device).unwrap_or(wide::SHAPES[0])
    }

    /// For each matrix, with its bias, `x [n, heads * in] -> [n, out]`. Each head has an equal share of a matrix's
    /// rows.
    pub(super) fn project(
        &mut self,
        x: &Rows<R>,
        matrices: &[(&GpuMatrix, Option<&GpuVector>)],
        heads: usize,
    ) -> Vec<Words> {
        let [rows, width] = x.dims();
        let Projection { table, out, outputs } = self.projection(x.dims(), matrices, heads);
        let multiply_adds = out.len() * width / heads;
        self.multiply(&table, Stage::Linear { rows }, &self.input(x, &table), &out, multiply_adds);
        outputs
    }

    /// Prepares [`Self::project`] for an input of these dimensions.
    pub(super) fn projection(
        &mut self,
        [rows, width]: [usize; 2],
        matrices: &[(&GpuMatrix, Option<&GpuVector>)],
        heads: usize,
    ) -> Projection {
        let mut entries = Vec::new();
        let mut offset = 0;
        for (matrix, bias) in matrices {
            assert!(heads * matrix.cols == width && bias.is_none_or(|bias| bias.values.len() == matrix.rows));
            let bias = bias.map_or(Bias::None, |bias| Bias::Given(&bias.values));
            entries.push(Entry { matrix, bias, offset, heads });
            offset += matrix.rows.next_multiple_of(self.queue.alignment());
        }
        let out_width = offset;
        let out = self.queue.empty(rows * out_width);
        let outputs = entries.iter().map(|entry| out.part(rows * entry.offset, rows * entry.matrix.rows)).collect();
        let place = &matrices[0].0.parts[0].place;
        let division = self.division();
        let ids = matrices.iter().flat_map(|(matrix, bias)| [Some(matrix.id), bias.map(|bias| bias.id)]).collect();
        let table = self.projections.entry((place.slab(), place.at(), heads)).or_default().get(ids, |_| {
            let mut table = Table::new(&[entries], division);
            table.join_launches(division);
            let words = self.queue.keep(&table.words);
            table.at(words)
        });
        Projection { table, out, outputs }
    }

    /// Runs experts on rows that the host has assigned, with outputs in the order of `work`. `adapted` is empty or has
    /// one entry per item of `work`.
    pub(super) fn planned_experts(
        &self,
        x: &Rows<R>,
        work: &[ExpertWork<'_, GpuMatrix>],
        adapted: &[Option<&GatedPairs>],
    ) -> Words {
        let [n, d] = x.dims();
        assert!(work.iter().flat_map(|work| work.rows).all(|row| (*row as usize) < n));
        // Staged experts may still be arriving. Later waves are not awaited.
        for matrix in work.iter().flat_map(|work| work.expert.each()) {
            self.copier.borrow_mut().finish(&self.queue, &self.arena.borrow(), matrix.id);
        }
        let experts: Vec<_> = work.iter().map(|work| Some(work.expert)).collect();
        let [gate_up, down] = expert_tables(&experts, d, self.division());
        let counts = work.iter().map(|work| work.rows.len());
        let usual_rows = counts.clone().sum::<usize>().div_ceil(work.len().max(1));
        let unit_rows = self.unit_rows(counts.clone().max().unwrap_or(0), usual_rows, &gate_up);
        let host_plan = tables::plan(counts, unit_rows);
        let pairs = work.iter().flat_map(|work| work.rows.iter().map(|row| (*row, work.expert.up.rows)));
        let (host_pairs, hidden) = tables::pairs(pairs);
        let units = host_plan.len() / tables::unit_words(unit_rows);
        // A dense layer has the same matrices in every step, and shares its plan with the other layers.
        let [gate_up_words, down_words, plan_words, pair_words] = if work.len() == 1 {
            let [gate_up_words, down_words] = self.queue.lasting_tables([&gate_up.words, &down.words]);
            let [plan_words, pair_words] = self.queue.tables([&host_plan, &host_pairs]);
            [gate_up_words, down_words, plan_words, pair_words]
        } else {
            self.queue.tables([&gate_up.words, &down.words, &host_plan, &host_pairs])
        };
        let plan = RowAssignment { words: plan_words, units, unit_rows, pairs: Pairs { words: pair_words, hidden } };
        let mut terms = Vec::new();
        let mut first = 0;
        for (item, lora_pairs) in work.iter().zip(adapted) {
            let count = item.rows.len();
            if let Some(pairs) = *lora_pairs {
                terms.push(ExpertTerms { expert: item.expert, pairs, at: Strided { first, step: 1, count } });
            }
            first += count;
        }
        let activations = work.chunk_by(|a, b| a.expert.gate.activation == b.expert.gate.activation).map(|run| {
            let values = run.iter().map(|work| work.rows.len() * work.expert.up.rows.next_multiple_of(GROUP));
            (run[0].expert.gate.activation, values.sum())
        });
        let activations: Vec<_> = activations.collect();
        self.feed_forward(x, &[gate_up.at(gate_up_words), down.at(down_words)], &plan, &activations, &terms)
    }

    /// Runs the experts of `plan`, and returns `[pairs, d]`. A pair's output is undefined if its expert is not in the
    /// tables. Each entry of `activations` is a function and the number of consecutive hidden values that it applies
    /// to.
    pub(super) fn feed_forward(
        &self,
        x: &Rows<R>,
        [gate_up, down]: &ExpertTables,
        plan: &RowAssignment,
        activations: &[(Activation, usize)],
        terms: &[ExpertTerms<'_>],
    ) -> Words {
        let values = plan.pairs.hidden;
        // In this order, the outputs can later take the place of the gate and up values, and the memory after them.
        let hidden = self.operand([1, values]);
        // `matrix` is 0 for the gate, 1 for up and 2 for down.
        let add_terms = |matrix: usize, stage, x: &MatmulInput, out: &Words, offset| {
            for ExpertTerms { expert, pairs, at } in terms {
                if let Some(pair) = pairs.each()[matrix] {
                    let operands = Operands { stage, x, pairs: &plan.pairs.words, out };
                    self.add_term(expert.each()[matrix], pair, &operands, offset, *at);
                }
            }
        };
        let work = 2 * values * x.dims()[1];
        // LoRA terms are added between the matmul and the activation.
        if let [(activation, _)] = activations
            && self.can_activate(gate_up)
            && plan.unit_rows == 1
            && terms.is_empty()
        {
            self.multiply(gate_up, Stage::Hidden(plan, *activation), &self.input(x, gate_up), &hidden.words, work);
        } else {
            let gates_ups = self.queue.empty(2 * values);
            let input = self.input(x, gate_up);
            self.multiply(gate_up, Stage::GateUp(plan), &input, &gates_ups, work);
            add_terms(0, GATE_UP, &input, &gates_ups, 0);
            add_terms(1, GATE_UP, &input, &gates_ups, values);
            drop(input);
            let mut first = 0;
            for (activation, count) in activations.iter().filter(|(_, count)| *count > 0) {
                self.activate(*activation, &gates_ups, &hidden.words, first..first + count);
                first += count;
            }
        }
        let outputs = self.queue.empty(plan.pairs.pair_count() * x.dims()[1]);
        self.multiply(down, Stage::Down(plan), &hidden, &outputs, values * x.dims()[1]);
        add_terms(2, DOWN, &hidden, &outputs, 0);
        outputs
    }

    /// Writes the hidden values in `range` to `hidden`, as f32 and int8.
    fn activate(&self, activation: Activation, gates_ups: &Words, hidden: &Words, range: Range<usize>) {
        let (kind, alpha, limit) = activation_arguments(activation);
        let values = gates_ups.len() / 2;
        assert!(range.end <= values);
        // SAFETY: both buffers were allocated for `values` hidden values.
        unsafe {
            launch!(
                quantize::activate::Activate,
                self.queue,
                cubes(range.len().div_ceil(quantize::THREADS)),
                quantize::THREADS,
                [gates_ups.arg(), hidden.arg(), values as u32, range.start as u32, range.end as u32, alpha, limit],
                [kind]
            );
        }
    }

    /// `x` as an input of `table`. Quantizes it first if `table` needs the int8 form and `x` lacks it.
    fn input(&self, x: &Rows<R>, table: &Table<Words>) -> MatmulInput {
        let buffer = words(x);
        let values = x.dims().iter().product::<usize>();
        let has_int8 = buffer.len() > values;
        if has_int8 || !table.reads_int8() {
            return MatmulInput { words: buffer, int8_at: values as u32 };
        }
        self.quantized(&buffer, x.dims())
    }

    /// The floats in `buffer` followed by their int8 form.
    pub(super) fn quantized(&self, buffer: &Words, dims: [usize; 2]) -> MatmulInput {
        assert!(dims[1].is_multiple_of(GROUP));
        let values = dims[0] * dims[1];
        let out = self.operand(dims);
        // SAFETY: the rows are whole groups, so `out` is large enough for both forms.
        unsafe {
            launch!(
                quantize::quantize::Quantize,
                self.queue,
                cubes(values.div_ceil(quantize::THREADS)),
                quantize::THREADS,
                [buffer.arg(), out.words.arg(), values as u32]
            );
        }
        out
    }

    /// Launches a matmul of `work` multiply-adds. One that exceeds a submission is split between units.
    fn multiply(&self, table: &Table<Words>, stage: Stage<'_>, x: &MatmulInput, out: &Words, work: usize) {
        // An expert's units may be partly empty, so a launch covers more `rows` than the `used_rows` that cost work.
        let (rows, used_rows, unit_rows) = match stage {
            Stage::Linear { rows } => (rows, rows, self.unit_rows(rows, rows, table)),
            Stage::GateUp(plan) | Stage::Hidden(plan, _) | Stage::Down(plan) => {
                (plan.units * plan.unit_rows, plan.pairs.pair_count(), plan.unit_rows)
            }
        };
        let Some(work_max) = self.queue.work_max().filter(|work_max| work > *work_max) else {
            self.queue.add_work(work);
            return self.multiply_rows(table, stage, x, out, 0..rows, unit_rows);
        };
        let row_work = work.div_ceil(used_rows);
        let step = (work_max / (unit_rows * row_work)).max(1) * unit_rows;
        for first in (0..rows).step_by(step) {
            let end = rows.min(first + step);
            self.queue.add_work((end - first) * row_work);
            self.multiply_rows(table, stage, x, out, first..end, unit_rows);
        }
    }

    fn multiply_rows(
        &self,
        table: &Table<Words>,
        stage: Stage<'_>,
        x: &MatmulInput,
        out: &Words,
        rows: Range<usize>,
        unit_rows: usize,
    ) {
        let (code, plan, stride) = match stage {
            Stage::Linear { rows } => (LINEAR, None, rows),
            Stage::GateUp(plan) | Stage::Hidden(plan, _) => (GATE_UP, Some(plan), plan.pairs.hidden),
            Stage::Down(plan) => (DOWN, Some(plan), 0),
        };
        let arena = self.arena.borrow();
        let emulated = self.tensor_cores == TensorCores::Emulated;
        let is_joined = table.is_joined && unit_rows == 1 && self.packed_decoder(&table.launches[0]).is_specialized();
        for (launch, index) in table.launches.iter().zip(0..) {
            // The second launch that this kernel computes, or else its only one.
            let second = match (is_joined, index) {
                (true, 0) => &table.launches[1],
                (true, 1) => continue,
                _ => launch,
            };
            let Launch { form, decoder, slabs, outputs, columns } = launch;
            let slab_count = if slabs.len() <= SLABS_FEW { SLABS_FEW } else { SLABS_MANY };
            let bindings = self.division().slabs_max.min(slab_count);
            let product = ProductArg {
                // Slabs are repeated to fill the spare bindings.
                slabs: slabs.iter().cycle().take(bindings).map(|slab| arena.slab(*slab).vectors(4)).collect(),
                table: table.words.arg(),
                // Projections read neither the plan nor the pairs, so the table is bound as a placeholder.
                plan: plan.map_or(&table.words, |plan| &plan.words).arg(),
                pairs: plan.map_or(&table.words, |plan| &plan.pairs.words).arg(),
                x: x.words.arg(),
                int8_at: if form.reads_int8() { x.int8_at } else { 0 },
                stage: code,
                launch: index,
                unit_rows: unit_rows as u32,
                stride: stride as u32,
                first_row: rows.start as u32,
            };
            let grid = |cube_outputs: usize, tile: usize| {
                let x = second.outputs.max(*outputs).div_ceil(cube_outputs);
                let y = rows.len().div_ceil(tile);
                CubeCount::Static(x as u32, y as u32, table.parts as u32)
            };
            let out = out.arg();
            let tile = unit_rows.min(TILE_ROWS);
            // SAFETY: the table was made of matrices that are in their slabs, and whose shapes fit `x` and `out`.
            unsafe {
                match *form {
                    Form::Exact(kind) => {
                        let is_narrow =
                            kind != exact::FP8 && code == LINEAR && rows.len() * outputs <= NARROW_OUTPUTS_MAX;
                        let [tile, cube_outputs] = if is_narrow { [1, exact::NARROW] } else { [tile, BLOCK] };
                        launch!(
                            exact::exact::Exact,
                            self.queue,
                            grid(cube_outputs, tile),
                            exact::THREADS,
                            [product, out],
                            [kind, tile, cube_outputs]
                        );
                    }
                    Form::Packed if let Stage::Hidden(_, activation) = stage => {
                        let (kind, alpha, limit) = activation_arguments(activation);
                        let decoder = self.packed_decoder(launch);
                        let shape = gate_up::shape_for(decoder);
                        launch!(
                            gate_up::gate_up::GateUp,
                            self.queue,
                            CubeCount::new_2d(outputs.div_ceil(GROUP) as u32, rows.len() as u32),
                            gate_up::THREADS,
                            [product, self.codebooks.arg(), out, alpha, limit],
                            [kind, shape, self.instructions.language, decoder]
                        );
                    }
                    Form::Packed if unit_rows > 1 && self.is_wide(launch) => {
                        let shape = self.wide_shape(launch, unit_rows, rows.len());
                        launch!(
                            mma::wide_mma::WideMma,
                            self.queue,
                            grid(shape.outputs(), shape.rows),
                            wide::THREADS,
                            [product, self.codebooks.arg(), out],
                            [shape, *decoder]
                        );
                    }
                    Form::Packed if unit_rows >= mma::ROWS => {
                        launch!(
                            mma::packed_mma::PackedMma,
                            self.queue,
                            grid(mma::PACKED_BLOCKS * BLOCK, mma::ROWS),
                            mma::PACKED_THREADS,
                            [product, self.codebooks.arg(), out],
                            [emulated]
                        );
                    }
                    Form::Packed => {
                        let decoder = self.packed_decoder(launch);
                        let shape = packed::Shape::new(tile, *columns, decoder);
                        launch!(
                            packed::packed::Packed,
                            self.queue,
                            grid(shape.outputs(), shape.rows),
                            packed::THREADS,
                            [product, self.codebooks.arg(), out],
                            [shape, self.instructions.language, decoder, self.packed_decoder(second)]
                        );
                    }
                    Form::Sliced { refined } if unit_rows >= mma::ROWS => {
                        launch!(
                            mma::mma::Mma,
                            self.queue,
                            grid(mma::BLOCKS * BLOCK, mma::ROWS),
                            mma::THREADS,
                            [product, out],
                            [refined, emulated]
                        );
                    }
                    Form::Sliced { refined } => {
                        launch!(
                            sliced::sliced::Sliced,
                            self.queue,
                            grid(BLOCK, tile),
                            sliced::threads(tile),
                            [product, out],
                            [refined, tile]
                        );
                    }
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use coel_kernels::{DeviceWork, DynKernels, Gated};
    use coel_weights::{
        matrix::{DType, Matrix},
        slices::Weight,
    };

    use super::{GpuKernels, TensorCores};
    use crate::vulkan;

    const WIDTH: usize = 32;

    fn values(rows: usize) -> Vec<f32> {
        (0..rows * WIDTH).map(|index| (index as f32).sin()).collect()
    }

    /// The outputs of a projection and of two experts.
    fn products(kernels: &mut dyn DynKernels) -> [Vec<f32>; 2] {
        let bytes: Vec<u8> = values(WIDTH).into_iter().flat_map(f32::to_le_bytes).collect();
        let weight: Weight = Matrix::new(bytes.into(), DType::F32, WIDTH, WIDTH).unwrap().into();
        let matrix = kernels.matrix(weight.clone());
        let expert = kernels.expert(Gated { gate: weight.clone(), up: weight.clone(), down: weight });
        let x = kernels.upload(values(19), WIDTH);
        let rows: Vec<u32> = (0..19).collect();
        let work = [&rows[..], &rows[16..]].map(|rows| DeviceWork { expert: &expert, rows });
        let outputs = [kernels.linear(&x, &matrix, None), kernels.experts(&x, &work)];
        outputs.map(|output| kernels.download(output))
    }

    #[test]
    fn a_matmul_that_exceeds_a_submission_is_split() {
        let Some(opened) = vulkan::or_skip(vulkan::open(0)) else { return };
        let mut kernels = GpuKernels::vulkan(opened, TensorCores::Off);
        // The split run goes first, so that skipped rows cannot find their results in a reused buffer.
        let [split, whole] = [16 * WIDTH * WIDTH, 1 << 30].map(|work| {
            kernels.queue.set_work_max(work as u64);
            let before = kernels.queue.counts().launches;
            (products(&mut kernels), kernels.queue.counts().launches - before)
        });
        assert_eq!(split.0, whole.0);
        // The projection takes two launches, gate and up four, and down two.
        assert_eq!(split.1, whole.1 + 5);
    }
}
