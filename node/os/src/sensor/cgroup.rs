//! Parses cgroup v1 and v2 statistics. In each function, `read` returns the text of a file in the group's folder.

use std::time::Duration;

use super::Memory;

/// The group's memory, if it has a limit below `machine_bytes`. Page cache does not count as used.
pub(super) fn memory(read: impl Fn(&str) -> Option<String>, machine_bytes: u64) -> Option<Memory> {
    let limits =
        ["memory.max", "memory.high", "memory.limit_in_bytes"].into_iter().filter_map(|file| number(&read(file)?));
    let limit_bytes = limits.min().filter(|limit| *limit < machine_bytes)?;
    let (usage, reclaimable): (_, &[&str]) = match read("memory.current") {
        Some(usage) => (usage, &["active_file", "inactive_file", "slab_reclaimable"]),
        None => (read("memory.usage_in_bytes")?, &["total_active_file", "total_inactive_file"]),
    };
    // Without the statistics, a group that is full of cache would look exhausted.
    let stat = read("memory.stat")?;
    let cache_bytes = reclaimable.iter().filter_map(|key| field(&stat, key)).reduce(u64::saturating_add)?;
    Some(Memory::new(limit_bytes, number(&usage)?.saturating_sub(cache_bytes)))
}

/// The total time in which all non-idle tasks were stalled, from the `full` line of a cgroup's or the machine's PSI
/// file.
pub(super) fn stalled(pressure: &str) -> Option<Duration> {
    let full = pressure.lines().find(|line| line.starts_with("full "))?;
    let (_, total_us) = full.split_once("total=")?;
    number(total_us).map(Duration::from_micros)
}

/// The group's CPU quota in cores, if it has one.
pub(super) fn quota(read: impl Fn(&str) -> Option<String>) -> Option<f64> {
    let (quota, period) = match read("cpu.max") {
        Some(max) => max.split_once(' ').map(|(quota, period)| (number(quota), number(period)))?,
        None => (number(&read("cpu.cfs_quota_us")?), number(&read("cpu.cfs_period_us")?)),
    };
    Some(quota? as f64 / period.filter(|period| *period > 0)? as f64)
}

/// The total CPU time of the group's processes.
pub(super) fn cpu_time(read: impl Fn(&str) -> Option<String>) -> Option<Duration> {
    let unified = read("cpu.stat").and_then(|stat| field(&stat, "usage_usec")).map(Duration::from_micros);
    unified.or_else(|| number(&read("cpuacct.usage")?).map(Duration::from_nanos))
}

fn number(text: &str) -> Option<u64> {
    text.trim().parse().ok()
}

fn field(stat: &str, key: &str) -> Option<u64> {
    stat.lines().find_map(|line| number(line.strip_prefix(key)?.strip_prefix(' ')?))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn group<'a>(files: &'a [(&str, &str)]) -> impl Fn(&str) -> Option<String> + 'a {
        |name| files.iter().find(|(file, _)| *file == name).map(|(_, text)| format!("{text}\n"))
    }

    #[test]
    fn page_cache_is_not_used_memory() {
        let stat = "anon 300\nfile 650\nshmem 50\ninactive_file 400\nactive_file 200\nslab_reclaimable 10";
        let v2 = [("memory.max", "max"), ("memory.high", "1000"), ("memory.current", "990"), ("memory.stat", stat)];
        assert_eq!(memory(group(&v2), 5000), Some(Memory::new(1000, 380)));
        assert_eq!(memory(group(&v2[..3]), 5000), None, "no statistics");
        let stat = "inactive_file 1\ntotal_inactive_file 400\ntotal_active_file 200";
        let v1 = [("memory.limit_in_bytes", "1000"), ("memory.usage_in_bytes", "990"), ("memory.stat", stat)];
        assert_eq!(memory(group(&v1), 5000), Some(Memory::new(1000, 390)));
        assert_eq!(memory(group(&v1), 1000), None, "the machine is the limit");
    }

    #[test]
    fn quotas_are_read_in_cores() {
        let v1 = |quota_us| quota(group(&[("cpu.cfs_quota_us", quota_us), ("cpu.cfs_period_us", "100000")]));
        assert_eq!((v1("50000"), v1("-1")), (Some(0.5), None));
        let v2 = |max| quota(group(&[("cpu.max", max)]));
        assert_eq!(["250000 100000", "max 100000", "1 0", ""].map(v2), [Some(2.5), None, None, None]);
    }

    #[test]
    fn counters_are_read_in_their_units() {
        let millisecond = Some(Duration::from_millis(1));
        assert_eq!(cpu_time(group(&[("cpu.stat", "usage_usec 1000\nuser_usec 7")])), millisecond);
        assert_eq!(cpu_time(group(&[("cpu.stat", "nr_periods 3"), ("cpuacct.usage", "1000000")])), millisecond);
        assert_eq!(stalled("some avg10=0.00 total=5000\nfull avg10=0.00 avg60=0.00 total=1000\n"), millisecond);
    }
}
