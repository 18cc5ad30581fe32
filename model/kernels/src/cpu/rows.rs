//! Row-wise work in host memory, divided among the threads of a pool.
//!
//! One worker computes a whole row, so results do not depend on the thread count. A single row, as in decode, stays on
//! the calling thread.

use std::mem::MaybeUninit;

use super::{
    CpuKernels, storage,
    threads::{Pool, Shares},
};
use crate::{DeviceRows, DynKernels};

/// Values per work item. Fewer are not worth a second thread.
const GRAIN: usize = 4096;
/// The most rows, and values in them, that stay on the calling thread, as in speculative or concurrent decode. Opening a
/// region is estimated to take longer than they do.
const SERIAL_ROWS_MAX: usize = 8;
const SERIAL_VALUES_MAX: usize = 4 * GRAIN;

/// The threads for one row-wise operation. The default is the calling thread alone.
#[derive(Default)]
pub struct RowPool<'a>(pub(super) Option<&'a mut Pool>);

impl<'a> RowPool<'a> {
    /// The threads of the CPU's tuned kernels. Other kernels have none to lend.
    pub fn of(kernels: &'a mut dyn DynKernels) -> Self {
        Self(kernels.cpu().map(|cpu| &mut cpu.pool))
    }

    /// Calls `f` for each of `rows` rows, which costs about as much as a pass over `cost` values.
    #[track_caller]
    pub(super) fn run(self, rows: usize, cost: usize, f: &(dyn Fn(usize) + Sync)) {
        let is_worth_threads = rows > SERIAL_ROWS_MAX || rows * cost > SERIAL_VALUES_MAX;
        match self.0 {
            Some(pool) if is_worth_threads => pool.each(rows, GRAIN / cost.max(1), |_, row| f(row)),
            _ => (0..rows).for_each(f),
        }
    }

    /// Calls `f(index, item)` for each item, which stands for `cost` values.
    #[track_caller]
    pub fn each<T: Send>(self, items: &mut [T], cost: usize, f: impl Fn(usize, &mut T) + Sync) {
        let count = items.len();
        let shares = Shares::of(items);
        // SAFETY: each piece has its own item.
        self.run(count, cost, &|index| f(index, unsafe { &mut shares.part(index, 1)[0] }));
    }

    /// Calls `f(index, row)` for every row of `width` values.
    #[track_caller]
    pub fn update<T: Send>(self, values: &mut [T], width: usize, f: impl Fn(usize, &mut [T]) + Sync) {
        let rows = values.len() / width.max(1);
        let shares = Shares::of(values);
        // SAFETY: each piece has its own row.
        self.run(rows, width, &|row| f(row, unsafe { shares.part(row * width, width) }));
    }

    /// Builds `[rows, width]` values. A worker zeroes each row and passes it to `f`, so page faults are divided too.
    #[track_caller]
    pub fn build<T: Copy + Default + Send>(
        self,
        [rows, width]: [usize; 2],
        f: impl Fn(usize, &mut [T]) + Sync,
    ) -> Vec<T> {
        let mut values = Box::<[T]>::new_uninit_slice(rows * width);
        self.update(&mut values[..], width, |index, row| {
            row.fill(MaybeUninit::new(T::default()));
            // SAFETY: the row was just initialized.
            f(index, unsafe { std::slice::from_raw_parts_mut(row.as_mut_ptr().cast::<T>(), width) });
        });
        // SAFETY: every row was initialized.
        unsafe { values.assume_init() }.into_vec()
    }

    /// Concatenates `rows`, which have equal lengths.
    #[track_caller]
    pub fn gather(self, rows: &[&[f32]]) -> Vec<f32> {
        let width = rows.first().map_or(0, |row| row.len());
        self.build([rows.len(), width], |index, out: &mut [f32]| out.copy_from_slice(rows[index]))
    }

    /// The results of `f(index, row)` for every row of `width` values.
    #[track_caller]
    pub fn map<T: Default + Send>(self, values: &[f32], width: usize, f: impl Fn(usize, &[f32]) -> T + Sync) -> Vec<T> {
        /// The least cost of a row. Narrow rows, such as a router's scores, take much more work per value.
        const COST_MIN: usize = GRAIN / 4;
        let mut results = Vec::from_iter((0..values.len() / width).map(|_| T::default()));
        self.each(&mut results, width.max(COST_MIN), |row, result| *result = f(row, &values[row * width..][..width]));
        results
    }
}

/// Like [`RowPool::map`], for a tensor. The CPU reads it in place, and other devices download it.
#[track_caller]
pub fn map_device_rows<T: Default + Send>(
    kernels: &mut dyn DynKernels,
    rows: &DeviceRows,
    f: impl Fn(usize, &[f32]) -> T + Sync,
) -> Vec<T> {
    let width = rows.dims()[1];
    match kernels.cpu() {
        Some(cpu) => cpu.pool.rows().map(storage(rows.as_tensor::<CpuKernels>()).storage(), width, f),
        None => RowPool::default().map(&kernels.download(rows.clone()), width, f),
    }
}
