//! Turns the chosen chain into a layout: the expert planner gives each expert its precision within its device's memory.

use std::collections::BTreeMap;

use coel_common::PAGED_CHUNK_ROWS_MAX;
use coel_store::{Layout, NodeId, Precision, Slot, Stage, Stages};

use super::StageInput;
use super::capacity::{EPSILON, Fitted, Planner, nearest};
use super::contenders::Chain;
use super::levels::FILL_MAX;
use super::timing::{Timing, Work};
use crate::budget::ExpertSizes;
use crate::budget::disk_rate::paged_chunk_rows;
use crate::budget::layers::{ExpertRoom, LayerSums};
use crate::cost::device::{PROMPT_TOKENS, attention_macs};
use crate::experts::planner::plan_replicated;
use crate::plan::{Candidate, Current, Plan};

/// Stages with their experts.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct StagedPlan {
    pub stages: Stages,
    pub experts: Plan,
    /// Each participating node's capacity for experts, summed over its devices.
    pub candidates: Vec<Candidate>,
}

impl StagedPlan {
    pub fn layout(&self) -> Layout {
        Layout::new(self.stages.clone(), self.experts.replicas.clone())
    }
}

/// The route of one entry node.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Forecast {
    pub route: Vec<Slot>,
    pub timing: Timing,
    /// The prefill speed for the typical prompt, or for one of [`PAGED_CHUNK_ROWS_MAX`] tokens if a stage pages.
    pub prompt_tokens_s: f64,
    /// Layers in which it calls experts on a peer.
    pub remote_layers: usize,
    /// Whether the prefill speed of every stage was measured.
    pub is_measured: bool,
}

impl Planner<'_> {
    /// The expert planner's candidate for a device.
    pub fn candidate(&self, device: usize, room: ExpertRoom, may_page: bool) -> Option<Candidate> {
        let pages = may_page && self.can_page(device, room);
        let page_bytes_max =
            if pages { room.disk_bytes.min(self.input.sizes.experts_bytes(Precision::Exact)) } else { 0 };
        let node = self.node(device);
        let accepts = self.accepts[device]?;
        Some(Candidate { node, expert_bytes_max: room.memory_bytes, page_bytes_max, accepts })
    }

    /// The bytes of `experts` as a device holds them at `fill`.
    fn bytes_at(&self, device: usize, experts: &ExpertSizes, fill: f64) -> u64 {
        let [low, high] = [fill.floor(), fill.ceil()].map(|fill| {
            let held = |sizes| nearest(sizes, self.accepts[device], Precision::ALL[fill as usize]);
            experts.values().filter_map(|sizes| sizes.bytes(held(*sizes)?)).sum::<u64>() as f64
        });
        (low + fill.fract() * (high - low)) as u64
    }

    /// The stages of `chain`, with a host and a precision for every expert. `None` if the experts do not fit.
    pub fn realize(&self, chain: &Chain) -> Option<StagedPlan> {
        let Chain { stages, len: chain_len, spill, .. } = chain;
        // Each stage and each helper: its device, its room and the experts that it hosts.
        let mut held: Vec<(usize, ExpertRoom, ExpertSizes)> = Vec::new();
        for Fitted { device, layers, trunk, .. } in &stages[..*chain_len] {
            let own = self.experts_in(layers).filter(|(expert, _)| !spill.hosts.contains_key(expert));
            held.push((*device, self.room(*device, layers, *trunk)?, own.map(|(&id, &sizes)| (id, sizes)).collect()));
        }
        let mut spilled = BTreeMap::<usize, ExpertSizes>::new();
        for (&expert, &helper) in &spill.hosts {
            spilled.entry(helper).or_default().insert(expert, self.input.experts[&expert]);
        }
        for (helper, experts) in spilled {
            held.push((helper, ExpertRoom { memory_bytes: self.helper_bytes(helper), disk_bytes: 0 }, experts));
        }
        let mut plan = Plan::default();
        let mut candidates = Vec::new();
        for (device, room, experts) in held.into_iter().filter(|(.., experts)| !experts.is_empty()) {
            let candidate = self.candidate(device, room, spill.pages)?;
            let at_grade = self.bytes_at(device, &experts, stages[0].fill) + self.exchange_bytes;
            let capped = Candidate { expert_bytes_max: room.memory_bytes.min(at_grade), ..candidate.clone() };
            let own = plan_replicated(&experts, &[capped], &Current::new(), self.input.loss, 1).ok()?;
            plan.replicas.extend(own.replicas);
            for (node, bytes) in own.paged_bytes {
                *plan.paged_bytes.entry(node).or_default() += bytes;
            }
            candidates.push(candidate);
        }
        // A replica holds each expert at the same precision as the chain.
        for Fitted { device, layers, trunk, .. } in &stages[*chain_len..] {
            for (expert, _) in self.experts_in(layers) {
                let hosts = plan.replicas.get_mut(expert)?;
                hosts.insert(self.node(*device), *hosts.values().next()?);
            }
            candidates.extend(self.candidate(*device, self.room(*device, layers, *trunk)?, false));
        }
        let stage = |Fitted { device, layers, trunk, .. }: &Fitted| {
            let budget = &self.input.devices[*device];
            let mut stage = Stage::new(layers.start as u16..layers.end as u16, *trunk);
            if self.context(*device) > self.input.sizes.kv_tokens(budget.kv_tokens) {
                stage.reserved_tokens = self.context(*device) as u32;
            }
            (budget.slot, stage)
        };
        Some(StagedPlan { stages: stages.iter().map(stage).collect(), experts: plan, candidates: by_node(candidates) })
    }
}

/// The fraction of a stage's experts that its `peers` hold together.
fn remote_share(peers: &[(usize, f64)]) -> f64 {
    peers.iter().map(|(_, share)| share).sum()
}

/// Merges the candidates of each node's devices.
fn by_node(devices: Vec<Candidate>) -> Vec<Candidate> {
    let mut nodes = BTreeMap::<NodeId, Candidate>::new();
    for device in devices {
        let add = |node: &mut Candidate| {
            node.expert_bytes_max = node.expert_bytes_max.saturating_add(device.expert_bytes_max);
            node.page_bytes_max = node.page_bytes_max.saturating_add(device.page_bytes_max);
        };
        nodes.entry(device.node).and_modify(add).or_insert_with(|| device.clone());
    }
    nodes.into_values().collect()
}

impl StageInput<'_> {
    /// The fastest route of each node through `layout`. Nodes without a route are omitted.
    pub fn forecast(&self, layout: &Layout) -> BTreeMap<NodeId, Forecast> {
        let mut planner = Planner::new(self);
        let observed = planner.devices().filter_map(|device| planner.observe(device, layout));
        let (stages, peers): (Vec<_>, Vec<_>) = observed.unzip();
        // The chunk size of the first stage that pages; `None` if none does.
        let paging_chunk_rows = stages.iter().zip(&peers).find_map(|(stage, peers): (&Fitted, &Vec<(usize, f64)>)| {
            let pages = self.devices[stage.device].pages && stage.excess > remote_share(peers) + EPSILON;
            pages.then(|| paged_chunk_rows(self.sizes, stage.layers.len()))
        });
        if paging_chunk_rows.is_some() {
            let spec = self.sizes.spec();
            let context = self.depth.prefill_context(PAGED_CHUNK_ROWS_MAX);
            let macs = spec.layers().iter().map(|layer| attention_macs(spec, layer, context));
            planner.prefill_attention = LayerSums::new(macs);
        }
        // On a GPU with offload, a reserved KV pool displaces experts.
        for stage in &stages {
            planner.reserve(stage.device, layout.stages[&self.devices[stage.device].slot].reserved_tokens as usize);
        }
        let works: Vec<_> = stages.iter().zip(&peers).map(|(stage, peers)| planner.work(stage, peers)).collect();
        let forecast = |&(entry, _): &(usize, f64)| {
            let (route, timing) = planner.route(&stages, &works, entry)?;
            let remote_layers = |index: usize| remote_share(&peers[index]) * stages[index].layers.len() as f64;
            let forecast = Forecast {
                route: route.iter().map(|&index| self.devices[stages[index].device].slot).collect(),
                timing,
                prompt_tokens_s: match paging_chunk_rows {
                    Some(rows) => PAGED_CHUNK_ROWS_MAX as f64 / timing.prompt_s(PAGED_CHUNK_ROWS_MAX, rows),
                    None => PROMPT_TOKENS as f64 / timing.prefill_s(),
                },
                remote_layers: route.iter().map(|&index| remote_layers(index).ceil() as usize).sum(),
                is_measured: route.iter().all(|&index| self.speeds[stages[index].device].is_measured),
            };
            Some((planner.node(entry), forecast))
        };
        planner.entries.iter().filter_map(forecast).collect()
    }

    /// Whether `layout` has a route whose stages fit their devices.
    pub fn serves(&self, layout: &Layout) -> bool {
        let planner = Planner::new(self);
        let fits = |(stage, peers): &(Fitted, Vec<(usize, f64)>)| {
            let can_page = self.devices[stage.device].pages && planner.fits_disk(stage, layout);
            can_page || stage.excess <= remote_share(peers) + EPSILON
        };
        let observed = planner.devices().filter_map(|device| planner.observe(device, layout)).filter(fits);
        let stages: Vec<Fitted> = observed.map(|(stage, _)| stage).collect();
        // Only the existence of a route matters, so the costs and the entry device are arbitrary.
        !stages.is_empty() && planner.route(&stages, &vec![Work::default(); stages.len()], 0).is_some()
    }

    /// A layout in which idle devices also run the stages of absent nodes, for layers that have no other live stage.
    pub fn cover(&self, deployed: &Layout) -> Layout {
        let planner = Planner::new(self);
        let mut layout = deployed.clone();
        let is_present = |node: NodeId| self.devices.iter().any(|device| device.slot.node == node);
        for (lost, stage) in deployed.stages.iter().filter(|(slot, _)| !is_present(slot.node)) {
            let runs = |layer: u16| {
                layout.stages.iter().any(|(slot, other)| is_present(slot.node) && other.layers.contains(&layer))
            };
            let layers = usize::from(stage.layers.start)..usize::from(stage.layers.end);
            if stage.layers.clone().all(runs) || layers.end > planner.layers.count() {
                continue;
            }
            let held = planner.experts_in(&layers).filter_map(|(&expert, sizes)| {
                let precision = *deployed.replicas.get(&expert)?.get(&lost.node)?;
                Some((expert, precision, sizes.nearest(precision)))
            });
            let held: Vec<_> = held.collect();
            let is_mixed = held.iter().any(|(_, precision, _)| *precision != Precision::Exact);
            let exchange_bytes = if is_mixed { planner.exchange_bytes } else { 0 };
            let bytes = held.iter().map(|(.., bytes)| bytes).sum::<u64>() + exchange_bytes;
            let accepts_all = |device: usize| {
                held.iter().all(|(_, precision, _)| planner.accepts[device].is_some_and(|own| own.has(*precision)))
            };
            let is_idle = |device: usize| layout.nodes().all(|node| node != planner.node(device));
            let fits = |&device: &usize| {
                planner.trunk(device, &layers, stage.trunk) == stage.trunk
                    && planner.room(device, &layers, stage.trunk).is_some_and(|room| bytes <= room.memory_bytes)
                    && accepts_all(device)
                    && is_idle(device)
            };
            let distance_s = |device: usize| planner.entered(Timing::default(), device, device).token_s();
            let nearest = planner.devices().filter(fits).min_by(|&a, &b| distance_s(a).total_cmp(&distance_s(b)));
            let Some(slot) = nearest.map(|device| self.devices[device].slot) else { continue };
            layout.stages.insert(slot, stage.clone());
            for (expert, precision, _) in held {
                layout.replicas.entry(expert).or_default().insert(slot.node, precision);
            }
        }
        layout
    }
}

impl Planner<'_> {
    /// A device's stage in `layout`, with the fraction of its experts on each peer. `None` if it has no stage, or one
    /// of its experts has no host.
    fn observe(&self, device: usize, layout: &Layout) -> Option<(Fitted, Vec<(usize, f64)>)> {
        let stage = layout.stages.get(&self.input.devices[device].slot)?;
        let layers = usize::from(stage.layers.start)..usize::from(stage.layers.end);
        if layers.end > self.layers.count() {
            return None;
        }
        let room = self.room(device, &layers, stage.trunk)?;
        let mut total = 0.0;
        let mut hosted = BTreeMap::<usize, f64>::new();
        for (expert, sizes) in self.experts_in(&layers) {
            let hosts = layout.replicas.get(expert)?;
            // The device's own replica takes precedence over those of its peers.
            let own_first = [device].into_iter().chain(self.entries.iter().map(|(peer, _)| *peer));
            let (host, precision) = own_first.filter_map(|host| Some((host, *hosts.get(&self.node(host))?))).next()?;
            total += sizes.nearest(precision) as f64;
            *hosted.entry(host).or_default() += sizes.nearest(precision) as f64;
        }
        let resident = hosted.remove(&device).unwrap_or(0.0).min(room.memory_bytes as f64);
        let [lowest, q8, best] = [0.0, 1.0, FILL_MAX].map(|fill| self.mix(device, &layers, fill).total_bytes());
        // Interpolate the fill that gives `total` bytes.
        let fill = if total >= best {
            FILL_MAX
        } else if total >= q8 {
            1.0 + (total - q8) / (best - q8)
        } else {
            ((total - lowest) / (q8 - lowest)).max(0.0)
        };
        let excess = if total > 0.0 { 1.0 - resident / total } else { 0.0 };
        let peers = hosted.into_iter().map(|(peer, bytes)| (peer, bytes / total)).collect();
        Some((Fitted { device, layers, trunk: stage.trunk, fill, excess }, peers))
    }

    /// Whether the disk of a stage's device holds the stage's experts that `layout` assigns to it.
    fn fits_disk(&self, stage: &Fitted, layout: &Layout) -> bool {
        let node = self.node(stage.device);
        let experts = self.experts_in(&stage.layers);
        let bytes =
            experts.filter_map(|(expert, sizes)| Some(sizes.nearest(*layout.replicas.get(expert)?.get(&node)?)));
        let assigned_bytes: u64 = bytes.sum();
        self.room(stage.device, &stage.layers, stage.trunk).is_some_and(|room| assigned_bytes <= room.disk_bytes)
    }
}
