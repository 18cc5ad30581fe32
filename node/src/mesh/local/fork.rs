//! The local fork of the mesh state that a node uses without a quorum. No I/O.

use std::sync::Arc;
use std::time::{Duration, Instant};

use coel_placement::models::local::{Cover, Prospects};
use coel_store::{MeshState, ModelId, NodeId, Origin, Outcome, Update, UpdateRefusal};

use crate::catalog::unregistered::Unregistered;

/// A fork's load and drain sequence numbers start here, so that they cannot collide with those in the log.
pub(crate) const LOCAL_NUMBERS: u64 = 1 << 62;

#[derive(Default)]
pub(crate) struct Fork {
    /// When the quorum was lost.
    pub lost_at: Option<Instant>,
    /// Whether and how each model can be served without a quorum. Empty while there is a quorum.
    pub prospects: Prospects,
    /// Models imported without a quorum, oldest first.
    pub unregistered: Vec<Unregistered>,
    /// Warnings about models that were imported without a quorum.
    pub notices: Vec<String>,
    /// The forked state. Unless the node plans alone, it is the agreed state plus the unregistered models.
    pub state: Option<MeshState>,
    pub is_alone: bool,
    /// Incremented whenever the planners have to start over.
    pub era: u64,
}

impl Fork {
    pub fn lost_for(&self, now: Instant) -> Duration {
        self.lost_at.map_or(Duration::ZERO, |at| now.saturating_duration_since(at))
    }

    /// Whether this node places `model` by itself.
    pub fn places(&self, model: ModelId) -> bool {
        self.is_alone && self.prospects.get(model).is_servable
    }

    /// Whether this node serves requests for `model` alone because there is no quorum.
    pub fn is_local(&self, model: ModelId) -> bool {
        let prospect = self.prospects.get(model);
        prospect.is_servable && (self.is_alone || prospect.cover != Cover::Peers)
    }

    /// Whether `model` can be loaded although there is no quorum.
    pub fn can_load(&self, model: ModelId) -> bool {
        let prospect = self.prospects.get(model);
        prospect.is_servable || prospect.needs_peers || prospect.has_host
    }

    pub fn unregistered(&self, model: ModelId) -> Option<&Unregistered> {
        self.unregistered.iter().find(|it| it.id == model)
    }

    /// Starts, continues or stops planning alone.
    pub fn advance(&mut self, agreed: &MeshState, node: NodeId, prospects: Prospects, is_alone: bool) {
        let was_forked = self.state.is_some();
        let was_alone = self.is_alone;
        let servable_before = self.prospects.servable();
        let mut state = self.state.take().filter(|_| was_alone && is_alone).unwrap_or_else(|| agreed.clone());
        for model in &self.unregistered {
            for update in model.updates(&state) {
                // A refusal is ignored here, because the status reports it.
                let _ = apply(&mut state, node, &update);
            }
        }
        if is_alone && !was_alone {
            // Each era has its own range of numbers.
            state.loads = LOCAL_NUMBERS + (self.era << 32);
            state.revision = state.loads;
        }
        let servable = prospects.servable();
        if is_alone {
            let models = if was_alone { &servable - &servable_before } else { state.chat_models().collect() };
            models.into_iter().for_each(|model| prospects.take_over(&mut state, node, model));
        }
        for (model, _) in prospects.borrowed() {
            state.models.entry(model).and_modify(|record| Arc::make_mut(record).resident = None);
        }
        let is_forked = is_alone || prospects.borrowed().next().is_some() || !self.unregistered.is_empty();
        let has_changed_mode = is_forked != was_forked || is_alone != was_alone;
        if has_changed_mode || (is_alone && servable != servable_before) {
            self.era += 1;
        }
        self.state = is_forked.then_some(state);
        self.is_alone = is_alone;
        self.prospects = prospects;
    }

    /// The state that the view shows, or `None` for the agreed state.
    pub fn shown(&self) -> Option<MeshState> {
        let mut state = self.state.clone()?;
        self.prospects.show_borrowed(&mut state, LOCAL_NUMBERS);
        Some(state)
    }

    /// Returns to the agreed state.
    pub fn end(&mut self) {
        if self.state.is_some() {
            self.era += 1;
        }
        self.state = None;
        self.lost_at = None;
        self.prospects = Prospects::default();
        self.is_alone = false;
    }
}

/// Applies an update as if `node` were the leader. New model removals are not recorded, because they would cause files
/// to be deleted.
pub(super) fn apply(state: &mut MeshState, node: NodeId, update: &Update) -> Result<Outcome, UpdateRefusal> {
    let removed = state.removed.clone();
    let tombstones = state.tombstones.clone();
    let outcome = state.apply_update(update, Some(Origin { author: node, leader: node }));
    state.removed.retain(|id, removal| removed.get(id) == Some(&*removal));
    if state.tombstones != tombstones {
        let agreed = tombstones.iter().filter(|(id, _)| state.tombstones.contains_key(*id));
        state.tombstones = Arc::new(agreed.map(|(id, tombstone)| (*id, tombstone.clone())).collect());
    }
    outcome
}
