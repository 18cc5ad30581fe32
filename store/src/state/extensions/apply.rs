//! The pure steps that apply an [`Update`] or a [`Command`] to the state and its extensions.
//!
//! It follows the rules of the [step for commands](crate::state::apply): it is total and deterministic, a refused update
//! changes nothing, and a change of behaviour is a change of the log's format.
//!
//! | update | author |
//! |---|---|
//! | `Routing`, `RoutingCheckpoint`, `Moves`, `ModelMoves`, `Prepare`, `Deploy`, `Considered`, `Reside` | the leader that put it into the log, a member |
//! | `Fetched`, `Running`, `Drained`, `Freed` | the node that the update names |
//! | `Replicas`, `Freeze`, `FreezeModel`, `RegisterModel`, `Split`, `Adapter`, `SetDefault`, `Alias`, `Pin`, `Wish`, `Sync` | any member |
//! | `Command` | the author of the command in it |

mod deploy;
mod models;

use super::{Extensions, Move, Update, UpdateRefusal};
use crate::ids::{Epoch, ModelId};
use crate::state::apply::{self, Authority, MEMBERS_MAX, NAME_BYTES_MAX, apply, at_most, authorize, heard_from};
use crate::state::command::{Command, Origin, Outcome, Refusal};
use crate::state::{Model, ModelDetails, State};

/// Most wire precisions with a measured cost.
const WIRE_PRECISIONS_MAX: usize = 16;
/// Most values in a per-expert table of one model, which then takes at most 640 KiB of a snapshot.
const COUNTS_MAX: usize = 1 << 17;

type Step = Result<(), UpdateRefusal>;

fn authority(update: &Update) -> Authority {
    match update {
        Update::Routing { .. } | Update::RoutingCheckpoint { .. } | Update::Moves(_) => Authority::Leader,
        Update::Prepare { .. } | Update::Deploy { .. } | Update::Considered { .. } => Authority::Leader,
        Update::Fetched { node, .. } | Update::Running { node, .. } => Authority::Node(*node),
        Update::Replicas(_) | Update::Freeze(_) | Update::RegisterModel { .. } => Authority::Member,
        Update::Split(_) | Update::Adapter { .. } => Authority::Member,
        Update::ModelMoves { .. } | Update::Reside(_) => Authority::Leader,
        Update::Drained { node, .. } | Update::Freed { node, .. } => Authority::Node(*node),
        Update::LegacyRegisterModel { .. } | Update::FreezeModel { .. } | Update::SetDefault(_) => Authority::Member,
        Update::Alias { .. } | Update::Pin { .. } | Update::Wish { .. } | Update::Sync => Authority::Member,
        Update::Command { command, .. } => apply::authority(command),
    }
}

/// Applies one command, as [`apply()`] does, and its consequences for the extensions and the other models.
pub fn apply_command(
    state: &mut State,
    extensions: &mut Extensions,
    command: &Command,
    origin: Option<Origin>,
) -> Outcome {
    let outcome = match (command, &extensions.table) {
        (Command::Place { model, .. }, Some(_)) => model_command(state, extensions, *model, command, origin),
        (_, Some(table)) if command.is_per_model() => {
            let model = table.original;
            model_command(state, extensions, model, command, origin)
        }
        (Command::RegisterModel { id, model }, _) => models::check_name(state, extensions, *id, &model.name)
            .and_then(|()| plain_command(state, extensions, command, origin)),
        _ => plain_command(state, extensions, command, origin),
    };
    models::close_removals(state, extensions);
    outcome.unwrap_or_else(Outcome::Refused)
}

/// Applies a command to the model whose placement is in `state`.
fn plain_command(
    state: &mut State,
    extensions: &mut Extensions,
    command: &Command,
    origin: Option<Origin>,
) -> Result<Outcome, Refusal> {
    let before = (state.precisions, state.preference);
    let members: Vec<_> = state.members.keys().copied().collect();
    let outcome = match apply(state, command, origin) {
        Outcome::Refused(refusal) => return Err(refusal),
        outcome => outcome,
    };
    if members.iter().any(|node| !state.members.contains_key(node)) {
        extensions.retain_members(state);
    }
    // Nodes refuse new bounds while frozen, but one whose log is behind may not know of the freeze.
    if (state.precisions, state.preference) != before {
        extensions.frozen = None;
    }
    Ok(outcome)
}

/// Applies a [per-model](Command::is_per_model) command to `model`.
fn model_command(
    state: &mut State,
    extensions: &mut Extensions,
    model: ModelId,
    command: &Command,
    origin: Option<Origin>,
) -> Result<Outcome, Refusal> {
    models::scoped(state, extensions, model, |state, extensions| match command {
        // No epoch of an unloaded model takes reports, and loading it begins the next one.
        Command::Ready { epoch, .. } if models::is_unloaded(extensions, model) => {
            Err(Refusal::StaleEpoch { expected: *epoch, actual: state.epoch().next() })
        }
        _ => plain_command(state, extensions, command, origin),
    })
}

/// Runs `step` for the model that an update names, or for the one that it implies. Without a table, the single-model rules hold.
fn for_model(
    state: &mut State,
    extensions: &mut Extensions,
    model: Option<ModelId>,
    step: impl FnOnce(&mut State, &mut Extensions) -> Step,
) -> Step {
    match extensions.table.as_ref().map(|table| model.unwrap_or(table.original)) {
        Some(model) => models::scoped(state, extensions, model, step),
        None => step(state, extensions),
    }
}

/// Applies one update. Without an origin its author is not checked.
///
/// # Errors
/// [`UpdateRefusal`]; neither `state` nor `extensions` has changed then.
pub fn apply_update(
    state: &mut State,
    extensions: &mut Extensions,
    update: &Update,
    origin: Option<Origin>,
) -> Result<(), UpdateRefusal> {
    update_outcome(state, extensions, update, origin).map(drop)
}

/// [`apply_update`], with the outcome of the command in an [`Update::Command`].
pub(crate) fn update_outcome(
    state: &mut State,
    extensions: &mut Extensions,
    update: &Update,
    origin: Option<Origin>,
) -> Result<Outcome, UpdateRefusal> {
    if let Some(origin) = origin {
        authorize(state, authority(update), origin)?;
    }
    match update {
        Update::Replicas(count @ 1..=Extensions::REPLICAS_MAX) => extensions.replicas = Some(*count),
        Update::Replicas(count) => return Err(UpdateRefusal::Replicas(*count)),
        Update::Freeze(frozen) => for_model(state, extensions, None, |s, e| freeze(s, e, *frozen))?,
        Update::FreezeModel { model, frozen } => {
            models::scoped(state, extensions, *model, |s, e| freeze(s, e, *frozen))?;
        }
        Update::Routing { model, counts } => {
            check_counts(state, *model, counts)?;
            extensions.routing.insert(*model, counts.clone());
            extensions.routing_checkpoints.remove(model);
        }
        Update::RoutingCheckpoint { model, counts } => {
            check_counts(state, *model, counts)?;
            extensions.routing_checkpoints.insert(*model, counts.clone());
        }
        Update::Moves(moves) => for_model(state, extensions, None, |_, e| record(e, moves))?,
        Update::ModelMoves { model, moves } => models::scoped(state, extensions, *model, |_, e| record(e, moves))?,
        Update::RegisterModel { id, model, details } => {
            models::add(state, extensions, *id, |s, e| register(s, e, *id, model, details, origin))?;
        }
        Update::LegacyRegisterModel { id, model, details } => register(state, extensions, *id, model, details, origin)?,
        Update::Prepare { model, layout: Some(_) } if models::is_unloaded(extensions, *model) => {
            return Err(UpdateRefusal::NotLoaded(*model));
        }
        Update::Running { model, stages, .. } if !stages.is_empty() && models::is_unloaded(extensions, *model) => {
            return Err(UpdateRefusal::NotLoaded(*model));
        }
        Update::Split(split) => extensions.split = *split,
        Update::Prepare { model, layout } => deploy::prepare(state, extensions, *model, layout.as_ref())?,
        Update::Fetched { model, node, revision } => deploy::fetched(state, extensions, *model, *node, *revision)?,
        Update::Deploy { expect, model, layout } => {
            for_model(state, extensions, Some(*model), |s, e| deploy::deploy(s, e, *expect, *model, layout))?;
        }
        Update::Running { model, node, stages } => {
            for_model(state, extensions, Some(*model), |s, e| deploy::running(s, e, *model, *node, stages))?;
        }
        Update::Adapter { model, name, expect, versions } => {
            deploy::adapter(state, extensions, *model, name, expect, versions)?;
        }
        Update::Considered { model, offers } => deploy::considered(state, extensions, *model, offers)?,
        Update::SetDefault(model) => models::set_default(state, extensions, *model)?,
        Update::Alias { name, model } => models::alias(state, extensions, name, *model)?,
        Update::Pin { model, pinned } => models::pin(state, extensions, *model, *pinned)?,
        Update::Wish { model, wish } => models::wish(state, extensions, *model, *wish)?,
        Update::Reside(change) => models::reside(state, extensions, change)?,
        Update::Drained { model, node, drain } => models::drained(state, extensions, *model, *node, *drain),
        Update::Freed { model, node, removal } => models::freed(state, extensions, *model, *node, *removal),
        // `Outcome` cannot grow, so the index of the previous entry travels as an epoch.
        Update::Sync => return Ok(Outcome::Epoch(Epoch(state.applied.index))),
        Update::Command { model, command } => {
            let is_for_another = matches!(command, Command::Place { model: placed, .. } if placed != model);
            if is_for_another || !command.is_per_model() {
                return Err(UpdateRefusal::NotForModel(command.name().into()));
            }
            return Ok(model_command(state, extensions, *model, command, origin)?);
        }
    }
    models::close_removals(state, extensions);
    heard_from(state, origin);
    Ok(Outcome::Done)
}

impl Extensions {
    /// Checks before an import whether the model could be registered under this name now.
    ///
    /// # Errors
    /// What [`Update::RegisterModel`] would be refused with: the name is taken or too long, or the mesh has too many models.
    pub fn check_registration(&self, state: &State, id: ModelId, name: &str) -> Result<(), UpdateRefusal> {
        let model = Model { name: name.into(), ..Model::default() };
        let update = Update::RegisterModel { id, model, details: ModelDetails::default() };
        // The limit on models applies only to entries with an author.
        let origin = state.members.keys().next().map(|node| Origin { author: *node, leader: *node });
        apply_update(&mut state.clone(), &mut self.clone(), &update, origin)
    }
}

/// Freezes each expert at its most precise replica, which is the one that dispatch prefers. The placement may still
/// predate the current bounds, so the precisions are clamped to them.
fn freeze(state: &State, extensions: &mut Extensions, frozen: bool) -> Step {
    if !frozen {
        extensions.frozen = None;
        return Ok(());
    }
    let placement = state.placement.as_ref().ok_or(UpdateRefusal::NothingToFreeze)?;
    if extensions.frozen_for(placement.model).is_some() {
        return Ok(());
    }
    let placed = placement.replicas.iter().filter_map(|(expert, hosts)| {
        let highest = hosts.values().map(|replica| replica.precision).max()?;
        Some((*expert, highest.clamp(state.precisions.lowest(), state.precisions.highest())))
    });
    let mut placed = placed.peekable();
    placed.peek().ok_or(UpdateRefusal::NothingToFreeze)?;
    extensions.frozen = Some((placement.model, placed.collect()));
    Ok(())
}

/// A restored model has no popularity, so only the size of its counts can be checked.
fn check_counts(state: &State, id: ModelId, counts: &[Vec<u32>]) -> Step {
    let Model { popularity, .. } = state.models.get(&id).ok_or(Refusal::UnknownModel(id))?;
    let widths = || counts.iter().map(Vec::len);
    at_most("layers of the routing counts", counts.len(), usize::from(u16::MAX))?;
    at_most("routing counts of a layer", widths().max().unwrap_or(0), usize::from(u16::MAX))?;
    at_most("routing counts of the model", widths().sum(), COUNTS_MAX)?;
    let fits = popularity.is_empty() || same_shape(counts, popularity);
    if fits && !counts.is_empty() { Ok(()) } else { Err(UpdateRefusal::RoutingShape(id)) }
}

fn same_shape<A, B>(a: &[Vec<A>], b: &[Vec<B>]) -> bool {
    a.iter().map(Vec::len).eq(b.iter().map(Vec::len))
}

fn record(extensions: &mut Extensions, moves: &[Move]) -> Step {
    at_most("moves of one update", moves.len(), MEMBERS_MAX)?;
    let recipients = moves.iter().map(|moved| moved.handed.len()).max().unwrap_or(0);
    at_most("recipients of a move", recipients, MEMBERS_MAX)?;
    let Extensions { moves: kept, move_totals, .. } = extensions;
    // A repeated batch is recognized by its last move, which is kept the longest. Once that is gone too, the batch is
    // older than every move that is kept.
    let oldest = kept.front().filter(|_| kept.len() == Extensions::MOVES_KEPT);
    let is_recorded = |last: &Move| kept.contains(last) || oldest.is_some_and(|oldest| last.epoch < oldest.epoch);
    if moves.last().is_some_and(is_recorded) {
        return Ok(());
    }
    for moved in moves {
        if !kept.contains(moved) {
            let total = move_totals.entry(moved.cause).or_default();
            *total = total.saturating_add(moved.replicas_changed());
            kept.push_back(moved.clone());
        }
    }
    kept.drain(..kept.len().saturating_sub(Extensions::MOVES_KEPT));
    Ok(())
}

fn register(
    state: &mut State,
    extensions: &mut Extensions,
    id: ModelId,
    model: &Model,
    details: &ModelDetails,
    origin: Option<Origin>,
) -> Step {
    models::check_name(state, extensions, id, &model.name)?;
    check_details(details)?;
    check_gate_energy(model, &details.gate_energy)?;
    let is_calibration = !details.gate_energy.is_empty();
    let known = state.models.get(&id).filter(|known| !known.popularity.is_empty());
    if is_calibration && known.is_some_and(|known| !same_shape(&known.popularity, &model.popularity)) {
        return Err(
            Refusal::Sensitivity("the new calibration has other experts than the registered model".into()).into()
        );
    }
    if let Outcome::Refused(refusal) = apply(state, &Command::RegisterModel { id, model: model.clone() }, origin) {
        return Err(refusal.into());
    }
    if is_calibration && let Some(known) = state.models.get_mut(&id) {
        known.popularity.clone_from(&model.popularity);
        known.popularity_text.clone_from(&model.popularity_text);
        known.sensitivity.clone_from(&model.sensitivity);
        // Counts of a model without popularity were stored without a check of their shape.
        for tables in [&mut extensions.routing, &mut extensions.routing_checkpoints] {
            tables.retain(|other, counts| *other != id || same_shape(counts, &model.popularity));
        }
    }
    if !details.is_empty() {
        extensions.details.entry(id).or_default().update(details);
    }
    Ok(())
}

fn check_details(ModelDetails { files, wire_kl, .. }: &ModelDetails) -> Result<(), Refusal> {
    let bytes = files.iter().map(|(name, text)| name.len() + text.len()).sum();
    at_most("bytes of the model's extra files", bytes, ModelDetails::FILE_BYTES_MAX)?;
    at_most("wire precisions", wire_kl.len(), WIRE_PRECISIONS_MAX)?;
    for (name, kl) in wire_kl {
        at_most("bytes of a wire precision's name", name.len(), NAME_BYTES_MAX)?;
        if !kl.is_finite() || *kl < 0.0 {
            return Err(Refusal::Sensitivity(format!("the KL divergence of {name} is {kl}")));
        }
    }
    Ok(())
}

fn check_gate_energy(model: &Model, energy: &[Vec<f32>]) -> Result<(), Refusal> {
    if !energy.is_empty() && !same_shape(energy, &model.popularity) {
        return Err(Refusal::Sensitivity("their gate energy and popularity differ in shape".into()));
    }
    at_most("gate energies of the model", energy.iter().map(Vec::len).sum(), COUNTS_MAX)?;
    match energy.iter().flatten().find(|energy| !energy.is_finite() || **energy < 0.0) {
        Some(energy) => Err(Refusal::Sensitivity(format!("a gate energy is {energy}"))),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests;
