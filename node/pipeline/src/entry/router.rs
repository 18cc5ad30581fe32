//! Chooses routes by the cost of their stages and links, given load, recent failures and likely prefix cache hits.
//!
//! A cost is a request's time in seconds per output token. The penalty constants are so far apart that they rank in the
//! order listed, and each outweighs any difference in time.

use std::collections::{BTreeMap, VecDeque};
use std::time::{Duration, Instant};

use coel_store::{NodeId, Precision, Slot};

use crate::message::RequestId;
use crate::route::{Candidate, Occupancy, Topology, overlap};
use crate::tokens::Tokens;

const FAILED_LINK: f64 = 1e10;
const FAILED_STAGE: f64 = 1e9;
const NOT_READY: f64 = 1e7;
const CALLS_PEERS: f64 = 6e6;
const LOWER_PRECISION: f64 = 1e6;
const OTHER_BITS: f64 = 1e5;
const SMALL_POOL: f64 = 1e4;
/// The next two are bonuses, scaled by a stage's share of the model's layers.
const HOLDS_SESSION: f64 = 4e3;
const IS_WARM: f64 = 2e3;

/// The fraction by which each other session slows a stage down. Sessions are batched, so it is well below 1.
const PER_SESSION: f64 = 0.5;
/// The fraction added to a stage's time for each precision level below exact.
const PER_PRECISION: f64 = 0.5;
/// The fraction of the time that a peer must save over the entry's own copy. Measurements of equal machines differ by
/// less.
const PEER_GAIN_MIN: f64 = 0.2;
/// A floor on the time that these fractions and a move's gain apply to. Otherwise ping noise would decide the route of
/// a small model.
const TIME_MIN: f64 = 0.004;
/// For the same reason, a cached prefix earns this bonus on top of the prefill that it saves.
const CACHED_PREFIX: f64 = 0.0015;
/// The assumed reply length, because larger token limits are rarely reached.
const REPLY_TOKENS: usize = 256;
/// The minimum assumed reply length, however small the token limit is.
const REPLY_TOKENS_MIN: usize = 32;
/// The number of recent prompts whose routes are remembered, for cache affinity.
const RECENT_MAX: usize = 256;

/// A request's requirements on a route. The default is a new, empty request.
#[derive(Default)]
pub(super) struct Needs<'a> {
    pub tokens: Option<&'a Tokens>,
    pub capacity: usize,
    /// The cached prefix lengths that stages have reported. A report overrides the estimate from recent prompts.
    pub held: Option<&'a BTreeMap<Slot, usize>>,
    /// Stages that rank like warm standbys while they are idle.
    pub preferred: &'a [Slot],
    /// The stages of its latest attempt.
    pub previous: &'a [Candidate],
    /// Its standbys.
    pub warm: Vec<Slot>,
    /// The stages that refused it permanently.
    pub excluded: Vec<Slot>,
}

/// The terms on which a running request's route is compared with others.
#[derive(Clone, Copy)]
pub(super) struct Review {
    /// The positions that its stages need not compute any more.
    pub done: usize,
    /// The fraction of the remaining time that another route must save.
    pub gain_min: f64,
    pub is_decoding: bool,
}

impl Needs<'_> {
    fn len(&self) -> usize {
        self.tokens.map_or(0, Tokens::len)
    }

    /// The expected final length, in tokens.
    fn final_len(&self) -> usize {
        self.capacity.min(self.len() + REPLY_TOKENS)
    }

    fn reply_tokens(&self) -> f64 {
        self.final_len().saturating_sub(self.len()).max(REPLY_TOKENS_MIN) as f64
    }

    /// Whether the request's latest attempt ran on this stage.
    fn is_on(&self, stage: &Candidate) -> bool {
        self.previous.iter().any(|previous| previous.hop == stage.hop)
    }

    /// Seconds per output token on an idle stage that has `cached` tokens in its prefix cache.
    fn time(&self, stage: &Candidate, cached: usize) -> f64 {
        let prefill = stage.prefill.as_secs_f64() * self.len().saturating_sub(cached) as f64;
        stage.step.as_secs_f64() + prefill / self.reply_tokens()
    }
}

fn cost_if(applies: bool, cost: f64) -> f64 {
    if applies { cost } else { 0.0 }
}

/// The stages that computed a prompt, and its hashes at [some lengths](Router::lengths).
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
    /// How long a failed stage or link is penalized.
    avoid: Duration,
    failed_stages: BTreeMap<Slot, Instant>,
    failed_links: BTreeMap<(NodeId, NodeId), Instant>,
    /// The stages and the number of tokens of this entry's own requests.
    sessions: BTreeMap<RequestId, (Vec<Slot>, usize)>,
    recent: VecDeque<Recent>,
}

impl Router {
    pub fn new(node: NodeId, page_tokens: usize, avoid: Duration) -> Self {
        let failed_stages = BTreeMap::new();
        let failed_links = BTreeMap::new();
        let sessions = BTreeMap::new();
        let topology = Topology::default();
        let recent = VecDeque::new();
        Self { topology, node, page_tokens: page_tokens.max(1), avoid, failed_stages, failed_links, sessions, recent }
    }

    /// Replaces the topology. Returns the stages that have become ready, faster or more precise, as happens while a
    /// stage loads its experts.
    pub fn update(&mut self, topology: Topology) -> Vec<Slot> {
        let mut improved = Vec::new();
        for stage in topology.stages.iter().filter(|stage| stage.is_usable && stage.is_ready) {
            let has_improved = match self.topology.usable(&stage.hop).filter(|before| before.is_ready) {
                Some(before) => stage.step < before.step || before.is_less_precise_than(stage),
                None => {
                    // It was unavailable, which explains its earlier failures.
                    self.recovered(stage.hop.slot);
                    true
                }
            };
            if has_improved {
                improved.push(stage.hop.slot);
            }
        }
        self.topology = topology;
        improved
    }

    /// The best route for a new attempt. It avoids a lower precision than that of the latest attempt, or for a new
    /// request than that of the best idle route.
    pub fn choose(&self, needs: &Needs<'_>, now: Instant) -> Option<Vec<&Candidate>> {
        let floor =
            if needs.previous.is_empty() { self.best_if_idle(needs, now)? } else { needs.previous.iter().collect() };
        let cached = self.cached(needs);
        self.cheapest(needs, &floor, now, |stage| {
            let cached = cached.get(&stage.hop.slot).copied().unwrap_or(0);
            let time = needs.time(stage, cached);
            time + self.queue_cost(stage, needs, cached) + self.bias(stage, time) + self.failover_cost(stage, needs)
                - cost_if(cached > 0, CACHED_PREFIX)
        })
    }

    /// The best route if there were no other requests. It sets the precision of a new request, so that precision does
    /// not depend on load.
    fn best_if_idle(&self, needs: &Needs<'_>, now: Instant) -> Option<Vec<&Candidate>> {
        self.cheapest(needs, &self.precision_floor(needs, now)?, now, |stage| {
            let time = needs.time(stage, 0);
            time + self.bias(stage, time)
        })
    }

    /// The stages that set the precision floor. They are the entry's own copy if it has one, and otherwise the most
    /// precise route, or none if the mesh prefers speed. If a complete copy exists, a stage that has all layers but
    /// calls peers for experts sets no floor.
    fn precision_floor(&self, needs: &Needs<'_>, now: Instant) -> Option<Vec<&Candidate>> {
        let copies = || self.topology.stages.iter().filter(|stage| stage.is_usable && self.topology.is_whole(stage));
        let has_complete = copies().any(|stage| stage.is_ready && !stage.calls_peers);
        let is_partial = |stage: &Candidate| has_complete && stage.calls_peers && self.topology.is_whole(stage);
        let own = copies().find(|stage| self.is_own_copy(stage) && !is_partial(stage));
        if own.is_some() || !self.topology.prefers_exact {
            return Some(Vec::from_iter(own));
        }
        self.cheapest(needs, &[], now, |stage| {
            let loss = self.share(stage) * self.losses(stage).iter().sum::<f64>();
            needs.time(stage, 0) + LOWER_PRECISION * loss + cost_if(is_partial(stage), CALLS_PEERS)
        })
    }

    /// The best route for the rest of a running request.
    pub fn reconsider(&self, needs: &Needs<'_>, review: Review, now: Instant) -> Option<Vec<&Candidate>> {
        self.cheapest(needs, &Vec::from_iter(needs.previous), now, |stage| {
            let Some(as_chosen) = needs.previous.iter().find(|previous| previous.hop == stage.hop) else {
                return needs.time(stage, 0) + self.queue_cost(stage, needs, 0);
            };
            let mut time = needs.time(stage, review.done);
            // The prefill itself can lower its stage's advertised speed, and would do the same to any other stage.
            if !review.is_decoding && as_chosen.is_ready {
                time = time.min(needs.time(as_chosen, review.done));
            }
            // Discount a current stage, so that another must beat it by `gain_min`.
            time - review.gain_min * time.max(TIME_MIN)
        })
    }

    /// Finds the cheapest route, adding link costs and penalties to `cost`. Stages that are less precise than those of
    /// `floor` are a last resort.
    fn cheapest(
        &self,
        needs: &Needs<'_>,
        floor: &[&Candidate],
        now: Instant,
        cost: impl Fn(&Candidate) -> f64,
    ) -> Option<Vec<&Candidate>> {
        let stage_cost = |stage: &Candidate| {
            if stage.kv_tokens < needs.len() || needs.excluded.contains(&stage.hop.slot) {
                return None;
            }
            let mut rivals = floor.iter().filter(|other| overlap(&other.hop.layers, &stage.hop.layers) > 0);
            let drawbacks = cost_if(!stage.is_ready, NOT_READY)
                + cost_if(rivals.any(|other| stage.is_less_precise_than(other)), LOWER_PRECISION)
                + cost_if(stage.kv_tokens < needs.final_len(), SMALL_POOL);
            let failure = FAILED_STAGE * self.failure_weight(self.failed_stages.get(&stage.hop.slot), now);
            // A complete copy computes the next token during the round trip.
            let overlapped = stage.step.min(self.topology.round_trip(self.node, stage.hop.slot.node));
            let base = cost(stage) - cost_if(self.topology.is_whole(stage), overlapped.as_secs_f64());
            Some(base + cost_if(!needs.is_on(stage), drawbacks) + failure)
        };
        let link_cost = |from: NodeId, to: NodeId| {
            let failed = self.failed_links.get(&(from.min(to), from.max(to)));
            self.topology.round_trip(from, to).as_secs_f64() / 2.0 + FAILED_LINK * self.failure_weight(failed, now)
        };
        self.topology.cheapest(self.node, stage_cost, link_cost)
    }

    /// The delay caused by other sessions on a stage. If they fill its KV pool, the request also waits for one of them
    /// to finish.
    fn queue_cost(&self, stage: &Candidate, needs: &Needs<'_>, cached: usize) -> f64 {
        let used = stage.kv_tokens_used + self.occupancy(stage.hop.slot).tokens;
        let is_full = used > 0 && used + needs.final_len().saturating_sub(cached) > stage.kv_tokens;
        let time = needs.time(stage, cached).max(TIME_MIN);
        let load = self.load(stage) as f64;
        // The wait for another session's whole reply, spread over this request's output tokens.
        let wait = stage.step.as_secs_f64().max(TIME_MIN) * REPLY_TOKENS as f64 / needs.reply_tokens();
        load * (PER_SESSION * time + cost_if(is_full, wait))
    }

    /// Favors the entry's own copy, and higher precision.
    fn bias(&self, stage: &Candidate, time: f64) -> f64 {
        let loss = self.losses(stage).into_iter().fold(0.0, f64::max);
        time.max(TIME_MIN) * (PER_PRECISION * loss - cost_if(self.is_own_copy(stage), PEER_GAIN_MIN))
    }

    /// Favors the stages that hold the session, then warm or preferred ones. Penalizes a replacement that would compute
    /// different bits.
    fn failover_cost(&self, stage: &Candidate, needs: &Needs<'_>) -> f64 {
        if needs.is_on(stage) {
            return -HOLDS_SESSION * self.share(stage);
        }
        let is_preferred = needs.preferred.contains(&stage.hop.slot) && self.load(stage) == 0;
        let mut replaced = needs.previous.iter().filter(|it| overlap(&it.hop.layers, &stage.hop.layers) > 0);
        cost_if(replaced.any(|previous| !previous.has_bits_of(stage)), OTHER_BITS)
            - cost_if(is_preferred || needs.warm.contains(&stage.hop.slot), IS_WARM * self.share(stage))
    }

    /// The number of precision levels by which the trunk, the experts and the KV cache are below their defaults. All
    /// are 0 if the mesh prefers speed.
    fn losses(&self, stage: &Candidate) -> [f64; 3] {
        let trunk = Precision::ALL.iter().filter(|&&precision| precision > stage.trunk).count();
        [trunk as f64, f64::from(stage.expert_loss) / 100.0, f64::from(stage.kv_bits < 16)]
            .map(|loss| cost_if(self.topology.prefers_exact, loss))
    }

    fn is_own_copy(&self, stage: &Candidate) -> bool {
        stage.hop.slot.node == self.node && self.topology.is_whole(stage)
    }

    /// The stage's fraction of the model's layers.
    fn share(&self, stage: &Candidate) -> f64 {
        stage.hop.layers.len() as f64 / f64::from(self.topology.layers.max(1))
    }

    /// Decays from 1 at the time of a failure to 0, so that the stage that failed longest ago is tried first.
    fn failure_weight(&self, failed: Option<&Instant>, now: Instant) -> f64 {
        let left = failed.map(|&at| self.avoid.saturating_sub(now.saturating_duration_since(at)));
        left.filter(|left| !left.is_zero()).map_or(0.0, |left| left.div_duration_f64(self.avoid))
    }

    pub fn load(&self, stage: &Candidate) -> usize {
        stage.sessions + self.occupancy(stage.hop.slot).sessions
    }

    /// The load that this entry's requests put on a stage.
    pub fn occupancy(&self, slot: Slot) -> Occupancy {
        let there = self.sessions.values().filter(|(slots, _)| slots.contains(&slot));
        there.fold(Occupancy::default(), |taken, (_, tokens)| taken.with(*tokens))
    }

    /// Forgets the failures of a stage and of its node's links.
    pub fn recovered(&mut self, slot: Slot) {
        self.failed_stages.remove(&slot);
        if slot.node != self.node {
            self.failed_links.retain(|&(a, b), _| a != slot.node && b != slot.node);
        }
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

    /// Records the stages that a request runs on. An empty list removes the request.
    pub fn occupy(&mut self, request: RequestId, stages: &[Candidate], tokens: usize) {
        if stages.is_empty() {
            self.sessions.remove(&request);
        } else {
            let slots = stages.iter().map(|stage| stage.hop.slot).collect();
            self.sessions.insert(request, (slots, tokens));
        }
    }

    /// Notes that the prefix caches of these stages have `tokens`.
    pub fn remember(&mut self, tokens: &Tokens, stages: &[Candidate]) {
        let digests = self.digests(tokens);
        let slots = stages.iter().map(|stage| stage.hop.slot).collect();
        if !digests.is_empty() {
            // Drop the earlier prompts that this one extends on the same stages.
            self.recent.retain(|recent| !(digests.starts_with(&recent.digests) && recent.slots == slots));
            self.recent.truncate(RECENT_MAX - 1);
            self.recent.push_front(Recent { digests, slots });
        }
    }

    /// The prefix lengths that are hashed: whole pages, each about an eighth longer than the last.
    fn lengths(&self) -> impl Iterator<Item = usize> {
        std::iter::successors(Some(1), |pages: &usize| Some(pages + pages.div_ceil(8)))
            .map(|pages| pages * self.page_tokens)
    }

    fn digests(&self, tokens: &Tokens) -> Vec<u64> {
        let salt = tokens.owner.and_then(|owner| owner.first_chunk().copied()).map_or(0, u64::from_le_bytes);
        self.lengths().map_while(|len| Some(tokens.digest(len)? ^ salt)).collect()
    }

    /// The length of the request's cached prefix on each slot: as reported by the stage, or else estimated from the
    /// prompts that it recently computed for this entry.
    fn cached(&self, needs: &Needs<'_>) -> BTreeMap<Slot, usize> {
        let digests = needs.tokens.map(|tokens| self.digests(tokens)).unwrap_or_default();
        let mut cached = BTreeMap::new();
        for recent in &self.recent {
            let equal = recent.digests.iter().zip(&digests).take_while(|(a, b)| a == b).count();
            let tokens = self.lengths().take(equal).last().unwrap_or(0);
            for &slot in &recent.slots {
                let most = cached.entry(slot).or_insert(0);
                *most = tokens.max(*most);
            }
        }
        cached.extend(needs.held.into_iter().flatten().map(|(&slot, &tokens)| (slot, tokens)));
        cached
    }
}
