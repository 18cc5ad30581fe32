//! Route choice: what a stage or a link costs a request, given load, recent failures and what caches are likely to hold.
//!
//! Costs are seconds per decoded token. The penalties are orders of magnitude apart, so that they rank: a recent failure, then
//! other bits than the request had so far, then a small KV pool, then losing the request's KV cache, and only then speed.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::{Duration, Instant};

use coel_store::{NodeId, Precision, Slot};

use crate::route::{Candidate, Hop, Topology, overlap};
use crate::tokens::Tokens;

const FAILED_LINK: f64 = 1e5;
const FAILED_STAGE: f64 = 1e4;
const OTHER_BITS: f64 = 100.0;
const SMALL_POOL: f64 = 10.0;
/// A bonus, for a whole model's layers.
const HOLDS_SESSION: f64 = 4.0;
const IS_WARM: f64 = 2.0;
/// Per layer and precision below exact: about twice what a layer of a small model takes on a CPU.
const LOWER_PRECISION: f64 = 0.002;
/// The share of a step that each other session adds. Sessions are batched, so it is well below 1.
const PER_SESSION: f64 = 0.25;
/// The share of a step that a cached prefix saves. It outweighs one session, which may be a stale report of the last request.
const CACHED_PREFIX: f64 = 0.3;
/// Cached tokens that save another whole step: prefill is about 5 times as fast as decode, and a reply has some 100 tokens.
const CACHED_TOKENS_PER_STEP: f64 = 500.0;
/// Load and caches are valued as if a step took at least this long. Otherwise the noise of pings would decide for a small model.
const STEP_MIN: f64 = 0.004;
/// Prompts whose routes are remembered.
const RECENT_MAX: usize = 256;

/// What a request asks of a route. The default is a new, empty request.
#[derive(Default)]
pub(super) struct Needs<'a> {
    pub tokens: Option<&'a Tokens>,
    pub capacity: usize,
    /// The stages of its latest attempt.
    pub previous: &'a [Candidate],
    /// Its standbys.
    pub warm: Vec<Slot>,
    /// The stages that refused it for good.
    pub excluded: Vec<Slot>,
}

/// The stages that computed a prompt, and its hashes at 1, 2, 4, ... pages.
#[derive(Debug)]
struct Recent {
    digests: Vec<u64>,
    slots: Vec<Slot>,
}

#[derive(Debug)]
pub(super) struct Router {
    pub topology: Topology,
    node: NodeId,
    page_tokens: usize,
    avoid: Duration,
    failed_stages: BTreeMap<Slot, Instant>,
    failed_links: BTreeMap<(NodeId, NodeId), Instant>,
    /// This entry's own sessions, which gossip reports late.
    sessions: BTreeMap<Slot, usize>,
    recent: VecDeque<Recent>,
}

impl Router {
    pub fn new(node: NodeId, page_tokens: usize, avoid: Duration) -> Self {
        let (failed_stages, failed_links, sessions) = (BTreeMap::new(), BTreeMap::new(), BTreeMap::new());
        let (topology, recent) = (Topology::default(), VecDeque::new());
        Self { topology, node, page_tokens: page_tokens.max(1), avoid, failed_stages, failed_links, sessions, recent }
    }

    pub fn choose(&self, needs: &Needs<'_>, now: Instant) -> Option<Vec<&Candidate>> {
        let cached = needs.tokens.map(|tokens| self.cached(tokens)).unwrap_or_default();
        let tokens = needs.tokens.map_or(0, Tokens::len);
        let stage_cost = |stage: &Candidate| {
            let is_allowed = stage.kv_tokens >= tokens && !needs.excluded.contains(&stage.hop.slot);
            is_allowed.then(|| self.stage_cost(stage, needs, cached.get(&stage.hop.slot).copied(), now))
        };
        let link_cost = |from: NodeId, to: NodeId| {
            let failed = self.failed_links.get(&(from.min(to), from.max(to)));
            self.topology.round_trip(from, to).as_secs_f64() / 2.0 + FAILED_LINK * self.freshness(failed, now)
        };
        self.topology.cheapest(self.node, stage_cost, link_cost)
    }

    fn stage_cost(&self, stage: &Candidate, needs: &Needs<'_>, cached: Option<usize>, now: Instant) -> f64 {
        let Hop { slot, layers } = &stage.hop;
        let saved = cached.map_or(0.0, |tokens| CACHED_PREFIX + tokens as f64 / CACHED_TOKENS_PER_STEP);
        let step = stage.step.as_secs_f64();
        let mut cost = step + step.max(STEP_MIN) * (PER_SESSION * self.load(stage) as f64 - saved);
        if self.topology.prefers_exact {
            let below_exact = Precision::ALL.iter().filter(|&&precision| precision > stage.trunk).count();
            cost += LOWER_PRECISION * (below_exact * layers.len()) as f64;
        }
        let share = layers.len() as f64 / f64::from(self.topology.layers.max(1));
        let is_survivor = needs.previous.iter().any(|previous| previous.hop == stage.hop);
        if is_survivor {
            cost -= HOLDS_SESSION * share;
        } else if needs.warm.contains(slot) {
            cost -= IS_WARM * share;
        }
        let mut replaced = needs.previous.iter().filter(|previous| overlap(&previous.hop.layers, layers) > 0);
        if !is_survivor && replaced.any(|previous| !previous.has_bits_of(stage)) {
            cost += OTHER_BITS;
        }
        if stage.kv_tokens < needs.capacity {
            cost += SMALL_POOL;
        }
        cost + FAILED_STAGE * self.freshness(self.failed_stages.get(slot), now)
    }

    /// From 1 for a failure just now down to 0, so that the stage that failed longest ago is tried first.
    fn freshness(&self, failed: Option<&Instant>, now: Instant) -> f64 {
        let left = failed.map(|&at| self.avoid.saturating_sub(now.saturating_duration_since(at)));
        left.filter(|left| !left.is_zero()).map_or(0.0, |left| left.div_duration_f64(self.avoid))
    }

    pub fn load(&self, stage: &Candidate) -> usize {
        stage.sessions.max(self.sessions.get(&stage.hop.slot).copied().unwrap_or(0))
    }

    pub fn has_failed(&self, slot: Slot, now: Instant) -> bool {
        self.freshness(self.failed_stages.get(&slot), now) > 0.0
    }

    pub fn stage_failed(&mut self, slot: Slot, now: Instant) {
        self.failed_stages.insert(slot, now);
    }

    pub fn link_failed(&mut self, a: NodeId, b: NodeId, now: Instant) {
        if a != b {
            self.failed_links.insert((a.min(b), a.max(b)), now);
        }
    }

    pub fn expire(&mut self, now: Instant) {
        self.failed_stages.retain(|_, at| now.saturating_duration_since(*at) < self.avoid);
        self.failed_links.retain(|_, at| now.saturating_duration_since(*at) < self.avoid);
    }

    pub fn occupy(&mut self, stages: &[Candidate]) {
        stages.iter().for_each(|stage| *self.sessions.entry(stage.hop.slot).or_default() += 1);
    }

    pub fn vacate(&mut self, stages: &[Candidate]) {
        let slots: BTreeSet<_> = stages.iter().map(|stage| stage.hop.slot).collect();
        self.sessions.retain(|slot, sessions| {
            *sessions -= usize::from(slots.contains(slot));
            *sessions > 0
        });
    }

    /// Notes that the prefix caches of these stages have `tokens`.
    pub fn remember(&mut self, tokens: &Tokens, stages: &[Candidate]) {
        let (digests, slots) = (self.digests(tokens), stages.iter().map(|stage| stage.hop.slot).collect());
        if !digests.is_empty() {
            self.recent.retain(|recent| !(digests.starts_with(&recent.digests) && recent.slots == slots));
            self.recent.truncate(RECENT_MAX - 1);
            self.recent.push_front(Recent { digests, slots });
        }
    }

    fn digests(&self, tokens: &Tokens) -> Vec<u64> {
        (0..24).map_while(|doublings| tokens.digest(self.page_tokens << doublings)).collect()
    }

    /// A lower bound on the tokens that each slot has seen before.
    fn cached(&self, tokens: &Tokens) -> BTreeMap<Slot, usize> {
        let (digests, mut cached) = (self.digests(tokens), BTreeMap::new());
        for recent in &self.recent {
            let equal = recent.digests.iter().zip(&digests).take_while(|(a, b)| a == b).count();
            for &slot in recent.slots.iter().filter(|_| equal > 0) {
                let most = cached.entry(slot).or_insert(0);
                *most = (self.page_tokens << (equal - 1)).max(*most);
            }
        }
        cached
    }
}
