//! Keeps idle replicas of a long request's stages warm, so that failover has little to replay.
//!
//! A *priming* is a short second session on the route up to a replica. Earlier stages answer it from their prefix
//! caches and compute nothing. The replica computes what it lacks, and keeps it in its own prefix cache, where it is
//! evictable and where a later `Open` finds it. Nothing depends on a priming: one that fails is dropped.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use coel_common::rounding::WireMode;
use coel_store::{NodeId, Slot};

use super::Context;
use super::attempt::{Attempt, Goal, Progress};
use crate::images::Images;
use crate::message::{AdapterVersion, CacheOwner, Message, Open, RequestId, Tally};
use crate::route::Candidate;
use crate::tokens::Tokens;

/// A priming's id differs from its request's in this bit, which also ranks it behind every request.
const STANDBY_BIT: u128 = 1 << 127;
/// Priming doubles the rows that a stage sends. A link with a longer round trip is assumed to be too slow or too costly
/// for that.
const ROUND_TRIP_MAX: Duration = Duration::from_millis(30);
/// The backoff after a priming that failed or had no effect.
const RETRY_AFTER: Duration = Duration::from_secs(10);
/// A complete copy that prefills more than this many times slower is not primed: it would still be catching up when
/// most requests end.
const SLOWDOWN_MAX: u32 = 2;

/// Converts between the id of a request and that of its primings.
pub(super) fn twin(id: RequestId) -> RequestId {
    RequestId::new(id.entry, id.nonce ^ STANDBY_BIT)
}

#[derive(Debug, Default)]
struct Replica {
    /// The number of leading positions that it is known to hold.
    primed: usize,
    retry_at: Option<Instant>,
    /// Whether it lost primed positions, which means that it is short of memory or has no prefix cache.
    forgets: bool,
}

#[derive(Debug)]
struct Priming {
    attempt: Attempt,
    replica: Slot,
    end: usize,
}

#[derive(Debug)]
pub(super) struct Standby {
    id: RequestId,
    model: u64,
    adapter: Option<AdapterVersion>,
    pub may_store: bool,
    pub owner: Option<CacheOwner>,
    pub quality: WireMode,
    attempts: u32,
    priming: Option<Priming>,
    replicas: BTreeMap<Slot, Replica>,
}

impl Standby {
    pub fn new(request: RequestId, model: u64, adapter: Option<AdapterVersion>) -> Self {
        Self {
            id: twin(request),
            model,
            adapter,
            may_store: true,
            owner: None,
            quality: WireMode::EXACT,
            attempts: 0,
            priming: None,
            replicas: BTreeMap::new(),
        }
    }

    pub fn warm(&self) -> Vec<Slot> {
        self.replicas.iter().filter(|(_, replica)| replica.primed > 0).map(|(&slot, _)| slot).collect()
    }

    pub fn stop(&mut self, cx: &mut Context<'_>) {
        if let Some(priming) = self.priming.take() {
            priming.attempt.close(cx);
        }
    }

    fn give_up(&mut self, cx: &mut Context<'_>) {
        if let Some(priming) = &self.priming {
            self.replicas.entry(priming.replica).or_default().retry_at = Some(cx.now + RETRY_AFTER);
        }
        self.stop(cx);
    }

    /// The request's tokens change from `position` on.
    pub fn rewind(&mut self, position: usize, cx: &mut Context<'_>) {
        self.replicas.values_mut().for_each(|replica| replica.primed = replica.primed.min(position));
        if self.priming.as_ref().is_some_and(|priming| priming.end > position) {
            self.stop(cx);
        }
    }

    pub fn link_broken(&mut self, node: NodeId, cx: &mut Context<'_>) {
        if self.priming.as_ref().is_some_and(|priming| priming.attempt.link_broken(node).is_err()) {
            self.give_up(cx);
        }
    }

    /// Drives the current priming, or starts one. `route` has computed `tokens`, and is empty while the request has no
    /// open attempt.
    pub fn tick(&mut self, route: &[Candidate], tokens: &[u32], images: &Arc<Images>, cx: &mut Context<'_>) {
        // A restart explains a lost cache, so a replica's record is dropped while it is unusable.
        let stages = &cx.router.topology.stages;
        self.replicas.retain(|&slot, _| stages.iter().any(|stage| stage.hop.slot == slot && stage.is_usable));
        if let Some(priming) = &mut self.priming {
            // The replica's host does not see requests that its own node runs directly, so it cannot decline the
            // priming. Check the load here.
            let is_busy = stages.iter().any(|stage| stage.hop.slot == priming.replica && cx.router.load(stage) > 0);
            if is_busy || priming.attempt.tick(cx.settings.silence, cx).is_err() {
                self.give_up(cx);
            }
            return;
        }
        if !cx.settings.standby || tokens.len() < cx.settings.standby_tokens_min {
            return;
        }
        let page_start = tokens.len() - tokens.len() % cx.settings.page_tokens.max(1);
        let end = images.floor(page_start);
        // Each hop offers its warmest replica. Prime the one of those that lags most.
        let replicas = (0..route.len()).filter_map(|hop| Some((hop, self.replica_of(route, hop, tokens.len(), cx)?)));
        let Some((hop, replica)) = replicas.min_by_key(|(_, replica)| self.primed(replica.hop.slot)) else { return };
        let is_warm_enough = self.primed(replica.hop.slot) + cx.settings.standby_lag_tokens.max(1) > end;
        if is_warm_enough {
            return;
        }
        let open = Open {
            model: self.model,
            adapter: self.adapter,
            images: images.clone(),
            hops: route[..hop].iter().chain([replica]).map(|stage| stage.hop.clone()).collect(),
            capacity: end as u32,
            standby: true,
            tokens: tokens[..end].to_vec(),
            held: Vec::new(),
            lineage: 0,
            provenance: Vec::new(),
            may_store: self.may_store,
            is_open_ended: false,
            owner: self.owner,
            quality: self.quality,
            tally: Tally::default(),
        };
        let replica = replica.hop.slot;
        self.attempts += 1;
        self.priming = Some(Priming { attempt: Attempt::open(self.id, self.attempts, open, cx), replica, end });
    }

    fn primed(&self, slot: Slot) -> usize {
        self.replicas.get(&slot).map_or(0, |replica| replica.primed)
    }

    /// The warmest idle replica of a hop that is on another node and would give bit-identical results.
    fn replica_of<'a>(
        &self,
        route: &[Candidate],
        hop: usize,
        tokens: usize,
        cx: &'a Context<'_>,
    ) -> Option<&'a Candidate> {
        let stage = &route[hop];
        let topology = &cx.router.topology;
        // The entry's own stages need no standby: if the entry fails, so does the request.
        if stage.hop.slot.node == self.id.entry {
            return None;
        }
        let sender = hop.checked_sub(1).map_or(self.id.entry, |before| route[before].hop.slot.node);
        let fits = |other: &&Candidate| {
            let slot = other.hop.slot;
            let is_due = |replica: &Replica| !replica.forgets && replica.retry_at.is_none_or(|at| at <= cx.now);
            let is_equivalent = other.hop.layers == stage.hop.layers && other.has_bits_of(stage);
            let is_idle = || cx.router.load(other) == 0;
            let keeps_up = || !topology.is_whole(stage) || other.prefill <= stage.prefill * SLOWDOWN_MAX;
            // The first stage is sent tokens, not rows.
            let is_near = || hop == 0 || topology.round_trip(sender, slot.node) <= ROUND_TRIP_MAX;
            other.is_usable
                && other.is_ready
                && slot.node != stage.hop.slot.node
                && is_equivalent
                && other.kv_tokens > tokens
                && is_idle()
                && keeps_up()
                && self.replicas.get(&slot).is_none_or(is_due)
                && is_near()
        };
        topology.stages.iter().filter(fits).max_by_key(|other| self.primed(other.hop.slot))
    }

    pub fn receive(&mut self, from: NodeId, message: Message, tokens: &Tokens, cx: &mut Context<'_>) {
        let Some(priming) = &mut self.priming else { return };
        let replica = self.replicas.entry(priming.replica).or_default();
        let reached = match priming.attempt.receive(from, message, cx.now) {
            Err(_) => return self.give_up(cx),
            Ok(None) => return,
            Ok(Some(Progress::Opened(_))) => {
                let (&held, upstream) = priming.attempt.held.split_last().expect("a route has a stage");
                // Earlier stages must compute nothing, so the priming ends where the first of their caches does.
                let held_upstream = upstream.iter().copied().min().unwrap_or(usize::MAX);
                priming.end = tokens.images().floor(priming.end.min(held_upstream));
                replica.forgets = held + cx.settings.page_tokens < replica.primed;
                if replica.forgets || priming.end <= replica.primed {
                    replica.primed = held;
                    return self.give_up(cx);
                }
                held
            }
            Ok(Some(Progress::Done { end, .. })) => {
                cx.router.recovered(priming.replica);
                cx.stats.positions_primed += end.saturating_sub(replica.primed) as u64;
                end
            }
        };
        replica.primed = reached;
        if reached >= priming.end {
            return self.stop(cx);
        }
        priming.attempt.stream(Goal { tokens, end: priming.end, query: None, verified: None }, 0, cx);
    }
}
