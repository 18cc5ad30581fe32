//! For how long each member was off while this node ran. Pure; time is an argument.
//!
//! Of two members, the one that has seen the other off for longer is the one that is usually on. This needs no wall clock, gives
//! a newcomer no handicap, and a partition counts against both alike.

use crate::ids::NodeId;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// An absence counts half after this node has run for this long, so that a change of habits shows within days.
const HALF_LIFE: Duration = Duration::from_secs(3 * 24 * 3600);
/// Gossip takes about this long to find a member again, so a smaller difference says nothing.
const MARGIN_S: u64 = 10;

/// Seconds of absence by member.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Absences(BTreeMap<NodeId, f64>);

impl Absences {
    /// This node has run for `elapsed` while the members in `down` were off.
    pub fn advance(&mut self, down: &BTreeSet<NodeId>, elapsed: Duration) {
        let kept = 0.5_f64.powf(elapsed.div_duration_f64(HALF_LIFE));
        self.0.values_mut().for_each(|seconds| *seconds *= kept);
        self.0.retain(|node, seconds| *seconds >= 1.0 || down.contains(node));
        for node in down {
            *self.0.entry(*node).or_default() += elapsed.as_secs_f64();
        }
    }

    pub fn seconds(&self, node: NodeId) -> u32 {
        self.0.get(&node).map_or(0, |seconds| *seconds as u32)
    }

    /// The member that is clearly on more than this node, given for how many seconds each has seen this node off.
    pub fn steadier(&self, others: impl IntoIterator<Item = (NodeId, u32)>) -> Option<NodeId> {
        let lead = |(node, missed_s): (NodeId, u32)| {
            let needed_s = u64::from(self.seconds(node)) * 5 / 4 + MARGIN_S;
            Some((u64::from(missed_s).checked_sub(needed_s)?, node))
        };
        others.into_iter().filter_map(lead).max().map(|(_, node)| node)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::ops::Range;

    /// Runs two machines for some days, each during its hours. Returns whether each would pass its vote to the other.
    fn passes(seen: &mut [Absences; 2], days: u32, hours: [Range<u32>; 2]) -> [bool; 2] {
        let other = |own: usize| NodeId(1 - own as u64);
        for hour in (0..days * 24).map(|hour| hour % 24) {
            for own in (0..2).filter(|own| hours[*own].contains(&hour)) {
                let down = (!hours[1 - own].contains(&hour)).then_some(other(own));
                seen[own].advance(&down.into_iter().collect(), Duration::from_secs(3600));
            }
        }
        [0, 1].map(|own| seen[own].steadier([(other(own), seen[1 - own].seconds(other(1 - own)))]).is_some())
    }

    #[test]
    fn the_vote_follows_habits_and_not_single_days() {
        let seen = &mut Default::default();
        assert_eq!(passes(seen, 30, [8..20, 8..20]), [false, false]);
        assert_eq!(passes(seen, 30, [8..16, 12..20]), [false, false]);
        assert_eq!(passes(seen, 300, [8..22, 19..23]), [false, true]);
        assert_eq!(passes(seen, 1, [0..0, 0..24]), [false, true]);
        assert_eq!(passes(seen, 10, [19..23, 0..24]), [true, false]);
    }
}
