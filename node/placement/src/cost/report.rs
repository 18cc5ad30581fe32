//! The measurements that a home reports to the leader for planning.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use coel_common::rounding::WireMode;
use coel_store::NodeId;
use serde::{Deserialize, Serialize};

use super::speed::{call_s, round_trip_s};
use crate::budget::noise::within_noise;
use crate::budget::speed_report::SpeedReport;
use crate::usage::traffic::Traffic;
use crate::usage::users::USERS_TOKENS;

/// Added to token counts before they are compared, so that small counts do not trigger replanning.
const TOKENS_PRIOR: f64 = 1000.0;
/// A speed change below this factor does not trigger replanning.
const SPEED_CHANGE_MIN: f64 = 1.25;
/// The range of real devices' memory bandwidth. Reported speeds outside it are ignored.
const PLAUSIBLE_BYTES_S: RangeInclusive<u64> = 1_000_000..=100_000_000_000_000;

/// One home's measurements.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HomeReport {
    /// Its sampled expert selections; `None` if the sample is incomplete, or the requester already has it.
    pub traffic: Option<Traffic>,
    /// Changes whenever `traffic` does.
    pub traffic_version: u64,
    /// Recent tokens of the requests that entered at it, with exponential decay. Under `--split experts`, those that it
    /// has decoded.
    pub written: u32,
    /// The percentage of recent time in which it had running requests.
    pub busy_percent: u8,
    /// Ping times to other members, in microseconds.
    pub round_trip_us: BTreeMap<NodeId, u32>,
    /// The overhead of its expert calls to each host, once there are enough samples.
    pub ways: BTreeMap<NodeId, WayReport>,
    /// The wire precision of its expert calls.
    pub wire: WireMode,
    /// Its expert speed, measured on real work.
    pub speed: Option<SpeedReport>,
}

/// The cost of expert calls between two nodes, excluding ping time and compute.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct WayReport {
    /// Fixed overhead per call, in microseconds.
    pub call_us: u32,
    /// Throughput in bytes per second.
    pub bytes_s: Option<u64>,
}

impl HomeReport {
    /// Whether the report differs enough from `before` to change a plan.
    pub fn is_news_after(&self, before: &Self) -> bool {
        let is_same_ping = |(node, us): (&NodeId, &u32)| {
            before.round_trip_us.get(node).is_some_and(|old| within_noise(round_trip_s(*old), round_trip_s(*us)))
        };
        let is_same_way =
            |(node, way): (&NodeId, &WayReport)| before.ways.get(node).is_some_and(|old| way.is_like(*old));
        let is_same_speed = match (self.speed, before.speed) {
            (Some(new), Some(old)) => new.is_like(old),
            (new, _) => new.is_none(),
        };
        let smoothed = |tokens: u32| f64::from(tokens) + TOKENS_PRIOR;
        let has_users = |report: &Self| f64::from(report.written) >= USERS_TOKENS;
        self.traffic != before.traffic
            || has_users(self) != has_users(before)
            || self.wire != before.wire
            || !within_noise(smoothed(self.written), smoothed(before.written))
            || !self.round_trip_us.iter().all(is_same_ping)
            || !self.ways.iter().all(is_same_way)
            || !is_same_speed
    }
}

impl WayReport {
    /// A link of which only the throughput is known.
    pub fn of_throughput(bytes_s: u64) -> Self {
        Self { call_us: (round_trip_s(0) * 1e6).round() as u32, bytes_s: Some(bytes_s) }
    }

    fn is_like(self, other: Self) -> bool {
        let is_same_throughput = match (self.bytes_s, other.bytes_s) {
            (Some(new), Some(old)) => within_noise(new as f64, old as f64),
            (new, _) => new.is_none(),
        };
        is_same_throughput && within_noise(call_s(self.call_us), call_s(other.call_us))
    }
}

impl SpeedReport {
    /// Whether the speeds are within the range of real devices.
    pub(crate) fn is_plausible(self) -> bool {
        let sliced = self.sliced_bytes_s.into_iter().flatten();
        self.rows_s > 0 && sliced.chain([self.bytes_s]).all(|bytes_s| PLAUSIBLE_BYTES_S.contains(&bytes_s))
    }

    pub(crate) fn is_like(self, other: Self) -> bool {
        let is_near = |a: u64, b: u64| a.max(b) as f64 <= SPEED_CHANGE_MIN * a.min(b) as f64;
        is_near(self.bytes_s, other.bytes_s) && is_near(self.rows_s, other.rows_s)
    }
}
