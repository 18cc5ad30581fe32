//! Physical core counts and time accounting for the CPUs that this process may use.

use std::collections::BTreeSet;

use crate::procfs::{self, read};

#[cfg(any(windows, test))]
mod classes;
mod topology;

/// Physical cores within this process's affinity, but no more than its cgroup quota. Efficiency cores are left out
/// on macOS, and elsewhere if the other cores would wait for them.
pub fn physical_cores() -> usize {
    let logical = std::thread::available_parallelism().map_or(1, usize::from);
    let sysfs = |path: &str| read(format!("/sys/devices/{path}"));
    let cores =
        if procfs::EXISTS { allowed().and_then(|cpus| topology::useful_cores(&cpus, &sysfs)) } else { machine_cores() };
    cores.map_or(logical, |cores| cores.clamp(1, logical))
}

fn machine_cores() -> Option<usize> {
    #[cfg(target_os = "macos")]
    if let Some(cores) = fast_cores(crate::macos::sysctl) {
        return Some(cores);
    }
    #[cfg(windows)]
    if let Some(cores) = classes::machine_cores() {
        return Some(cores);
    }
    sysinfo::System::physical_core_count().ok()
}

/// An Apple chip's cores other than its efficiency cores, since each compute step waits for its slowest thread. Level 0
/// is the fastest. Old systems do not name the levels.
#[cfg(any(target_os = "macos", test))]
fn fast_cores(sysctl: impl Fn(&std::ffi::CStr) -> Option<Vec<u8>>) -> Option<usize> {
    let read = |level: usize, key: &str| sysctl(&std::ffi::CString::new(format!("hw.perflevel{level}.{key}")).ok()?);
    let is_fast = |&level: &usize| level == 0 || read(level, "name").is_some_and(|it| !it.starts_with(b"Efficiency"));
    let cores = |level| Some(u32::from_le_bytes(*read(level, "physicalcpu")?.first_chunk()?) as usize);
    (0..).take_while(is_fast).map(cores).sum()
}

fn allowed() -> Option<BTreeSet<usize>> {
    procfs::allowed_cpus(&read("/proc/thread-self/status")?)
}

/// Clock ticks since boot, summed over the allowed CPUs.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub struct Ticks {
    pub cpus: usize,
    /// In the kernel, and in threads of normal priority.
    pub normal: u64,
    /// In threads with a positive nice value, such as the compute threads of every node.
    pub niced: u64,
    pub idle: u64,
}

impl Ticks {
    /// `None` on macOS and Windows, where a low priority alone makes a thread yield to other programs.
    pub fn read() -> Option<Self> {
        Self::parse(&read("/proc/stat")?, &allowed()?)
    }

    fn parse(stat: &str, allowed: &BTreeSet<usize>) -> Option<Self> {
        let mut sum = Self::default();
        for (cpu, counts) in stat.lines().filter_map(|line| line.strip_prefix("cpu")?.split_once(' ')) {
            if cpu.parse::<usize>().is_ok_and(|cpu| allowed.contains(&cpu)) {
                let counts: Vec<u64> = counts.split_whitespace().map_while(|count| count.parse().ok()).collect();
                let [user, nice, system, idle, iowait] = *counts.first_chunk::<5>()?;
                sum.cpus += 1;
                sum.normal += user + system;
                sum.niced += nice;
                sum.idle += idle + iowait;
            }
        }
        (sum.cpus > 0).then_some(sum)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_kind_of_apple_core_counts_except_efficiency_cores() {
        let cores = |levels: &[(&str, u32)]| {
            fast_cores(|variable| {
                let (level, key) = variable.to_str().ok()?.strip_prefix("hw.perflevel")?.split_once('.')?;
                let (name, cores) = levels.get(level.parse::<usize>().ok()?)?;
                match key {
                    "name" if !name.is_empty() => Some(format!("{name}\0").into()),
                    "physicalcpu" => Some(cores.to_le_bytes().into()),
                    _ => None,
                }
            })
        };
        assert_eq!(cores(&[("Super", 5), ("Performance", 10)]), Some(15), "M5 Pro");
        assert_eq!(cores(&[("Performance", 8), ("Efficiency", 4)]), Some(8), "M4 Pro");
        assert_eq!(cores(&[("", 8), ("", 2)]), Some(8), "M1 Pro, without names");
        assert_eq!(cores(&[]), None);
    }

    #[test]
    fn the_machine_has_at_least_the_cores_of_this_process() {
        assert!((physical_cores()..=crate::machine::processors()).contains(&machine_cores().unwrap()));
    }

    #[test]
    fn only_allowed_cpus_are_counted() {
        let stat = "cpu  9 9 9 9 9 9\ncpu0 9 9 9 9 9 9\ncpu1 1 2 3 4 5 6\ncpu2 10 20 30 40 50 60\ncpu3 1\nintr 1 2\n";
        assert_eq!(Ticks::parse(stat, &[1, 2].into()), Some(Ticks { cpus: 2, normal: 44, niced: 22, idle: 99 }));
        assert_eq!([3, 4].map(|cpu| Ticks::parse(stat, &[cpu].into())), [None, None]);
    }
}
