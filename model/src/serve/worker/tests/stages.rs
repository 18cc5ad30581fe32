//! Tests pipelines of workers in simulated time.

use std::assert_matches;
use std::{cell::RefCell, pin::pin, time::Duration};

use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;

use super::*;
use crate::serve::stage::{Lineage, StageError, StageSession};

mod disk;
#[path = "../../../../tests/it/stages/route.rs"]
mod route;

use route::Route;

/// Time between two rounds of every worker.
const TICK: Duration = Duration::from_millis(20);
/// A limit for detecting deadlocks, far above what any test needs.
const TICKS_MAX: usize = 100_000;

struct Chain(Vec<Bench>);

impl Chain {
    /// One worker for each of `kv_tokens`. Each runs one layer, except the last, which runs all remaining layers.
    fn new(family: &str, kv_tokens: &[usize]) -> Self {
        Self::over(&Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/families").join(family), kv_tokens)
    }

    fn over(dir: &Path, kv_tokens: &[usize]) -> Self {
        let now = Instant::now();
        let stage = |(index, tokens): (usize, &usize)| {
            let checkpoint = Checkpoint::open(dir).unwrap();
            let layers = index..if index + 1 == kv_tokens.len() { checkpoint.spec().layers().len() } else { index + 1 };
            let settings = EngineSettings {
                layers: Some(layers),
                kv_tokens: *tokens,
                page_tokens: 4,
                ..EngineSettings::default()
            };
            let (jobs, queue) = JobQueue::new(Arc::new(EngineState::new(checkpoint.spec().clone(), settings)));
            let worker = Worker::new(Box::new(CpuKernels::default()), jobs.state.clone());
            Bench { engine: Engine::new(jobs, Device::Cpu, "test"), worker, queue, now, checkpoint }
        };
        let mut chain = Self(kv_tokens.iter().enumerate().map(stage).collect());
        for engine in chain.engines() {
            chain.run(engine.load_checkpoint(&Checkpoint::open(dir).unwrap())).unwrap();
        }
        chain
    }

    fn engines(&self) -> Vec<Engine> {
        self.0.iter().map(|bench| bench.engine.clone()).collect()
    }

    fn tick(&mut self) {
        for bench in &mut self.0 {
            bench.round();
            bench.now += TICK;
        }
    }

    fn run<T>(&mut self, future: impl Future<Output = T>) -> T {
        self.run_all([future]).remove(0)
    }

    fn run_all<T>(&mut self, futures: impl IntoIterator<Item = impl Future<Output = T>>) -> Vec<T> {
        let mut tasks: Vec<_> = futures.into_iter().map(|future| (Box::pin(future), None)).collect();
        for _ in 0..TICKS_MAX {
            for (future, output) in tasks.iter_mut().filter(|(_, output)| output.is_none()) {
                *output = poll_once(future.as_mut());
            }
            if tasks.iter().all(|(_, output)| output.is_some()) {
                return tasks.into_iter().filter_map(|(_, output)| output).collect();
            }
            self.tick();
        }
        panic!("deadlock or livelock: {:?}", self.engines().iter().map(Engine::activity).collect::<Vec<_>>());
    }
}

pub(super) fn poll_once<T>(future: Pin<&mut impl Future<Output = T>>) -> Option<T> {
    match future.poll(&mut Context::from_waker(Waker::noop())) {
        Poll::Ready(output) => Some(output),
        Poll::Pending => None,
    }
}

async fn sleep(mut ticks: usize) {
    poll_fn(|_| ticks.checked_sub(1).map(|left| ticks = left).map_or(Poll::Ready(()), |()| Poll::Pending)).await;
}

/// A token sequence whose first two pages are the same for every `salt`.
fn text(count: usize, salt: u32) -> Vec<u32> {
    (0..count as u32).map(|index| (index * 13 + if index < 8 { 0 } else { salt * 31 }) % 317).collect()
}

/// Runs a prompt and then decodes the rest of `tokens`. Returns the last logits and the number of evictions.
async fn request(mut route: Route, tokens: Vec<u32>, prompt: usize, hop: impl AsyncFn()) -> (Vec<f32>, usize) {
    let mut logits = route.advance(0, &tokens[..prompt], Want::Last, &hop).await;
    for position in prompt..tokens.len() {
        logits = route.advance(position, &tokens[position..=position], Want::Last, &hop).await;
    }
    (logits, route.evictions)
}

#[test]
fn requests_that_compete_for_tiny_pools_all_finish_with_the_right_logits() {
    const TOKENS: usize = 100;
    for (family, pools) in
        [("mixtral", &[100, 180][..]), ("llama", &[180, 100]), ("qwen2-moe-windows", &[170, 100, 180])]
    {
        let mut whole = Chain::new(family, &[TOKENS]);
        let expected = [0, 1, 2].map(|salt| {
            let route = Route::open(&whole.engines(), TOKENS, 0);
            whole.run(request(route, text(TOKENS, salt), TOKENS, async || {})).0
        });
        let (mut chain, mut evictions) = (Chain::new(family, pools), 0);
        for seed in crate::serve::seeds(3) {
            let random = RefCell::new(ChaCha8Rng::seed_from_u64(seed));
            let draw = |end: usize| random.borrow_mut().random_range(0..end);
            // Now and then a message takes longer than the grace period.
            let hop = async || sleep(if draw(60) == 0 { 70 } else { draw(2) }).await;
            let engines = chain.engines();
            let requests = (0..4).map(|index| {
                // Priorities disagree with the order in which sessions are opened.
                let route = Route::open(&engines, TOKENS, draw(1000) as u64 * 4 + index);
                request(route, text(TOKENS, index as u32 % 3), [3, 10, 21, 60][draw(4)], &hop)
            });
            for (index, (logits, evicted)) in chain.run_all(requests).into_iter().enumerate() {
                assert!(logits == expected[index % 3], "request {index} on {family} with seed {seed}");
                evictions += evicted;
            }
            chain.tick();
            assert!(engines.iter().all(|engine| engine.activity().pages_used == 0));
        }
        assert!((1..200).contains(&evictions), "{evictions} evictions on {family}");
    }
}

#[test]
fn a_resized_stage_keeps_its_pages_and_their_output_rows() {
    let mut chain = Chain::new("mixtral", &[256, 256]);
    let (engines, tokens) = (chain.engines(), text(90, 2));
    chain.run(Route::open(&engines, 100, 1).advance(0, &text(90, 1), Want::Last, async || {}));
    let mut route = Route::open(&engines, 100, 2);
    let expected = chain.run(route.advance(0, &tokens, Want::Last, async || {}));
    let before = engines[0].activity().rows;
    chain.run(engines[0].resize_kv_keeping_cache(100)).unwrap();
    chain.run(engines[1].resize_kv(100)).unwrap();
    assert!(chain.run(route.advance(89, &tokens[89..], Want::Last, async || {})) == expected);
    assert!(engines[0].activity().rows - before < 32);
}

#[test]
fn the_older_request_wins_a_page_deadlock() {
    for priorities in [[1, 2], [2, 1]] {
        let mut chain = Chain::new("mixtral", &[100, 100]);
        let (engines, texts) = (chain.engines(), [text(91, 1), text(91, 2)]);
        let [mut upstream, mut downstream] = priorities.map(|priority| Route::open(&engines, 100, priority));
        // One request loses its pages on the first stage only, and the other takes them.
        chain.run(downstream.advance(0, &texts[0][..90], Want::Nothing, async || {}));
        chain.run(engines[0].resize_kv(100)).unwrap();
        chain.run(upstream.sessions[0].run(0, &texts[1][..90], None, Lineage::TOKENS, Want::Nothing)).unwrap();

        let requests = [(upstream, 0, &texts[1][..]), (downstream, 90, &texts[0][90..])];
        let rows_before = engines.iter().map(|engine| engine.activity().rows).collect::<Vec<_>>();
        let rows_when_done = chain.run_all(requests.map(async |(mut route, position, tokens)| {
            route.advance(position, tokens, Want::Last, async || {}).await;
            engines.iter().zip(&rows_before).map(|(engine, before)| engine.activity().rows - before).collect::<Vec<_>>()
        }));
        // The older one finishes first, and computes a single row on the stage that it held.
        let older = usize::from(priorities[0] > priorities[1]);
        assert_eq!(rows_when_done[older][older], 1, "{rows_when_done:?}");
    }
}

#[test]
fn a_resume_waits_for_the_batch_of_a_cancelled_run() {
    let mut chain = Chain::new("mixtral", &[256, 256]);
    let (engine, tokens) = (chain.engines().remove(0), text(30, 1));
    let [mut cancelled, mut other] = [1, 2].map(|priority| engine.open_stage(64, priority).unwrap());
    let mut beside = pin!(other.run(0, &[9; 20], None, Lineage::TOKENS, Want::Nothing));
    {
        let run = pin!(cancelled.run(0, &tokens, None, Lineage::TOKENS, Want::Nothing));
        assert!(poll_once(run).is_none() && poll_once(beside.as_mut()).is_none());
        chain.tick();
        assert!(chain.0[0].worker.batches.has_batch_in_flight());
    }
    assert_eq!(cancelled.held(), 0);
    let resumed = chain.run(cancelled.resume(&tokens, Lineage::TOKENS)).unwrap();
    assert_eq!((resumed.held, resumed.cached), (30, 0), "the batch went on for the other session");
}

#[test]
fn a_shutdown_fails_work_that_is_queued_or_in_a_batch() {
    let mut chain = Chain::new("mixtral", &[256]);
    let Bench { engine, worker, queue, now, .. } = &mut chain.0[0];
    let [mut first, mut second] = [engine.open_session(64).unwrap(), engine.open_session(64).unwrap()];
    let mut in_batch = pin!(first.advance(&[1; 20], Want::Last));
    assert!(poll_once(in_batch.as_mut()).is_none());
    worker.guarded(None, queue, &|| *now).unwrap();
    let mut queued = pin!(second.advance(&[2; 20], Want::Last));
    assert!(poll_once(queued.as_mut()).is_none());

    let engine = engine.clone();
    assert!(poll_once(pin!(engine.shut_down())).is_none(), "the worker still has its tensors");
    assert_eq!(worker.guarded(None, queue, &|| *now), None);
    drop(chain);
    assert_matches!(poll_once(in_batch), Some(Err(EngineError::Stopped)));
    assert_matches!(poll_once(queued), Some(Err(EngineError::Stopped)));
}

#[test]
fn long_chunks_on_stages_match_one_engine() {
    let (mut whole, dir) = families::bench_of("qwen3_5-moe-text", 1024);
    let (mut chain, tokens) = (Chain::over(dir.path(), &[1024; 2]), families::prompt(400, 1));
    chain.0.iter_mut().for_each(|bench| bench.worker.batches.set_long_rows(416));
    let (mut rows, mut lineage, mut logits) = (None, Lineage::TOKENS, Vec::new());
    for engine in chain.engines() {
        let mut session = engine.open_stage(400, 0).unwrap();
        let ran = chain.run(session.run(0, &tokens, rows, lineage, Want::Last)).unwrap();
        (rows, lineage, logits) = (Some(ran.rows), ran.lineage, ran.advanced.logits);
    }
    assert!(logits == whole.alone(&tokens).0);
}
