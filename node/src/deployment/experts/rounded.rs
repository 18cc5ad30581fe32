//! Records when a model's expert calls were rounded, so that usage can name what happened.

use std::sync::Mutex;
use std::time::Instant;

use coel_common::rounding::WirePrecision;
use coel_os::sync::lock;
use coel_pipeline::coarser;

/// The time of the latest call at each precision. A call serves a whole batch, so it is not known by request.
#[derive(Debug, Default)]
pub(crate) struct RoundedCalls(Mutex<Vec<(WirePrecision, Instant)>>);

impl RoundedCalls {
    pub fn note(&self, precision: WirePrecision, now: Instant) {
        let mut latest = lock(&self.0);
        latest.retain(|(other, _)| *other != precision);
        latest.push((precision, now));
    }

    /// The coarsest precision of the calls from `start` on.
    pub fn since(&self, start: Instant) -> WirePrecision {
        let latest = lock(&self.0);
        let recent = latest.iter().filter(|(_, at)| *at >= start);
        recent.map(|(precision, _)| *precision).fold(WirePrecision::Exact, coarser)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn only_recent_calls_count() {
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let calls = RoundedCalls::default();
        calls.note(WirePrecision::Bits(4), at(1));
        calls.note(WirePrecision::Bits(8), at(2));
        calls.note(WirePrecision::Bits(8), at(3));
        let found = [0, 3, 4].map(|seconds| calls.since(at(seconds)));
        assert_eq!(found, [WirePrecision::Bits(4), WirePrecision::Bits(8), WirePrecision::Exact]);
    }
}
