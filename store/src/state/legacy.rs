//! Applies encoded entries, preserving the original meaning of entries of formats 1 to 5.
//!
//! One member may replay such entries while another starts from a snapshot taken after them, and both must reach the
//! same state. Those formats originally had one placement and one set of precision settings for the whole mesh, so a
//! log has two phases:
//!
//! - In the single-model phase, the default model is the placed one, or else the one with the lowest id. It owns the
//!   placement and the settings, and passes them on if the default changes. Entries that name no model apply to it.
//! - The first entry that distinguishes between models starts the multi-model phase, and fixes [`MeshState::implied`]
//!   at the current default. Entries that name no model keep applying to that model, because their authors had not seen
//!   the new phase yet. Removing the last chat model returns to the single-model phase.

pub(crate) mod snapshot;

use super::apply::{Step, apply_change};
use super::change::{Change, ModelChange};
use super::command::{Command, Origin};
use super::extensions::Update;
use super::mesh::{MeshState, PrecisionSettings};
use crate::ids::ModelId;
use std::mem::take;

impl MeshState {
    /// Applies one command. Without an origin its author is not checked.
    ///
    /// # Errors
    /// Why it was refused; nothing has changed then.
    pub fn apply_command(&mut self, command: &Command, origin: Option<Origin>) -> Step {
        self.apply(Change::of_command(command, self.implied.or(self.default)), false, origin)
    }

    /// Like [`Self::apply_command`], for an update.
    pub fn apply_update(&mut self, update: &Update, origin: Option<Origin>) -> Step {
        let is_scoped =
            matches!(update, Update::Command { .. } | Update::FreezeModel { .. } | Update::ModelMoves { .. });
        self.apply(Change::of_update(update, self.implied.or(self.default))?, is_scoped, origin)
    }

    /// `is_scoped` is set for the updates that address a command, a freeze or moves to a named model.
    fn apply(&mut self, change: Change, is_scoped: bool, origin: Option<Origin>) -> Step {
        if let Some(heir) = self.heir_by_placement(change, is_scoped) {
            // Work on a copy, so that the default stays if the placement is refused.
            let mut next = self.clone();
            next.pass_on(heir);
            let outcome = apply_change(&mut next, change, origin)?;
            *self = next;
            return Ok(outcome);
        }
        let old_default = self.default;
        let is_multi_model = self.implied.is_some() || self.tells_models_apart(change, is_scoped);
        let outcome = apply_change(self, change, origin)?;
        if is_multi_model {
            self.implied = if self.default.is_some() { self.implied.or(old_default) } else { None };
        } else if let Some(heir) = self.heir_by_registration(change, old_default) {
            self.pass_on(heir);
        }
        Ok(outcome)
    }

    /// The model that becomes the default because `change` places it in the single-model phase.
    fn heir_by_placement(&self, change: Change, is_scoped: bool) -> Option<ModelId> {
        let Change::Model(id, ModelChange::Place(..) | ModelChange::Deploy(..)) = change else { return None };
        (self.implied.is_none() && !is_scoped && Some(id) != self.default).then_some(id)
    }

    /// The chat model that becomes the default because `change` has registered it with a lower id, while no model is
    /// placed.
    fn heir_by_registration(&self, change: Change, old_default: Option<ModelId>) -> Option<ModelId> {
        let Change::Register { id, .. } = change else { return None };
        let has_lower_id = old_default.is_some_and(|old| id < old);
        (has_lower_id && !self.is_embedder(id) && self.default_record().placement.is_none()).then_some(id)
    }

    /// Whether `change` starts the multi-model phase.
    fn tells_models_apart(&self, change: Change, is_scoped: bool) -> bool {
        match change {
            Change::Model(id, _) => is_scoped && Some(id) != self.default,
            Change::SetDefault(id) => Some(id) != self.default,
            Change::Register { details: Some(details), .. } if details.embedder.is_some() => false,
            Change::Register { id, announces, .. } => announces && !self.models.contains_key(&id),
            Change::Reside(_) => true,
            _ => false,
        }
    }

    /// Makes `heir` the default, and moves the current default's placement, settings and residency to it.
    fn pass_on(&mut self, heir: ModelId) {
        let old = self.default_record_mut();
        let precision = PrecisionSettings { frozen: None, ..take(&mut old.precision) };
        let placement = old.placement.take();
        let moves = take(&mut old.moves);
        let resident = old.resident.take();
        self.default = Some(heir);
        let new = self.default_record_mut();
        new.placement = placement;
        new.precision = precision;
        new.moves = moves;
        new.resident = resident;
    }

    /// Whether reports on `id` are refused because it is not loaded. This rule applies only in the multi-model phase.
    pub(super) fn refuses_reports(&self, id: ModelId) -> bool {
        self.implied.is_some() && self.models.get(&id).is_some_and(|record| record.resident.is_none())
    }
}
