//! The CPU platform: burn's Flex backend on a thread pool.
//!
//! Flex's own `rayon` feature runs a single-row matmul on one thread. Here tiles, experts and attention blocks are the
//! parallel tasks, and each burn operation is single-threaded.

use std::thread;

use burn::{
    backend::flex::{Flex, FlexDevice, FlexTensor},
    tensor::{DType, Element, FloatDType, TensorData, TensorMetadata, f16, ops::FloatTensorOps},
};
use bytemuck::Pod;
use coel_os::priority;
use half::slice::HalfFloatSliceExt;
use rayon::{ThreadPool, ThreadPoolBuilder, prelude::*};

use crate::{array::Array, platform::Platform};

pub(crate) struct Cpu {
    /// `None` computes on the caller's thread.
    pool: Option<ThreadPool>,
}

impl Cpu {
    pub(crate) fn new(threads: usize) -> Self {
        let threads = pool_size(threads, cores());
        // The pool's threads take the caller's priority.
        let nice = priority::current();
        let builder = ThreadPoolBuilder::new()
            .num_threads(threads)
            .thread_name(|index| format!("coel-burn-{index}"))
            .start_handler(move |_| priority::lower_to(nice));
        Self { pool: (threads > 1).then(|| builder.build().expect("the system starts compute threads")) }
    }
}

pub(crate) fn cores() -> usize {
    thread::available_parallelism().map_or(1, usize::from)
}

/// 0 asks for one thread per core. More than that would exceed the scratch bound without being faster.
fn pool_size(threads: usize, cores: usize) -> usize {
    if threads == 0 { cores } else { threads.min(cores) }
}

impl Platform<Flex> for Cpu {
    fn device(&self) -> &FlexDevice {
        &FlexDevice
    }

    fn is_host(&self) -> bool {
        true
    }

    fn map(&self, count: usize, task: &(dyn Fn(usize) -> Array<Flex> + Sync)) -> Vec<Array<Flex>> {
        match &self.pool {
            Some(pool) if count > 1 => pool.install(|| (0..count).into_par_iter().with_max_len(1).map(task).collect()),
            _ => (0..count).map(task).collect(),
        }
    }

    /// Flex converts f16 one value at a time, through f64.
    fn widen(&self, tensor: FlexTensor) -> Array<Flex> {
        match tensor.as_slice::<f16>() {
            Some(halves) => {
                let mut values = vec![0.0f32; halves.len()];
                halves.convert_to_f32_slice(&mut values);
                Array(FlexTensor::from_data(TensorData::new(values, tensor.shape())))
            }
            None => Array(Flex::float_cast(tensor, FloatDType::F32)),
        }
    }

    fn write_floats(&self, table: FlexTensor, first: usize, rows: FlexTensor) -> FlexTensor {
        match table.dtype() {
            DType::F16 => write::<f16>(table, first, &rows),
            _ => write::<f32>(table, first, &rows),
        }
    }

    fn write_ints(&self, table: FlexTensor, first: usize, rows: FlexTensor) -> FlexTensor {
        write::<i8>(table, first, &rows)
    }
}

/// Flex's `slice_assign` always copies the whole destination, which here is a layer's KV cache.
fn write<E: Element + Pod>(mut table: FlexTensor, first: usize, rows: &FlexTensor) -> FlexTensor {
    let start = first * table.shape()[1];
    let rows = rows.to_contiguous();
    let values = rows.storage::<E>();
    table.storage_mut::<E>()[start..start + values.len()].copy_from_slice(values);
    table
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_pool_has_at_most_one_thread_per_core() {
        assert_eq!([0, 1, 3, 100].map(|threads| pool_size(threads, 8)), [8, 1, 3, 8]);
        assert_eq!(Cpu::new(0).pool.map_or(1, |pool| pool.current_num_threads()), cores());
    }
}
