//! [`Summing`] on a GPU. Sums are `[n, 2 * d]` words, in the fixed-point form of `device::mix`.

use burn_cubecl::CubeRuntime;
use coel_kernels::{
    DeviceRows,
    routing::{
        RoutedOutputs,
        summing::{RowWeight, Summing},
    },
};
use coel_weights::slices::GROUP;
use cubecl::CubeCount;

use super::Outputs;
use crate::{
    device::{mix, norm},
    kernels::{GpuKernels, joined},
    launch::launch,
    queue::Words,
};

/// Words per term in the table of `mix::add_terms`: its row of the outputs, and its weight.
const TERM_WORDS: usize = 2;

/// The table of `mix::add_terms`, and the number of rows in it. It has an entry for each row that has terms, followed by
/// all terms, sorted by row.
fn term_table(terms: &[RowWeight]) -> (Vec<u32>, usize) {
    let mut order = Vec::from_iter(0..terms.len());
    order.sort_by_key(|index| terms[*index].row);
    let by_row = Vec::from_iter(order.chunk_by(|a, b| terms[*a].row == terms[*b].row));
    let mut table = Vec::new();
    let mut terms_offset = by_row.len() * mix::ROW_WORDS;
    for indices in &by_row {
        let RowWeight { row, step, .. } = terms[indices[0]];
        table.extend([row, i32::from(step) as u32, terms_offset as u32, indices.len() as u32]);
        terms_offset += TERM_WORDS * indices.len();
    }
    table.extend(order.iter().flat_map(|index| [*index as u32, terms[*index].weight.to_bits()]));
    (table, by_row.len())
}

impl<R: CubeRuntime> GpuKernels<R> {
    /// Adds `outputs` to the `rows` rows of `table`, or clears those rows if there are no outputs.
    fn update_sums(&self, sums: &Words, outputs: Option<&Words>, table: &[u32], [rows, width]: [usize; 2]) {
        let table = self.queue.upload(table);
        // SAFETY: both callers name only rows of `sums` and of `outputs`. Without outputs, there are no terms.
        unsafe {
            launch!(
                mix::add_terms::AddTerms,
                self.queue,
                CubeCount::new_1d(rows as u32),
                norm::THREADS,
                [table.arg(), outputs.unwrap_or(&table).arg(), sums.arg(), width as u32, u32::from(outputs.is_some())]
            );
        }
    }
}

impl<R: CubeRuntime> Summing for GpuKernels<R> {
    fn zeroed_sums(&self, [n, d]: [usize; 2]) -> Option<DeviceRows> {
        // `attach_sums` binds the sums from any row on, so every row must be aligned.
        if !(2 * d).is_multiple_of(self.queue.alignment()) {
            return None;
        }
        let sums = self.queue.empty(2 * n * d);
        // An entry without terms for each row.
        let table = Vec::from_iter((0..n as u32).flat_map(|row| [row, 0, 0, 0]));
        self.update_sums(&sums, None, &table, [n, d]);
        Some(self.handle(sums, [n, 2 * d]))
    }

    fn joined_input(&self, parts: &[&DeviceRows]) -> DeviceRows {
        let dims: [usize; 2] = [parts.iter().map(|part| part.dims()[0]).sum(), parts[0].dims()[1]];
        assert!(parts.iter().all(|part| part.dims()[1] == dims[1]));
        let floats = joined::join(&self.queue, &self.buffers(parts));
        let input = if dims[1].is_multiple_of(GROUP) { self.quantized(&floats, dims).words } else { floats };
        self.handle(input, dims)
    }

    fn add_terms(&self, sums: &DeviceRows, outputs: &DeviceRows, terms: &[RowWeight]) {
        let [n, words] = sums.dims();
        assert!(outputs.dims() == [terms.len(), words / 2] && terms.iter().all(|term| (term.row as usize) < n));
        let (table, rows) = term_table(terms);
        let buffers = self.buffers(&[sums, outputs]);
        self.update_sums(&buffers[0], Some(&buffers[1]), &table, [rows, words / 2]);
    }

    fn read_sums(&self, sums: &DeviceRows) -> Vec<f64> {
        let words = self.queue.read(self.buffers(&[sums]))();
        let join_words = |pair: &[f32; 2]| {
            let [high, low] = pair.map(|word| i64::from(word.to_bits() as i32));
            if low < 0 { f64::NAN } else { ((high << mix::LOW_BITS) + low) as f64 }
        };
        words[0].as_chunks::<2>().0.iter().map(join_words).collect()
    }

    fn attach_sums(&self, outputs: &mut RoutedOutputs, sums: &DeviceRows, first_row: usize) {
        let outputs: &mut Outputs = outputs.0.downcast_mut().expect("outputs of a GPU");
        let [n, words] = sums.dims();
        let rows = outputs.routes.rows();
        assert!(first_row + rows <= n && 2 * outputs.values.len() == rows * (outputs.routes.top_k + 1) * words);
        outputs.sums = Some(self.buffers(&[sums])[0].part(first_row * words, rows * words));
    }
}
