//! Samples the peak memory of a mesh's nodes, counting their allocations and memory-mapped weights.
//!
//! The kernel's peak RSS is not used directly, because it includes the executable's pages, whose number depends on the
//! page cache.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use coel_node::control::NodeFile;
use coel_os::process::{Memory, ProgramPages, memory};
use coel_os::sync::lock;

const PERIOD: Duration = Duration::from_millis(20);
/// Samples between scans for new nodes.
const DISCOVER_EVERY: usize = 10;
/// Samples between reads of the mappings, which walk the page tables.
const MAPPINGS_EVERY: usize = 100;

/// The peak of each node, by process id. Sampling ends when this is dropped.
#[derive(Debug)]
pub(crate) struct Peaks(Arc<Mutex<BTreeMap<u32, Peak>>>);

#[derive(Debug, Default)]
struct Peak {
    /// Resident pages of mapped data files, at the last scan.
    mapped_bytes: u64,
    bytes: u64,
}

impl Peak {
    fn observe(&mut self, memory: Memory, program: Option<ProgramPages>) {
        if let Some(program) = program {
            self.mapped_bytes = memory.resident_bytes.saturating_sub(memory.anonymous_bytes + program.resident_bytes);
            // A spike between two samples shows only in the kernel's peak RSS. Subtract the executable's mapped size,
            // the most that its pages can contribute.
            self.bytes = self.bytes.max(memory.peak_bytes.saturating_sub(program.mapped_bytes));
        }
        let mapped_bytes = self.mapped_bytes.min(memory.resident_bytes.saturating_sub(memory.anonymous_bytes));
        self.bytes = self.bytes.max(memory.anonymous_bytes + mapped_bytes);
    }

    fn sample(&mut self, pid: u32, reads_mappings: bool) -> Option<u64> {
        let program = reads_mappings.then(|| ProgramPages::of(pid));
        self.observe(memory(pid)?, program);
        Some(self.bytes)
    }
}

impl Peaks {
    /// Starts sampling the nodes that run, or will run, in the mesh's `folder`.
    pub fn watch(folder: PathBuf) -> Self {
        let peaks = Arc::<Mutex<BTreeMap<u32, Peak>>>::default();
        let shared = Arc::downgrade(&peaks);
        std::thread::spawn(move || {
            for (round, peaks) in std::iter::from_fn(|| shared.upgrade()).enumerate() {
                let found = if round.is_multiple_of(DISCOVER_EVERY) { pids(&folder) } else { Vec::new() };
                let mut peaks = lock(&peaks);
                for pid in found {
                    peaks.entry(pid).or_default();
                }
                let reads_mappings = round.is_multiple_of(MAPPINGS_EVERY);
                // Sample each process, and forget those that have ended.
                peaks.retain(|pid, peak| peak.sample(*pid, reads_mappings).is_some());
                drop(peaks);
                std::thread::sleep(PERIOD);
            }
        });
        Self(peaks)
    }

    /// The peak of a process so far; `None` once it has ended.
    pub fn of(&self, pid: u32) -> Option<u64> {
        lock(&self.0).entry(pid).or_default().sample(pid, true)
    }
}

fn pids(folder: &Path) -> Vec<u32> {
    let nodes = std::fs::read_dir(folder).into_iter().flatten().flatten();
    nodes.filter_map(|node| Some(NodeFile::read(&node.path().join("data"))?.pid)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The peak after samples of (anonymous, mapped weights), in a process with `code` resident bytes of a 90-byte
    /// program.
    fn peak(code: u64, samples: &[(u64, u64)], unseen_spike: u64) -> u64 {
        let mut peak = Peak::default();
        for &(anonymous_bytes, weights) in samples {
            let resident_bytes = anonymous_bytes + weights + code;
            let memory =
                Memory { resident_bytes, anonymous_bytes, peak_bytes: resident_bytes.max(unseen_spike + code) };
            peak.observe(memory, Some(ProgramPages { resident_bytes: code, mapped_bytes: 90 }));
        }
        peak.bytes
    }

    #[test]
    fn the_peak_counts_allocations_and_mapped_weights_but_not_code() {
        assert_eq!([10, 90].map(|code| peak(code, &[(100, 0), (120, 30), (60, 30)], 0)), [150, 150]);
    }

    #[test]
    fn a_large_spike_between_samples_is_seen() {
        assert_eq!([10, 90].map(|code| peak(code, &[(100, 0)], 1000)), [920, 1000]);
    }
}
