//! Whether a model needs paging, for the division of memory among models and for messages, and the predicted result.
//!
//! Which nodes page it, if any, is up to its own planner.

use std::collections::BTreeSet;
use std::fmt;

use coel_store::{Bounds, ModelId, NodeId, Rounded, Split};

use super::facts::ResidencyFacts;
use super::needs::{Host, Needs, Room, Rooms, Space, with_space};
use super::node_budget::NodeBudget;
use super::shortage::short_of_memory;
use crate::budget::disk_rate::DiskRates;
use crate::budget::{Limits, ModelSizes};
use crate::cost::device::DeviceSpeed;
use crate::experts::loss::ExpectedLoss;
use crate::stages::{Device, StageInput};
use crate::usage::popularity::Popularity;

/// The prediction for a model that the members can serve only by paging. `Display` gives both figures.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct PagingForecast {
    /// The decode speed of one request, if all experts are equally popular.
    pub tokens_s: f64,
    /// The additional memory that would end the paging.
    pub missing_bytes: u64,
}

impl fmt::Display for PagingForecast {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let decimals: usize = if self.tokens_s < 1.0 {
            2
        } else if self.tokens_s < 10.0 {
            1
        } else {
            0
        };
        let missing = Rounded::Up(self.missing_bytes);
        write!(f, "expect about {:.decimals$} tokens/s; {missing} more memory would end the paging", self.tokens_s)
    }
}

/// The memory that machines with these limits lack to serve a model without paging; `None` if they lack none.
pub(crate) fn missing_memory(sizes: &ModelSizes, machines: &[Limits], split: Split) -> Option<u64> {
    let host = |limits: &Limits| Host { budget: NodeBudget::new(limits, 1), ..Host::default() };
    let hosts = (1..).map(NodeId).zip(machines.iter().map(host));
    let needs = Needs::new(sizes, sizes.experts().clone(), Bounds::AUTO, split, 0, hosts);
    let rooms: Rooms =
        (1..).map(NodeId).zip(machines.iter().map(|limits| Room::of_memory(limits.memory_bytes))).collect();
    missing_bytes(&needs, &rooms)
}

fn missing_bytes(needs: &Needs<'_>, rooms: &Rooms) -> Option<u64> {
    let ample_disks: Rooms = rooms.iter().map(|(&node, room)| (node, Room::of_memory(room.memory_bytes))).collect();
    if needs.sizes().is_dense() || needs.fits_memory(&ample_disks) {
        return None;
    }
    let (needed_bytes, available_bytes) = short_of_memory(needs, rooms);
    Some(needed_bytes.saturating_sub(available_bytes))
}

impl ResidencyFacts {
    /// [`Self::pagers`] for a registered model, with its present settings and members.
    pub(super) fn pagers_of(&self, model: ModelId) -> BTreeSet<NodeId> {
        if self.willing_pagers().is_empty() {
            return BTreeSet::new();
        }
        self.needs(model, &self.rooms(), None).map(|needs| self.pagers(&needs)).unwrap_or_default()
    }

    /// Like [`Self::paging_forecast`], for a registered model.
    pub fn paging_forecast_of(&self, model: ModelId) -> Option<PagingForecast> {
        self.forecast(&self.needs(model, &self.rooms(), None)?.paged_by(self.pagers_of(model)))
    }

    /// The prediction for a model that is not registered yet. `None` if it fits the live members' memory, or if they
    /// cannot page it. `is_in_place` means that this node already has its files.
    pub fn paging_forecast(&self, sizes: &ModelSizes, is_in_place: bool) -> Option<PagingForecast> {
        let needs = self.needs_of_new(sizes, is_in_place);
        let pagers = self.pagers(&needs);
        self.forecast(&needs.paged_by(pagers))
    }

    /// Whether this node could serve a model from a file on its disk, while its peers download their parts.
    pub fn can_serve_alone_in_place(&self, sizes: &ModelSizes) -> bool {
        let mut own = self.rooms();
        own.retain(|node, _| *node == self.node);
        let needs = self.needs_of_new(sizes, true).paged_by(self.willing_pagers());
        self.state.settings.split == Split::Auto && needs.is_servable(&own)
    }

    fn forecast(&self, needs: &Needs<'_>) -> Option<PagingForecast> {
        let rooms = self.rooms();
        let missing_bytes = missing_bytes(needs, &rooms)?;
        let speed = |device: &Device| {
            let facts = &self.nodes[&device.slot.node];
            if let Some(both) = facts.demand.values().find_map(|demand| demand.offload_bytes_s) {
                let [gpu, host] = both.map(|bytes_s| DeviceSpeed::assumed(Some(bytes_s.get() as f64)));
                return gpu.offloading_to(host);
            }
            let measured = facts.offers.values().find_map(|offer| offer.speed);
            DeviceSpeed::assumed(measured.filter(|speed| speed.is_plausible()).map(|speed| speed.bytes_s as f64))
        };
        let disks = DiskRates::new(self.live().filter_map(|(node, facts)| Some((node, facts.budget?.disk_bytes_s?))));
        let loss = ExpectedLoss::new(Popularity::new(Vec::new()), Vec::new()).with_disks(disks);
        let input = needs.stage_input(&rooms, &loss);
        let speeds = input.devices.iter().map(speed).collect();
        let merit = StageInput { speeds, split: Split::Auto, ..input }.merit()?;
        Some(PagingForecast { tokens_s: 1.0 / merit.token_s, missing_bytes })
    }

    /// The requirements of a model that is not registered yet.
    pub(super) fn needs_of_new<'a>(&self, sizes: &'a ModelSizes, is_in_place: bool) -> Needs<'a> {
        let mut hosts = self.hosts(None, &self.rooms());
        if is_in_place && let Some(host) = hosts.get_mut(&self.node) {
            host.is_complete = true;
            host.space_bytes = None;
        }
        Needs::new(sizes, sizes.experts().clone(), Bounds::AUTO, self.state.settings.split, 0, hosts)
    }

    /// The nodes whose automatic paging counts towards a model's share: none if the live members hold it in memory once
    /// all other models are unloaded, since evicting those is better than paging.
    pub(super) fn pagers(&self, needs: &Needs<'_>) -> BTreeSet<NodeId> {
        self.pagers_with(needs, &self.rooms())
    }

    /// [`Self::pagers`] if the live members had only `rooms`.
    pub(super) fn pagers_with(&self, needs: &Needs<'_>, rooms: &Rooms) -> BTreeSet<NodeId> {
        let nodes = self.willing_pagers();
        if nodes.is_empty() || needs.sizes().is_dense() || needs.fits_memory(&with_space(rooms, Space::Alone)) {
            return BTreeSet::new();
        }
        nodes
    }

    fn willing_pagers(&self) -> BTreeSet<NodeId> {
        let willing = self.live().filter(|(_, facts)| facts.budget.is_some_and(|budget| budget.auto_paging));
        willing.map(|(node, _)| node).collect()
    }
}
