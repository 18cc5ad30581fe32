//! Samples memory and CPU usage. Unavailable readings are omitted, and so impose no limit.
//!
//! `sysinfo` provides per-core CPU usage, and memory usage on systems without `/proc`. This module reads cgroups
//! itself, because `sysinfo` sees only the root of the mounted hierarchy and counts its page cache as used.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use self::files::OpenFiles;
use crate::cgroup::folders;
use crate::procfs::{self, bytes_field};
use crate::{arc, clock, portable, process};

mod cgroup;
mod files;
mod pressure;
mod usage;

/// Interval for looking up the process's cgroups again, since it can be moved to another one.
const CGROUPS_PERIOD: Duration = Duration::from_secs(2);
const MACHINE_PRESSURE: &str = "/proc/pressure/memory";

#[derive(Debug)]
pub struct Sample {
    pub machine: Option<Memory>,
    /// Each cgroup with a limit.
    pub groups: Vec<Memory>,
    /// Anonymous memory of this process and of the processes passed to [`Sensor::count_as_own`].
    pub anonymous_bytes: Option<u64>,
    /// One entry per cgroup with a CPU quota, then one for the CPU affinity. Empty in the first sample.
    pub cpu: Vec<Cpu>,
}

#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Memory {
    pub limit_bytes: u64,
    /// Without reclaimable cache.
    pub used_bytes: u64,
    /// The share of the time in which all tasks waited for memory. On macOS and Windows, 1 under critical pressure and
    /// else 0.
    pub stalled: f64,
}

impl Memory {
    fn new(limit_bytes: u64, used_bytes: u64) -> Self {
        Self { limit_bytes, used_bytes, stalled: 0.0 }
    }
}

#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Cpu {
    pub cores: f64,
    /// The mean number of these cores that other processes kept busy.
    pub used_by_others: f64,
}

/// Samples the memory and CPU usage of the machine and of this process's cgroups.
#[derive(Default)]
pub struct Sensor {
    usage: usage::Usage,
    files: OpenFiles,
    cgroups: Cgroups,
    rates: Rates,
    /// Other processes that count as this one.
    joined: BTreeSet<u32>,
    /// Their anonymous memory.
    joined_bytes: u64,
}

#[derive(Default)]
struct Cgroups {
    /// The text of `/proc/self/cgroup`.
    names: Option<String>,
    memory: Vec<PathBuf>,
    cpu: Vec<PathBuf>,
    found_at: Option<Instant>,
}

#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Counter {
    OwnCpu,
    ProcessCpu(u32),
    GroupCpu(PathBuf),
    /// By cgroup; `None` is the machine.
    Stalled(Option<PathBuf>),
}

/// The last value of each cumulative time counter, and when it was read.
#[derive(Default)]
struct Rates(BTreeMap<Counter, (Duration, Instant)>);

impl Rates {
    /// The counter's growth in seconds per second since the last call; `None` on the first call.
    fn of(&mut self, counter: Counter, total: Option<Duration>) -> Option<f64> {
        let total = total?;
        let now = Instant::now();
        let (before, at) = self.0.insert(counter, (total, now))?;
        (now > at).then(|| total.saturating_sub(before).div_duration_f64(now - at))
    }
}

impl Sensor {
    /// Counts these processes as part of this one from the next reading on. Returns their anonymous memory.
    pub fn count_as_own(&mut self, mut processes: BTreeSet<u32>) -> u64 {
        processes.remove(&std::process::id());
        // Forget the counters of processes that no longer count.
        self.rates.0.retain(|counter, _| !matches!(counter, Counter::ProcessCpu(id) if !processes.contains(id)));
        let bytes = processes.iter().copied().filter_map(anonymous_bytes).sum();
        self.joined = processes;
        self.joined_bytes = bytes;
        bytes
    }

    /// Takes a sample with blocking I/O. Rates are averages since the last call, which must be at least 200 ms ago.
    pub fn read(&mut self) -> Sample {
        let from_proc = if procfs::EXISTS { self.read_proc() } else { None };
        let mut sample = from_proc.unwrap_or_else(|| self.read_portable());
        sample.anonymous_bytes = sample.anonymous_bytes.map(|bytes| bytes + self.joined_bytes);
        sample
    }

    fn read_portable(&mut self) -> Sample {
        let machine = portable_memory();
        let anonymous_bytes = anonymous_bytes(std::process::id());
        Sample { machine, groups: Vec::new(), anonymous_bytes, cpu: self.cpu(None) }
    }

    fn read_proc(&mut self) -> Option<Sample> {
        if self.cgroups.found_at.is_none_or(|at| at.elapsed() >= CGROUPS_PERIOD) {
            self.find_cgroups();
        }
        let status = self.files.read(Path::new("/proc/self/status"))?;
        let machine = self.machine_memory().or_else(portable_memory);
        Some(Sample {
            machine,
            groups: self.cgroup_memory(machine),
            anonymous_bytes: bytes_field(&status, "RssAnon:"),
            cpu: self.cpu(procfs::allowed_cpus(&status).as_ref()),
        })
    }

    fn find_cgroups(&mut self) {
        let Self { files, cgroups, .. } = self;
        files.retry_missing();
        let names = files.read(Path::new("/proc/self/cgroup"));
        if names != cgroups.names || cgroups.memory.is_empty() || cgroups.cpu.is_empty() {
            *files = OpenFiles::default();
            cgroups.names = names;
            cgroups.memory = folders("memory");
            cgroups.cpu = folders("cpu");
        }
        cgroups.found_at = Some(Instant::now());
    }

    fn machine_memory(&mut self) -> Option<Memory> {
        let info = self.files.read(Path::new("/proc/meminfo")).unwrap_or_default();
        let (total, available) = bytes_field(&info, "MemTotal:").zip(bytes_field(&info, "MemAvailable:"))?;
        let zfs_cache = self.files.read(Path::new(arc::STATISTICS));
        let available = available.saturating_add(zfs_cache.as_deref().map_or(0, arc::reclaimable_bytes));
        let pressure = self.files.read(Path::new(MACHINE_PRESSURE));
        let stalled =
            self.rates.of(Counter::Stalled(None), pressure.as_deref().and_then(cgroup::stalled)).unwrap_or(0.0);
        (total > 0).then(|| Memory { stalled, ..Memory::new(total, total.saturating_sub(available)) })
    }

    fn cgroup_memory(&mut self, machine: Option<Memory>) -> Vec<Memory> {
        let machine_bytes = machine.map_or(u64::MAX, |machine| machine.limit_bytes);
        let each = self.cgroups.memory.iter().filter_map(|folder| {
            let memory = cgroup::memory(|file| self.files.read(&folder.join(file)), machine_bytes)?;
            let total = self.files.read(&folder.join("memory.pressure")).as_deref().and_then(cgroup::stalled);
            let stalled = self.rates.of(Counter::Stalled(Some(folder.clone())), total).unwrap_or(0.0);
            Some(Memory { stalled, ..memory })
        });
        each.collect()
    }

    fn cpu(&mut self, allowed: Option<&BTreeSet<usize>>) -> Vec<Cpu> {
        let (allowed_cores, allowed_used) = self.usage.read(allowed);
        let Some(own) = self.rates.of(Counter::OwnCpu, Some(clock::process_cpu_time())) else { return Vec::new() };
        let joined = self.joined.iter().filter_map(|&id| self.rates.of(Counter::ProcessCpu(id), process::cpu_time(id)));
        let own = own + joined.sum::<f64>();
        let shared = |cores: f64, used: f64| Cpu { cores, used_by_others: (used - own).max(0.0) };
        let quotas = self.cgroups.cpu.iter().filter_map(|folder| {
            let read_file = |file: &str| self.files.read(&folder.join(file));
            let quota = cgroup::quota(read_file)?;
            let group_used = self.rates.of(Counter::GroupCpu(folder.clone()), cgroup::cpu_time(read_file));
            Some(shared(quota, group_used.unwrap_or(0.0)))
        });
        quotas.chain((allowed_cores > 0.0).then(|| shared(allowed_cores, allowed_used))).collect()
    }
}

fn portable_memory() -> Option<Memory> {
    let (total, available) = portable::memory();
    (total > 0).then(|| Memory { stalled: pressure::is_critical().into(), ..Memory::new(total, total - available) })
}

fn anonymous_bytes(id: u32) -> Option<u64> {
    process::memory(id).map(|memory| memory.anonymous_bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn proc_and_portable_samples_agree() {
        let [usual, portable] = [Sensor::read, Sensor::read_portable].map(|read| {
            let mut sensor = Sensor::default();
            assert_eq!(read(&mut sensor).cpu, [], "CPU use needs two samples");
            std::thread::sleep(sysinfo::MINIMUM_CPU_UPDATE_INTERVAL);
            let sample = read(&mut sensor);
            let (machine, own) = (sample.machine.unwrap(), sample.anonymous_bytes.unwrap());
            assert!(0 < own && own < machine.limit_bytes && machine.used_bytes > 0, "{sample:?}");
            let cores = sample.cpu.last().unwrap();
            assert!(cores.cores >= 1.0 && (0.0..=cores.cores).contains(&cores.used_by_others), "{sample:?}");
            machine.limit_bytes
        });
        assert_eq!(usual, portable);
    }
}
