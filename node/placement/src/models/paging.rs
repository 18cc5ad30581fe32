//! Decides which nodes page a model although they have no `--disk`, and predicts the result.
//!
//! Whether a model fits depends on whole budgets and not on its placement or on measurements, so that paging cannot
//! change the answer. A node that may page offers [`AUTO_DISK_BYTES`], and is then planned like one with `--disk`.

use std::collections::BTreeSet;
use std::fmt;

use coel_store::internal::Rounded;
use coel_store::{Bounds, ModelId, NodeId, Split};

use super::facts::ResidencyFacts;
use super::needs::{Host, Needs, Room, Rooms};
use super::node_budget::NodeBudget;
use super::shortage::short_of_memory;
use crate::budget::disk_rate::DiskRates;
use crate::budget::offer::AUTO_DISK_BYTES;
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

/// Whether a node without `--disk` should offer to page a model.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PagingNeed {
    No,
    Now,
    /// Requests need the memory of an absent member, which may only be restarting.
    IfAbsenceLasts,
    /// There is no reason to begin paging, and none to end it.
    Unchanged,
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
    if needs.sizes().is_dense() || needs.fits_memory(rooms) {
        return None;
    }
    let (needed_bytes, available_bytes) = short_of_memory(needs, rooms);
    Some(needed_bytes.saturating_sub(available_bytes))
}

impl ResidencyFacts {
    /// Whether this node should offer to page `model`.
    pub fn paging_need(&self, model: ModelId) -> PagingNeed {
        if self.state.resident(model).is_none() || !self.pagers_of(model).contains(&self.node) {
            PagingNeed::No
        } else if self.mute().is_empty() && !self.is_host_absent() {
            PagingNeed::Now
        } else if self.demand(model).any(|(_, demand)| demand.waiting > 0 || demand.running > 0) {
            PagingNeed::IfAbsenceLasts
        } else {
            PagingNeed::Unchanged
        }
    }

    /// Whether the members' memory cannot hold `model`. `None` while one of them is absent or has no known budget.
    pub fn lacks_memory_for(&self, model: ModelId) -> Option<bool> {
        if !self.mute().is_empty() || self.is_host_absent() {
            return None;
        }
        let rooms = self.rooms();
        let needs = self.needs(model, &rooms, None)?;
        Some(!needs.sizes().is_dense() && !needs.fits_memory(&rooms))
    }

    /// [`Self::pagers`] for a registered model, with its present settings and members.
    pub(super) fn pagers_of(&self, model: ModelId) -> BTreeSet<NodeId> {
        let rooms = self.rooms();
        if self.willing_pagers().is_empty() {
            return BTreeSet::new();
        }
        let Some(needs) = self.needs(model, &rooms, None) else { return BTreeSet::new() };
        // A node that already pages needs no download if the model is served without the absent members.
        // `is_served_without` excludes every down member, so it is enough to pass the first.
        let keeps_paging = |node: NodeId| {
            self.nodes[&node].offers.get(&model).is_some_and(|offer| offer.disk_bytes == Some(AUTO_DISK_BYTES))
                && self.down().first().is_some_and(|absent| self.is_served_without(model, *absent))
        };
        self.pagers(&needs, |node| {
            self.nodes[&node].complete.contains(&model) || self.stores(node, model) || keeps_paging(node)
        })
    }

    /// Like [`Self::paging_forecast`], for a registered model.
    pub fn paging_forecast_of(&self, model: ModelId) -> Option<PagingForecast> {
        self.forecast(&self.needs(model, &self.rooms(), None)?.paged_by(self.pagers_of(model)))
    }

    /// The prediction for a model that is not registered yet. `None` if it fits the live members' memory, or if they
    /// cannot page it. `is_in_place` means that this node already has its files.
    pub fn paging_forecast(&self, sizes: &ModelSizes, is_in_place: bool) -> Option<PagingForecast> {
        let needs = self.needs_of_new(sizes, is_in_place);
        let pagers = self.pagers(&needs, |node| node == self.node);
        self.forecast(&needs.paged_by(pagers))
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

    /// The nodes that may page a model without `--disk`: none if it fits in memory once all other models are unloaded.
    /// While a member is absent, only those for which `has_weights` is true, so that its absence causes no download.
    pub(super) fn pagers(&self, needs: &Needs<'_>, has_weights: impl Fn(NodeId) -> bool) -> BTreeSet<NodeId> {
        let mut nodes = self.willing_pagers();
        if self.is_host_absent() {
            nodes.retain(|node| has_weights(*node));
        }
        if nodes.is_empty() || needs.sizes().is_dense() || needs.fits_memory(&self.rooms()) {
            return BTreeSet::new();
        }
        nodes
    }

    fn willing_pagers(&self) -> BTreeSet<NodeId> {
        let willing = self.live().filter(|(_, facts)| facts.budget.is_some_and(|budget| budget.auto_paging));
        willing.map(|(node, _)| node).collect()
    }

    /// Whether a member that may have memory to offer is down.
    fn is_host_absent(&self) -> bool {
        let budget = |node: &NodeId| self.nodes.get(node)?.budget;
        self.down().iter().any(|node| budget(node).is_none_or(|budget| budget.memory_bytes > 0))
    }
}
