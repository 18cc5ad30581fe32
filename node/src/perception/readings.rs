//! The inputs of an estimate: one sample of the machine, and the node's own budgets.

/// One sample of the machine. The default sets no limits.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Readings {
    /// One reading of system memory for the machine, and one for each cgroup with a limit. The tightest one counts.
    pub memory: Vec<Memory>,
    /// This process's resident anonymous memory, if known. It excludes mapped files, whose pages count as available.
    pub anonymous_bytes: Option<u64>,
    /// The memory of the GPU in use, if known.
    pub gpu: Option<Memory>,
    /// The cores that this process may run on, and each cgroup's CPU quota. The tightest one counts.
    pub cpu: Vec<Cpu>,
}

/// Memory that this process shares with others.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Memory {
    /// Its size.
    pub limit_bytes: u64,
    /// The bytes used by all processes including this one, excluding reclaimable cache. It may exceed a soft limit.
    pub used_bytes: u64,
    /// The share of the time since the last sample in which all runnable tasks waited for memory.
    pub stalled: f64,
}

impl Memory {
    /// A reading without memory stalls.
    pub fn new(limit_bytes: u64, used_bytes: u64) -> Self {
        Self { limit_bytes, used_bytes, stalled: 0.0 }
    }

    pub(super) fn available_bytes(&self) -> u64 {
        self.limit_bytes.saturating_sub(self.used_bytes)
    }
}

/// CPU time that this process shares with others, in cores.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Cpu {
    /// The number of cores, or the quota.
    pub cores: f64,
    /// Mean use by other processes since the last sample.
    pub used_by_others: f64,
}

impl Cpu {
    /// `cores`, of which other processes used `used_by_others`.
    pub fn new(cores: f64, used_by_others: f64) -> Self {
        Self { cores, used_by_others }
    }
}

/// The node's budgets, and how much of them its ledger accounts for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Usage {
    /// The budget in system memory.
    pub host_budget_bytes: u64,
    /// The bytes that the ledger counts in system memory.
    pub host_bytes: u64,
    /// The budget in GPU memory.
    pub gpu_budget_bytes: u64,
    /// The bytes that the ledger counts in GPU memory.
    pub gpu_bytes: u64,
    /// Compute threads.
    pub threads: usize,
}

impl Usage {
    /// A node without a GPU.
    pub fn new(host_budget_bytes: u64, host_bytes: u64, threads: usize) -> Self {
        Self { host_budget_bytes, host_bytes, gpu_budget_bytes: 0, gpu_bytes: 0, threads }
    }
}

/// One GPU of a node that may have several.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) struct Gpu {
    /// Its memory, if known.
    pub memory: Option<Memory>,
    pub budget_bytes: u64,
    /// The bytes that the ledger counts on it.
    pub bytes: u64,
}
