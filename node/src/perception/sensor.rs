//! Takes readings of the real machine. Whatever cannot be read is left out, and so limits nothing.
//!
//! `sysinfo` provides per-core use, and memory without `/proc`. It sees only the root of the mounted cgroup hierarchy and counts
//! its page cache as used, so cgroups are read here.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;
use std::time::{Duration, Instant};

use coel_model::serve::device::{self, Device};
use coel_model::system::cgroup_folders;
use sysinfo::{MemoryRefreshKind, System};
use tracing::info;

use super::cgroup;
use super::files::OpenFiles;
use super::readings::{Cpu, Memory, Readings};
use crate::base::system::cpu_time;

/// How often the process's cgroups are looked up again. It can be moved to another one.
const CGROUPS_PERIOD: Duration = Duration::from_secs(2);
const MACHINE_PRESSURE: &str = "/proc/pressure/memory";

type MemoryLimit = dyn Fn() -> Option<(u64, u64)> + Send + Sync;
static EXTRA_LIMIT: OnceLock<Box<MemoryLimit>> = OnceLock::new();

/// Adds a memory limit that the operating system does not report, such as that of an emulated machine, for the nodes of this
/// process. `reading` returns the limit and the bytes used by all programs, including this one. Only the first call has an effect.
pub fn limit_memory(reading: impl Fn() -> Option<(u64, u64)> + Send + Sync + 'static) {
    EXTRA_LIMIT.get_or_init(|| Box::new(reading));
}

/// The machine, as this process sees it.
#[derive(Default)]
pub(super) struct Sensor {
    system: System,
    files: OpenFiles,
    cgroups: Cgroups,
    /// Whether it was logged that the GPU does not report its memory.
    is_gpu_silent: bool,
    rates: Rates,
    /// Other processes that count as this one, and their anonymous memory.
    own: (BTreeSet<u32>, u64),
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

/// The last value of each cumulative time.
#[derive(Default)]
struct Rates(BTreeMap<Counter, (Duration, Instant)>);

impl Rates {
    /// Seconds counted per second since the last call; `None` at the first.
    fn of(&mut self, counter: Counter, total: Option<Duration>) -> Option<f64> {
        let (total, now) = (total?, Instant::now());
        let (before, at) = self.0.insert(counter, (total, now))?;
        (now > at).then(|| total.saturating_sub(before).div_duration_f64(now - at))
    }
}

impl Sensor {
    /// Counts these processes as part of this one from the next reading on. Returns their anonymous memory.
    pub fn count_as_own(&mut self, mut processes: BTreeSet<u32>) -> u64 {
        processes.remove(&std::process::id());
        self.rates.0.retain(|counter, _| !matches!(counter, Counter::ProcessCpu(id) if !processes.contains(id)));
        let bytes =
            processes.iter().filter_map(|id| anonymous_bytes(&read(format!("/proc/{id}/status").as_ref())?)).sum();
        self.own = (processes, bytes);
        bytes
    }

    /// Reads the machine, and the memory of each of `gpus`. Blocks. CPU use is the mean since the last call, which must be at
    /// least [`SAMPLE_PERIOD`](super::SAMPLE_PERIOD) ago.
    pub fn read(&mut self, gpus: &[Device]) -> (Readings, Vec<Option<Memory>>) {
        if self.cgroups.found_at.is_none_or(|at| at.elapsed() >= CGROUPS_PERIOD) {
            self.find_cgroups();
        }
        let status = self.files.read(Path::new("/proc/self/status")).unwrap_or_default();
        let machine = self.machine_memory();
        let mut memory = Vec::from_iter(machine);
        memory.extend(self.cgroup_memory(machine));
        memory.extend(EXTRA_LIMIT.get().and_then(|reading| reading()).map(|(limit, used)| Memory::new(limit, used)));
        let readings = Readings {
            memory,
            anonymous_bytes: anonymous_bytes(&status).map(|bytes| bytes + self.own.1),
            cpu: self.cpu(allowed_cores(&status).as_deref()),
            gpu: None,
        };
        (readings, gpus.iter().map(|device| self.gpu_memory(*device, machine)).collect())
    }

    fn find_cgroups(&mut self) {
        let Self { files, cgroups, .. } = self;
        files.retry_missing();
        let names = files.read(Path::new("/proc/self/cgroup"));
        if names != cgroups.names || cgroups.memory.is_empty() || cgroups.cpu.is_empty() {
            *files = OpenFiles::default();
            (cgroups.names, cgroups.memory, cgroups.cpu) = (names, cgroup_folders("memory"), cgroup_folders("cpu"));
        }
        cgroups.found_at = Some(Instant::now());
    }

    fn machine_memory(&mut self) -> Option<Memory> {
        let info = self.files.read(Path::new("/proc/meminfo")).unwrap_or_default();
        let (total, available) =
            bytes_field(&info, "MemTotal:").zip(bytes_field(&info, "MemAvailable:")).unwrap_or_else(|| {
                self.system.refresh_memory_specifics(MemoryRefreshKind::nothing().with_ram());
                (self.system.total_memory(), self.system.available_memory())
            });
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
            Some(Memory {
                stalled: self.rates.of(Counter::Stalled(Some(folder.clone())), total).unwrap_or(0.0),
                ..memory
            })
        });
        each.collect()
    }

    fn cpu(&mut self, allowed: Option<&[RangeInclusive<usize>]>) -> Vec<Cpu> {
        self.system.refresh_cpu_usage();
        let Some(own) = self.rates.of(Counter::OwnCpu, Some(cpu_time())) else { return Vec::new() };
        let joined = self.own.0.iter().filter_map(|&id| {
            self.rates.of(Counter::ProcessCpu(id), process_cpu_time(&read(format!("/proc/{id}/stat").as_ref())?))
        });
        let own = own + joined.sum::<f64>();
        let shared = |cores: f64, used: f64| Cpu::new(cores, (used - own).max(0.0));

        let is_allowed = |name: &str| match (allowed, name.trim_start_matches("cpu").parse::<usize>()) {
            (Some(allowed), Ok(number)) => allowed.iter().any(|range| range.contains(&number)),
            _ => true,
        };
        let cores = self.system.cpus().iter().filter(|core| is_allowed(core.name()));
        let (count, used) =
            cores.fold((0.0, 0.0), |(count, used), core| (count + 1.0, used + f64::from(core.cpu_usage()) / 100.0));
        let quotas = self.cgroups.cpu.iter().filter_map(|folder| {
            let read_file = |file: &str| self.files.read(&folder.join(file));
            let quota = cgroup::quota(read_file)?;
            Some(shared(
                quota,
                self.rates.of(Counter::GroupCpu(folder.clone()), cgroup::cpu_time(read_file)).unwrap_or(0.0),
            ))
        });
        quotas.chain((count > 0.0).then(|| shared(count, used))).collect()
    }

    /// `machine` is the system memory, which an integrated GPU allocates from.
    fn gpu_memory(&mut self, device: Device, machine: Option<Memory>) -> Option<Memory> {
        let memory = device::memory(device);
        if memory.is_none() && !std::mem::replace(&mut self.is_gpu_silent, true) {
            info!(%device, "the driver does not report free GPU memory; assuming that the whole budget is usable");
        }
        match memory? {
            memory if memory.shares_host_memory => machine,
            memory => Some(Memory::new(memory.total, memory.total.saturating_sub(memory.free))),
        }
    }
}

fn read(file: &Path) -> Option<String> {
    std::fs::read_to_string(file).ok()
}

fn status_field<'a>(status: &'a str, key: &str) -> Option<&'a str> {
    status.lines().find_map(|line| line.strip_prefix(key)).map(str::trim)
}

fn anonymous_bytes(status: &str) -> Option<u64> {
    bytes_field(status, "RssAnon:")
}

fn bytes_field(text: &str, key: &str) -> Option<u64> {
    status_field(text, key)?.strip_suffix(" kB")?.parse::<u64>().ok()?.checked_mul(1024)
}

/// User and system time from `/proc/PID/stat`, which counts hundredths of a second. The name before them may hold anything.
fn process_cpu_time(stat: &str) -> Option<Duration> {
    let times = stat.rsplit_once(')')?.1.split_whitespace().skip(11).take(2);
    times.map(|ticks| ticks.parse::<u64>().ok().map(|ticks| Duration::from_millis(10 * ticks))).sum()
}

/// The process's CPU affinity.
fn allowed_cores(status: &str) -> Option<Vec<RangeInclusive<usize>>> {
    let ranges = status_field(status, "Cpus_allowed_list:")?.split(',').map(|range| {
        let (first, last) = range.split_once('-').unwrap_or((range, range));
        Some(first.parse().ok()?..=last.parse().ok()?)
    });
    ranges.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn affinity_and_anonymous_memory_are_read_from_the_process_status() {
        let status = "VmRSS:\t 9000 kB\nRssAnon:\t    2000 kB\nCpus_allowed:\tff\nCpus_allowed_list:\t0-3,8,10-11\n";
        assert_eq!(anonymous_bytes(status), Some(2_048_000));
        assert_eq!(allowed_cores(status), Some(vec![0..=3, 8..=8, 10..=11]));
        assert_eq!((anonymous_bytes(""), allowed_cores("Cpus_allowed_list:\t\n")), (None, None));
    }

    #[test]
    fn the_cpu_time_of_another_process_is_read_past_its_name() {
        let stat = "42 (a) b) R 1 42 42 0 -1 4194304 90 0 0 0 250 50 7 7 39 19 3 0 100";
        assert_eq!(process_cpu_time(stat), Some(Duration::from_secs(3)));
    }

    #[cfg(target_os = "linux")]
    #[test]
    fn this_machine_can_be_read() {
        let mut sensor = Sensor::default();
        assert_eq!(sensor.read(&[]).0.cpu, [], "CPU use needs two samples");
        std::thread::sleep(super::super::SAMPLE_PERIOD);
        let readings = sensor.read(&[]).0;
        let (machine, own) = (readings.memory[0], readings.anonymous_bytes.unwrap());
        assert!(0 < own && own < machine.limit_bytes && machine.used_bytes > 0, "{readings:?}");
        let cores = readings.cpu.last().unwrap();
        assert!(cores.cores >= 1.0 && (0.0..=cores.cores).contains(&cores.used_by_others), "{readings:?}");
    }
}
