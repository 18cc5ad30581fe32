//! Benchmarks an engine's device, and the CPU to which it offloads experts.

use coel_common::footprint::measured_blocks;
use coel_kernels::{
    DynKernels,
    speed::{ExpertSpeed, TokenExperts, prefill_speedup},
};
use coel_weights::config::ModelSpec;

use super::Executor;
use crate::serve::{
    device::workload::exact_encoding,
    error::EngineError,
    pace::{OffloadBenchmark, benchmark_bytes},
};

/// Caps the width of a benchmarked dense block. A full-width block can take hundreds of megabytes, outside any budget.
const MEASURED_WIDTH_MAX: usize = 1024;

/// The assumed size of a block-quantized weight until an expert is loaded: 4.5 bits.
const QUANTIZED_WEIGHT_BYTES: f64 = 4.5 / 8.0;

/// The benchmark of one set of kernels.
struct Run {
    speed: ExpertSpeed,
    prefill_speedup: [f64; 2],
    wait_share: f64,
}

fn run(kernels: &mut dyn DynKernels, spec: &ModelSpec, token: TokenExperts) -> Run {
    let mut speedup = prefill_speedup(kernels, token);
    let encoding = exact_encoding(spec);
    let (mut speed, wait_share) =
        crate::system::with_wait_share(|| ExpertSpeed::measure_encoded(kernels, token, encoding));
    // Block-quantized weights prefill on integer kernels like Q4 slices, so the exact (float) benchmark does not apply.
    if encoding.is_some() {
        let [q4_speedup, q8_speedup] = speedup;
        speed.rows_s *= q4_speedup;
        speedup = [1.0, q8_speedup / q4_speedup];
    }
    Run { speed, prefill_speedup: speedup, wait_share }
}

impl Executor {
    /// Benchmarks expert throughput. With CPU offload, it records both speeds for the planner, and returns their mean
    /// over this engine's experts.
    pub(crate) fn measure_speed(&mut self) -> Result<ExpertSpeed, EngineError> {
        let token = measured_blocks(&self.state.spec);
        if self.state.spec.sparse_layers().next().is_none() {
            return self.measure_dense_speed(token);
        }
        self.lend_to_benchmark(benchmark_bytes(&self.state.spec));
        let speed = self.measure_expert_speed(token);
        self.lend_to_benchmark(0);
        speed
    }

    fn measure_expert_speed(&mut self, token: TokenExperts) -> Result<ExpertSpeed, EngineError> {
        self.compute(|executor| {
            let gpu = executor.measure_device(token);
            let stored_bytes = executor.stored_expert_bytes(token);
            let Some(cpu) = executor.cpu.as_mut() else { return Ok(gpu) };
            let gpu_share = cpu.capacity() as f64 / stored_bytes;
            let host = run(cpu.kernels(), &executor.state.spec, token);
            executor.state.pace(|pace| {
                pace.wait_share = pace.wait_share.max(host.wait_share);
                pace.offload = Some(OffloadBenchmark { gpu, host: host.speed, host_speedup: host.prefill_speedup });
            });
            Ok(gpu.with(gpu_share.min(1.0), host.speed))
        })
    }

    /// The stored size of the experts that this engine may be assigned, extrapolated from those that it holds.
    fn stored_expert_bytes(&self, token: TokenExperts) -> f64 {
        let spec = &self.state.spec;
        // An engine whose own layers have no experts may be assigned any expert of the model.
        let experts = match self.state.routed_experts() {
            0 => spec.sparse_layers().count() * spec.num_experts(),
            own => own,
        };
        let held_mean = self.state.accounts(|accounts| {
            let bytes: u64 = accounts.in_memory.values().map(|(_, bytes)| *bytes).sum();
            bytes.checked_div(accounts.in_memory.len() as u64)
        });
        let spec = &self.state.spec;
        let weights = (token.expert_bytes() / token.dtype.size()) as f64;
        let each_bytes = match held_mean {
            Some(bytes) => bytes as f64,
            None if exact_encoding(spec).is_some() => weights * QUANTIZED_WEIGHT_BYTES,
            None if spec.fp8_block().is_some() => weights,
            None => token.expert_bytes() as f64,
        };
        experts as f64 * each_bytes
    }

    fn measure_device(&mut self, token: TokenExperts) -> ExpertSpeed {
        let device = run(&mut *self.kernels, &self.state.spec, token);
        self.state.pace(|pace| {
            pace.prefill_speedup = device.prefill_speedup;
            pace.wait_share = device.wait_share;
        });
        device.speed
    }

    /// Benchmarks a model without experts. A layer's feed-forward block counts as one expert.
    fn measure_dense_speed(&mut self, blocks: TokenExperts) -> Result<ExpertSpeed, EngineError> {
        let width = blocks.intermediate_size;
        let token = TokenExperts { intermediate_size: width.min(MEASURED_WIDTH_MAX), ..blocks };
        let speed = self.compute(|executor| Ok(executor.measure_device(token)))?;
        Ok(ExpertSpeed { rows_s: speed.rows_s * token.intermediate_size as f64 / width as f64, ..speed })
    }
}
