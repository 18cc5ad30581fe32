//! What a home tells the leader for planning.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use coel_common::rounding::WireMode;
use coel_store::NodeId;
use serde::{Deserialize, Serialize};

use super::speed::{are_alike, call_s, round_trip_s};
use crate::budget::speed_report::SpeedReport;
use crate::usage::traffic::Traffic;

/// Fewer tokens than this are no news.
const WRITTEN: f64 = 1000.0;
/// A speed that has changed by less than this factor is no news.
const SPEED_NEWS: f64 = 1.25;
/// What any device reads in a second. What a peer says beyond that is not believed.
const PLAUSIBLE_BYTES_S: RangeInclusive<u64> = 1_000_000..=100_000_000_000_000;

/// What one home has measured.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HomeReport {
    /// What its tokens need together, once there were enough to tell; or the asker has it already.
    pub traffic: Option<Traffic>,
    /// Another number whenever that has changed. Older versions always say 0.
    #[serde(default)]
    pub traffic_version: u64,
    /// Tokens that it has written lately, the older ones counting less.
    #[serde(default)]
    pub written: u32,
    /// Percent of the time in which it had answers under way lately.
    #[serde(default)]
    pub busy_percent: u8,
    /// Microseconds of a ping to other members.
    pub round_trip_us: BTreeMap<NodeId, u32>,
    /// What its calls of experts on other nodes cost besides pings and the computing, once there were enough to tell.
    #[serde(default)]
    pub ways: BTreeMap<NodeId, WayReport>,
    /// How exactly its calls travel.
    #[serde(default)]
    pub wire: WireMode,
    /// How fast it computes experts at work.
    #[serde(default)]
    pub speed: Option<SpeedReport>,
}

/// What calls between two nodes cost besides a ping and the computing.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct WayReport {
    /// Microseconds of a call without rows.
    pub call_us: u32,
    /// Bytes that go through in a second.
    pub bytes_s: Option<u64>,
}

impl HomeReport {
    /// Whether a plan could come out differently with this instead of what the home said before.
    pub fn is_news_after(&self, before: &Self) -> bool {
        let is_same_ping = |(node, us): (&NodeId, &u32)| {
            before.round_trip_us.get(node).is_some_and(|old| are_alike(round_trip_s(*old), round_trip_s(*us)))
        };
        let is_same_way =
            |(node, way): (&NodeId, &WayReport)| before.ways.get(node).is_some_and(|old| way.is_like(*old));
        let is_same_speed = match (self.speed, before.speed) {
            (Some(new), Some(old)) => new.is_like(old),
            (new, _) => new.is_none(),
        };
        let [written, wrote] = [self.written, before.written].map(|tokens| f64::from(tokens) + WRITTEN);
        self.traffic != before.traffic
            || self.wire != before.wire
            || !are_alike(written, wrote)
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
        let [bytes_s, others] = [self, other].map(|way| way.bytes_s.map(|bytes_s| bytes_s as f64));
        let is_same_throughput = match (bytes_s, others) {
            (Some(new), Some(old)) => are_alike(new, old),
            (new, _) => new.is_none(),
        };
        is_same_throughput && are_alike(call_s(self.call_us), call_s(other.call_us))
    }
}

impl SpeedReport {
    /// Whether a machine can be so fast, and so slow.
    pub(crate) fn is_plausible(self) -> bool {
        let sliced = self.sliced_bytes_s.into_iter().flatten();
        self.rows_s > 0 && sliced.chain([self.bytes_s]).all(|bytes_s| PLAUSIBLE_BYTES_S.contains(&bytes_s))
    }

    pub(crate) fn is_like(self, other: Self) -> bool {
        let is_near = |a: u64, b: u64| a.max(b) as f64 <= SPEED_NEWS * a.min(b) as f64;
        is_near(self.bytes_s, other.bytes_s) && is_near(self.rows_s, other.rows_s)
    }
}
