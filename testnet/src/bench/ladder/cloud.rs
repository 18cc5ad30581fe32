//! Counts the bytes that a mesh downloaded more than once. Pure.

use std::ops::Range;

use coel_cloud::testing::Request;

use super::files::Files;

/// The bytes of weights in `requests` that some node had downloaded before. The requests are those after the pull, so the mesh
/// starts with the lowest rung.
pub(super) fn repeated_bytes(files: &Files, requests: &[Request]) -> u64 {
    let each = files.rungs.iter().enumerate().map(|(index, rung)| {
        let name = rung.path.file_name().unwrap_or_default().to_string_lossy();
        let weights = rung.file_bytes.saturating_sub(files.bytes(&files.only(index)))..rung.file_bytes;
        let reads = requests.iter().filter(|it| it.path.ends_with(&*name) && it.headers[":method"] == "GET");
        let ranges = reads.map(|read| asked(read.headers.get("range").map_or("", String::as_str), &weights));
        overlap(ranges.chain((index == 0).then(|| weights.clone())).collect())
    });
    each.sum()
}

/// The part of `within` that a Range header asks for.
fn asked(header: &str, within: &Range<u64>) -> Range<u64> {
    let (first, last) = header.trim_start_matches("bytes=").split_once('-').unwrap_or_default();
    let (start, end) = (first.parse().unwrap_or(0), last.parse().map_or(u64::MAX, |last: u64| last.saturating_add(1)));
    within.start.max(start)..within.end.min(end)
}

/// The total length of `ranges`, less that of their union.
fn overlap(mut ranges: Vec<Range<u64>>) -> u64 {
    ranges.sort_by_key(|range| range.start);
    let (mut covered, mut repeated) = (0, 0);
    for range in ranges {
        repeated += range.end.min(covered).saturating_sub(range.start);
        covered = range.end.max(covered);
    }
    repeated
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_further_download_of_a_weight_counts() {
        let repeated = |headers: &[&str]| overlap(headers.iter().map(|header| asked(header, &(10..100))).collect());
        assert_eq!(repeated(&["bytes=0-4", "bytes=0-9", "bytes=20-29", "bytes=10-19", "bytes=30-"]), 0);
        assert_eq!(repeated(&["bytes=20-29", "bytes=25-39", "bytes=26-26"]), 6);
        assert_eq!(repeated(&["", "bytes=90-"]), 10);
    }
}
