//! The steps within one model's record: its placement, precision settings, routing counts and moves.

use super::registration::{COUNTS_MAX, same_shape};
use super::{MEMBERS_MAX, Step, at_most, deployment};
use crate::ids::{Epoch, ExpertId, ModelId, NodeId};
use crate::precision::{Bounds, Precision, Preference};
use crate::state::change::ModelChange;
use crate::state::command::{Assignment, Outcome, Refusal};
use crate::state::extensions::{Cause, Move, UpdateRefusal};
use crate::state::mesh::{MOVES_KEPT, ModelRecord, PrecisionSettings};
use crate::state::{Member, Model, Placement, Replica};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

pub(super) type Members = BTreeMap<NodeId, Member>;

/// Refuses changes that are valid only for a loaded model.
pub(super) fn check_unloaded(record: &ModelRecord, id: ModelId, change: ModelChange) -> Step<()> {
    match change {
        // Loading the model will start the next epoch, so this report is stale.
        ModelChange::Ready { epoch, .. } => {
            Err(Refusal::StaleEpoch { expected: epoch, actual: record.epoch().next() }.into())
        }
        ModelChange::Prepare(Some(_)) => Err(UpdateRefusal::NotLoaded(id)),
        ModelChange::Running(_, stages) if !stages.is_empty() => Err(UpdateRefusal::NotLoaded(id)),
        _ => Ok(()),
    }
}

pub(super) fn step(
    record: &mut ModelRecord,
    id: ModelId,
    change: ModelChange,
    members: &Members,
    move_totals: &mut BTreeMap<Cause, u64>,
) -> Step {
    match change {
        ModelChange::Place(expect, replicas) => return Ok(place(record, id, expect, replicas, members)?),
        ModelChange::Ready { node, .. } | ModelChange::NotReady(node, _) if !members.contains_key(&node) => {
            return Err(Refusal::NotAMember(node).into());
        }
        ModelChange::Ready { node, epoch, experts, trunk } => mark_ready(record, node, epoch, experts, trunk)?,
        ModelChange::NotReady(node, experts) => {
            experts.iter().for_each(|expert| set_readiness(record, *expert, node, None))
        }
        ModelChange::Precisions(bounds, preference) => set_precisions(&mut record.precision, bounds, preference),
        ModelChange::Prefer(experts, precision) => prefer(record, experts, precision)?,
        ModelChange::Freeze(true) => freeze(record)?,
        ModelChange::Freeze(false) => record.precision.frozen = None,
        ModelChange::Context(tokens) => record.deployment.context_floor = tokens,
        ModelChange::Attach(attachment) => super::registration::attach(record, id, attachment)?,
        ModelChange::Routing(counts) => {
            record.routing = Some(checked_counts(record, id, counts)?);
            record.routing_checkpoint = None;
        }
        ModelChange::RoutingCheckpoint(counts) => record.routing_checkpoint = Some(checked_counts(record, id, counts)?),
        ModelChange::Moves(moves) => add_moves(&mut record.moves, move_totals, moves)?,
        ModelChange::Prepare(None) => record.deployment.pending = None,
        ModelChange::Prepare(Some(layout)) => deployment::prepare(record, layout, members)?,
        ModelChange::Fetched(node, revision) => deployment::fetched(record, node, revision),
        ModelChange::Deploy(expect, layout) => deployment::deploy(record, id, expect, layout, members)?,
        ModelChange::Considered(offers) => {
            record.deployment.considered.clone_from(offers);
            record.deployment.considered.retain(|node, _| members.contains_key(node));
        }
        ModelChange::Running(node, stages) => deployment::running(record, node, stages),
        ModelChange::Adapter { name, expect, versions } => deployment::adapter(record, name, expect, versions)?,
    }
    Ok(Outcome::Done)
}

/// Replaces the placement of epoch `expect` and starts the next epoch. Nodes stay ready for the parts that they keep.
pub(super) fn place(
    record: &mut ModelRecord,
    id: ModelId,
    expect: Epoch,
    assignment: &Assignment,
    members: &Members,
) -> Result<Outcome, Refusal> {
    let actual = record.epoch();
    if expect != actual {
        return Err(Refusal::StaleEpoch { expected: expect, actual });
    }
    check_assignment(&record.registration, assignment, members)?;
    let old = record.placement.as_ref().filter(|old| old.model == id);
    let replicas = assigned_replicas(&record.registration, assignment, old);
    let trunk_ready = old.map_or_else(BTreeSet::new, |old| old.trunk_ready.clone());
    if old.is_none() {
        record.precision.preferred.clear();
    }
    let epoch = actual.next();
    record.placement = Some(Placement { epoch, model: id, replicas, trunk_ready });
    Ok(Outcome::Epoch(epoch))
}

fn check_assignment(model: &Model, assignment: &Assignment, members: &Members) -> Result<(), Refusal> {
    for (expert, hosts) in assignment {
        if !model.has(*expert) {
            return Err(Refusal::UnknownExpert(*expert));
        }
        if let Some(non_member) = hosts.keys().find(|node| !members.contains_key(node)) {
            return Err(Refusal::NotAMember(*non_member));
        }
    }
    Ok(())
}

/// The replicas of every expert of `model`, with their readiness in the `old` placement.
fn assigned_replicas(
    model: &Model,
    assignment: &Assignment,
    old: Option<&Placement>,
) -> BTreeMap<ExpertId, BTreeMap<NodeId, Replica>> {
    // A replica whose assigned precision changes keeps serving at its loaded precision.
    let ready = |expert: &ExpertId, node: &NodeId| old.and_then(|old| old.replicas.get(expert)?.get(node)?.ready);
    let mut replicas: BTreeMap<ExpertId, BTreeMap<NodeId, Replica>> =
        model.experts().map(|expert| (expert, BTreeMap::new())).collect();
    for (expert, hosts) in assignment {
        let replica = |(node, precision): (&NodeId, &Precision)| {
            (*node, Replica { precision: *precision, ready: ready(expert, node) })
        };
        replicas.insert(*expert, hosts.iter().map(replica).collect());
    }
    replicas
}

/// Records the parts that `node` has loaded for the placement of `epoch`.
fn mark_ready(
    record: &mut ModelRecord,
    node: NodeId,
    epoch: Epoch,
    experts: &BTreeMap<ExpertId, Precision>,
    trunk: bool,
) -> Result<(), Refusal> {
    let stale = Refusal::StaleEpoch { expected: epoch, actual: record.epoch() };
    let placement = record.placement.as_mut().filter(|placement| placement.epoch == epoch).ok_or(stale)?;
    if trunk {
        placement.trunk_ready.insert(node);
    }
    for (expert, precision) in experts {
        set_readiness(record, *expert, node, Some(*precision));
    }
    Ok(())
}

/// Sets a replica's readiness. Does nothing if the expert is not assigned to `node`.
fn set_readiness(record: &mut ModelRecord, expert: ExpertId, node: NodeId, ready: Option<Precision>) {
    let hosts = record.placement.as_mut().and_then(|placement| placement.replicas.get_mut(&expert));
    if let Some(replica) = hosts.and_then(|hosts| hosts.get_mut(&node)) {
        replica.ready = ready;
    }
}

/// Changing the settings lifts the freeze. Nodes normally refuse to propose a change while precisions are frozen, but a
/// node whose log is behind may not know of the freeze.
fn set_precisions(settings: &mut PrecisionSettings, bounds: Bounds, preference: Preference) {
    let is_unchanged = settings.bounds == bounds && settings.preference == preference;
    let frozen = if is_unchanged { settings.frozen.take() } else { None };
    *settings = PrecisionSettings { bounds, preference, preferred: BTreeMap::new(), frozen };
}

fn prefer(record: &mut ModelRecord, experts: &[ExpertId], precision: Precision) -> Result<(), Refusal> {
    let placed =
        |expert: &&ExpertId| record.placement.as_ref().is_some_and(|placed| placed.replicas.contains_key(expert));
    if let Some(unknown) = experts.iter().find(|expert| !placed(expert)) {
        return Err(Refusal::UnknownExpert(*unknown));
    }
    record.precision.preferred.extend(experts.iter().map(|expert| (*expert, precision)));
    Ok(())
}

/// Freezes each expert at its most precise replica, which is the one that dispatch prefers. The placement may still
/// predate the current bounds, so the precisions are clamped to them.
fn freeze(ModelRecord { placement, precision, .. }: &mut ModelRecord) -> Step<()> {
    let placed = placement.iter().flat_map(|placement| &placement.replicas).filter_map(|(expert, hosts)| {
        let highest = hosts.values().map(|replica| replica.precision).max()?;
        Some((*expert, highest.clamp(precision.bounds.lowest(), precision.bounds.highest())))
    });
    let placed: BTreeMap<_, _> = placed.collect();
    if placed.is_empty() && precision.frozen.is_none() {
        return Err(UpdateRefusal::NothingToFreeze);
    }
    // An existing freeze is kept.
    precision.frozen.get_or_insert(placed);
    Ok(())
}

/// Checks that routing counts are within the size limits and shaped like the model's popularity. A model without a
/// calibration has no popularity, so any shape is accepted.
fn checked_counts(record: &ModelRecord, id: ModelId, counts: &[Vec<u32>]) -> Step<Arc<Vec<Vec<u32>>>> {
    let popularity = &record.registration.popularity;
    let widths = || counts.iter().map(Vec::len);
    at_most("layers of the routing counts", counts.len(), usize::from(u16::MAX))?;
    at_most("routing counts of a layer", widths().max().unwrap_or(0), usize::from(u16::MAX))?;
    at_most("routing counts of the model", widths().sum(), COUNTS_MAX)?;
    let fits = popularity.is_empty() || same_shape(counts, popularity);
    if fits && !counts.is_empty() { Ok(Arc::new(counts.to_vec())) } else { Err(UpdateRefusal::RoutingShape(id)) }
}

fn add_moves(kept: &mut VecDeque<Move>, move_totals: &mut BTreeMap<Cause, u64>, moves: &[Move]) -> Step<()> {
    at_most("moves of one update", moves.len(), MEMBERS_MAX)?;
    let recipients = moves.iter().map(|moved| moved.handed.len()).max().unwrap_or(0);
    at_most("recipients of a move", recipients, MEMBERS_MAX)?;
    // Detect a retried batch by its last move, since moves are evicted oldest first. If that move has been evicted too,
    // the batch is older than every move that is kept.
    let oldest_if_full = if kept.len() == MOVES_KEPT { kept.front() } else { None };
    let is_recorded =
        |last: &Move| kept.contains(last) || oldest_if_full.is_some_and(|oldest| last.epoch < oldest.epoch);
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
    kept.drain(..kept.len().saturating_sub(MOVES_KEPT));
    Ok(())
}
