//! Streaming and swaps under CPU offload, on a device whose copies the test holds back.

use std::assert_matches;

use super::{streamed::prefill, *};
use crate::{
    nn::trunk::expert_weights,
    serve::{self_check::SelfCheck, setup::ExecutorKind},
};

const EXPERT_BYTES: u64 = 3 * 96 * 256 * 2;
const RESIDENT: usize = 48;
const ABSENT: usize = 96;

/// Switches and counters for the background copies of [`Faulty`].
#[derive(Default)]
pub(super) struct Copies {
    pub(super) holds_uploads: AtomicBool,
    holds_downloads: AtomicBool,
    fails_downloads: AtomicBool,
    pub(super) downloads: AtomicUsize,
    is_full: AtomicBool,
    /// Uploads to this destination arrive with the wrong weights.
    garbles: Option<Destination>,
    pub(super) is_blocking: AtomicBool,
    staged: AtomicUsize,
    cached: AtomicUsize,
}

impl Copies {
    /// Returns the weights that arrive.
    pub(super) fn start_upload(&self, weights: &Gated<Weight>, to: Destination) -> Gated<Weight> {
        let count = if to == Destination::Staging { &self.staged } else { &self.cached };
        count.fetch_add(1, Ordering::Relaxed);
        if self.is_full.load(Ordering::Relaxed) {
            DeviceFault::Full { bytes: EXPERT_BYTES }.raise();
        }
        let mut arrived = weights.clone();
        if self.garbles == Some(to) {
            std::mem::swap(&mut arrived.gate, &mut arrived.up);
        }
        arrived
    }

    pub(super) fn has_downloaded(&self) -> bool {
        if self.fails_downloads.load(Ordering::Relaxed) {
            DeviceFault::Failed("a copy failed".into()).raise();
        }
        !self.holds_downloads.load(Ordering::Relaxed)
    }

    fn counts(&self) -> [usize; 3] {
        [&self.staged, &self.cached, &self.downloads].map(|count| count.load(Ordering::Relaxed))
    }
}

/// A third of the experts on the device. Their weights are not mapped, as on a node.
fn offloading() -> (Bench, Arc<Switches>) {
    let switches = Arc::new(Switches::default());
    let kernels = Faulty { inner: Box::new(CpuKernels::default()), switches: switches.clone() };
    let mut bench = Bench::with(Box::new(kernels), Some(RESIDENT as u64 * EXPERT_BYTES));
    for id in bench.checkpoint.spec().experts() {
        let tensors = bench.checkpoint.expert(id).moved(|_, bytes| bytes.owned()).unwrap();
        bench.worker.executor.load_expert(id, &tensors).unwrap();
    }
    (bench, switches)
}

#[test]
fn a_prompt_streams_experts_from_memory_or_disk_and_displaces_none() {
    // A cache of 6 experts lends nothing, and the buffers of a batch do not hold 900 waiting rows.
    for (rows, cached_experts) in [(70, None), (300, None), (300, Some(48)), (900, Some(6))] {
        let (mut bench, switches) = offloading();
        let resident = bench.worker.executor.on_device();
        if let Some(cached_experts) = cached_experts {
            bench.worker.executor.set_disk_cache_bytes(cached_experts * EXPERT_BYTES);
            for id in bench.checkpoint.spec().experts().filter(|id| !resident.contains(id)) {
                bench.worker.executor.load_expert_on_disk(id, &bench.checkpoint.expert(id)).unwrap();
            }
        }
        let input = tokens(rows, 1);
        assert!(prefill(&mut bench, &input).logits == Bench::new().alone(&input).0);
        assert_eq!(bench.engine.activity().batches, 1, "{rows} rows");
        let [staged, cached, downloads] = switches.copies.counts();
        assert!((1..=ABSENT).contains(&staged), "{staged}");
        assert_eq!((cached, downloads), (0, 0));
        assert_eq!(bench.worker.executor.on_device(), resident);
    }
}

#[test]
fn a_second_long_prompt_waits_for_a_chunk_of_its_own() {
    let (mut bench, switches) = offloading();
    let mut first = bench.ask(bench.open(300), &tokens(300, 1));
    bench.round();
    assert_eq!(bench.engine.activity().rows, 300);
    let mut second = bench.ask(bench.open(300), &tokens(300, 2));
    bench.rest();
    for request in [&mut first, &mut second] {
        poll(request).expect("answered").1.unwrap();
    }
    assert_eq!(bench.engine.activity().batches, 2);
    let [staged, cached, downloads] = switches.copies.counts();
    assert!(staged <= 2 * ABSENT, "{staged}");
    assert_eq!((cached, downloads), (0, 0));
}

#[test]
fn decode_goes_on_while_copies_are_unfinished() {
    let token = tokens(1, 2);
    let expected = Bench::new().alone(&token);
    let decode = |bench: &mut Bench| {
        assert!(bench.alone(&token) == expected);
        bench.worker.executor.on_device()
    };
    let (mut bench, switches) = offloading();
    let copies = &switches.copies;
    let loaded = bench.worker.executor.on_device();
    copies.holds_downloads.store(true, Ordering::Relaxed);
    copies.holds_uploads.store(true, Ordering::Relaxed);
    assert_eq!(decode(&mut bench), loaded);
    assert!(matches!(copies.counts(), [0, 0, (1..)]), "an upload waits for its victim's slot");

    // Loading an expert abandons the swaps, and later tokens start them again.
    let id = ExpertId { layer: 5, index: 0 };
    bench.worker.executor.load_expert(id, &bench.checkpoint.expert(id)).unwrap();
    assert_eq!(decode(&mut bench), loaded);

    copies.holds_downloads.store(false, Ordering::Relaxed);
    let halfway = decode(&mut bench);
    assert!(halfway.len() < RESIDENT && halfway.is_subset(&loaded));
    copies.holds_uploads.store(false, Ordering::Relaxed);
    let swapped = decode(&mut bench);
    assert!(swapped.len() == RESIDENT && swapped != loaded);
    assert_eq!(bench.engine.offload_stats().device.bytes, RESIDENT as u64 * EXPERT_BYTES);
}

#[test]
fn a_token_beside_a_prompt_waits_for_no_upload() {
    let (mut bench, switches) = offloading();
    let mut token = bench.ask(bench.open(1), &tokens(1, 2));
    let mut prompt = bench.ask(bench.open(40), &tokens(40, 1));
    bench.rest();
    for request in [&mut token, &mut prompt] {
        poll(request).expect("answered").1.unwrap();
    }
    assert_eq!(bench.engine.activity().batches, 1);
    assert_matches!(switches.copies.counts(), [0, (1..), _]);
}

#[test]
fn a_failed_download_is_repeated_as_a_blocking_copy() {
    let (mut bench, switches) = offloading();
    let loaded = bench.worker.executor.on_device();
    switches.copies.fails_downloads.store(true, Ordering::Relaxed);
    for input in [tokens(1, 2), tokens(70, 1)] {
        assert!(bench.alone(&input) == Bench::new().alone(&input));
    }
    assert!(!bench.worker.executor.on_device().is_subset(&loaded));
}

#[test]
fn a_failed_allocation_leaves_the_expert_to_the_cpu() {
    let (mut bench, switches) = offloading();
    let loaded = bench.worker.executor.on_device();
    switches.copies.is_full.store(true, Ordering::Relaxed);
    for input in [tokens(1, 2), tokens(70, 1), tokens(300, 3)] {
        assert!(bench.alone(&input) == Bench::new().alone(&input));
    }
    assert_matches!(switches.copies.counts(), [(1..), (1..), _]);
    assert!(bench.worker.executor.on_device().is_subset(&loaded));
    switches.copies.is_full.store(false, Ordering::Relaxed);
    bench.alone(&tokens(1, 2));
    assert!(!bench.worker.executor.on_device().is_subset(&loaded));
}

#[test]
fn a_chunk_that_runs_out_of_device_memory_is_retried_and_later_chunks_regrow() {
    let (mut bench, switches) = offloading();
    let input = tokens(300, 1);
    *switches.fault.lock().unwrap() = Some(DeviceFault::Full { bytes: 1 });
    assert!(bench.alone(&input) == Bench::new().alone(&input));
    assert!(bench.engine.activity().batches > 1);
    for (seed, is_one_chunk) in [(2, false), (3, true)] {
        let before = bench.engine.activity().batches;
        prefill(&mut bench, &tokens(300, seed));
        assert_eq!(bench.engine.activity().batches - before == 1, is_one_chunk);
    }
}

#[test]
fn the_self_check_replaces_only_bad_background_copies() {
    let model = Checkpoint::open(Path::new(FIXTURE)).unwrap();
    let id = ExpertId { layer: 0, index: 0 };
    let weights = expert_weights(model.spec(), id, &model.expert(id)).unwrap();
    let falls_back = |copies: Copies| {
        let switches = Arc::new(Switches { copies, ..Switches::default() });
        let mut kernels = Faulty { inner: Box::new(CpuKernels::default()), switches: switches.clone() };
        SelfCheck::new(Device::Cuda(0), ExecutorKind::Tuned, 1, model.spec()).copies(&mut kernels, &weights);
        switches.copies.is_blocking.load(Ordering::Relaxed)
    };
    assert!(!falls_back(Copies::default()));
    assert!(!falls_back(Copies { is_full: true.into(), ..Copies::default() }));
    assert!(falls_back(Copies { fails_downloads: true.into(), ..Copies::default() }));
    for to in [Destination::Cache, Destination::Staging] {
        assert!(falls_back(Copies { garbles: Some(to), ..Copies::default() }), "{to:?}");
    }
}
