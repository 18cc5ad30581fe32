//! The memory limit that hosting follows while other programs need the machine.
//!
//! The leader sees the same [`Allowance`] and usually moves experts to peers within seconds. A lower limit therefore
//! stops growth at once, but is enforced by paging only after a grace period.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use coel_placement::{Allowance, Liveness, ModelFacts, PlanFacts};
use coel_store::{NodeId, Precision};

use super::Role;

/// The time that the leader has to bring the node within a lower limit, before the node pages the excess experts.
const GRACE: Duration = Duration::from_secs(4);
/// A node counts as full if its allowance has space for fewer than this many more experts.
const SLACK_EXPERTS: u64 = 4;

/// The constraints that memory pressure puts on hosting. The default is no pressure.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Limit {
    /// Replaces the memory budget.
    pub memory_bytes: Option<u64>,
    /// Memory is about to run out.
    pub critical: bool,
    /// The leader still has time to act on `memory_bytes`.
    pub in_grace: bool,
    /// The memory to leave to adapters. It has no grace period, because the leader does not know about it.
    pub adapter_bytes: u64,
    /// The memory to leave to encoders. It does not count in [`Self::is_set`], since it never flushes the prefix cache.
    pub encoder_bytes: u64,
    /// The KV pool size that long conversations need. Like `encoder_bytes`, it is a loan and no pressure.
    pub needed_kv_tokens: usize,
}

impl Limit {
    pub fn is_set(self) -> bool {
        self.memory_bytes.is_some() || self.critical || self.adapter_bytes > 0
    }
}

/// Derives the [`Limit`] from successive allowances.
#[derive(Debug, Default)]
pub(super) struct Tracker {
    memory_bytes: Option<u64>,
    grace_ends: Option<Instant>,
}

impl Tracker {
    pub fn observe(&mut self, allowance: Allowance, now: Instant) -> Limit {
        let Allowance { memory_bytes, critical, .. } = allowance;
        if memory_bytes.unwrap_or(u64::MAX) < self.memory_bytes.unwrap_or(u64::MAX) {
            // Further reductions of the limit do not extend a grace period that has already begun.
            self.grace_ends.get_or_insert(now + GRACE);
        }
        let has_expired = self.grace_ends.is_some_and(|ends| now >= ends);
        if has_expired || critical || memory_bytes.is_none() {
            self.grace_ends = None;
        }
        self.memory_bytes = memory_bytes;
        Limit { memory_bytes, critical, in_grace: self.grace_ends.is_some(), ..Limit::default() }
    }
}

/// The members whose assigned experts nearly fill or exceed their memory allowance. An allowance alone does not show a
/// shortage, since it is often above the node's usage.
pub fn short_members(facts: &PlanFacts) -> BTreeSet<NodeId> {
    let Some(ModelFacts { id, sizes, .. }) = &facts.model else { return BTreeSet::new() };
    let deployment = facts.state.deployment(*id);
    let slack = SLACK_EXPERTS * sizes.largest_expert_bytes(Precision::Exact);
    let short = facts.allowances.iter().filter_map(|(&node, allowance)| {
        let member = facts.members.get(&node).filter(|member| member.liveness != Liveness::Down)?;
        let offer = member.offer.as_deref()?;
        let memory_bytes = allowance.memory_bytes?;
        let kv_tokens = facts.kv_tokens_min(node, offer);
        let roles = Role::assigned(&deployment.stages, node, offer.trunk, sizes.spec());
        let fixed = roles.iter().map(|(role, trunk)| {
            let range = sizes.of_range(role.layers(sizes.spec()));
            range.fixed_bytes_with(kv_tokens as usize, offer.kv.unwrap_or_default(), *trunk)
        });
        let room = fixed.fold(memory_bytes, u64::saturating_sub);
        let assigned = facts.state.placement()?.of(node);
        let bytes: u64 = assigned.map(|(expert, replica)| sizes.expert_bytes(expert, replica.precision)).sum();
        (bytes + slack > room).then_some(node)
    });
    short.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Whether the limit is in its grace period after each `(second, memory_bytes, critical)`.
    fn in_grace(history: &[(u64, Option<u64>, bool)]) -> Vec<bool> {
        let (mut tracker, start) = (Tracker::default(), Instant::now());
        let each = history.iter().map(|&(second, memory_bytes, critical)| {
            let mut allowance = Allowance::default();
            (allowance.memory_bytes, allowance.critical) = (memory_bytes, critical);
            tracker.observe(allowance, start + Duration::from_secs(second)).in_grace
        });
        each.collect()
    }

    #[test]
    fn a_falling_limit_is_enforced_after_one_grace_period() {
        let history = [(0, Some(90), false), (3, Some(80), false), (4, Some(80), false), (9, Some(70), false)];
        assert_eq!(in_grace(&history), [true, true, false, true]);
    }

    #[test]
    fn a_higher_limit_and_a_critical_one_apply_at_once() {
        let history = [(0, Some(50), true), (1, Some(70), false), (2, Some(60), false), (3, Some(60), true)];
        assert_eq!(in_grace(&history), [false, false, true, false]);
        assert_eq!(in_grace(&[(0, Some(50), false), (1, None, false)]), [true, false]);
    }
}
