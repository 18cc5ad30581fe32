//! Tracks the resources that training uses, so that `perception` does not count them as load from other programs.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, MutexGuard};

use coel_os::sync::lock;
use tokio_util::sync::CancellationToken;

/// Training's use of this machine. Cloning is cheap.
#[derive(Clone, Default)]
pub(crate) struct TrainingLoad(Arc<Mutex<State>>);

#[derive(Default)]
struct State {
    shares: Vec<Arc<TrainingShare>>,
    spare_bytes: Option<u64>,
}

/// The resources used by one training stage, or by one `coel train` process.
#[derive(Default)]
pub(crate) struct TrainingShare {
    pub host_bytes: u64,
    pub gpu_bytes: u64,
    /// The process id of a `coel train` command, which computes the loss. `None` for a stage.
    pub process: Option<u32>,
    /// Cancelled when the machine runs out of memory.
    pub evicted: CancellationToken,
}

/// Keeps a [`TrainingShare`] counted until it is dropped.
pub(crate) struct Counted {
    load: TrainingLoad,
    pub share: Arc<TrainingShare>,
}

impl TrainingLoad {
    fn state(&self) -> MutexGuard<'_, State> {
        lock(&self.0)
    }

    pub fn count(&self, share: TrainingShare) -> Counted {
        let share = Arc::new(share);
        self.state().shares.push(share.clone());
        Counted { load: self.clone(), share }
    }

    /// The memory that is reserved on the host and on GPUs.
    pub fn reserved_bytes(&self) -> (u64, u64) {
        let add = |(host, gpu): (u64, u64), share: &Arc<TrainingShare>| {
            (host.saturating_add(share.host_bytes), gpu.saturating_add(share.gpu_bytes))
        };
        self.state().shares.iter().fold((0, 0), add)
    }

    pub fn processes(&self) -> BTreeSet<u32> {
        self.state().shares.iter().filter_map(|share| share.process).collect()
    }

    /// Free memory that neither serving nor other programs need; `None` until it is measured.
    pub fn spare_bytes(&self) -> Option<u64> {
        self.state().spare_bytes
    }

    pub fn set_spare_bytes(&self, bytes: Option<u64>) {
        self.state().spare_bytes = bytes;
    }

    /// Tells the stages to free their memory. Returns whether any stage was newly evicted.
    pub fn evict(&self) -> bool {
        let state = self.state();
        let mut has_evicted = false;
        for share in &state.shares {
            let is_running_stage = share.process.is_none() && !share.evicted.is_cancelled();
            if is_running_stage {
                share.evicted.cancel();
                has_evicted = true;
            }
        }
        has_evicted
    }
}

impl Drop for Counted {
    fn drop(&mut self) {
        self.load.state().shares.retain(|share| !Arc::ptr_eq(share, &self.share));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stages_are_evicted_once_and_counted_until_they_are_dropped() {
        let load = TrainingLoad::default();
        let _command = load.count(TrainingShare { process: Some(7), ..TrainingShare::default() });
        assert!(!load.evict(), "a command without stages has nothing to evict");
        let stage = load.count(TrainingShare { host_bytes: 5, gpu_bytes: 3, ..TrainingShare::default() });
        assert_eq!([load.evict(), load.evict(), stage.share.evicted.is_cancelled()], [true, false, true]);
        assert_eq!(load.reserved_bytes(), (5, 3));
        drop(stage);
        assert_eq!((load.reserved_bytes(), load.processes()), ((0, 0), [7].into()));
    }
}
