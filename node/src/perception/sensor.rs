//! Takes readings of the real machine. Values that cannot be read are omitted, and impose no limit.

use std::collections::BTreeSet;
use std::sync::OnceLock;

use coel_model::serve::device_name::Device;
use coel_os::sensor;
use tracing::info;

use super::readings::{Cpu, Memory, Readings};

type MemoryLimit = dyn Fn() -> Option<(u64, u64)> + Send + Sync;
static EXTRA_LIMIT: OnceLock<Box<MemoryLimit>> = OnceLock::new();

/// Adds a memory limit that the operating system does not report, such as that of an emulated machine, for the nodes of
/// this process. `reading` returns the limit and the bytes used by all programs, including this one. Only the first
/// call has an effect.
pub fn limit_memory(reading: impl Fn() -> Option<(u64, u64)> + Send + Sync + 'static) {
    EXTRA_LIMIT.get_or_init(|| Box::new(reading));
}

/// The machine, as this process sees it.
#[derive(Default)]
pub(super) struct Sensor {
    system: sensor::Sensor,
    /// Whether it was logged that the GPU does not report its memory.
    is_gpu_silent: bool,
}

impl Sensor {
    /// Counts these processes as part of this one from the next reading on. Returns their anonymous memory.
    pub fn count_as_own(&mut self, processes: BTreeSet<u32>) -> u64 {
        self.system.count_as_own(processes)
    }

    /// Samples the machine, and the memory of each of `gpus`. Blocking. CPU use is the mean since the previous call, so
    /// calls must be at least [`SAMPLE_PERIOD`](super::SAMPLE_PERIOD) apart.
    pub fn read(&mut self, gpus: &[Device]) -> (Readings, Vec<Option<Memory>>) {
        let sample = self.system.read();
        let convert = |sensor::Memory { limit_bytes, used_bytes, stalled }| Memory { limit_bytes, used_bytes, stalled };
        let machine = sample.machine.map(convert);
        let mut memory = Vec::from_iter(machine);
        memory.extend(sample.groups.into_iter().map(convert));
        if let Some((limit, used)) = EXTRA_LIMIT.get().and_then(|reading| reading()) {
            memory.push(Memory::new(limit, used));
        }
        let readings = Readings {
            memory,
            anonymous_bytes: sample.anonymous_bytes,
            cpu: sample.cpu.iter().map(|cpu| Cpu::new(cpu.cores, cpu.used_by_others)).collect(),
            gpu: None,
        };
        (readings, gpus.iter().map(|device| self.gpu_memory(*device, machine)).collect())
    }

    /// `machine` is the system memory, which an integrated GPU allocates from.
    fn gpu_memory(&mut self, device: Device, machine: Option<Memory>) -> Option<Memory> {
        let Some(memory) = coel_model::serve::drivers::memory(device) else {
            if !self.is_gpu_silent {
                self.is_gpu_silent = true;
                info!(%device, "the driver does not report free GPU memory; assuming that the whole budget is usable");
            }
            return None;
        };
        if memory.shares_host_memory {
            return machine;
        }
        Some(Memory::new(memory.total, memory.total.saturating_sub(memory.free)))
    }
}
