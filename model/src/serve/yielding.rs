//! Makes the compute thread of a low-priority engine yield the CPU, by using fewer threads and by pausing.
//!
//! A batch may mix requests, so the whole engine stops yielding while it has any foreground work.

use std::time::Duration;

use coel_kernels::cpu::CpuKernels;
use coel_os::priority;
use coel_weights::isa::Isa;

use super::{device_name::Device, executor::Executor, setup::ExecutorKind, state::EngineState};
use crate::system::guest::{Guest, NICE_FAIR, NICE_LOW};

/// The longest pause. Jobs wait during a pause, and some have deadlines.
const PAUSE_MAX: Duration = Duration::from_secs(4);

pub(super) struct Yielding {
    guest: Guest,
    is_foreground: bool,
    threads: usize,
    /// The maximum thread count, if the thread pool can be resized. That is the case for the tuned CPU kernels, which
    /// own no tensors and whose results do not depend on the thread count.
    resizes_up_to: Option<usize>,
}

impl Yielding {
    pub(super) fn new(device: Device, state: &EngineState) -> Self {
        let on_cpu = device == Device::Cpu;
        let is_tuned = state.settings.executor == ExecutorKind::Tuned;
        let threads = match state.settings.threads {
            _ if !on_cpu && state.settings.device_expert_bytes.is_none() => 1,
            0 => std::thread::available_parallelism().map_or(1, usize::from),
            threads => threads,
        };
        let resizes_up_to = (on_cpu && is_tuned).then_some(threads);
        Self { guest: Guest::new(is_tuned || !on_cpu), is_foreground: false, threads, resizes_up_to }
    }

    /// Pauses and resizes the thread pool as the load of other programs requires. Call it between two rounds.
    pub(super) fn give_way(&mut self, executor: &mut Executor) {
        let state = executor.state();
        self.guest.give_way(self.threads, |paused| {
            state.watchdog.rest();
            paused < PAUSE_MAX && !state.is_shut_down() && !state.is_foreground()
        });
        let is_foreground = state.is_foreground();
        if is_foreground != self.is_foreground {
            self.is_foreground = is_foreground;
            tracing::debug!("{}", if is_foreground { "foreground work began" } else { "foreground work ended" });
        }
        let threads_max = if is_foreground { usize::MAX } else { self.guest.threads_max() };
        let threads = self.resizes_up_to.map_or(self.threads, |most| most.min(threads_max));
        // macOS and Windows yield by priority instead of by pausing. A new thread pool inherits the priority.
        let has_new_priority = priority::switch_to(if is_foreground { NICE_FAIR } else { NICE_LOW });
        let needs_new_pool = has_new_priority && self.resizes_up_to.is_some();
        if threads != self.threads || needs_new_pool {
            self.threads = threads;
            tracing::debug!(threads, "adapting the compute threads to other programs' load");
            executor.replace_kernels(Box::new(CpuKernels::new(Isa::best(), threads)));
        }
    }
}
