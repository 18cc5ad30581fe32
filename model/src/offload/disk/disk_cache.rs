//! The policy that decides which experts to read from disk and which to evict from memory.
//!
//! [`DiskCache`] is an asynchronous policy on a [`Cache`]. Each batch or peer call holds a *claim*, which lists the
//! experts that it needs now and those predicted next. The policy turns all claims into [`Effect`]s. A driver applies
//! them and reports how each load ended. Time is counted in ticks, one per batch.
//!
//! A use is weighted by the fraction of the batch's rows that it served. A prompt that scans all experts once therefore
//! barely raises their scores, and experts that are used token after token stay resident.
//!
//! With the trained predictor, a [`Forecast`] orders evictions instead. The forecast does not cover peers' calls, so
//! scores take over for a while after each such call.
//!
//! Resident and in-flight bytes never exceed the capacity. A needed expert either arrives or fails, and is not evicted
//! before it is computed. A prefetch displaces only experts that have a lower score and that no claim predicts. This
//! module knows nothing of disks or weights.

use std::collections::{BTreeMap, BTreeSet};

use crate::offload::{
    cache::{Admission, Cache, Reservation},
    forecast::{Forecast, Outlook},
    score::HALF_LIFE,
};
use coel_weights::layout::ExpertId;

/// Urgent loads in flight may take `capacity / LOADING_SHARE` bytes, and so may prefetches. Loads begin only between
/// computations, so the queue must keep the disk busy during one. A longer queue would evict experts too early.
const LOADING_SHARE: u64 = 8;
/// This many urgent loads and prefetches may be in flight even if they exceed the [`LOADING_SHARE`].
const URGENT_MIN: usize = 8;
const PREFETCH_MIN: usize = 4;
/// The most loads of each kind in flight.
const LOADS_MAX: u64 = 64;
/// Claims that need at most this many experts are read first.
const DECODE_NEEDS_MAX: usize = 32;
/// The weight of a predicted use. Predictions are right 90 % of the time, so the weight equals the steady-state score
/// of an expert that is used in 90 % of ticks.
const PREDICTED_SHARE: f64 = 0.9 * HALF_LIFE / std::f64::consts::LN_2;

/// Identifies a user of experts: a batch or a peer's call.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct ClaimId(pub(super) u64);

/// Identifies a read in flight.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) struct LoadId(pub(super) u64);

/// An action for the driver. Effects must be applied in order.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Effect {
    /// Free the expert's memory.
    Evict(ExpertId),
    /// Read the expert into memory, before all prefetches if it is urgent.
    Read { id: ExpertId, load: LoadId, urgent: bool },
    /// Raise a prefetch to urgent, because a claim now waits for it.
    Prioritize(LoadId),
    /// Cancel a load that no claim wants any more. The driver must still report how the load ended.
    Abandon(LoadId),
}

/// The outcome of a completed load.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Arrival {
    /// The expert is in memory now.
    Kept(ExpertId),
    /// The expert was removed or replaced during the load, so the load's reservation was freed.
    Discarded,
}

/// Cumulative cache counters.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Counts {
    /// Needed experts that were in memory.
    pub(crate) hits: u64,
    /// Needed experts that were not in memory.
    pub(crate) misses: u64,
    /// Prefetches started.
    pub(crate) prefetched: u64,
    /// Prefetches whose expert was needed afterwards.
    pub(crate) prefetch_used: u64,
}

#[derive(Clone, Debug, Default)]
struct Claim {
    /// Pinned experts, in read order.
    needs: Vec<ExpertId>,
    /// Predicted experts, likeliest first.
    predicted: Vec<ExpertId>,
    failed: BTreeSet<ExpertId>,
    /// Whether the forecast covers this claim's uses.
    is_forecast: bool,
}

#[derive(Debug)]
struct Load {
    id: ExpertId,
    reservation: Reservation,
    urgent: bool,
    abandoned: bool,
}

#[derive(Debug)]
pub(crate) struct DiskCache {
    cache: Cache<ExpertId>,
    claims: BTreeMap<ClaimId, Claim>,
    /// All loads in flight, including those of experts that have since been removed or replaced.
    loads: BTreeMap<LoadId, Load>,
    /// The current load of each expert that is being read.
    current_loads: BTreeMap<ExpertId, LoadId>,
    next_load: u64,
    /// Experts that were prefetched and not needed since.
    unused_prefetches: BTreeSet<ExpertId>,
    counts: Counts,
    forecast: Forecast,
    /// The remaining ticks for which the forecast is ignored, after a use that it did not cover.
    forecast_pause: u32,
    effects: Vec<Effect>,
}

impl DiskCache {
    /// An empty cache of `capacity` bytes of memory.
    pub(super) fn new(capacity: u64) -> Self {
        Self {
            cache: Cache::new(capacity),
            claims: BTreeMap::new(),
            loads: BTreeMap::new(),
            current_loads: BTreeMap::new(),
            next_load: 0,
            unused_prefetches: BTreeSet::new(),
            counts: Counts::default(),
            forecast: Forecast::default(),
            forecast_pause: 0,
            effects: Vec::new(),
        }
    }

    pub(super) fn capacity(&self) -> u64 {
        self.cache.capacity()
    }

    /// Sets the capacity. If usage exceeds it, unpinned experts are evicted at once, coldest first, and pinned ones
    /// after they are computed. Until then, usage stays above the capacity.
    pub(super) fn set_capacity(&mut self, capacity: u64) {
        self.cache.set_capacity(capacity);
        self.pump();
    }

    /// Resident and in-flight bytes.
    #[cfg(test)]
    pub(super) fn used(&self) -> u64 {
        self.cache.used()
    }

    pub(crate) fn counts(&self) -> Counts {
        self.counts
    }

    /// Adds an expert on disk that takes `bytes` in memory. Returns false if it can never fit. Claims on a replaced
    /// expert with this id carry over.
    pub(super) fn add(&mut self, id: ExpertId, bytes: u64) -> bool {
        if bytes > self.cache.capacity() {
            return false;
        }
        self.leave(id);
        self.unused_prefetches.remove(&id);
        self.cache.insert(id, bytes);
        self.pump();
        true
    }

    /// Removes an expert. Claims that need it see it as failed.
    pub(super) fn remove(&mut self, id: ExpertId) {
        self.leave(id);
        self.unused_prefetches.remove(&id);
        self.cache.remove(id);
        for claim in self.claims.values_mut() {
            claim.predicted.retain(|predicted| *predicted != id);
            if claim.needs.contains(&id) {
                claim.needs.retain(|need| *need != id);
                claim.failed.insert(id);
            }
        }
        self.pump();
    }

    /// Evicts the expert if it is resident. If it is loading, cancels the load and discards its result.
    fn leave(&mut self, id: ExpertId) {
        if self.cache.evict(id) {
            self.note_evicted(&[id]);
        }
        self.abandon(id);
        self.current_loads.remove(&id);
    }

    /// Advances the clock. Called once per batch.
    pub(super) fn tick(&mut self) {
        self.cache.tick();
        self.forecast_pause = self.forecast_pause.saturating_sub(1);
    }

    /// Records that `claim` is at `layer`, with each expert's probability of use on that layer's next visits.
    pub(super) fn forecast(&mut self, claim: ClaimId, layer: u16, outlooks: Vec<Outlook>) {
        if self.forecast.is_empty() {
            self.forecast_pause = 0;
        }
        self.claims.entry(claim).or_default().is_forecast = true;
        self.forecast.set(layer, outlooks);
    }

    /// Drops the forecast, so that scores order evictions again.
    pub(super) fn forget_forecast(&mut self) {
        self.forecast.forget();
    }

    /// Pins the experts that `claim` needs now, to be read in this order, and clears its predictions.
    pub(super) fn need(&mut self, claim: ClaimId, ids: impl IntoIterator<Item = ExpertId>) {
        // No layer comes after `u16::MAX`, so no prediction is kept.
        self.reach(claim, u16::MAX, ids);
    }

    /// Like [`need`](Self::need), but keeps the claim's predictions for layers after `layer`.
    pub(super) fn reach(&mut self, claim: ClaimId, layer: u16, ids: impl IntoIterator<Item = ExpertId>) {
        for id in ids {
            if !self.cache.contains(id) {
                continue;
            }
            let claim = self.claims.entry(claim).or_default();
            if claim.needs.contains(&id) {
                continue;
            }
            claim.failed.remove(&id);
            claim.needs.push(id);
            self.cache.pin(id);
            if self.unused_prefetches.remove(&id) {
                self.counts.prefetch_used += 1;
            }
            if self.cache.is_resident(id) {
                self.counts.hits += 1;
                continue;
            }
            self.counts.misses += 1;
            if let Some((load_id, load)) = self.current_load(id)
                && !load.urgent
                && !load.abandoned
            {
                load.urgent = true;
                self.effects.push(Effect::Prioritize(load_id));
            }
        }
        let predicted = self.claims.get(&claim).into_iter().flat_map(|claim| &claim.predicted);
        let later: Vec<ExpertId> = predicted.copied().filter(|id| id.layer > layer).collect();
        self.prefetch(claim, later);
    }

    /// Replaces the predictions of `claim`. `ids` has the likeliest first.
    pub(super) fn prefetch(&mut self, claim: ClaimId, ids: impl IntoIterator<Item = ExpertId>) {
        let mut new: Vec<ExpertId> = Vec::new();
        for id in ids {
            if self.cache.contains(id) && !new.contains(&id) {
                new.push(id);
            }
        }
        for id in &new {
            self.cache.predict(*id);
        }
        let old = match self.claims.get_mut(&claim) {
            Some(claim) => std::mem::replace(&mut claim.predicted, new),
            None if new.is_empty() => Vec::new(),
            None => {
                self.claims.insert(claim, Claim { predicted: new, ..Claim::default() });
                Vec::new()
            }
        };
        for id in old {
            self.cache.unpredict(id);
            self.abandon_if_unwanted(id);
        }
        self.pump();
    }

    /// The experts that `claim` needs and can compute now, and those that have failed.
    pub(super) fn ready(&self, claim: ClaimId) -> Vec<ExpertId> {
        let Some(claim) = self.claims.get(&claim) else { return Vec::new() };
        let in_memory = claim.needs.iter().filter(|id| self.cache.is_resident(**id));
        in_memory.chain(&claim.failed).copied().collect()
    }

    /// Records that `claim` has computed `id` for the fraction `share` of its rows, and unpins it.
    pub(super) fn computed(&mut self, claim: ClaimId, id: ExpertId, share: f64) {
        let Some(claim) = self.claims.get_mut(&claim) else { return };
        claim.failed.remove(&id);
        if !claim.needs.contains(&id) {
            return;
        }
        claim.needs.retain(|need| *need != id);
        if !claim.is_forecast {
            self.forecast_pause = HALF_LIFE as u32;
        }
        self.cache.unpin(id);
        // A share of 0 is not recorded as a use: even the lowest score would rank the expert above the residents that
        // a prompt has yet to reach.
        if share > 0.0 {
            self.cache.touch(id, share);
        }
        self.pump();
    }

    /// Ends `claim`, dropping its pins and predictions.
    pub(super) fn release(&mut self, claim: ClaimId) {
        let Some(claim) = self.claims.remove(&claim) else { return };
        for id in claim.needs {
            self.cache.unpin(id);
            self.abandon_if_unwanted(id);
        }
        for id in claim.predicted {
            self.cache.unpredict(id);
            self.abandon_if_unwanted(id);
        }
        self.pump();
    }

    /// The open claims.
    pub(super) fn claims(&self) -> Vec<ClaimId> {
        self.claims.keys().copied().collect()
    }

    /// Records that a load has completed.
    pub(super) fn arrived(&mut self, load_id: LoadId) -> Arrival {
        let Some((Load { id, reservation, .. }, is_current)) = self.end_load(load_id) else {
            return Arrival::Discarded;
        };
        let arrival = if is_current {
            // Keep the expert even if its load was cancelled, since the read completed anyway.
            self.cache.fulfil(id, reservation);
            self.forecast.arrived(id);
            Arrival::Kept(id)
        } else {
            self.cache.cancel(reservation);
            Arrival::Discarded
        };
        self.pump();
        arrival
    }

    /// Records that a load was cancelled or `failed`. A failure removes the expert from all claims. Returns the claims
    /// that needed it.
    pub(super) fn load_aborted(&mut self, load_id: LoadId, failed: bool) -> Vec<ClaimId> {
        let Some((Load { id, reservation, .. }, is_current)) = self.end_load(load_id) else { return Vec::new() };
        self.cache.cancel(reservation);
        let mut failed_claims = Vec::new();
        if is_current {
            self.unused_prefetches.remove(&id);
            if failed {
                failed_claims = self.fail(id);
            }
        }
        self.pump();
        failed_claims
    }

    /// Removes a load, and also returns whether it was its expert's current one.
    fn end_load(&mut self, load_id: LoadId) -> Option<(Load, bool)> {
        let load = self.loads.remove(&load_id)?;
        let is_current = self.current_loads.get(&load.id) == Some(&load_id);
        if is_current {
            self.current_loads.remove(&load.id);
        }
        Some((load, is_current))
    }

    /// Removes an unreadable expert from all claims, and returns those that needed it.
    fn fail(&mut self, id: ExpertId) -> Vec<ClaimId> {
        let mut failed_claims = Vec::new();
        for (failed_claim, claim) in &mut self.claims {
            // Drop the prediction too, since another prefetch would fail again.
            if claim.predicted.contains(&id) {
                claim.predicted.retain(|predicted| *predicted != id);
                self.cache.unpredict(id);
            }
            if claim.needs.contains(&id) {
                claim.needs.retain(|need| *need != id);
                claim.failed.insert(id);
                self.cache.unpin(id);
                failed_claims.push(*failed_claim);
            }
        }
        failed_claims
    }

    /// Takes the effects that were decided since the last call.
    pub(super) fn effects(&mut self) -> Vec<Effect> {
        std::mem::take(&mut self.effects)
    }

    /// Evicts down to the capacity, then starts as many loads as possible, needed experts first.
    fn pump(&mut self) {
        if self.cache.used() > self.cache.capacity() {
            self.abandon_prefetches();
            let evicted = self.cache.shrink();
            self.note_evicted(&evicted);
        }
        let mut urgent = self.loads.values().filter(|load| load.urgent && !load.abandoned).count();
        // Abandoned loads count as prefetches until they end.
        let mut prefetches = self.loads.len() - urgent;
        // Small claims sort first, so that a decode step does not wait for a prompt's whole layer.
        let mut claims = Vec::from_iter(self.claims.values());
        claims.sort_by_key(|claim| claim.needs.len() > DECODE_NEEDS_MAX);
        let needed: Vec<ExpertId> = claims.into_iter().flat_map(|claim| &claim.needs).copied().collect();
        for id in needed {
            if !self.is_on_disk_only(id) {
                continue;
            }
            if urgent >= self.loads_max(id).max(URGENT_MIN) {
                return;
            }
            if !self.begin_load(id, true) {
                self.abandon_prefetches();
                // Memory is short, so start no prefetches.
                return;
            }
            urgent += 1;
        }
        let predicted: Vec<ExpertId> = self.claims.values().flat_map(|claim| &claim.predicted).copied().collect();
        for id in predicted {
            if !self.is_on_disk_only(id) {
                continue;
            }
            if prefetches >= self.loads_max(id).max(PREFETCH_MIN) || !self.begin_load(id, false) {
                return;
            }
            prefetches += 1;
        }
    }

    /// The number of loads of this expert's size that fit in the [`LOADING_SHARE`].
    fn loads_max(&self, id: ExpertId) -> usize {
        let bytes = self.cache.bytes(id).unwrap_or(0).max(1);
        (self.cache.capacity() / LOADING_SHARE / bytes).min(LOADS_MAX) as usize
    }

    /// Whether an expert is neither resident nor loading.
    fn is_on_disk_only(&self, id: ExpertId) -> bool {
        !self.cache.is_resident(id) && !self.current_loads.contains_key(&id)
    }

    /// Starts reading an expert if enough memory is free or can be evicted. Returns whether it did.
    fn begin_load(&mut self, id: ExpertId, urgent: bool) -> bool {
        let admission = if urgent {
            Admission::Required
        } else {
            let Some(score) = self.cache.score_if_used(id, PREDICTED_SHARE) else { return false };
            Admission::IfWorth(score)
        };
        let Some((reservation, evicted)) = self.reserve(id, admission) else { return false };
        self.note_evicted(&evicted);
        let load = LoadId(self.next_load);
        self.next_load += 1;
        self.loads.insert(load, Load { id, reservation, urgent, abandoned: false });
        self.current_loads.insert(id, load);
        if urgent {
            self.unused_prefetches.remove(&id);
        } else {
            self.unused_prefetches.insert(id);
            self.counts.prefetched += 1;
        }
        self.effects.push(Effect::Read { id, load, urgent });
        true
    }

    /// Reserves memory for an expert. The forecast chooses the victims while it applies.
    fn reserve(&mut self, id: ExpertId, admission: Admission) -> Option<(Reservation, Vec<ExpertId>)> {
        if self.forecast_pause > 0 || self.forecast.is_empty() {
            return self.cache.reserve(id, admission, &[]);
        }
        let is_spare = |id| self.cache.is_spare(id, admission);
        let (preferred_victims, _) = self.cache.victims(self.cache.bytes(id)?, self.forecast.eviction_order(&is_spare));
        self.cache.reserve(id, admission, &preferred_victims)
    }

    fn note_evicted(&mut self, ids: &[ExpertId]) {
        for id in ids {
            self.forecast.evicted(*id);
            self.effects.push(Effect::Evict(*id));
        }
    }

    fn current_load(&mut self, id: ExpertId) -> Option<(LoadId, &mut Load)> {
        let load_id = *self.current_loads.get(&id)?;
        self.loads.get_mut(&load_id).map(|load| (load_id, load))
    }

    /// Abandons the load of an expert, if there is one.
    fn abandon(&mut self, id: ExpertId) {
        if let Some((load_id, load)) = self.current_load(id)
            && !load.abandoned
        {
            load.abandoned = true;
            self.effects.push(Effect::Abandon(load_id));
        }
    }

    /// Abandons the load of an expert that no claim needs or predicts any more.
    fn abandon_if_unwanted(&mut self, id: ExpertId) {
        if !self.cache.is_pinned(id) && !self.cache.is_predicted(id) {
            self.abandon(id);
        }
    }

    /// Cancels all prefetches, to free memory for waiting claims.
    fn abandon_prefetches(&mut self) {
        let prefetches =
            self.current_loads.iter().filter(|(id, load)| !self.loads[load].urgent && !self.cache.is_pinned(**id));
        for id in prefetches.map(|(id, _)| *id).collect::<Vec<_>>() {
            self.abandon(id);
        }
    }
}

#[cfg(test)]
mod tests;
