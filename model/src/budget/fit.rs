//! Divides a memory budget among the parts of a model.
//!
//! [`Needs`] lists a model's requirements on one machine. [`Fit`] divides a single budget, for a CPU or unified memory.
//! With a discrete GPU, [`Needs::fit_device`] and [`HostFit`] divide GPU and host memory separately. The parts never
//! add up to more than the budget.

use super::size::{rounded_down, rounded_up};

/// A model's memory requirements, in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Needs {
    /// Process overhead: code, tokenizer and threads.
    pub process: u64,
    /// All weights except routed experts. This includes the embedding table.
    pub trunk: u64,
    /// The embedding table, if it can stay on disk; else 0.
    pub embedding: u64,
    /// The embedding table, whether or not it can stay on disk. With a GPU it stays in host memory.
    pub table: u64,
    /// The part of the trunk that is stored in a discrete GPU's memory.
    pub device_trunk: u64,
    pub kv: u64,
    pub buffers: u64,
    /// All routed experts.
    pub experts: u64,
    /// The largest routed expert.
    pub expert: u64,
    /// The number of experts that must fit in memory at once.
    pub experts_least: usize,
}

/// The division of the budget when there is no separate GPU memory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fit {
    /// Everything is in memory.
    All,
    /// Experts are streamed from disk through a cache of `experts` bytes.
    DiskOffload { experts: u64, embedding_on_disk: bool },
}

/// The division of host memory when the GPU has its own.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct HostFit {
    /// The disk cache's size in bytes, or `None` if all experts fit in GPU and host memory together.
    pub disk_cache: Option<u64>,
    pub embedding_on_disk: bool,
}

/// The GPU budget is below the model's minimum.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "{} of GPU memory is not enough: at least {} is needed (trunk {}, KV cache {}, buffers {}); raise --vram, shorten \
     the context, or lower the trunk's precision (--trunk q4)",
    rounded_down(.budget), rounded_up(.least), rounded_up(.trunk), rounded_up(.kv), rounded_up(.buffers)
)]
pub struct DeviceTooSmall {
    pub budget: u64,
    /// The smallest sufficient budget.
    pub least: u64,
    pub trunk: u64,
    pub kv: u64,
    pub buffers: u64,
}

/// The memory budget is below the model's minimum.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "{} of memory is not enough: at least {} is needed (trunk {}, KV cache {}, {}{} for everything else); raise \
     --memory, or lower the precision if possible (--precision)",
    rounded_down(.budget), rounded_up(.least), rounded_up(.trunk), rounded_up(.kv),
    if *.experts == 0 { String::new() } else { format!("a cache of {} experts of {}, ", .experts, rounded_up(.expert)) },
    rounded_up(.rest)
)]
pub struct TooSmall {
    pub budget: u64,
    /// The smallest sufficient budget.
    pub least: u64,
    pub trunk: u64,
    pub kv: u64,
    pub experts: usize,
    pub expert: u64,
    pub rest: u64,
}

impl Needs {
    /// Divides `budget` bytes.
    pub fn fit(&self, budget: u64) -> Result<Fit, TooSmall> {
        let fixed = self.process + self.trunk + self.kv + self.buffers;
        if fixed + self.experts <= budget {
            return Ok(Fit::All);
        }
        // A token reads only one row of the embedding table, so its memory is better spent on experts.
        let resident = fixed - self.embedding;
        let least = resident + (self.expert * self.experts_least as u64).min(self.experts);
        if budget < least {
            let trunk = self.trunk - self.embedding;
            let kv = self.kv;
            let rest = self.process + self.buffers;
            let experts = self.experts_least;
            let expert = self.expert;
            return Err(TooSmall { budget, least, trunk, kv, experts, expert, rest });
        }
        Ok(Fit::DiskOffload { experts: (budget - resident).min(self.experts), embedding_on_disk: self.embedding > 0 })
    }

    /// The unused part of `budget` when it holds the whole model.
    pub(crate) fn spare(&self, budget: u64) -> u64 {
        budget.saturating_sub(self.process + self.trunk + self.kv + self.buffers + self.experts)
    }

    /// The unused part of the host `budget`, if the GPU holds `device` bytes of experts and the host holds the rest.
    pub(crate) fn host_spare(&self, budget: u64, device: u64) -> u64 {
        // The one extra expert is room for a swap with the GPU.
        budget.saturating_sub(self.process + self.table + self.experts.saturating_sub(device) + self.expert)
    }

    /// The part of the GPU `budget` that is left for experts.
    pub fn fit_device(&self, budget: u64) -> Result<u64, DeviceTooSmall> {
        let Self { device_trunk: trunk, kv, buffers, .. } = *self;
        let least = trunk + kv + buffers;
        budget.checked_sub(least).ok_or(DeviceTooSmall { budget, least, trunk, kv, buffers })
    }

    /// Divides the host `budget`, given that the GPU has `device` bytes for experts.
    pub(crate) fn fit_host(&self, budget: u64, device: u64) -> Result<HostFit, TooSmall> {
        let experts = self.experts.saturating_sub(device);
        // During a swap with the GPU, both experts are briefly in host memory.
        let exchange = if experts > 0 { self.expert } else { 0 };
        let fixed = self.process + self.table;
        if fixed + experts + exchange <= budget {
            return Ok(HostFit { disk_cache: None, embedding_on_disk: false });
        }
        // The embedding table goes to disk before any expert does.
        let resident = fixed - self.embedding;
        let embedding_on_disk = self.embedding > 0;
        if resident + experts + exchange <= budget {
            return Ok(HostFit { disk_cache: None, embedding_on_disk });
        }
        let least = resident + (self.expert * self.experts_least as u64).min(experts + exchange);
        if budget < least {
            let trunk = self.table - self.embedding;
            let kv = 0;
            let rest = self.process;
            let experts = self.experts_least;
            let expert = self.expert;
            return Err(TooSmall { budget, least, trunk, kv, experts, expert, rest });
        }
        Ok(HostFit { disk_cache: Some((budget - resident).min(self.experts)), embedding_on_disk })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NEEDS: Needs = Needs {
        process: 5,
        trunk: 100,
        embedding: 30,
        table: 30,
        device_trunk: 70,
        kv: 10,
        buffers: 5,
        experts: 200,
        expert: 8,
        experts_least: 4,
    };

    #[test]
    fn gpu_and_host_budgets_are_divided() {
        assert_eq!((NEEDS.fit_device(85), NEEDS.fit_device(385)), (Ok(0), Ok(300)));
        let short = NEEDS.fit_device(84).unwrap_err();
        assert_eq!(short.least, 85);
        assert!(short.to_string().contains("at least 85") && short.to_string().contains("--vram"), "{short}");

        let held = |embedding_on_disk| Ok(HostFit { disk_cache: None, embedding_on_disk });
        assert_eq!((NEEDS.fit_host(35, 200), NEEDS.fit_host(5, 300)), (held(false), held(true)), "all on the device");
        assert_eq!(NEEDS.fit_host(4, 300).unwrap_err().least, 5);
        assert_eq!((NEEDS.fit_host(143, 100), NEEDS.fit_host(113, 100)), (held(false), held(true)));
        let paged = |bytes| Ok(HostFit { disk_cache: Some(bytes), embedding_on_disk: true });
        assert_eq!((NEEDS.fit_host(112, 100), NEEDS.fit_host(37, 0)), (paged(107), paged(32)));
        let short = NEEDS.fit_host(36, 100).unwrap_err();
        assert_eq!(short.least, 37);
        let tied = Needs { embedding: 0, device_trunk: 100, ..NEEDS };
        assert_eq!((tied.fit_host(143, 100), tied.fit_host(66, 100).unwrap_err().least), (held(false), 67));
    }

    #[test]
    fn budget_selects_resident_disk_offload_or_error() {
        assert_eq!(NEEDS.fit(320), Ok(Fit::All));
        assert_eq!(NEEDS.fit(319), Ok(Fit::DiskOffload { experts: 200, embedding_on_disk: true }));
        assert_eq!(NEEDS.fit(150), Ok(Fit::DiskOffload { experts: 60, embedding_on_disk: true }));
        assert_eq!(NEEDS.fit(122), Ok(Fit::DiskOffload { experts: 32, embedding_on_disk: true }));
        let short = NEEDS.fit(121).unwrap_err();
        assert_eq!((short.least, short.rest), (122, 10));
        assert!(short.to_string().contains("at least 122"), "{short}");
        let tied = Needs { embedding: 0, ..NEEDS };
        assert_eq!(tied.fit(152), Ok(Fit::DiskOffload { experts: 32, embedding_on_disk: false }));
        assert_eq!(tied.fit(151).unwrap_err().least, 152);
        assert!(short.to_string().contains("KV cache 10 B, a cache of 4 experts of 8 B, 10 B for"), "{short}");
        let dense = Needs { experts: 0, expert: 0, experts_least: 0, ..tied };
        assert_eq!(dense.fit(120), Ok(Fit::All));
        assert!(dense.fit(119).unwrap_err().to_string().contains("KV cache 10 B, 10 B for"));
        let close = TooSmall { budget: 1_288_490_188, least: 1_288_490_189, ..short }.to_string();
        assert!(close.starts_with("1.2 GiB of memory is not enough: at least 1.3 GiB is needed"), "{close}");
    }
}
