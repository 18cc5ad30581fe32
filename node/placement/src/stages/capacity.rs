//! Computes which ranges of layers fit a device, and at which quality.
//!
//! Each device uses the accepted precisions that are nearest to the target [`Level`].

use std::collections::BTreeMap;
use std::ops::Range;
use std::rc::Rc;

use coel_store::{Bounds, ExpertId, NodeId, Precision};

use super::levels::{FILL_MAX, Levels};
use super::timing::entry_shares;
use super::{Device, StageInput};
use crate::budget::layers::{DeviceLimits, ExpertRoom, LayerSizes, LayerSums, PoolSizes};
use crate::budget::{ExpertSizes, SizeByPrecision};
use crate::cost::device::{PROMPT_TOKENS, attention_macs};
use crate::experts::loss::TRUNK_SENSITIVITY;
use crate::experts::planner::exchange_bytes;

/// Losses that differ by less than this are equal.
pub(super) const EPSILON: f64 = 1e-9;

/// The destination of the experts that do not fit a stage's memory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Overflow {
    Nowhere,
    /// Nodes that run no stage.
    Peers,
    /// Nodes that run no stage until their memory is full, then the stage's own disk.
    Disk,
}

/// A chain's target precisions, and the devices that it may use.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) struct Level {
    pub trunk: Precision,
    /// The target expert precision on a continuous scale: 0 is all at the lowest, 1 all at Q8, and [`FILL_MAX`] all at
    /// the best. Fractions mix adjacent precisions.
    pub fill: f64,
    pub overflow: Overflow,
    /// Excludes devices that do not accept the mesh's best precisions.
    pub is_strict: bool,
    /// Excludes devices whose KV pool has fewer tokens.
    pub tokens_min: usize,
    /// Excludes devices at another site than this one.
    pub site: Option<usize>,
}

impl Level {
    pub const BEST: Self = Self::new(Precision::Exact, FILL_MAX);
    pub const LOWEST: Self = Self::new(Precision::Q4, 0.0);

    pub const fn new(trunk: Precision, fill: f64) -> Self {
        Self { trunk, fill, overflow: Overflow::Nowhere, is_strict: false, tokens_min: 0, site: None }
    }
}

/// A range of layers that fits a device.
#[derive(Debug, Clone, PartialEq)]
pub(super) struct Fitted {
    /// Its index in [`StageInput::devices`].
    pub device: usize,
    pub layers: Range<usize>,
    pub trunk: Precision,
    pub fill: f64,
    /// The fraction of its experts that do not fit its memory.
    pub excess: f64,
}

/// The experts of a range, by precision.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Mix {
    pub bytes: [f64; 3],
    pub count: [f64; 3],
}

impl Mix {
    pub fn total_bytes(&self) -> f64 {
        self.bytes.iter().sum()
    }

    /// The precisions that occur.
    pub fn precisions(&self) -> impl Iterator<Item = Precision> + use<> {
        let count = self.count;
        Precision::ALL.into_iter().filter(move |precision| count[*precision as usize] > 0.0)
    }
}

/// Per-layer totals of the experts on a device with given bounds, at each integer `fill`: `[fill][precision]`.
#[derive(Clone)]
struct ExpertSums {
    bytes: [[LayerSums; 3]; 3],
    count: [[LayerSums; 3]; 3],
    /// The number of experts that the device cannot hold at any precision.
    refused: LayerSums,
}

impl ExpertSums {
    fn new(experts: &ExpertSizes, layers: usize, accepts: Option<Bounds>) -> Self {
        // The bytes and the number of experts, `[layer][fill][precision]`.
        let mut totals = vec![[[(0, 0); 3]; 3]; layers];
        let mut refused = vec![0; layers];
        for (expert, sizes) in experts.iter().filter(|(expert, _)| usize::from(expert.layer) < layers) {
            for target in Precision::ALL {
                let Some(precision) = nearest(*sizes, accepts, target) else {
                    refused[usize::from(expert.layer)] += 1;
                    break;
                };
                let (bytes, count) = &mut totals[usize::from(expert.layer)][target as usize][precision as usize];
                *bytes += sizes.nearest(precision);
                *count += 1;
            }
        }
        let sums = |of: fn((u64, u64)) -> u64| {
            [0, 1, 2].map(|fill| [0, 1, 2].map(|at| LayerSums::new(totals.iter().map(|layer| of(layer[fill][at])))))
        };
        Self { bytes: sums(|(bytes, _)| bytes), count: sums(|(_, count)| count), refused: LayerSums::new(refused) }
    }
}

/// The highest accepted precision of an expert up to `target`, or its lowest accepted one if all are higher.
pub(crate) fn nearest(sizes: SizeByPrecision, accepts: Option<Bounds>, target: Precision) -> Option<Precision> {
    let accepts = accepts?;
    sizes
        .sensible()
        .filter(|precision| accepts.has(*precision))
        .reduce(|low, high| if high <= target { high } else { low })
}

/// The size of a KV pool.
#[derive(Clone)]
struct Pool {
    tokens: usize,
    sizes: PoolSizes,
}

/// A [`StageInput`] with its totals per layer.
#[derive(Clone)]
pub(super) struct Planner<'a> {
    pub input: &'a StageInput<'a>,
    pub layers: LayerSizes,
    pub levels: Rc<Levels>,
    /// Multiply-adds of attention for a row of the typical prompt, and for a generated token.
    pub prefill_attention: LayerSums,
    pub decode_attention: LayerSums,
    /// The first device of each node, with the share of requests that arrive there.
    pub entries: Vec<(usize, f64)>,
    /// The expert precisions of each device.
    pub accepts: Vec<Option<Bounds>>,
    pub exchange_bytes: u64,
    /// The KV pool of each device.
    pools: Vec<Pool>,
    /// The pool that each device must be able to have. See [`super::context`].
    promised: Vec<Option<Rc<Pool>>>,
    /// The trunk precisions that each device accepts and the model has, ascending.
    trunks: Vec<Vec<Precision>>,
    /// Layers whose trunk cannot be obtained at each precision.
    unobtainable: [LayerSums; 3],
    /// The totals for each distinct value of `accepts`.
    experts: Vec<ExpertSums>,
    /// The index of each device in `experts`.
    experts_of: Vec<usize>,
    /// The least memory for experts that paging needs, by precision.
    paging_bytes_min: [u64; 3],
    /// The loss that each device would reach with unlimited memory.
    least_loss: Vec<f64>,
}

impl<'a> Planner<'a> {
    /// Starts every device at its smallest KV pool.
    pub fn new(input: &'a StageInput<'a>) -> Self {
        let sizes = input.sizes;
        let devices = &input.devices;
        let layers = LayerSizes::new(sizes);
        let accepts: Vec<_> = devices.iter().map(|device| device.accepts).collect();
        let mut distinct = Vec::new();
        let index_or_insert = |bounds: &Option<Bounds>| {
            distinct.iter().position(|known| known == bounds).unwrap_or_else(|| {
                distinct.push(*bounds);
                distinct.len() - 1
            })
        };
        let experts_of = accepts.iter().map(index_or_insert).collect();
        let trunks = |device: &Device| sizes.trunks_within(device.trunk).collect();
        let attention = |context| {
            LayerSums::new(sizes.spec().layers().iter().map(|layer| attention_macs(sizes.spec(), layer, context)))
        };
        // In reverse, so that the entry of a node's first device overwrites those of its others.
        let first: BTreeMap<NodeId, usize> =
            devices.iter().enumerate().rev().map(|(index, device)| (device.slot.node, index)).collect();
        let shares = entry_shares(input, &first.keys().copied().collect::<Vec<_>>());
        let mut planner = Self {
            input,
            levels: Rc::new(Levels::new(sizes, input.loss)),
            prefill_attention: attention(input.depth.prefill_context(PROMPT_TOKENS)),
            decode_attention: attention(input.depth.decode_context()),
            entries: first.into_values().zip(shares).collect(),
            accepts,
            exchange_bytes: exchange_bytes(input.experts),
            pools: devices.iter().map(|device| pool(input, &layers, device, 0)).collect(),
            promised: vec![None; devices.len()],
            trunks: devices.iter().map(trunks).collect(),
            unobtainable: Precision::ALL
                .map(|trunk| LayerSums::new(input.trunk_max.iter().map(|max| u64::from(*max < trunk)))),
            experts: distinct.iter().map(|accepts| ExpertSums::new(input.experts, layers.count(), *accepts)).collect(),
            experts_of,
            paging_bytes_min: Precision::ALL.map(|precision| sizes.paging_bytes_min(precision)),
            least_loss: Vec::new(),
            layers,
        };
        let least_loss = |device| {
            let layers = planner.all();
            let trunk = planner.trunk(device, &planner.all(), Precision::Exact);
            if planner.can_hold(device, &layers) {
                planner.loss(&Fitted { device, layers, trunk, fill: FILL_MAX, excess: 0.0 })
            } else {
                f64::MAX
            }
        };
        planner.least_loss = (0..devices.len()).map(least_loss).collect();
        planner
    }

    /// Gives a device a KV pool of at least `tokens`, unless `--kv-tokens` fixes its size. A promise that the device
    /// cannot lend is reserved too.
    pub fn reserve(&mut self, device: usize, tokens: usize) {
        let unlent_tokens = if self.lends(device) { 0 } else { self.promised_tokens(device) };
        self.pools[device] = pool(self.input, &self.layers, &self.input.devices[device], tokens.max(unlent_tokens));
    }

    /// Makes a device offer a context of at least `tokens`, unless `--kv-tokens` fixes it.
    pub fn promise(&mut self, device: usize, tokens: usize) {
        self.promised[device] = Some(Rc::new(pool(self.input, &self.layers, &self.input.devices[device], tokens)));
        self.reserve(device, self.pools[device].tokens);
    }

    /// Lowers both the KV pool and the promise of a device to `tokens`, or to its smallest pool.
    pub fn limit_context(&mut self, device: usize, tokens: usize) {
        self.promised[device] = None;
        self.reserve(device, tokens.min(self.pools[device].tokens));
    }

    /// A copy of the planner with [`Self::promise`] applied to every device.
    pub fn promising(&self, tokens: usize) -> Self {
        let mut planner = self.clone();
        if tokens > 0 {
            self.devices().for_each(|device| planner.promise(device, tokens));
        }
        planner
    }

    fn promised_tokens(&self, device: usize) -> usize {
        self.promised[device].as_ref().map_or(0, |pool| pool.tokens)
    }

    /// A copy of the planner with [`Self::reserve`] applied to every device.
    pub fn reserving(&self, tokens: usize) -> Self {
        let mut planner = self.clone();
        self.devices().for_each(|device| planner.reserve(device, tokens));
        planner
    }

    /// The context that a device offers.
    pub fn context(&self, device: usize) -> usize {
        self.pool_tokens(device).max(self.promised_tokens(device)).min(self.input.sizes.context_limit())
    }

    /// The context that a device has beside the experts in its memory.
    pub fn pool_tokens(&self, device: usize) -> usize {
        self.pools[device].tokens.min(self.input.sizes.context_limit())
    }

    /// All layers.
    pub fn all(&self) -> Range<usize> {
        0..self.layers.count()
    }

    pub fn devices(&self) -> Range<usize> {
        0..self.input.devices.len()
    }

    pub fn node(&self, device: usize) -> NodeId {
        self.input.devices[device].slot.node
    }

    /// The experts of these layers.
    pub fn experts_in(
        &self,
        layers: &Range<usize>,
    ) -> impl DoubleEndedIterator<Item = (&'a ExpertId, &'a SizeByPrecision)> + use<'a> {
        self.input.experts.range(ExpertId::new(layers.start as u16, 0)..ExpertId::new(layers.end as u16, 0))
    }

    /// Whether `loss` is as low as any device could reach with unlimited memory.
    pub fn is_best(&self, loss: f64) -> bool {
        self.least_loss.iter().all(|least| loss <= least + EPSILON)
    }

    /// Whether a device is eligible at this level.
    pub fn admits(&self, device: usize, level: Level) -> bool {
        (!level.is_strict || self.is_best(self.least_loss[device]))
            && self.context(device) >= level.tokens_min
            && level.site.is_none_or(|anchor| !self.are_apart(anchor, device))
    }

    /// Whether a device accepts every expert of these layers at some precision.
    pub fn can_hold(&self, device: usize, layers: &Range<usize>) -> bool {
        self.experts[self.experts_of[device]].refused.of(layers) == 0
    }

    /// The highest trunk precision up to `target` that a device accepts and can obtain, or else its lowest.
    pub fn trunk(&self, device: usize, layers: &Range<usize>, target: Precision) -> Precision {
        let is_wanted = |trunk: Precision| trunk <= target && self.unobtainable[trunk as usize].of(layers) == 0;
        let accepted = self.trunks[device].iter().copied();
        accepted.reduce(|low, high| if is_wanted(high) { high } else { low }).unwrap_or(Precision::Exact)
    }

    /// Bytes of a stage's trunk, KV pool and buffers.
    pub fn fixed_bytes(&self, device: usize, layers: &Range<usize>, trunk: Precision) -> u64 {
        self.layers.fixed_bytes(layers, trunk, &self.pools[device].sizes)
    }

    /// The bytes that a stage leaves for experts; `None` if it does not fit even without them.
    pub fn room(&self, device: usize, layers: &Range<usize>, trunk: Precision) -> Option<ExpertRoom> {
        let Device { memory_bytes, fixed_bytes_max, disk_bytes, .. } = self.input.devices[device];
        let limits = DeviceLimits { memory_bytes, fixed_bytes_max, disk_bytes: disk_bytes.unwrap_or(u64::MAX) };
        let room = self.layers.expert_room(layers, trunk, &self.pools[device].sizes, limits)?;
        let lent = self.promised[device].as_ref().filter(|promised| promised.tokens > self.pools[device].tokens);
        let Some(lent) = lent else { return Some(room) };
        // The longest conversation must leave the smallest cache.
        let left = self.layers.expert_room(layers, trunk, &lent.sizes, DeviceLimits { disk_bytes: u64::MAX, ..limits });
        self.can_page(device, left?).then_some(room)
    }

    /// Bytes of experts that a device without a stage can hold.
    pub fn helper_bytes(&self, device: usize) -> u64 {
        let budget = &self.input.devices[device];
        let buffers = self.layers.buffer_bytes;
        let memory_bytes =
            if buffers <= budget.fixed_bytes_max { budget.memory_bytes.saturating_sub(buffers) } else { 0 };
        memory_bytes.min(budget.disk_bytes.unwrap_or(u64::MAX))
    }

    /// Whether a device may page experts, and `room` has enough memory for it.
    pub fn can_page(&self, device: usize, room: ExpertRoom) -> bool {
        let has_memory = |accepts: Bounds| room.memory_bytes >= self.paging_bytes_min[accepts.lowest() as usize];
        self.input.devices[device].pages && self.accepts[device].is_some_and(has_memory)
    }

    /// The experts of these layers as a device holds them at `fill`.
    pub fn mix(&self, device: usize, layers: &Range<usize>, fill: f64) -> Mix {
        let sums = &self.experts[self.experts_of[device]];
        let low = fill.floor() as usize;
        let high = fill.ceil() as usize;
        let share = fill.fract();
        let between = |sums: &[[LayerSums; 3]; 3]| {
            [0, 1, 2].map(|at| {
                let at_low = sums[low][at].of(layers) as f64;
                let at_high = sums[high][at].of(layers) as f64;
                at_low + share * (at_high - at_low)
            })
        };
        Mix { bytes: between(&sums.bytes), count: between(&sums.count) }
    }

    /// The headroom to keep free with these experts. Exchanging a quantized expert briefly holds it twice.
    pub fn reserve_bytes(&self, mix: &Mix) -> u64 {
        if mix.precisions().all(|precision| precision == Precision::Exact) { 0 } else { self.exchange_bytes }
    }

    /// The stage that runs `layers` on `device`, if it fits at this level.
    pub fn fit(&self, device: usize, layers: Range<usize>, level: Level) -> Option<Fitted> {
        let trunk = self.trunk(device, &layers, level.trunk);
        let room = self.room(device, &layers, trunk)?;
        let is_stored = self.input.unstored.get(&self.node(device)).is_none_or(|unstored| unstored.of(&layers) == 0);
        if !self.can_hold(device, &layers) || !is_stored {
            return None;
        }
        let mix = self.mix(device, &layers, level.fill);
        let needed = mix.total_bytes();
        let usable = room.memory_bytes.saturating_sub(self.reserve_bytes(&mix)) as f64;
        let fits_memory = needed <= usable;
        let fits = fits_memory
            || match level.overflow {
                Overflow::Nowhere => false,
                Overflow::Peers => true,
                Overflow::Disk => self.can_page(device, room) && needed <= room.disk_bytes as f64,
            };
        let excess = if fits_memory { 0.0 } else { 1.0 - usable / needed };
        fits.then_some(Fitted { device, layers, trunk, fill: level.fill, excess })
    }

    /// The end of the longest range from `start` that fits a device; `start` if none does.
    pub fn reach(&self, device: usize, start: usize, level: Level) -> usize {
        self.layers.longest_stage(start, self.layers.count(), |layers| self.fit(device, layers, level).is_some())
    }

    /// The fraction of all experts that a token uses.
    pub fn active_share(&self) -> f64 {
        self.input.sizes.pairs_per_token() as f64 / self.input.experts.len().max(1) as f64
    }

    /// The expected loss of a stage, scaled so that all experts of the model at Q4 lose 1.
    pub fn loss(&self, stage: &Fitted) -> f64 {
        self.trunk_loss(&stage.layers, stage.trunk) + self.hosted_loss(stage.device, stage)
    }

    /// The expected loss of a stage's experts if `host` holds them.
    pub fn hosted_loss(&self, host: usize, stage: &Fitted) -> f64 {
        self.expert_loss(&self.mix(host, &stage.layers, self.levels.effective_fill(stage.fill)))
    }

    pub fn expert_loss(&self, mix: &Mix) -> f64 {
        let each = [0, 1, 2].map(|at| mix.count[at] * self.levels.errors.experts[at]);
        each.iter().sum::<f64>() / self.input.experts.len().max(1) as f64
    }

    /// The expected loss of the trunk of `layers`. It scales with the bytes that a token reads from that trunk,
    /// relative to those that it reads from experts, or from the whole trunk in a model without experts.
    pub fn trunk_loss(&self, layers: &Range<usize>, trunk: Precision) -> f64 {
        let read = |layers: &Range<usize>| self.layers.read_bytes(layers, Precision::Exact) as f64;
        let sizes = self.input.sizes;
        let reference_bytes = match sizes.pairs_per_token() * sizes.block_weights() {
            0 => read(&self.all()).max(1.0),
            weights => weights as f64 * sizes.weight_bytes(),
        };
        TRUNK_SENSITIVITY * self.levels.errors.trunk[trunk as usize] * read(layers) / reference_bytes
    }
}

fn pool(input: &StageInput<'_>, layers: &LayerSizes, device: &Device, reserved: usize) -> Pool {
    let tokens = input.sizes.kv_tokens(device.kv_tokens.max(if device.grows_kv { reserved } else { 0 }));
    Pool { tokens, sizes: layers.pool(tokens, device.kv) }
}
