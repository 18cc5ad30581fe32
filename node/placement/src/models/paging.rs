//! Decides which nodes page a model although they have no `--disk`, and predicts the result.
//!
//! The decision depends on whole budgets and not on the placement or on measurements, so that paging cannot change it.

use std::collections::BTreeSet;
use std::fmt;

use coel_store::internal::Rounded;
use coel_store::{Bounds, NodeId, Split};

use super::facts::ResidencyFacts;
use super::needs::Needs;
use super::shortage::short_of_memory;
use crate::budget::ModelSizes;
use crate::cost::device::DeviceSpeed;
use crate::cost::disk::DiskRates;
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
        let decimals = if self.tokens_s < 1.0 { 2 } else { usize::from(self.tokens_s < 10.0) };
        let missing = Rounded::Up(self.missing_bytes);
        write!(f, "expect about {:.decimals$} tokens/s; {missing} more memory would end the paging", self.tokens_s)
    }
}

impl ResidencyFacts {
    /// The prediction for a model that is not registered yet. `None` if it fits the live members' memory, or if they
    /// cannot page it. `is_in_place` means that this node already has its files.
    pub fn paging_forecast(&self, sizes: &ModelSizes, is_in_place: bool) -> Option<PagingForecast> {
        let needs = self.needs_of_new(sizes, is_in_place);
        let pagers = self.pagers(&needs, |node| is_in_place && node == self.node);
        self.forecast(&needs.paged_by(pagers))
    }

    fn forecast(&self, needs: &Needs<'_>) -> Option<PagingForecast> {
        let rooms = self.rooms();
        if needs.fits_memory(&rooms) {
            return None;
        }
        let speed = |device: &Device| {
            let measured = self.nodes[&device.slot.node].offers.values().find_map(|offer| offer.speed);
            DeviceSpeed::assumed(measured.filter(|speed| speed.is_plausible()).map(|speed| speed.bytes_s as f64))
        };
        let disks = DiskRates::new(self.live().filter_map(|(node, facts)| Some((node, facts.budget?.disk_bytes_s?))));
        let loss = ExpectedLoss::new(Popularity::new(Vec::new()), Vec::new()).with_disks(disks);
        let input = needs.stage_input(&rooms, &loss);
        let speeds = input.devices.iter().map(speed).collect();
        let merit = StageInput { speeds, split: Split::Auto, ..input }.merit()?;
        let (needed_bytes, available_bytes) = short_of_memory(needs, &rooms);
        let missing_bytes = needed_bytes.saturating_sub(available_bytes);
        Some(PagingForecast { tokens_s: 1.0 / merit.token_s, missing_bytes })
    }

    /// The requirements of a model that is not registered yet.
    pub(super) fn needs_of_new<'a>(&self, sizes: &'a ModelSizes, is_in_place: bool) -> Needs<'a> {
        let mut hosts = self.hosts(None, &self.rooms());
        if let Some(host) = hosts.get_mut(&self.node).filter(|_| is_in_place) {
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
