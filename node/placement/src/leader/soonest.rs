//! Ranks layouts by how soon they can serve.
//!
//! Only the work that is left counts, so a layout that is under way is dropped only for one that overtakes it.

use std::collections::{BTreeMap, BTreeSet};

use coel_store::{ExpertId, Layout, NodeId, Precision};

use crate::facts::inputs::{ModelFacts, PlanFacts};
use crate::facts::stored::trunk_hosts;
use crate::stages::StageInput;

/// The seconds that any layout needs beside moving bytes, for log entries and for starting engines.
const START_S: f64 = 2.0;
/// A layout that keeps the precision wins unless it starts over this many times as late, because running replies then
/// keep their bits.
const PRECISION_DELAY_MAX: f64 = 2.0;
/// The seconds that a stand-in must save, because it costs a further change later: while requests wait, and otherwise.
const STAND_IN_GAIN_S: f64 = 1.0;
const IDLE_STAND_IN_GAIN_S: f64 = 10.0;

/// The work that remains before a layout serves.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub(super) struct Start {
    /// The downloads of all nodes.
    pub download_bytes: u64,
    /// The longest download of any node at its link's rate, and the longest load.
    pub download_s: f64,
    pub load_s: f64,
    /// Some part would have another precision than in the deployed layout.
    pub changes_precision: bool,
    /// It would serve only until a better layout has been downloaded.
    pub is_stand_in: bool,
}

impl Start {
    /// `None` if a part of `layout` has no live host.
    pub fn of(
        facts: &PlanFacts,
        model: &ModelFacts,
        input: &StageInput<'_>,
        deployed: &Layout,
        layout: &Layout,
    ) -> Option<Self> {
        let nodes = Vec::from_iter(facts.up());
        let disks = facts.disk_rates();
        let is_placed = facts.state.placement_of(model.id).is_some();
        let before = Precisions::of(facts, model, deployed, &BTreeSet::new());
        let changes_precision = is_placed && Precisions::of(facts, model, layout, &facts.down()) != before;
        let mut start = Self { changes_precision, ..Self::default() };
        for (node, backlog) in facts.backlogs(model, layout)? {
            // A node that pages loads only what its memory holds.
            let memory_bytes = facts.offer(node).map_or(u64::MAX, |offer| offer.memory_bytes);
            let download_s = backlog.download_bytes as f64 / input.links.fetch_bytes_s(node, &nodes);
            let load_s = backlog.load_bytes.min(memory_bytes) as f64 / disks.bytes_s(node);
            start.download_bytes += backlog.download_bytes;
            start.download_s = start.download_s.max(download_s);
            start.load_s = start.load_s.max(load_s);
        }
        Some(start)
    }
}

/// The best precision of each layer's trunk and of each expert.
#[derive(PartialEq)]
struct Precisions {
    trunk: Vec<Option<Precision>>,
    experts: BTreeMap<ExpertId, Precision>,
}

impl Precisions {
    /// Ignores the trunks of `absent` members, whose offers outlive them.
    fn of(facts: &PlanFacts, model: &ModelFacts, layout: &Layout, absent: &BTreeSet<NodeId>) -> Self {
        let layers = 0..model.sizes.spec().layers().len() as u16;
        let mut stages = facts.explicit_stages(model, &layout.stages);
        stages.retain(|slot, _| !absent.contains(&slot.node));
        let trunk = |layer| trunk_hosts(&stages, layer).map(|(_, precision)| precision).max();
        Self { trunk: layers.map(trunk).collect(), experts: expert_precisions(layout) }
    }
}

/// The best precision of each expert that has a host.
pub(super) fn expert_precisions(layout: &Layout) -> BTreeMap<ExpertId, Precision> {
    layout.replicas.iter().filter_map(|(&expert, hosts)| Some((expert, *hosts.values().max()?))).collect()
}

/// The circumstances under which layouts are ranked.
#[derive(Debug, Clone, Copy)]
pub(super) struct Race {
    pub has_requests: bool,
    /// The rate of the download that is under way, once it is known.
    pub observed_bytes_s: Option<f64>,
}

impl Race {
    /// The rival that serves soonest, unless the present `course` is as soon. Ties go to the first.
    pub fn winner<T>(self, course: Option<Start>, rivals: impl Iterator<Item = (Start, T)>) -> Option<T> {
        let ranked = rivals.map(|(start, rival)| (self.delay_s(start), rival));
        let (delay_s, rival) = ranked.min_by(|(a, _), (b, _)| a.total_cmp(b))?;
        course.is_none_or(|course| delay_s < self.delay_s(course)).then_some(rival)
    }

    /// The predicted wait, with the handicaps for another precision and for a stand-in.
    fn delay_s(self, start: Start) -> f64 {
        let observed_bytes_s = self.observed_bytes_s.filter(|_| start.download_bytes > 0);
        let observed_s = observed_bytes_s.map_or(0.0, |bytes_s| start.download_bytes as f64 / bytes_s);
        let wait_s = START_S + start.download_s.max(observed_s) + start.load_s;
        let factor = if start.changes_precision { PRECISION_DELAY_MAX } else { 1.0 };
        let gain_s = if self.has_requests { STAND_IN_GAIN_S } else { IDLE_STAND_IN_GAIN_S };
        factor * wait_s + if start.is_stand_in { gain_s } else { 0.0 }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const WAITING: Race = Race { has_requests: true, observed_bytes_s: None };

    fn loading(load_s: f64) -> Start {
        Start { load_s, ..Start::default() }
    }

    /// A download at 100 MB/s.
    fn downloading(megabytes: u32) -> Start {
        let download_bytes = u64::from(megabytes) * 1_000_000;
        Start { download_bytes, download_s: f64::from(megabytes) / 100.0, ..Start::default() }
    }

    /// The index of the winning rival.
    fn winner(race: Race, course: Option<Start>, rivals: &[Start]) -> Option<usize> {
        race.winner(course, rivals.iter().copied().zip(0..))
    }

    #[test]
    fn the_precision_is_kept_unless_that_starts_over_twice_as_late() {
        let lower = Start { changes_precision: true, ..loading(3.0) };
        assert_eq!(winner(WAITING, None, &[lower, loading(7.9)]), Some(1));
        assert_eq!(winner(WAITING, None, &[lower, loading(8.1)]), Some(0));
    }

    #[test]
    fn a_takeover_is_dropped_only_for_one_that_overtakes_it() {
        let from_disk = [Start { is_stand_in: true, ..loading(6.0) }];
        assert_eq!(winner(WAITING, Some(downloading(2000)), &from_disk), Some(0));
        assert_eq!(winner(WAITING, Some(downloading(600)), &from_disk), None, "most of it has arrived");
        assert_eq!(winner(WAITING, Some(downloading(600)), &[downloading(600)]), None);
    }

    #[test]
    fn downloads_count_at_their_observed_rate() {
        let stalled = Race { observed_bytes_s: Some(0.0), ..WAITING };
        assert_eq!(winner(stalled, Some(downloading(100)), &[downloading(1), loading(60.0)]), Some(1));
        assert_eq!(winner(stalled, Some(downloading(100)), &[downloading(1)]), None);
    }

    #[test]
    fn a_stand_in_must_save_more_while_nobody_waits() {
        let (idle, from_disk) =
            (Race { has_requests: false, ..WAITING }, [Start { is_stand_in: true, ..loading(1.0) }]);
        assert_eq!(winner(WAITING, Some(downloading(500)), &from_disk), Some(0));
        assert_eq!(winner(idle, Some(downloading(500)), &from_disk), None);
        assert_eq!(winner(idle, Some(downloading(1200)), &from_disk), Some(0));
    }
}
