//! Plans disk replication, so that every part of a model is on several disks. Pure.
//!
//! Every node computes this plan from the same adverts and fetches its own share. An offline disk's copies count, but
//! it is assigned no new ones. For a ladder, only the lowest rung is counted and copied.
//!
//! Disks are ranked as copy targets. Receiving blobs only improves a disk's rank, so a plan stays the same while it is
//! carried out.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use coel_store::{BlobEntry, BlobId, Bounds, Holdings, Manifest, ModelId, NodeId, Precision, Slice};
use serde::{Deserialize, Serialize};

use super::parts::{ModelPart, PartName};

/// The blobs of one model that a member has advertised.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Contents {
    Everything,
    /// `holds` has the blobs in the member's index, and `lost` the subset whose files are missing.
    Listed {
        holds: Holdings,
        lost: Option<Holdings>,
    },
    /// The list is too long to gossip.
    Unlisted,
}

impl Contents {
    pub(crate) fn has(&self, part: &ModelPart<'_>, slice: Slice) -> bool {
        match self {
            Self::Everything => true,
            Self::Listed { holds, lost } => {
                part.is_in(holds, slice) && !lost.as_ref().is_some_and(|lost| part.is_in(lost, slice))
            }
            Self::Unlisted => false,
        }
    }
}

/// One member's disk.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct MemberDisk {
    pub is_up: bool,
    /// Space available for further copies.
    pub room_bytes: u64,
    pub memory_bytes: u64,
    pub is_store_only: bool,
    pub models: BTreeMap<ModelId, Contents>,
}

/// A registered model.
#[derive(Clone)]
pub struct Stored {
    pub id: ModelId,
    pub manifest: Arc<Manifest>,
    /// The precisions at which its experts may be served.
    pub bounds: Bounds,
}

impl PartialEq for Stored {
    fn eq(&self, other: &Self) -> bool {
        (self.id, self.bounds) == (other.id, other.bounds) && Arc::ptr_eq(&self.manifest, &other.manifest)
    }
}

/// The planner's input.
#[derive(Clone, Default, PartialEq)]
pub struct DiskFacts {
    pub replicas: usize,
    /// In order of priority for disk space.
    pub models: Vec<Stored>,
    pub disks: BTreeMap<NodeId, MemberDisk>,
}

/// The contribution of a local blob to the replica count.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Worth {
    /// Does not count: other blobs form the node's copy of the part.
    Extra,
    /// Part of a copy that is surplus, because enough other live members have one.
    Surplus,
    /// Part of a copy that the replica count requires.
    Replica,
}

/// One node's view of the plan for a model.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct ModelPlan {
    /// The slices to fetch, limited to those that live members can supply. Each comes with its part's index in
    /// [`ModelPart::all`].
    pub fetch: Vec<(usize, Slice)>,
    /// The members that have yet to complete their share.
    pub receivers: BTreeSet<NodeId>,
    /// The parts that only one disk has at the needed precision, with their sizes.
    pub single: Vec<(PartName, u64)>,
    /// The nodes that hold those single copies.
    pub sole_holders: BTreeSet<NodeId>,
    /// The best precision at which every part is on two disks.
    pub survives_at: Option<Precision>,
}

/// One node's view of the plan.
#[derive(Debug, Default)]
pub struct ReplicationPlan {
    /// Omits models whose copies cannot be counted.
    pub models: BTreeMap<ModelId, ModelPlan>,
    /// How each blob contributes to the replica count. Lists the node's own blobs, and all blobs of higher rungs.
    pub worth: BTreeMap<BlobId, Worth>,
}

/// Computes the plan as seen from node `own`. Space goes first to complete copies of all models, then to copies that
/// are spread over several disks.
pub fn plan(facts: &DiskFacts, own: NodeId) -> ReplicationPlan {
    let is_listed =
        |model: &&Stored| facts.disks.values().all(|it| it.models.get(&model.id) != Some(&Contents::Unlisted));
    let mut tables: Vec<_> = facts.models.iter().filter(is_listed).map(|model| Table::new(facts, model)).collect();
    let mut rooms: Vec<_> = facts.disks.values().map(|disk| if disk.is_up { disk.room_bytes } else { 0 }).collect();
    let own = facts.disks.keys().position(|node| *node == own);
    let best_first = || Precision::ALL.into_iter().rev();
    if facts.replicas > 1 {
        for table in &mut tables {
            best_first().for_each(|ceiling| table.choose_keepers(ceiling, own, &mut rooms));
        }
    }
    for copies in 2..=facts.replicas.min(rooms.len()) {
        for table in &mut tables {
            best_first().for_each(|ceiling| table.spread(copies, ceiling, &mut rooms));
        }
    }
    let mut plan = ReplicationPlan::default();
    for table in &tables {
        plan.models.insert(table.model, table.summary(own));
        for (id, worth) in own.map(|own| table.worths(own)).unwrap_or_default() {
            let known = plan.worth.entry(id).or_insert(worth);
            *known = worth.max(*known);
        }
    }
    plan
}

/// A bit set of the slices of one part on one disk.
type Held = u8;

fn bit(slice: Slice) -> Held {
    match slice {
        Slice::Exact => 1,
        Slice::Base => 2,
        Slice::Refine => 4,
    }
}

/// Whether the slice counts towards replication. Of a ladder's rungs, only the lowest does.
fn is_counted(part: &ModelPart<'_>, slice: Slice) -> bool {
    !part.has_rungs() || slice == Slice::Base
}

/// The blobs that must be added to `held` to complete `part` at precision `at`. Exact weights satisfy every precision.
fn lacking<'a>(part: &ModelPart<'a>, held: Held, at: Precision) -> impl Iterator<Item = (Slice, &'a BlobEntry)> {
    part.at(at).filter(move |(slice, _)| held & (bit(*slice) | bit(Slice::Exact)) == 0)
}

/// The highest precision at which `held` is a complete copy of `part`.
fn best(part: &ModelPart<'_>, held: Held) -> Option<Precision> {
    Precision::ALL.into_iter().rfind(|at| lacking(part, held, *at).next().is_none())
}

/// A part that some disk has.
struct Row<'a> {
    index: usize,
    part: ModelPart<'a>,
    /// The highest precision that the disks have, capped at the part's upper precision bound.
    needed: Precision,
    /// The part's lower precision bound.
    lowest: Precision,
    /// Indexed by disk: the current slices, and those after the plan is carried out.
    held: Vec<Held>,
    planned: Vec<Held>,
}

impl Row<'_> {
    /// The precision at which to copy the part: `ceiling`, raised to `lowest` and then capped at `needed`.
    fn level(&self, ceiling: Precision) -> Precision {
        self.needed.min(ceiling.max(self.lowest))
    }

    fn lacking_bytes(&self, held: Held, ceiling: Precision) -> u64 {
        lacking(&self.part, held, self.level(ceiling)).map(|(_, blob)| blob.bytes).sum()
    }

    fn copies(&self, disks: &[Held], ceiling: Precision) -> usize {
        disks.iter().filter(|held| self.lacking_bytes(**held, ceiling) == 0).count()
    }

    fn assign(&mut self, disk: usize, ceiling: Precision) {
        for (slice, _) in lacking(&self.part, self.planned[disk], self.level(ceiling)) {
            self.planned[disk] |= bit(slice);
        }
    }
}

/// The replication state of one model on all disks. Disks are indexed in node id order.
struct Table<'a> {
    model: ModelId,
    replicas: usize,
    nodes: Vec<NodeId>,
    disks: Vec<&'a MemberDisk>,
    rows: Vec<Row<'a>>,
    /// The keepers: disks that have or will get a complete copy. The value is whether a complete copy is useful there.
    keepers: BTreeMap<usize, bool>,
}

impl<'a> Table<'a> {
    fn new(facts: &'a DiskFacts, model: &'a Stored) -> Self {
        let contents: Vec<_> = facts.disks.values().map(|disk| disk.models.get(&model.id)).collect();
        let mut rows = Vec::new();
        for (index, part) in ModelPart::all(&model.manifest).into_iter().enumerate() {
            let bounds = match part.name {
                // Every member keeps these.
                PartName::File(_) => continue,
                PartName::Trunk(_) => Bounds::AUTO,
                PartName::Expert(_) => model.bounds,
            };
            let slices = || part.blobs.iter().map(|(slice, _)| *slice).filter(|slice| is_counted(&part, *slice));
            let of = |contents: &Contents| slices().filter(|slice| contents.has(&part, *slice)).map(bit).sum::<Held>();
            let held: Vec<Held> = contents.iter().map(|contents| contents.map_or(0, of)).collect();
            if let Some(existing) = best(&part, held.iter().fold(0, |all, one| all | one)) {
                let needed = existing.min(bounds.highest());
                let lowest = bounds.lowest();
                rows.push(Row { index, part, needed, lowest, planned: held.clone(), held });
            }
        }
        let nodes = facts.disks.keys().copied().collect();
        let disks = facts.disks.values().collect();
        Self { model: model.id, replicas: facts.replicas, nodes, disks, rows, keepers: BTreeMap::new() }
    }

    /// Assigns complete copies at precision `ceiling` to disks, until the replica count is reached.
    fn choose_keepers(&mut self, ceiling: Precision, own: Option<usize>, rooms: &mut [u64]) {
        let copy_bytes: u64 = self.rows.iter().map(|row| row.lacking_bytes(0, ceiling)).sum();
        let lacking_on =
            |disk: usize| self.rows.iter().map(|row| row.lacking_bytes(row.planned[disk], ceiling)).sum::<u64>();
        let others = (0..rooms.len()).filter(|disk| !self.keepers.contains_key(disk));
        let mut ranked: Vec<_> = others.map(|disk| (disk, lacking_on(disk))).collect();
        ranked.sort_by_key(|&(disk, lacking_bytes)| {
            let member = self.disks[disk];
            // Among complete copies, rank this node's last. If there are too many, `gc` then frees space on the node
            // where the user ran it.
            let is_surplus = lacking_bytes == 0 && own == Some(disk);
            let is_incomplete = lacking_bytes > 0;
            let lacks_over_half = lacking_bytes > copy_bytes / 2;
            (
                is_incomplete,
                is_surplus,
                !member.is_store_only,
                lacks_over_half,
                Reverse(member.memory_bytes),
                lacking_bytes,
            )
        });
        // If every part already has enough copies, a complete one only helps a node that can serve the model alone.
        let is_short = self.rows.iter().any(|row| row.copies(&row.held, ceiling) < self.replicas);
        for (disk, lacking_bytes) in ranked {
            if self.keepers.len() >= self.replicas {
                break;
            }
            let memory_bytes = self.disks[disk].memory_bytes;
            let fits_memory = memory_bytes >= copy_bytes + copy_bytes / 4;
            let is_useful = is_short || (fits_memory && ceiling == Precision::Exact);
            let slice_bytes = if fits_memory { 0 } else { self.slice_bytes(disk, ceiling).min(memory_bytes) };
            if lacking_bytes == 0 || (is_useful && lacking_bytes + slice_bytes <= rooms[disk]) {
                rooms[disk] = rooms[disk].saturating_sub(lacking_bytes + slice_bytes);
                self.rows.iter_mut().for_each(|row| row.assign(disk, ceiling));
                self.keepers.insert(disk, is_useful);
            }
        }
    }

    /// Bytes of slices that a keeper must store beside its exact copy to serve it at a lower precision.
    fn slice_bytes(&self, disk: usize, ceiling: Precision) -> u64 {
        let exact = self.rows.iter().filter(|row| row.level(ceiling) == Precision::Exact);
        // The first blob is the exact one, and the others are its slices.
        let lacking =
            exact.flat_map(|row| row.part.blobs[1..].iter().filter(move |(it, _)| row.held[disk] & bit(*it) == 0));
        lacking.map(|(_, blob)| blob.bytes).sum()
    }

    /// Assigns each part to disks with free space until it has `copies` copies. All or nothing, since an incomplete
    /// copy cannot keep the model available.
    fn spread(&mut self, copies: usize, ceiling: Precision, rooms: &mut [u64]) {
        let mut left = rooms.to_vec();
        let mut chosen = Vec::new();
        for (at, row) in self.rows.iter().enumerate() {
            let mut missing_copies = copies.saturating_sub(row.copies(&row.planned, ceiling));
            for (disk, room) in left.iter_mut().enumerate() {
                let bytes = row.lacking_bytes(row.planned[disk], ceiling);
                let can_add_copy = bytes > 0 && bytes <= *room;
                if missing_copies > 0 && can_add_copy {
                    *room -= bytes;
                    missing_copies -= 1;
                    chosen.push((at, disk));
                }
            }
            if missing_copies > 0 {
                return;
            }
        }
        rooms.copy_from_slice(&left);
        chosen.into_iter().for_each(|(at, disk)| self.rows[at].assign(disk, ceiling));
    }

    /// The part's slices on each live disk other than `own`.
    fn live(&self, row: &Row<'_>, own: usize) -> Vec<Held> {
        (0..self.disks.len())
            .filter(|disk| *disk != own && self.disks[*disk].is_up)
            .map(|disk| row.held[disk])
            .collect()
    }

    fn summary(&self, own: Option<usize>) -> ModelPlan {
        let survives = |at: &Precision| self.rows.iter().all(|row| row.copies(&row.held, *at) > 1);
        let mut plan = ModelPlan { survives_at: Precision::ALL.into_iter().rfind(survives), ..ModelPlan::default() };
        for row in &self.rows {
            let disks = || 0..self.disks.len();
            let receivers = disks().filter(|disk| row.planned[*disk] != row.held[*disk]);
            plan.receivers.extend(receivers.map(|disk| self.nodes[disk]));
            let mut single_bytes = 0;
            for (slice, blob) in row.part.at(row.needed) {
                let mut holders = disks().filter(|disk| row.held[*disk] & (bit(slice) | bit(Slice::Exact)) != 0);
                if let (Some(only), None) = (holders.next(), holders.next()) {
                    single_bytes += blob.bytes;
                    plan.sole_holders.insert(self.nodes[only]);
                }
            }
            if single_bytes > 0 {
                plan.single.push((row.part.name.clone(), single_bytes));
            }
            let Some(own) = own else { continue };
            let live = self.live(row, own).into_iter().fold(0, |all, one| all | one);
            // Every slice can be derived from exact weights.
            let supplied = if live & bit(Slice::Exact) == 0 { live } else { Held::MAX };
            let wanted = row.planned[own] & !row.held[own] & supplied;
            for (slice, _) in &row.part.blobs {
                if wanted & bit(*slice) != 0 {
                    plan.fetch.push((row.index, *slice));
                }
            }
        }
        plan
    }

    /// The entries of [`ReplicationPlan::worth`] for this model.
    fn worths(&self, own: usize) -> Vec<(BlobId, Worth)> {
        let mut worths = Vec::new();
        for row in &self.rows {
            let held = row.held[own];
            let level = if self.replicas > 1 { best(&row.part, held).map(|best| best.min(row.needed)) } else { None };
            let slices = level.map_or(0, |level| row.part.at(level).map(|(slice, _)| bit(slice)).sum::<Held>());
            // The node's copy consists of the slices for that level if it has them all, or else of the exact weights.
            let copy = if held & slices == slices { slices } else { bit(Slice::Exact) };
            let others = self.live(row, own).into_iter().filter(|theirs| best(&row.part, *theirs) >= level).count();
            let is_useful_keeper = self.keepers.get(&own) == Some(&true);
            let worth = if is_useful_keeper || others < self.replicas { Worth::Replica } else { Worth::Surplus };
            for (slice, blob) in &row.part.blobs {
                let is_held = held & bit(*slice) != 0;
                if is_held || !is_counted(&row.part, *slice) {
                    let is_in_copy = copy & bit(*slice) != 0;
                    worths.push((blob.id, if is_in_copy { worth } else { Worth::Extra }));
                }
            }
        }
        worths
    }
}

#[cfg(test)]
mod tests;
