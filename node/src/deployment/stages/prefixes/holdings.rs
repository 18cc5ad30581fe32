//! Tracks how much of one prompt each node has cached (its *holdings*), and chooses the files that a stage should copy.
//! Pure.
//!
//! Holdings are matched by tokens alone, so they are only hints. A wrong hint costs time but never changes a result,
//! because an engine restores only the records that it can decrypt with its own keys.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::time::Duration;

use coel_model::serve::lineage::kernels_name;
use coel_pipeline::{Candidate, Topology};
use coel_store::{NodeId, Slot};
use serde::{Deserialize, Serialize};

#[cfg(test)]
mod tests;

/// The minimum number of prefill tokens that a query or a copy must be able to save.
pub(super) const GAIN_TOKENS_MIN: usize = 128;
/// A copy that takes less than this is made even if prefill is predicted to be faster. That prediction leaves out
/// attention, which dominates on a small model.
const COPY_TIME_FREE: Duration = Duration::from_secs(1);

/// The part of one cache file that belongs to the prompt.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Stored {
    pub id: u64,
    pub layers: Range<u16>,
    /// The positions of its pages. A resume point has an empty range at its position.
    pub tokens: Range<usize>,
    /// Whether its layers can continue only at a resume point.
    pub needs_state: bool,
    pub bytes: u64,
}

/// The parts of the prompt that one node has cached.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct Holdings {
    /// The layers of each stage, and the number of tokens in its memory.
    pub memory: Vec<(Range<u16>, usize)>,
    pub disk: Vec<Stored>,
}

/// The positions from which one layer can resume, using memory or disk.
struct Reach {
    /// The length of the prefix in memory, in tokens.
    memory: usize,
    /// The length of the gapless prefix on disk, in tokens.
    pages: usize,
    /// The positions of the resume points on disk. `None` if the layer can resume at any page boundary.
    points: Option<BTreeSet<usize>>,
}

impl Reach {
    fn of(layer: u16, nodes: &[&Holdings]) -> Self {
        let memory = nodes.iter().flat_map(|node| &node.memory).filter(|(layers, _)| layers.contains(&layer));
        let mut files: Vec<_> = nodes.iter().flat_map(|it| &it.disk).filter(|it| it.layers.contains(&layer)).collect();
        files.sort_by_key(|file| file.tokens.start);
        let mut pages = 0;
        for file in &files {
            if file.tokens.start <= pages {
                pages = file.tokens.end.max(pages);
            }
        }
        let points = files.iter().filter(|file| file.tokens.is_empty()).map(|file| file.tokens.end);
        Self {
            memory: memory.map(|(_, tokens)| *tokens).max().unwrap_or(0),
            pages,
            // `needs_state` is set if any layer of a file needs state. A single file without it therefore proves that
            // this layer needs none.
            points: files.iter().all(|file| file.needs_state).then(|| points.collect()),
        }
    }

    /// The last position up to `limit` at which the layer can resume.
    fn last_up_to(&self, limit: usize) -> usize {
        let pages = self.pages.min(limit);
        let disk = match &self.points {
            Some(points) => points.range(..=pages).next_back().copied().unwrap_or(0),
            None => pages,
        };
        disk.max(self.memory.min(limit))
    }
}

/// The last position up to `limit` at which all layers can continue.
fn common_point(layers: &[Reach], mut limit: usize) -> usize {
    // Lowering the limit for one layer may move it off another layer's resume point, so repeat until all agree.
    while let Some(earlier) = layers.iter().map(|layer| layer.last_up_to(limit)).find(|&last| last < limit) {
        limit = earlier;
    }
    limit
}

/// Some layers of a peer's file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Piece {
    pub from: NodeId,
    pub id: u64,
    pub layers: Range<u16>,
    pub bytes: u64,
}

/// The copies that let a stage continue at `point`.
#[derive(Debug)]
pub(super) struct Transfer {
    pub point: usize,
    /// Ordered by token position, so that an interrupted transfer still leaves a gapless prefix.
    pub pieces: Vec<Piece>,
    /// The predicted time of the prefill that they save.
    pub saves: Duration,
}

/// The holdings of the nodes that have answered a query about a prompt.
#[derive(Clone, Debug)]
pub(crate) struct Located {
    pub(super) topology: Topology,
    /// The prompt's length.
    pub(super) tokens: usize,
    pub(super) nodes: BTreeMap<NodeId, Holdings>,
}

impl Located {
    /// The last position of the prompt at which all of `layers` can resume, using the holdings of `nodes` together.
    fn point(&self, layers: Range<u16>, nodes: &[&Holdings]) -> usize {
        common_point(&Vec::from_iter(layers.map(|layer| Reach::of(layer, nodes))), self.tokens)
    }

    /// The number of tokens that each stage of these nodes has in memory or on its own disk.
    pub fn held(&self) -> BTreeMap<Slot, usize> {
        let held = |Candidate { hop, .. }: &Candidate| {
            Some((hop.slot, self.point(hop.layers.clone(), &[self.nodes.get(&hop.slot.node)?])))
        };
        self.topology.stages.iter().filter_map(held).collect()
    }

    /// Ignores the pages in the memory of `node` if its layers need a resume point. A chat that has moved there brought
    /// all its pages but only its last point, so a prompt that diverges earlier still needs a point from the old host.
    pub(super) fn discount_memory(&mut self, node: NodeId) {
        if let Some(held) = self.nodes.get_mut(&node)
            && held.disk.iter().any(|file| file.needs_state)
        {
            held.memory.clear();
        }
    }

    /// The stages that have cached clearly more of the prompt than the complete copy on `node`, and would finish its
    /// prefill no later.
    pub fn ahead_of(&self, node: NodeId) -> Vec<Slot> {
        let held = self.held();
        let stages = &self.topology.stages;
        let Some(own) = stages.iter().find(|stage| stage.hop.slot.node == node) else { return Vec::new() };
        let missing = |stage: &Candidate| self.tokens - held.get(&stage.hop.slot).copied().unwrap_or(0);
        let prefill = |stage: &Candidate| stage.prefill.mul_f64(missing(stage) as f64);
        let ahead =
            stages.iter().filter(|it| missing(it) + GAIN_TOKENS_MIN <= missing(own) && prefill(it) <= prefill(own));
        ahead.map(|stage| stage.hop.slot).collect()
    }

    /// An upper bound on the prefill time that further answers from peers could save on `layers`. `None` if too few
    /// tokens are missing to justify a wait.
    pub(super) fn at_stake(&self, layers: Range<u16>) -> Option<Duration> {
        let missing = self.tokens - self.point(layers, &Vec::from_iter(self.nodes.values()));
        (missing >= GAIN_TOKENS_MIN).then(|| self.pace().mul_f64(missing as f64))
    }

    /// The prefill time per token of the fastest route. A route's stages work concurrently, so its slowest stage sets
    /// the pace.
    fn pace(&self) -> Duration {
        let fastest = |layer: u16| {
            let stages = self.topology.stages.iter().filter(|it| it.is_usable && it.hop.layers.contains(&layer));
            stages.map(|stage| stage.prefill).min()
        };
        (0..self.topology.layers).filter_map(fastest).max().unwrap_or_default()
    }

    /// Estimates whether `stage` can use the cache files of `node`, by comparing its kernels and precisions with those
    /// of the stages that `node` runs now.
    fn may_share(&self, stage: &Candidate, node: NodeId) -> bool {
        let known = || self.topology.stages.iter().filter(|it| it.hop.slot.node == node && !it.class.is_empty());
        // This approximates the engine's rule that pages from another precision plan may have 1.25 times the loss.
        let loss_max = stage.expert_loss.saturating_add(stage.expert_loss / 4);
        let is_alike = |other: &Candidate| {
            let has_same_kernels = kernels_name(&other.class) == kernels_name(&stage.class);
            let has_same_layers = other.hop.layers == stage.hop.layers;
            let is_precise_enough = other.trunk >= stage.trunk && other.expert_loss <= loss_max;
            has_same_kernels && other.kv_bits == stage.kv_bits && (!has_same_layers || is_precise_enough)
        };
        known().next().is_none() || known().any(is_alike)
    }

    /// The files that the stage on `slot` should copy. `None` if prefill would be faster. `copy_time` predicts the time
    /// to fetch a number of bytes from a node.
    ///
    /// A stage normally catches up from the previous stage's saved output rows, but none exist at a boundary that has
    /// moved. All stages must therefore resume at the same position: the last one that every layer of the model has
    /// cached.
    pub(super) fn transfer(&self, slot: Slot, copy_time: impl Fn(NodeId, u64) -> Duration) -> Option<Transfer> {
        let stage = self.topology.stages.iter().find(|stage| stage.hop.slot == slot)?;
        let layers = &stage.hop.layers;
        let sources = || self.nodes.iter().filter(|(node, _)| self.may_share(stage, **node));
        let usable = Vec::from_iter(sources().map(|(_, held)| held));
        let all = Vec::from_iter(self.nodes.values());
        let reach = |layer: u16| {
            if layers.contains(&layer) {
                Reach { memory: 0, ..Reach::of(layer, &usable) }
            } else {
                Reach::of(layer, &all)
            }
        };
        let point = common_point(&Vec::from_iter((0..self.topology.layers).map(reach)), self.tokens);
        let held_tokens = *self.held().get(&slot)?;
        let gain = point.checked_sub(held_tokens)?;
        if gain < GAIN_TOKENS_MIN {
            return None;
        }
        let files = sources().flat_map(|(&node, held)| held.disk.iter().map(move |file| (node, file)));
        let pieces = missing_pieces(&Vec::from_iter(files), slot.node, layers.clone(), point);
        let takes = pieces.iter().map(|it| copy_time(it.from, it.bytes)).fold(Duration::ZERO, Duration::saturating_add);
        let saves = stage.prefill.max(self.pace()).mul_f64(gain as f64);
        (takes < saves.max(COPY_TIME_FREE)).then_some(Transfer { point, pieces, saves })
    }
}

/// Whether a copy would take longer than `limit`, at the speed that it has had so far.
pub(super) fn will_overrun(done_bytes: u64, total_bytes: u64, elapsed: Duration, limit: Duration) -> bool {
    elapsed > COPY_TIME_FREE && elapsed.as_secs_f64() * total_bytes as f64 > limit.as_secs_f64() * done_bytes as f64
}

/// The pieces of other nodes' files that `own` needs to continue `layers` at `point`.
fn missing_pieces(files: &[(NodeId, &Stored)], own: NodeId, layers: Range<u16>, point: usize) -> Vec<Piece> {
    let mut pieces = BTreeMap::new();
    for layer in layers {
        // Prefers the file that ends first, then one that `own` already has, then the longest.
        let best = |is_wanted: &dyn Fn(&Range<usize>) -> bool| {
            let wanted = files.iter().filter(|(_, file)| file.layers.contains(&layer) && is_wanted(&file.tokens));
            wanted.min_by_key(|(node, file)| (file.tokens.end, *node != own, file.tokens.start)).copied()
        };
        // Follow each run back to its parent, as a restore does.
        let run_to = |end: usize| best(&|tokens| tokens.start < end && end <= tokens.end);
        let runs = std::iter::successors(run_to(point), |(_, file)| run_to(file.tokens.start));
        let resume_point = best(&|tokens| *tokens == (point..point));
        for (from, file) in runs.chain(resume_point).filter(|(node, _)| *node != own) {
            let empty = Piece { from, id: file.id, layers: layer..layer, bytes: 0 };
            let piece = pieces.entry((file.tokens.start, from, file.id)).or_insert(empty);
            piece.layers.end = layer + 1;
            let layer_bytes = file.bytes / file.layers.len() as u64;
            piece.bytes = layer_bytes * piece.layers.len().min(file.layers.len()) as u64;
        }
    }
    pieces.into_values().collect()
}
