//! The CPUs that this process may use: how many physical cores they are, and how their time is spent.

use std::{collections::BTreeSet, fs::read_to_string};

/// Physical cores within this process's affinity, but no more than its cgroup quota.
pub(super) fn physical_cores() -> usize {
    let logical = std::thread::available_parallelism().map_or(1, usize::from);
    let siblings = |cpu| read_to_string(format!("/sys/devices/system/cpu/cpu{cpu}/topology/thread_siblings_list")).ok();
    allowed().and_then(|cpus| count_cores(&cpus, siblings)).map_or(logical, |cores| cores.clamp(1, logical))
}

fn count_cores(cpus: &BTreeSet<usize>, siblings: impl Fn(usize) -> Option<String>) -> Option<usize> {
    cpus.iter().copied().map(siblings).collect::<Option<BTreeSet<_>>>().map(|cores| cores.len())
}

fn allowed() -> Option<BTreeSet<usize>> {
    let status = read_to_string("/proc/thread-self/status").ok()?;
    parse_list(status.lines().find_map(|line| line.strip_prefix("Cpus_allowed_list:"))?)
}

fn parse_list(list: &str) -> Option<BTreeSet<usize>> {
    let mut cpus = BTreeSet::new();
    for range in list.trim().split(',') {
        let (first, last) = range.split_once('-').unwrap_or((range, range));
        cpus.extend(first.parse::<usize>().ok()?..=last.parse().ok()?);
    }
    Some(cpus)
}

/// Clock ticks since boot, summed over the allowed CPUs.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub(super) struct Ticks {
    pub cpus: usize,
    /// In the kernel, and in threads of normal priority.
    pub normal: u64,
    /// In threads with a positive nice value, such as the compute threads of every node.
    pub niced: u64,
    pub idle: u64,
}

impl Ticks {
    pub fn read() -> Option<Self> {
        Self::parse(&read_to_string("/proc/stat").ok()?, &allowed()?)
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
    fn siblings_within_the_affinity_are_one_core() {
        // Four cores with two threads each, and two with one.
        let siblings = |cpu: usize| match cpu {
            0..8 => Some(format!("{},{}", cpu % 4, cpu % 4 + 4)),
            8..10 => Some(cpu.to_string()),
            _ => None,
        };
        let cores =
            ["\t0-9\n", "0-3", "0,4", "1,4-5,9", "9-10", ""].map(|list| count_cores(&parse_list(list)?, siblings));
        assert_eq!(cores, [Some(6), Some(4), Some(1), Some(3), None, None]);
    }

    #[test]
    fn only_allowed_cpus_are_counted() {
        let stat = "cpu  9 9 9 9 9 9\ncpu0 9 9 9 9 9 9\ncpu1 1 2 3 4 5 6\ncpu2 10 20 30 40 50 60\ncpu3 1\nintr 1 2\n";
        assert_eq!(Ticks::parse(stat, &[1, 2].into()), Some(Ticks { cpus: 2, normal: 44, niced: 22, idle: 99 }));
        assert_eq!([3, 4].map(|cpu| Ticks::parse(stat, &[cpu].into())), [None, None]);
    }
}
