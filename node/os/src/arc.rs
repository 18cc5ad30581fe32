//! Reads the size of ZFS's cache, the ARC. It shrinks when programs need memory, as the page cache does, but Linux
//! counts it as used.

use crate::procfs;

pub(crate) const STATISTICS: &str = "/proc/spl/kstat/zfs/arcstats";

/// The bytes that the cache would give up, from the text of [`STATISTICS`]. It never shrinks below `c_min`.
pub(crate) fn reclaimable_bytes(statistics: &str) -> u64 {
    let size = value(statistics, "size");
    let size_min = value(statistics, "c_min");
    size.zip(size_min).map_or(0, |(size, size_min)| size.saturating_sub(size_min))
}

/// [`reclaimable_bytes`] of this machine, which is 0 without ZFS.
pub(crate) fn read_reclaimable_bytes() -> u64 {
    procfs::read(STATISTICS).map_or(0, |statistics| reclaimable_bytes(&statistics))
}

/// Each line has a name, a type and a value.
fn value(statistics: &str, name: &str) -> Option<u64> {
    let line = statistics.lines().find(|line| line.split_whitespace().next() == Some(name))?;
    line.split_whitespace().nth(2)?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_cache_above_its_minimum_is_reclaimable() {
        let statistics = |size: u64| {
            format!("9 1 0x01 147 39984 4 5\nname type data\nc 4 9000\nc_min 4 500\ndata_size 4 7\nsize   4   {size}\n")
        };
        assert_eq!([8000, 300].map(|size| reclaimable_bytes(&statistics(size))), [7500, 0]);
        assert_eq!(["", "size 4 8000", "size 4\nc_min 4 500"].map(reclaimable_bytes), [0; 3]);
    }
}
