//! Checks whether a model can be loaded, and reports the shortfall if not. Any node can do so from its own facts.

use std::collections::BTreeSet;
use std::fmt;

use coel_store::{Bounds, ModelId, NodeId, Precision, Rounded, Split};

use super::division::fit;
use super::facts::ResidencyFacts;
use super::needs::{FLOOR, Needs, Room, Rooms, Space, least, with_space};
use super::packing::{Tenant, pack};
use crate::budget::ModelSizes;

const NO_SIZES: Unloadable = Unloadable::NotYet("this node does not have the model's manifest yet");
/// More disk than any model takes.
const UNLIMITED: u64 = 1 << 60;

/// The reason that a model cannot be loaded, or that this is not known yet.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Unloadable {
    /// Some inputs are not available yet; retry shortly.
    #[error("{0}")]
    NotYet(&'static str),
    /// The model does not fit.
    #[error("{0}")]
    Short(Box<Shortage>),
}

/// A model's required and available bytes. `Display` names both numbers and the remedy.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Shortage {
    /// The model's name.
    pub model: String,
    /// The requirement at the lowest accepted precision; 0 if no node accepts any of the model's precisions.
    pub needed_bytes: u64,
    /// The capacity of the live members, excluding the pinned models.
    pub available_bytes: u64,
    /// Whether the two sizes refer to disk instead of memory.
    pub is_disk: bool,
    /// The names of the pinned models without which this model would fit.
    pub pinned: Vec<String>,
    /// The names of the members that were not counted because they are down.
    pub down: Vec<String>,
    /// The members that lack free disk space, if more of it would make the model fit.
    small_disks: Option<String>,
    nodes: usize,
    is_dense: bool,
    split: Split,
    quantized_remedy: String,
}

impl fmt::Display for Shortage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { model, needed_bytes: needed, available_bytes: available, nodes, .. } = self;
        if *needed == 0 {
            return write!(f, "model '{model}' cannot be loaded: no node that is up computes at its precisions");
        }
        let what = if self.is_disk { "disk" } else { "memory" };
        write!(
            f,
            "model '{model}' does not fit: it needs {} of {what} at the lowest accepted precision, and {} \
             is available on {nodes} node(s)",
            Rounded::Up(*needed),
            Rounded::Down(*available)
        )?;
        if !self.pinned.is_empty() {
            write!(f, " beside the pinned model(s) {}", self.pinned.join(", "))?;
        }
        if !self.down.is_empty() {
            write!(f, " while {} cannot be reached", self.down.join(", "))?;
        }
        if let Some(names) = &self.small_disks {
            let unload = if self.pinned.is_empty() { "" } else { ", unload a pinned model" };
            return write!(f, "; there is too little free disk space on {names}: free some{unload} or add a node");
        }
        let remedies = [
            (!self.pinned.is_empty(), "unload a pinned model"),
            (true, if self.is_disk { "raise --disk on a node" } else { "raise --memory on a node" }),
            (self.split == Split::Experts, "use --split auto"),
            (!self.is_disk, "lower --kv-tokens"),
            (!self.is_disk && !self.is_dense, "give a node --disk"),
        ];
        let remedies: Vec<_> = remedies.into_iter().filter(|(applies, _)| *applies).map(|(_, text)| text).collect();
        write!(f, "; {} or add a node{}", remedies.join(", "), self.quantized_remedy)
    }
}

impl ResidencyFacts {
    /// Checks that a registered model is loaded, or fits alongside the pinned ones.
    pub fn can_load(&self, model: ModelId) -> Result<(), Unloadable> {
        match self.state.resident(model) {
            Some(_) => Ok(()),
            None => self.check(model, None, &self.rooms()),
        }
    }

    /// Checks that the model could be loaded with its experts at these precisions.
    pub fn can_hold(&self, model: ModelId, precisions: Bounds) -> Result<(), Unloadable> {
        self.check(model, Some(precisions), &self.rooms())
    }

    /// Checks that each loaded model could still be loaded without `node`.
    ///
    /// # Errors
    /// [`Unloadable`], for the first one that could not.
    pub fn can_spare(&self, node: NodeId) -> Result<(), Unloadable> {
        let mut rooms = self.rooms();
        rooms.remove(&node);
        self.state.residency().keys().try_for_each(|model| self.check(*model, None, &rooms))
    }

    /// Checks that a model that has yet to be downloaded could run alone on the live members, without automatic
    /// paging. [`Self::paging_forecast`] tells whether it could run with that.
    pub fn can_add(&self, name: &str, sizes: &ModelSizes) -> Result<(), Unloadable> {
        self.check_beside(name, &Tenant::new(self.needs_of_new(sizes, false)), &[], &self.rooms())
    }

    /// Like [`Self::can_add`], for a checkpoint that this node reads in place, which uses none of its disk quota and
    /// may be paged automatically.
    pub fn can_import(&self, name: &str, sizes: &ModelSizes) -> Result<(), Unloadable> {
        let needs = self.needs_of_new(sizes, true);
        let pagers = self.pagers(&needs);
        self.check_beside(name, &Tenant::new(needs.paged_by(pagers)), &[], &self.rooms())
    }

    pub(super) fn check(&self, model: ModelId, precisions: Option<Bounds>, rooms: &Rooms) -> Result<(), Unloadable> {
        let tenant = |model, precisions| self.tenant_after_change(model, rooms, precisions).ok_or(NO_SIZES);
        let loaded = self.state.residency().into_keys();
        let pinned = loaded.filter(|other| *other != model && self.is_pinned(*other));
        let pinned = pinned.map(|other| Ok((other, tenant(other, None)?))).collect::<Result<Vec<_>, _>>()?;
        self.check_beside(self.name(model), &tenant(model, precisions)?, &pinned, rooms)
    }

    /// The claim that `model` would have with `rooms` and `precisions`, including paging that they would begin.
    fn tenant_after_change(&self, model: ModelId, rooms: &Rooms, precisions: Option<Bounds>) -> Option<Tenant<'_>> {
        let tenant = self.tenant(model, rooms, precisions, &BTreeSet::new())?;
        let pagers = self.pagers_with(&tenant.needs, rooms);
        Some(Tenant { needs: tenant.needs.paged_by(pagers), ..tenant })
    }

    fn check_beside(
        &self,
        name: &str,
        tenant: &Tenant<'_>,
        pinned: &[(ModelId, Tenant<'_>)],
        rooms: &Rooms,
    ) -> Result<(), Unloadable> {
        let others: Vec<_> = pinned.iter().map(|(_, tenant)| tenant).collect();
        if fit(&[others.as_slice(), &[tenant]].concat(), rooms) {
            return Ok(());
        }
        if !self.mute().is_empty() {
            return Err(Unloadable::NotYet("not every member has reported its budgets yet"));
        }
        // Report pinned models only if this model would fit without them.
        let pinned = if !pinned.is_empty() && fit(&[tenant], rooms) { pinned } else { &[] };
        let others = &others[..pinned.len()]; // All of them, or none.
        let free = pack(others, &vec![FLOOR; others.len()], rooms).map(|packing| packing.free).unwrap_or_default();
        let free = with_space(&free, if pinned.is_empty() { Space::Alone } else { Space::BesideLoaded });
        // Blame the first that applies: free space on the file systems, then disk quotas, then memory.
        let (on_file_systems, small_disks) = short_of_space(&tenant.needs, &free).unzip();
        let on_disk = on_file_systems.or_else(|| short_of_disk(&tenant.needs, &free));
        let (needed_bytes, available_bytes) = on_disk.unwrap_or_else(|| short_of_memory(&tenant.needs, &free));
        let labels = self.state.labels();
        let sizes = tenant.needs.sizes();
        Err(Unloadable::Short(Box::new(Shortage {
            model: name.to_owned(),
            needed_bytes,
            available_bytes,
            is_disk: on_disk.is_some(),
            pinned: pinned.iter().map(|(id, _)| self.name(*id).to_owned()).collect(),
            down: self.down().into_iter().filter_map(|node| labels.get(node).map(str::to_owned)).collect(),
            small_disks: small_disks.map(|nodes| labels.list(nodes)),
            nodes: rooms.len(),
            is_dense: sizes.is_dense(),
            split: self.state.settings.split,
            quantized_remedy: sizes.quantized_remedy(),
        })))
    }
}

/// The required and usable space on the file systems, and the nodes that are short; `None` unless freeing space would
/// make the model fit.
fn short_of_space(needs: &Needs<'_>, free: &Rooms) -> Option<((u64, u64), Vec<NodeId>)> {
    let needed = needs.sizes().disk_fixed_bytes(Precision::Q4) + needs.sizes().experts_bytes(Precision::Q4);
    let needed = free.keys().map(|node| needs.disk_bytes(*node, FLOOR)).fold(needed, u64::max);
    let space_if_short = |node: &NodeId| needs.space_bytes(*node, free[node]).filter(|bytes| *bytes < needed);
    let short: Vec<_> = free.keys().copied().filter(|node| space_if_short(node).is_some()).collect();
    // A node with enough space counts with its memory instead.
    let usable =
        free.iter().map(|(node, room)| space_if_short(node).unwrap_or(room.memory_bytes)).fold(0, u64::saturating_add);
    if short.is_empty() || needs.is_servable(free) {
        return None;
    }
    let would_fit = needs.is_servable(&with_space(free, Space::Unlimited));
    would_fit.then_some(((needed, usable), short))
}

/// The required and available disk space; `None` unless larger quotas would make the model fit.
fn short_of_disk(needs: &Needs<'_>, free: &Rooms) -> Option<(u64, u64)> {
    let quotas = || free.iter().filter_map(|(node, room)| Some((*node, room.disk_bytes?)));
    let needed = quotas().map(|(node, _)| needs.disk_bytes(node, FLOOR)).max()?;
    let available = quotas().map(|(_, bytes)| bytes).fold(0, u64::saturating_add);
    let unlimited =
        |(&node, room): (&NodeId, &Room)| (node, Room { disk_bytes: room.disk_bytes.map(|_| UNLIMITED), ..*room });
    (needed > available && needs.is_servable(&free.iter().map(unlimited).collect())).then_some((needed, available))
}

/// The required and available memory. If the total suffices but is too fragmented, the requirement is the total to
/// which these nodes would have to grow.
pub(super) fn short_of_memory(needs: &Needs<'_>, free: &Rooms) -> (u64, u64) {
    let available = free.values().map(|room| room.memory_bytes).fold(0, u64::saturating_add);
    let on_one_node = needs.memory_bytes(FLOOR).unwrap_or(0);
    if on_one_node == 0 || on_one_node > available {
        return (on_one_node, available);
    }
    let holds = |total: u64| {
        let grow =
            |bytes| u64::try_from(u128::from(bytes) * u128::from(total) / u128::from(available)).unwrap_or(UNLIMITED);
        needs.holds_beyond_budgets(free.iter().map(|(node, room)| (*node, grow(room.memory_bytes))), FLOOR)
    };
    (least(UNLIMITED, holds).max(available + 1), available)
}
