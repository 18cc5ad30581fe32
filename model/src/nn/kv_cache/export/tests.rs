//! Moves a prefix between caches, for each kind of cache, KV precision and device.

use std::{ops::Range, path::Path};

use coel_kernels::{DeviceExpert, cpu::CpuKernels, kv::KvPrecision};
use coel_weights::{checkpoint::Checkpoint, layout::ExpertId};

use super::*;
use crate::{
    nn::{
        adapter::BatchAdapters,
        batch::{BatchInput, SequenceChunk, Step},
        forward::ForwardContext,
        trunk::{Trunk, expert_weights},
    },
    serve::{device, drivers},
};

/// Together they have full, windowed, latent, recurrent and all side caches.
const FAMILIES: [&str; 4] = ["gpt-oss", "deepseek-v3", "deepseek-v4", "qwen4-exp-text"];
/// Groups of 2 positions fit these pages, and groups of 4 or 8 do not.
const PAGE_TOKENS: usize = 6;
const PREFIX_PAGES: usize = 3;
const PREFIX: usize = PREFIX_PAGES * PAGE_TOKENS;
const END: usize = PREFIX + 8;

fn open(family: &str) -> Checkpoint {
    Checkpoint::open(&Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/families").join(family)).unwrap()
}

fn vulkan() -> Option<Box<dyn DynKernels>> {
    Some(device::open(drivers::vulkan_or_skip()?, 1).unwrap())
}

/// A cache, with the pages and state slot of one sequence.
struct Placed {
    cache: KvCache,
    /// The sequence's page table in every pool.
    pages: [u32; 5],
    /// The slot with the state after the prefix.
    slot: u32,
}

impl Placed {
    fn new(kernels: &dyn DynKernels, model: &Checkpoint, precision: KvPrecision, pages: [u32; 5], slot: u32) -> Self {
        let (layers, total) = (0..model.spec().layers().len(), pages.into_iter().max().unwrap() as usize + 1);
        let plan = CachePlan::new(model.spec(), layers, total, PAGE_TOKENS, precision);
        Self { cache: KvCache::with_plan(kernels, plan), pages, slot }
    }

    /// The prefix's pages in each layer and pool.
    fn prefix(&self) -> Vec<(usize, CachePool, Vec<u32>)> {
        let (plan, mut all) = (&self.cache.plan, Vec::new());
        for layer in 0..plan.slots.len() {
            let paged = (0..plan.windows.len()).map(CachePool::Window).chain([CachePool::Full]);
            all.extend(paged.map(|pool| (layer, pool, self.pages[..PREFIX_PAGES].to_vec())));
            all.push((layer, CachePool::State, vec![self.slot]));
        }
        all
    }

    fn export(&self, kernels: &dyn DynKernels) -> Vec<Vec<u8>> {
        let export = |(layer, pool, pages): (usize, CachePool, Vec<u32>)| {
            let bytes = self.cache.export(kernels, layer, pool, 0, &pages).unwrap();
            let rest = self.cache.export(kernels, layer, pool, 1, &pages[1..]).unwrap();
            assert!(bytes[self.cache.page_bytes(layer, pool)..] == rest[..], "pages are exported one after the other");
            bytes
        };
        self.prefix().into_iter().map(export).collect()
    }

    fn import(&mut self, kernels: &dyn DynKernels, exported: &[Vec<u8>]) {
        for ((layer, pool, pages), bytes) in self.prefix().into_iter().zip(exported) {
            self.cache.import(kernels, layer, pool, &pages, bytes).unwrap();
        }
    }

    /// Fills the prefix's pages with bytes that differ by position, as another session would leave them. They are
    /// finite values in every precision.
    fn fill(&mut self, kernels: &dyn DynKernels) -> Vec<Vec<u8>> {
        let noise = |(layer, pool, pages): (usize, CachePool, Vec<u32>)| {
            let length = pages.len() * self.cache.page_bytes(layer, pool);
            (0..length).map(|at| 1 + ((at + layer) % 61) as u8).collect::<Vec<u8>>()
        };
        let noise: Vec<_> = self.prefix().into_iter().map(noise).collect();
        self.import(kernels, &noise);
        noise
    }

    /// Computes `positions` of the sequence, and returns the bits of their logits.
    fn run(
        &mut self,
        kernels: &mut dyn DynKernels,
        model: &Checkpoint,
        trunk: &Trunk,
        positions: Range<usize>,
    ) -> Vec<u32> {
        let tokens = |positions: Range<usize>| positions.map(|at| (7 + 11 * at) as u32).collect::<Vec<_>>();
        let (past, wanted) = (positions.start, positions.len());
        let mut windows = vec![self.pages.to_vec(); self.cache.plan.windows.len()];
        windows.push(if past == 0 { vec![0, self.slot] } else { vec![self.slot, 0] });
        let input = BatchInput {
            chunks: vec![SequenceChunk { tokens: tokens(positions), past, pages: self.pages.to_vec(), wanted }],
            windows: vec![windows],
            history: vec![tokens(0..past)],
            hidden: None,
            adapters: BatchAdapters::default(),
            images: Default::default(),
            gates: Vec::new(),
        };
        let mut context = ForwardContext { kernels, trunk, cache: &mut self.cache, gate_bias: None };
        let mut batch = context.enter(input).unwrap();
        let mut step = context.compute_layers(&mut batch);
        context.read_routes(&mut batch, None);
        loop {
            if let Step::Logits(logits) = &step {
                assert!(logits[0].iter().all(|logit| logit.is_finite()));
                return logits[0].iter().map(|logit| logit.to_bits()).collect();
            }
            let ids = (0..model.spec().num_experts() as u16).map(|index| ExpertId { layer: batch.layer(), index });
            let weights = ids.map(|id| expert_weights(model.spec(), id, &model.expert(id)).unwrap());
            let experts: Vec<DeviceExpert> = weights.map(|weights| context.kernels.expert(weights)).collect();
            let pending = context.run_experts(&batch, |index| experts.get(usize::from(index)), true);
            let outputs = pending.outputs(context.kernels);
            step = context.resume(&mut batch, outputs).unwrap();
        }
    }
}

fn continues_bit_for_bit(kernels: &mut dyn DynKernels) {
    for family in FAMILIES {
        let model = open(family);
        let trunk = Trunk::load(kernels, model.spec(), &model.trunk()).unwrap();
        for precision in KvPrecision::ALL {
            let mut source = Placed::new(kernels, &model, precision, [1, 2, 0, 4, 3], 1);
            source.run(kernels, &model, &trunk, 0..PREFIX);
            let exported = source.export(kernels);
            let expected = source.run(kernels, &model, &trunk, PREFIX..END);

            let mut target = Placed::new(kernels, &model, precision, [7, 3, 4, 0, 5], 2);
            target.fill(kernels);
            target.import(kernels, &exported);
            assert!(target.export(kernels) == exported, "{family} at {precision}: the bytes differ");
            assert!(target.run(kernels, &model, &trunk, PREFIX..END) == expected, "{family} at {precision}");
        }
    }
}

#[test]
fn an_imported_prefix_continues_bit_for_bit_on_the_cpu() {
    continues_bit_for_bit(&mut CpuKernels::default());
}

#[test]
fn an_imported_prefix_continues_bit_for_bit_on_burn() {
    continues_bit_for_bit(&mut *coel_burn::on_cpu(1));
}

#[test]
#[ignore = "compiles every kernel for three KV precisions"]
fn an_imported_prefix_continues_bit_for_bit_on_vulkan() {
    let Some(mut kernels) = vulkan() else { return };
    continues_bit_for_bit(&mut *kernels);
}

#[test]
fn vulkan_returns_the_bytes_that_it_imported() {
    let Some(kernels) = vulkan() else { return };
    for model in ["gpt-oss", "deepseek-v3", "qwen4-exp-text"].map(open) {
        for precision in KvPrecision::ALL {
            let mut placed = Placed::new(&*kernels, &model, precision, [7, 3, 4, 0, 5], 2);
            let imported = placed.fill(&*kernels);
            assert!(placed.export(&*kernels) == imported, "{:?} at {precision}", model.spec().family());

            let mut carried = Vec::from_iter(placed.prefix().into_iter().map(|(_, pool, pages)| (pool, pages)));
            carried.truncate(placed.cache.plan.windows.len() + 2);
            let plan = CachePlan::new(model.spec(), 0..model.spec().layers().len(), 5, PAGE_TOKENS, precision);
            let cache = placed.cache.resized(&*kernels, plan, &carried);
            assert!(Placed { cache, pages: [0, 1, 2, 3, 4], slot: 0 }.export(&*kernels) == imported, "after a resize");
        }
    }
}

#[test]
fn rows_of_a_pages_earlier_user_are_not_exported() {
    let (kernels, model): (&mut dyn DynKernels, _) = (&mut CpuKernels::default(), open("deepseek-v4"));
    let trunk = Trunk::load(kernels, model.spec(), &model.trunk()).unwrap();
    let mut placed = Placed::new(kernels, &model, KvPrecision::F16, [0, 1, 2, 3, 4], 1);
    placed.run(kernels, &model, &trunk, 0..PREFIX);
    let clean = placed.export(kernels);
    // More groups end in a sequence's second page than in its first. Reusing the second page as the first therefore
    // leaves stale rows in it.
    placed.pages = [1, 2, 0, 3, 4];
    placed.run(kernels, &model, &trunk, 0..PREFIX);
    assert!(placed.export(kernels) == clean);
}

#[test]
fn a_bad_import_is_refused_and_changes_nothing() {
    let (kernels, model) = (&CpuKernels::default(), open("deepseek-v3"));
    let mut placed = Placed::new(kernels, &model, KvPrecision::F16, [0, 1, 2, 3, 4], 1);
    let (before, expected) = (placed.fill(kernels), placed.cache.page_bytes(0, CachePool::Full));
    let mut import = |layer: usize, pool: CachePool, pages: &[u32], length: usize| {
        placed.cache.import(kernels, layer, pool, pages, &vec![0; length]).unwrap_err()
    };
    for found in [0, expected - 1, expected + 1] {
        assert_eq!(import(0, CachePool::Full, &[0], found), ExportError::Length { expected, found });
    }
    assert_eq!(import(0, CachePool::Full, &[0, 5], 2 * expected), ExportError::Page { page: 5, pages: 5 });
    assert_eq!(import(0, CachePool::Window(0), &[0], expected), ExportError::Page { page: 0, pages: 0 });
    assert_eq!(import(3, CachePool::Full, &[0], expected), ExportError::Layer(3));
    assert!(placed.export(kernels) == before);
}
