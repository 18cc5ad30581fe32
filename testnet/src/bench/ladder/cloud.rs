//! Counts the bytes that a mesh downloaded more than once, and checks a run against its requirements. No I/O.

use std::ops::Range;

use anyhow::{Result, ensure};
use coel_cloud::testing::Request;

use super::files::Files;

/// The Hub's strictest rate limit for model downloads: anonymous API calls per five minutes. Its limit for `resolve`
/// URLs is 3,000.
const HUB_REQUESTS_MAX: usize = 500;
/// Maximum ratio of downloaded to used bytes. Headers, samples and spot checks add about 1 %. The rest is for experts
/// that rise before the calibration, and that the calibrated plan lowers again.
const OVERHEAD_MAX: f64 = 1.25;

/// Fails if a request failed, weights were downloaded twice or the Hub's rate limit was exceeded. `hub_requests`
/// excludes requests to the CDN.
pub(super) fn judge(failures: &[String], repeated_bytes: u64, hub_requests: usize) -> Result<()> {
    ensure!(failures.is_empty(), "a request failed: {}", failures[0]);
    ensure!(repeated_bytes == 0, "{repeated_bytes} bytes of weights were fetched from the hub again");
    ensure!(hub_requests <= HUB_REQUESTS_MAX, "{hub_requests} rate-limited requests exceed {HUB_REQUESTS_MAX}");
    Ok(())
}

/// Fails a run whose bits per weight did not track the available memory, or that downloaded weights that it did not
/// use. `bits` is measured at the first reply, on two nodes, after the join and after the leave.
pub(super) fn judge_rungs(bits: [f64; 4], overhead: f64) -> Result<()> {
    let [first, two, three, last] = bits;
    ensure!(first < two && two < three && last < three, "bits per weight did not follow the memory: {bits:.2?}");
    ensure!(overhead <= OVERHEAD_MAX, "the mesh downloaded {overhead:.3} times the bytes that it used");
    Ok(())
}

/// The bytes of weights in `requests` that some node had downloaded before. `requests` must start after the pull, so
/// the whole lowest rung counts as already downloaded.
pub(super) fn repeated_bytes(files: &Files, requests: &[Request]) -> u64 {
    let mut repeated = 0;
    for (index, rung) in files.rungs.iter().enumerate() {
        let name = rung.path.file_name().unwrap_or_default().to_string_lossy();
        // The weights are at the end of the file.
        let weights_start = rung.file_bytes.saturating_sub(files.bytes(&files.only(index)));
        let weights = weights_start..rung.file_bytes;
        let mut ranges = Vec::new();
        for request in requests.iter().filter(|request| is_download(request, &name)) {
            let header = request.headers.get("range").map_or("", String::as_str);
            ranges.push(asked(header, &weights));
        }
        if index == 0 {
            ranges.push(weights);
        }
        repeated += overlap(ranges);
    }
    repeated
}

fn is_download(request: &Request, file: &str) -> bool {
    request.is_for_weights && request.path.contains(&format!("/{file}?"))
}

/// The part of `within` that a Range header asks for.
fn asked(header: &str, within: &Range<u64>) -> Range<u64> {
    let (first, last) = header.trim_start_matches("bytes=").split_once('-').unwrap_or_default();
    let start = first.parse().unwrap_or(0);
    let end = last.parse().map_or(u64::MAX, |last: u64| last.saturating_add(1));
    within.start.max(start)..within.end.min(end)
}

/// The total length of `ranges`, less that of their union.
fn overlap(mut ranges: Vec<Range<u64>>) -> u64 {
    ranges.sort_by_key(|range| range.start);
    let mut covered = 0;
    let mut repeated = 0;
    for range in ranges {
        repeated += range.end.min(covered).saturating_sub(range.start);
        covered = range.end.max(covered);
    }
    repeated
}

#[cfg(test)]
mod tests {
    use coel_cloud::testing::Hub;
    use coel_cloud::{Cloud, Environment, Limits};

    use super::*;

    #[test]
    fn a_failed_request_a_repeated_byte_or_too_many_requests_fail_the_run() {
        judge(&[], 0, 500).unwrap();
        assert!([judge(&["503".into()], 0, 0), judge(&[], 1, 0), judge(&[], 0, 501)].iter().all(Result::is_err));
    }

    #[test]
    fn constant_precision_or_unused_downloads_fail_the_run() {
        judge_rungs([3.0, 4.0, 5.0, 4.0], 1.25).unwrap();
        assert!(judge_rungs([3.0, 4.0, 5.0, 4.0], 1.26).is_err());
        for bits in [[3.0, 3.0, 5.0, 3.0], [3.0, 4.0, 4.0, 3.0], [3.0, 4.0, 5.0, 5.0]] {
            assert!(judge_rungs(bits, 1.0).is_err(), "{bits:?}");
        }
    }

    #[tokio::test]
    async fn a_read_from_the_hub_is_one_download() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join("a.gguf"), "GGUF").unwrap();
        let hub = Hub::start("coel/a", dir.path()).await.unwrap();
        let cloud = Cloud::new(Environment::new([("HF_ENDPOINT", hub.endpoint())]), Limits::default()).unwrap();
        cloud.open(&"coel/a".parse().unwrap()).await.unwrap().read("a.gguf", 0..4).await.unwrap();
        let downloads = |file| hub.requests().iter().filter(|it| is_download(it, file)).count();
        assert_eq!(["a.gguf", "b.gguf"].map(downloads), [1, 0]);
    }

    #[test]
    fn overlapping_ranges_count_as_repeated_bytes() {
        let repeated = |headers: &[&str]| overlap(headers.iter().map(|header| asked(header, &(10..100))).collect());
        assert_eq!(repeated(&["bytes=0-4", "bytes=0-9", "bytes=20-29", "bytes=10-19", "bytes=30-"]), 0);
        assert_eq!(repeated(&["bytes=20-29", "bytes=25-39", "bytes=26-26"]), 6);
        assert_eq!(repeated(&["", "bytes=90-"]), 10);
    }
}
