//! The planner's entry points, its result, and the explanation if no layout fits.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use coel_store::{NodeId, Precision, Rounded, Split, Stages};

use super::capacity::{Level, Overflow, Planner};
use super::contenders::{Contender, Design, Merit};
use super::layout::StagedPlan;
use super::{Device, StageInput};
use crate::cost::tradeoffs::Outlook;

/// Whether and how the model is split.
#[derive(Debug, Clone, PartialEq)]
pub(crate) enum Mode {
    /// Every node that holds the trunk runs all layers, and the listed nodes hold complete copies, or share one if
    /// they must page. The expert planner decides the rest.
    Whole(BTreeSet<NodeId>),
    Staged(StagedPlan),
}

impl Mode {
    /// The stages as the log records them.
    pub fn stages(&self) -> &Stages {
        static NONE: Stages = Stages::new();
        match self {
            Self::Whole(_) => &NONE,
            Self::Staged(plan) => &plan.stages,
        }
    }
}

/// The planner's result.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Decision {
    pub mode: Mode,
    /// Whether the layout is an incumbent, possibly with other replicas or precisions.
    pub is_incumbent: bool,
    /// `None` if nodes pool their experts because of `--split experts`, or because no chain fits.
    pub merit: Option<Merit>,
    /// The number of routes that it has because requests queue.
    pub queue_routes: usize,
}

/// The devices cannot hold the model in either mode.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum NoChain {
    #[error(
        "the model does not fit {devices} device(s), even split by layers: its weights and KV cache need {} at the lowest \
         accepted precision on one device, and the budgets hold at most {layers_held} of its {layers} layers in {}; \
         raise --memory on a node, add a node, accept a lower precision, lower --kv-tokens{}",
        Rounded::Up(*.needed_bytes), Rounded::Down(*.memory_bytes),
        if *.is_dense { "" } else { " or give a node --disk" }
    )]
    Budgets { devices: usize, needed_bytes: u64, memory_bytes: u64, layers_held: usize, layers: usize, is_dense: bool },
    #[error(
        "the nodes have too little free disk space: the model needs {}{}",
        Rounded::Up(*.needed_bytes), if *.has_table { ", and one node must hold its whole n-gram table" } else { "" }
    )]
    Space { needed_bytes: u64, has_table: bool },
}

impl StageInput<'_> {
    /// Whether the nodes could obtain the whole trunk. This can be false only if there are stages and no member has a
    /// complete copy.
    pub fn can_be_whole(&self) -> bool {
        let wanted = self.devices.iter().filter_map(|device| device.whole_trunk).max();
        self.incumbents.first().is_none_or(Stages::is_empty) || self.trunk_max.iter().all(|max| wanted <= Some(*max))
    }

    /// Whether no chain can win at any speeds and latencies, so that the search may skip them all. A chain is no faster
    /// than its fastest device, if each device holds the best grade in one kind of memory.
    pub fn rules_out_chains(&self) -> bool {
        match self.devices.as_slice() {
            _ if self.split == Split::Experts => true,
            [] => false,
            [only] => only.whole_trunk.is_some() && self.incumbents.iter().all(Stages::is_empty),
            devices => {
                let planner = Planner::new(self).reserving(self.sizes.context_wanted(self.context_floor));
                let offloads = |device: &Device| device.fixed_bytes_max < device.memory_bytes;
                self.split == Split::Auto
                    && self.can_be_whole()
                    && self.incumbents.iter().all(Stages::is_empty)
                    && devices.iter().all(|device| device.whole_trunk.is_some() && !offloads(device))
                    && planner.devices().all(|device| planner.fit(device, planner.all(), Level::BEST).is_some())
            }
        }
    }

    /// Chooses the layout.
    ///
    /// # Errors
    /// [`NoChain`].
    pub fn decide(&self) -> Result<Decision, NoChain> {
        let is_incumbent = self.incumbents.iter().any(Stages::is_empty);
        let pooled = Decision { mode: Mode::Whole(BTreeSet::new()), is_incumbent, merit: None, queue_routes: 0 };
        if self.split == Split::Experts {
            return Ok(pooled);
        }
        let planner = Planner::new(self);
        if let Some(decision) = planner.choose().and_then(|chosen| planner.decision(chosen)) {
            return Ok(decision);
        }
        if self.rules_out_chains() || (self.can_be_whole() && planner.is_whole_feasible()) {
            return Ok(pooled);
        }
        Err(self.lack_of_space().unwrap_or_else(|| planner.no_chain()))
    }

    /// The best stages that the nodes' disks can serve from now. See [`Self::unstored`].
    pub fn decide_stored(&self, stages_min: usize) -> Option<StagedPlan> {
        if self.devices.is_empty() {
            return None;
        }
        let planner = Planner::new(self);
        match planner.decision(planner.pick(planner.chains(stages_min))?)?.mode {
            Mode::Staged(plan) => Some(plan),
            Mode::Whole(_) => None,
        }
    }

    /// The error to give if the model would fit with more free disk space.
    fn lack_of_space(&self) -> Option<NoChain> {
        let mut ample = self.clone();
        let mut was_limited = false;
        for device in ample.devices.iter_mut().filter(|device| !device.has_quota) {
            was_limited |= device.disk_bytes.take().is_some();
        }
        if !was_limited {
            return None;
        }
        ample.decide().is_ok().then(|| NoChain::Space {
            needed_bytes: self.sizes.stored_trunk_bytes(Precision::Q4) + self.sizes.experts_bytes(Precision::Q4),
            has_table: self.sizes.table_bytes(Precision::Q4) > 0,
        })
    }

    /// Whether the model can be served in either mode, with paging if necessary.
    pub fn is_servable(&self) -> bool {
        if self.rules_out_chains() {
            return Planner::new(self).is_whole_feasible();
        }
        let may_page = self.can_be_whole() && self.devices.iter().any(|device| device.pages);
        (may_page && Planner::new(self).can_page_alone()) || self.decide().is_ok()
    }

    /// The merit of the layout that [`Self::decide`] chooses.
    pub fn merit(&self) -> Option<Merit> {
        Planner::new(self).choose().map(|chosen| chosen.merit)
    }

    /// A summary of [`Self::merit`]; all zero if no layout fits.
    pub fn outlook(&self) -> Outlook {
        self.merit().map(|merit| Outlook { tokens_s: 1.0 / merit.token_s, exact: merit.exact }).unwrap_or_default()
    }

    /// The merits of the layouts with the lowest precision and the shortest context.
    pub fn lowest_merits(&self) -> impl Iterator<Item = Merit> + use<> {
        let planner = Planner::new(self);
        let levels =
            [Overflow::Nowhere, Overflow::Peers, Overflow::Disk].map(|overflow| Level { overflow, ..Level::LOWEST });
        levels.map(|level| planner.fresh(level, 1)).into_iter().flatten().map(|it| it.merit)
    }
}

impl Planner<'_> {
    pub fn decision(&self, chosen: Contender) -> Option<Decision> {
        let queue_routes = chosen.further_routes().for_queues;
        let Contender { design, merit, is_incumbent, .. } = chosen;
        let mode = match design {
            Design::Copies(nodes) | Design::Pooled(nodes) => Mode::Whole(nodes),
            Design::Chain(chain) => {
                let mut planner = self.promising(merit.context).reserving(chain.pool_tokens);
                for (&device, &tokens) in &chain.further.short_contexts {
                    planner.limit_context(device, tokens);
                }
                Mode::Staged(planner.realize(&chain)?)
            }
        };
        Some(Decision { mode, is_incumbent, merit: Some(merit), queue_routes })
    }

    fn no_chain(&self) -> NoChain {
        let all = self.all();
        let devices = &self.input.devices;
        let needed = |device| {
            let mix = self.mix(device, &all, 0.0);
            let experts = mix.total_bytes() as u64 + self.reserve_bytes(&mix);
            self.fixed_bytes(device, &all, self.trunk(device, &all, Precision::Q4)).saturating_add(experts)
        };
        let mut by_size: Vec<usize> = self.devices().collect();
        by_size.sort_by_key(|&device| Reverse(devices[device].memory_bytes));
        let level = Level { overflow: Overflow::Disk, ..Level::LOWEST };
        NoChain::Budgets {
            devices: devices.len(),
            needed_bytes: self
                .devices()
                .map(needed)
                .min()
                .unwrap_or_else(|| self.input.sizes.trunk_bytes(Precision::Q4)),
            memory_bytes: devices.iter().map(|device| device.memory_bytes).fold(0, u64::saturating_add),
            layers_held: by_size.into_iter().fold(0, |start, device| self.reach(device, start, level)),
            layers: all.end,
            is_dense: self.input.experts.is_empty(),
        }
    }
}
