//! Reads and parses Linux's `/proc` and `/sys`.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;

/// Whether to read `/proc`. On other systems it is an ordinary path, and under Wine it would describe the Linux host.
pub(crate) const EXISTS: bool = cfg!(target_os = "linux");

pub(crate) fn read(path: impl AsRef<Path>) -> Option<String> {
    EXISTS.then(|| std::fs::read_to_string(path).ok()).flatten()
}

/// The value on the first line that starts with `key`.
pub(crate) fn field<'a>(text: &'a str, key: &str) -> Option<&'a str> {
    Some(text.lines().find_map(|line| line.strip_prefix(key))?.trim_matches([' ', '\t', ':', '=', '"']))
}

pub(crate) fn bytes_field(text: &str, key: &str) -> Option<u64> {
    field(text, key)?.strip_suffix(" kB")?.parse::<u64>().ok()?.checked_mul(1024)
}

/// User and system time from `/proc/PID/stat`, which counts hundredths of a second. The process name before them may
/// contain spaces and parentheses.
pub(crate) fn cpu_time(stat: &str) -> Option<Duration> {
    let (_, after_name) = stat.rsplit_once(')')?;
    // `utime` and `stime` are fields 14 and 15, and the name is field 2.
    let times = after_name.split_whitespace().skip(11).take(2);
    times.map(|ticks| ticks.parse::<u64>().ok().map(|ticks| Duration::from_millis(10 * ticks))).sum()
}

/// The CPU affinity from `/proc/PID/status`.
pub(crate) fn allowed_cpus(status: &str) -> Option<BTreeSet<usize>> {
    parse_list(field(status, "Cpus_allowed_list:")?)
}

pub(crate) fn parse_list(list: &str) -> Option<BTreeSet<usize>> {
    let mut cpus = BTreeSet::new();
    for range in list.trim().split(',') {
        let (first, last) = range.split_once('-').unwrap_or((range, range));
        cpus.extend(first.parse::<usize>().ok()?..=last.parse().ok()?);
    }
    Some(cpus)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn affinity_and_anonymous_memory_are_read_from_the_process_status() {
        let status = "VmRSS:\t 9000 kB\nRssAnon:\t    2000 kB\nCpus_allowed:\tff\nCpus_allowed_list:\t0-3,8,10-11\n";
        assert_eq!(bytes_field(status, "RssAnon:"), Some(2_048_000));
        assert_eq!(allowed_cpus(status), Some([0, 1, 2, 3, 8, 10, 11].into()));
        assert_eq!((bytes_field("", "RssAnon:"), allowed_cpus("Cpus_allowed_list:\t\n")), (None, None));
    }

    #[test]
    fn cpu_time_is_parsed_when_the_process_name_contains_parentheses() {
        let stat = "42 (a) b) R 1 42 42 0 -1 4194304 90 0 0 0 250 50 7 7 39 19 3 0 100";
        assert_eq!(cpu_time(stat), Some(Duration::from_secs(3)));
    }
}
