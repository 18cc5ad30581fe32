//! Steps the worker loop round by round, with real sessions, no thread and a manual clock.

use std::{
    assert_matches,
    path::Path,
    pin::Pin,
    sync::{
        Mutex,
        atomic::{AtomicBool, AtomicUsize, Ordering},
    },
    task::{Context, Waker},
};

use coel_common::codec::RowFormat;
use coel_kernels::{
    DeviceCache, DeviceExpert, DeviceMatrix, DeviceRows, DeviceVector, DeviceWork, Gated,
    angles::Rotary,
    cpu::CpuKernels,
    kv::{CacheShape, Span},
    routing::Routing,
    streaming::{Destination, PendingExpert},
};
use coel_weights::{
    checkpoint::Checkpoint,
    layout::ExpertId,
    slices::{Precision, Weight},
};
use tokio::sync::oneshot;

use super::*;
use crate::{
    nn::{
        batch::Want,
        expert_call::{ExpertCall, by_expert},
    },
    serve::{
        engine::Engine,
        expert_source::{Arrangement, ExpertOutputs, ExpertRequest, ExpertSource, Share, SourceError},
        jobs::JobQueue,
        options::EngineSettings,
        requests::RemoteCall,
        results::{Advanced, Routes},
        session::Session,
    },
};

const FIXTURE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/fixture");

/// The bundled model on a worker that the test steps.
struct Bench {
    engine: Engine,
    worker: Worker,
    queue: mpsc::Receiver<Job>,
    now: Instant,
    checkpoint: Checkpoint,
}

type AdvanceResult = Result<(Advanced, Routes), EngineError>;

/// A request in progress. It owns the session, as a task would.
type Request = Pin<Box<dyn Future<Output = (Session, AdvanceResult)>>>;

impl Bench {
    fn new() -> Self {
        Self::with(Box::new(CpuKernels::default()), None)
    }

    /// A bench with a device budget for experts. The other experts use CPU offload, which has the same kernel class
    /// here.
    fn with_device_budget(device_expert_bytes: Option<u64>) -> Self {
        Self::with(Box::new(CpuKernels::default()), device_expert_bytes)
    }

    fn with(kernels: Box<dyn DynKernels>, device_expert_bytes: Option<u64>) -> Self {
        Self::build(kernels, device_expert_bytes, 1024)
    }

    fn build(kernels: Box<dyn DynKernels>, device_expert_bytes: Option<u64>, kv_tokens: usize) -> Self {
        Self::over(Path::new(FIXTURE), kernels, device_expert_bytes, kv_tokens)
    }

    /// Like `build`, with the model in `dir`.
    fn over(dir: &Path, kernels: Box<dyn DynKernels>, device_expert_bytes: Option<u64>, kv_tokens: usize) -> Self {
        let checkpoint = Checkpoint::open(dir).unwrap();
        let settings = EngineSettings { kv_tokens, page_tokens: 16, device_expert_bytes, ..EngineSettings::default() };
        let state = EngineState::new(checkpoint.spec().clone(), settings);
        let (jobs, queue) = JobQueue::new(Arc::new(state));
        let mut worker = Worker::new(kernels, jobs.state.clone());
        let engine = Engine::new(jobs, Device::Cpu, "test");
        worker.executor.load_trunk(&checkpoint.trunk(), false).unwrap();
        for id in checkpoint.spec().experts() {
            worker.executor.load_expert(id, &checkpoint.expert(id)).unwrap();
        }
        Self { engine, worker, queue, now: Instant::now(), checkpoint }
    }

    fn round(&mut self) -> Turn {
        self.worker.guarded(None, &mut self.queue, &|| self.now).expect("the compute thread keeps running")
    }

    /// Runs rounds until the worker is idle, advancing the clock as needed.
    fn rest(&mut self) {
        loop {
            match self.round() {
                Turn::Again => {}
                Turn::Wait(Some(until)) => self.now = until,
                Turn::Wait(None) => return,
            }
        }
    }

    /// Submits an advance, and returns the future to poll for its result.
    fn ask(&self, mut session: Session, tokens: &[u32]) -> Request {
        let tokens = tokens.to_vec();
        let mut request: Request = Box::pin(async move {
            let result = session.advance_watched(&tokens, Want::Last).await;
            (session, result)
        });
        assert!(poll(&mut request).is_none(), "the job is still queued");
        request
    }

    fn open(&self, capacity: usize) -> Session {
        self.engine.open_session(capacity).unwrap()
    }

    /// The logits and routes of `tokens`, computed in an unbatched session.
    fn alone(&mut self, tokens: &[u32]) -> (Vec<f32>, Routes) {
        let mut request = self.ask(self.open(tokens.len()), tokens);
        self.rest();
        let (advanced, routes) = poll(&mut request).expect("the request has completed").1.unwrap();
        drop(request);
        self.rest();
        (advanced.logits, routes)
    }

    fn drop_expert(&mut self, layer: u16, index: u16) {
        assert!(self.worker.executor.drop_expert(ExpertId { layer, index }));
    }
}

fn poll(request: &mut Request) -> Option<(Session, AdvanceResult)> {
    match request.as_mut().poll(&mut Context::from_waker(Waker::noop())) {
        Poll::Ready(done) => Some(done),
        Poll::Pending => None,
    }
}

fn tokens(count: usize, salt: u32) -> Vec<u32> {
    (0..count as u32).map(|index| (index * index * 7 + index * 13 + salt * 101 + 5) % 4096).collect()
}

/// Experts that `routes` use in a layer.
fn used(routes: &Routes, layer: usize) -> Vec<u16> {
    by_expert(&routes[layer]).into_keys().collect()
}

#[test]
fn a_peers_call_is_served_between_two_layers_of_a_prompt() {
    let mut bench = Bench::new();
    let mut prompt = bench.ask(bench.open(500), &tokens(500, 1));
    let hidden = bench.checkpoint.spec().hidden_size();
    let rows: Vec<f32> = (0..3 * hidden).map(|index| (index % 17) as f32 / 16.0 - 0.5).collect();
    let call = |bench: &mut Bench| {
        let engine = bench.engine.clone();
        let mut call = Box::pin(engine.run_experts(2, rows.clone(), vec![(3, vec![0, 2]), (5, vec![1])]));
        let context = &mut Context::from_waker(Waker::noop());
        assert!(call.as_mut().poll(context).is_pending(), "the job is still queued");
        let turn = bench.round();
        let Poll::Ready(outputs) = call.as_mut().poll(context) else { panic!("not served within the round") };
        (turn, outputs.unwrap())
    };
    let (turn, expected) = call(&mut bench);
    assert_eq!((turn, expected.len()), (Turn::Again, 3 * hidden));
    let mut rounds = 1;
    while poll(&mut prompt).is_none() {
        let (_, answer) = call(&mut bench);
        assert_eq!(answer, expected);
        rounds += 1;
    }
    assert_eq!(rounds, 2 * 7, "two batches, each with one round to start and six for its layers");
}

#[test]
fn batched_sessions_match_unbatched_results() {
    let mut bench = Bench::new();
    let inputs: Vec<_> = (0..8).map(|salt| tokens(1 + 9 * salt as usize, salt)).collect();
    let expected: Vec<_> = inputs.iter().map(|input| bench.alone(input)).collect();
    let before = bench.engine.activity();
    let mut requests: Vec<_> = inputs.iter().map(|input| bench.ask(bench.open(80), input)).collect();
    bench.rest();
    let activity = bench.engine.activity();
    let rows: usize = inputs.iter().map(Vec::len).sum();
    assert_eq!((activity.rows - before.rows, activity.waiting), (rows as u64, 0));
    assert!(activity.batches - before.batches < 8, "{activity:?}");
    for (request, (logits, routes)) in requests.iter_mut().zip(expected) {
        let (session, result) = poll(request).expect("the request has completed");
        let (advanced, seen) = result.unwrap();
        assert_eq!((advanced.pairs_here, advanced.pairs_elsewhere), (24 * session.used() as u64, 0));
        assert_eq!(advanced.precisions, [Precision::Exact].into());
        assert!(advanced.logits == logits && seen == routes);
    }
    drop(requests);
    bench.rest();
    assert_eq!(bench.engine.activity().pages_used, 0);
}

#[test]
fn a_batch_waits_until_sessions_return_or_close() {
    let mut bench = Bench::new();
    let mut requests: Vec<_> = (0..3).map(|salt| bench.ask(bench.open(8), &tokens(1, salt))).collect();
    bench.rest();
    let mut sessions: Vec<_> = requests.iter_mut().map(|request| poll(request).unwrap().0).collect();
    drop(requests);
    let mut first = bench.ask(sessions.pop().unwrap(), &[7]);
    assert_matches!(bench.round(), Turn::Wait(Some(until)) if until > bench.now);
    // One session returns and the other closes, so the batch need not wait.
    let mut second = bench.ask(sessions.pop().unwrap(), &[8]);
    drop(sessions);
    let before = bench.engine.activity();
    bench.rest();
    assert!(poll(&mut first).is_some() && poll(&mut second).is_some());
    let after = bench.engine.activity();
    assert_eq!((after.batches - before.batches, after.rows - before.rows), (1, 2));
}

#[test]
fn a_missing_expert_fails_only_its_requests_and_keeps_their_sessions() {
    let mut bench = Bench::new();
    let inputs = [tokens(3, 1), tokens(2, 2), tokens(2, 3)];
    let expected = inputs.clone().map(|input| bench.alone(&input));
    // Find an expert of layer 4 that only the first request needs.
    let others: Vec<u16> = [1, 2].iter().flat_map(|index| used(&expected[*index].1, 4)).collect();
    let missing = used(&expected[0].1, 4)
        .into_iter()
        .find(|expert| !others.contains(expert))
        .expect("the first request uses an expert that the others do not");
    bench.drop_expert(4, missing);
    let mut requests = inputs.clone().map(|input| bench.ask(bench.open(8), &input));
    bench.rest();
    let [first, rest @ ..] = &mut requests;
    let (session, result) = poll(first).expect("the request has finished");
    let message = result.unwrap_err().to_string();
    assert_eq!((session.used(), message), (0, format!("layer 4 expert {missing} is not held here")));
    for (request, (logits, routes)) in rest.iter_mut().zip(&expected[1..]) {
        let (advanced, seen) = poll(request).expect("the request has completed").1.unwrap();
        assert!(advanced.logits == *logits && seen == *routes);
        assert_eq!(advanced.pairs_here, 2 * 24, "pairs are counted once, though computed twice");
    }
    // Once the expert is loaded, the session continues.
    let id = ExpertId { layer: 4, index: missing };
    bench.worker.executor.load_expert(id, &bench.checkpoint.expert(id)).unwrap();
    let mut again = bench.ask(session, &inputs[0]);
    bench.rest();
    assert!(poll(&mut again).unwrap().1.unwrap().0.logits == expected[0].0);
}

#[test]
fn pages_of_a_dropped_session_are_freed_after_its_batch() {
    let mut bench = Bench::new();
    let gone = bench.ask(bench.open(160), &tokens(160, 1));
    let mut stays = bench.ask(bench.open(16), &tokens(3, 2));
    bench.round();
    bench.round();
    drop(gone);
    assert_eq!(bench.engine.activity().pages_used, 11, "the running batch still holds the pages");
    bench.rest();
    assert_eq!(bench.engine.activity().pages_used, 1);
    let (session, result) = poll(&mut stays).unwrap();
    assert!(result.unwrap().0.logits == bench.alone(&tokens(3, 2)).0);
    drop(session);
    // A batch whose requests are all cancelled is dropped.
    let all = bench.ask(bench.open(160), &tokens(160, 1));
    bench.round();
    drop(all);
    assert_eq!(bench.engine.activity().pages_used, 10);
    assert_eq!(bench.round(), Turn::Wait(None));
    assert_eq!(bench.engine.activity().pages_used, 0);
}

#[test]
fn a_cancelled_advance_leaves_the_session_unchanged() {
    let mut bench = Bench::new();
    let mut session = bench.open(300);
    let given_up = tokens(280, 9);
    {
        let mut advance = Box::pin(session.advance(&given_up, Want::Last));
        assert!(advance.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_pending());
        (0..3).for_each(|_| _ = bench.round());
    }
    let mut request = bench.ask(session, &tokens(20, 4));
    bench.rest();
    let (session, result) = poll(&mut request).unwrap();
    assert_eq!(session.used(), 20);
    assert!(result.unwrap().0.logits == bench.alone(&tokens(20, 4)).0);
}

/// A mock source that queues requests for the test to reply to.
#[derive(Default)]
struct Held(Mutex<Vec<ExpertRequest>>);

impl ExpertSource for Held {
    fn ask(&self, request: ExpertRequest) {
        self.0.lock().unwrap().push(request);
    }

    fn arrangement(&self) -> Arrangement {
        Arrangement::default()
    }
}

impl Held {
    fn take(&self) -> Vec<ExpertRequest> {
        std::mem::take(&mut self.0.lock().unwrap())
    }
}

/// Runs an expert call on a bench that has all its experts in memory.
fn compute(bench: &mut Bench, layer: u16, rows: Vec<f32>, experts: Vec<(u16, Vec<u32>)>) -> Vec<f32> {
    let (reply, mut answer) = oneshot::channel();
    bench.worker.work(Job::RunExperts {
        call: RemoteCall { layer, rows, format: RowFormat::F32, experts, terms: Vec::new() },
        reply,
    });
    answer.try_recv().expect("nothing is on disk").unwrap().outputs
}

#[test]
fn exact_experts_do_not_compute_on_quantized_rows() {
    let mut bench = Bench::new();
    let (layer, expert) = (bench.checkpoint.spec().experts().next().unwrap().layer, 0);
    let rows = vec![0.5; bench.checkpoint.spec().hidden_size()];
    let (reply, mut answer) = oneshot::channel();
    let call =
        RemoteCall { layer, rows, format: RowFormat::Quantized, experts: vec![(expert, vec![0])], terms: Vec::new() };
    bench.worker.work(Job::RunExperts { call, reply });
    let refused = answer.try_recv().expect("nothing is on disk");
    assert_matches!(refused, Err(EngineError::RowsWanted(_)));
}

/// Two engines: one that lacks every third expert, and one that has them all.
fn apart() -> (Bench, Bench, Arc<Held>) {
    let (mut bench, other) = (Bench::new(), Bench::new());
    for id in bench.checkpoint.spec().experts().filter(|id| id.index % 3 == 0) {
        bench.drop_expert(id.layer, id.index);
    }
    let source = Arc::new(Held::default());
    bench.engine.set_source(source.clone());
    (bench, other, source)
}

/// The outputs of `call` on `bench`, in slot order.
fn outputs(bench: &mut Bench, call: &ExpertCall) -> Vec<f32> {
    let pairs = by_expert(&call.routes);
    let calls = pairs.iter().map(|(index, pairs)| (*index, pairs.iter().map(|pair| pair.row).collect()));
    let outputs = compute(bench, call.layer, call.rows.clone(), calls.collect());
    let mut values = vec![f32::NAN; outputs.len()];
    for (pair, row) in pairs.values().flatten().zip(outputs.chunks_exact(call.hidden)) {
        values[pair.slot as usize * call.hidden..][..call.hidden].copy_from_slice(row);
    }
    values
}

/// Replies to a request with the outputs of `bench`, as a host of kernel class `class`.
fn serve(bench: &mut Bench, request: ExpertRequest, class: &str) {
    let sums = request.call.sums(&outputs(bench, &request.call));
    let slots = (0..request.call.slots() as u32).collect();
    let shares = vec![Share { host: 2, elsewhere: Some(class.into()), is_fallback: false, slots }];
    request.reply.answer(Ok(ExpertOutputs { sums, shares }));
}

#[test]
fn cpu_offload_is_bit_identical_within_a_kernel_class() {
    let prompts = [tokens(70, 1), tokens(1, 2), tokens(9, 3)];
    let run = |bench: &mut Bench| prompts.clone().map(|prompt| bench.alone(&prompt));
    let expected = run(&mut Bench::new());
    let expert = 3 * 96 * 256 * 2;
    for room in [0, 1, 40, 143, 144] {
        let mut bench = Bench::with_device_budget(Some(room * expert));
        assert!(run(&mut bench) == expected, "mapped weights, room for {room} experts");
        let before = bench.engine.offload_stats().device;
        assert!(before.bytes <= room * expert, "{before:?}");
        // Owned weights are freed on promotion, and copied back on demotion.
        for id in bench.checkpoint.spec().experts() {
            let tensors = bench.checkpoint.expert(id).moved(|_, bytes| bytes.owned()).unwrap();
            bench.worker.executor.load_expert(id, &tensors).unwrap();
        }
        for _ in 0..3 {
            assert!(run(&mut bench) == expected, "owned weights, room for {room} experts");
        }
        let device = bench.engine.offload_stats().device;
        assert!(device.bytes <= room * expert, "{device:?}");
        assert_eq!(device.on_cpu + device.promoted > 0, room < 144, "{device:?}");
        assert_eq!(device.hits > 0, room > 0, "{device:?}");
        assert_eq!(bench.engine.memory().cpu_offload_bytes, 144 * expert - device.bytes);
    }
}

#[test]
fn a_call_combines_device_and_offloaded_experts() {
    let hidden = 256;
    let rows: Vec<f32> = (0..5 * hidden).map(|index| (index % 17) as f32 / 16.0 - 0.5).collect();
    // The call names one expert twice, and one without rows.
    let calls = vec![(7, vec![0, 2]), (3, vec![1]), (23, vec![]), (7, vec![4]), (0, vec![3])];
    let run = |bench: &mut Bench| compute(bench, 2, rows.clone(), calls.clone());
    let expected = run(&mut Bench::new());
    for room in [0, 52, 54, 56, 72, 144] {
        let mut bench = Bench::with_device_budget(Some(room * 3 * 96 * 256 * 2));
        for _ in 0..4 {
            assert!(run(&mut bench) == expected, "room for {room}");
        }
        assert_eq!(bench.worker.executor.on_device().len(), room as usize);
    }
}

/// Fault injection switches and counters for [`Faulty`].
#[derive(Default)]
struct Switches {
    panics: AtomicBool,
    lost: AtomicBool,
    /// Raised by the next operation.
    fault: Mutex<Option<DeviceFault>>,
    /// Drops the next attention: its output is wrong, and only the next read fails.
    drops: AtomicBool,
    has_dropped: AtomicBool,
    exports_pages: AtomicBool,
    /// Rows whose logits were computed.
    logit_rows: AtomicUsize,
    copies: offloaded::Copies,
}

/// CPU kernels that panic on demand, once or permanently.
struct Faulty {
    inner: Box<dyn DynKernels>,
    switches: Arc<Switches>,
}

impl Faulty {
    fn bench() -> (Bench, Arc<Switches>) {
        let switches = Arc::new(Switches::default());
        let inner = Box::new(CpuKernels::default());
        (Bench::with(Box::new(Self { inner, switches: switches.clone() }), None), switches)
    }

    fn check(&self) {
        let fault = self.switches.fault.lock().unwrap().take();
        if let Some(fault) = fault {
            fault.raise();
        }
        assert!(!self.switches.lost.load(Ordering::Relaxed), "device lost");
        assert!(!self.switches.panics.swap(false, Ordering::Relaxed), "out of device memory");
    }

    fn check_read(&self) {
        if self.switches.has_dropped.swap(false, Ordering::Relaxed) {
            DeviceFault::Failed("work was dropped".into()).raise();
        }
    }
}

impl DynKernels for Faulty {
    fn class(&self) -> String {
        self.inner.class()
    }

    fn matrix(&self, weight: Weight) -> DeviceMatrix {
        self.inner.matrix(weight)
    }

    fn expert(&self, weights: Gated<Weight>) -> DeviceExpert {
        self.check();
        self.inner.expert(weights)
    }

    fn expert_weights(&self, expert: &DeviceExpert) -> Gated<Weight> {
        self.inner.expert_weights(expert)
    }

    fn start_expert_upload(&self, weights: &Gated<Weight>, to: Destination) -> Option<DeviceExpert> {
        self.inner.start_expert_upload(&self.switches.copies.start_upload(weights, to), to)
    }

    fn use_blocking_copies(&self) -> bool {
        !self.switches.copies.is_blocking.swap(true, Ordering::Relaxed)
    }

    fn is_expert_uploaded(&self, _: &DeviceExpert) -> bool {
        !self.switches.copies.holds_uploads.load(Ordering::Relaxed)
    }

    fn start_expert_download(&self, expert: &DeviceExpert) -> PendingExpert {
        let switches = self.switches.clone();
        switches.copies.downloads.fetch_add(1, Ordering::Relaxed);
        let mut poll = self.inner.start_expert_download(expert);
        Box::new(move || if switches.copies.has_downloaded() { poll() } else { None })
    }

    fn expert_bytes(&self, weights: &Gated<Weight>) -> u64 {
        self.inner.expert_bytes(weights)
    }

    fn reserve(&self, bytes: u64) {
        self.inner.reserve(bytes);
    }

    fn wait(&self) {
        self.inner.wait();
    }

    fn vector(&self, values: Vec<f32>) -> DeviceVector {
        self.inner.vector(values)
    }

    fn upload(&self, values: Vec<f32>, width: usize) -> DeviceRows {
        self.inner.upload(values, width)
    }

    fn download(&self, rows: DeviceRows) -> Vec<f32> {
        self.check_read();
        self.inner.download(rows)
    }

    fn can_export_pages(&self) -> bool {
        self.switches.exports_pages.load(Ordering::Relaxed)
    }

    fn export_pages(&self, cache: &DeviceCache, layer: usize, pages: &[u32]) -> Vec<u8> {
        self.check_read();
        self.inner.export_pages(cache, layer, pages)
    }

    fn routing(&mut self) -> Option<&mut dyn Routing> {
        self.inner.routing()
    }

    fn select(&self, rows: &DeviceRows, ranges: &[(usize, usize)]) -> DeviceRows {
        self.switches.logit_rows.fetch_add(ranges.iter().map(|(_, count)| count).sum(), Ordering::Relaxed);
        self.inner.select(rows, ranges)
    }

    fn linears(&mut self, x: &DeviceRows, matrices: &[(&DeviceMatrix, Option<&DeviceVector>)]) -> Vec<DeviceRows> {
        self.check();
        self.inner.linears(x, matrices)
    }

    fn rms_norm(&mut self, x: &DeviceRows, weight: &DeviceVector, eps: f32) -> DeviceRows {
        self.inner.rms_norm(x, weight, eps)
    }

    fn add_norm(&mut self, a: &DeviceRows, b: DeviceRows, weight: &DeviceVector, eps: f32) -> [DeviceRows; 2] {
        self.inner.add_norm(a, b, weight, eps)
    }

    fn cache(&self, shape: CacheShape) -> DeviceCache {
        self.inner.cache(shape)
    }

    fn append(
        &mut self,
        cache: &mut DeviceCache,
        layer: usize,
        spans: &[Span<'_>],
        qkv: [DeviceRows; 3],
        rotary: Rotary<'_, DeviceVector>,
    ) -> DeviceRows {
        self.inner.append(cache, layer, spans, qkv, rotary)
    }

    fn attention(
        &mut self,
        q: DeviceRows,
        cache: &DeviceCache,
        layer: usize,
        window: Option<usize>,
        spans: &[Span<'_>],
    ) -> DeviceRows {
        if self.switches.drops.swap(false, Ordering::Relaxed) {
            self.switches.has_dropped.store(true, Ordering::Relaxed);
            return q;
        }
        self.inner.attention(q, cache, layer, window, spans)
    }

    fn experts(&mut self, x: &DeviceRows, work: &[DeviceWork<'_>]) -> DeviceRows {
        self.check();
        self.inner.experts(x, work)
    }
}

mod coalescing;
mod drafts;
mod families;
mod health;
mod long;
mod offloaded;
mod panics;
mod prefix;
mod reconfiguring;
mod remote_experts;
mod stages;
mod streamed;

#[test]
fn an_expert_whose_file_is_gone_is_not_held() {
    let dir = tempfile::tempdir().unwrap();
    for file in ["config.json", "model.safetensors"] {
        std::fs::copy(Path::new(FIXTURE).join(file), dir.path().join(file)).unwrap();
    }
    let (id, gone) = (ExpertId { layer: 5, index: 23 }, Checkpoint::open(dir.path()).unwrap());
    let file = std::fs::File::options().write(true).open(dir.path().join("model.safetensors")).unwrap();
    file.set_len(4096).unwrap();
    // Read the truncated mapping, as an upload to the device would.
    let tensors = gone.expert(id);
    assert!(tensors.iter().all(|(_, view)| view.bytes.as_slice().iter().all(|byte| *byte == 0)));

    let mut bench = Bench::with_device_budget(Some(1 << 20));
    let refused = bench.worker.executor.load_expert(id, &tensors).unwrap_err().to_string();
    assert!(refused.contains("model.safetensors"), "{refused}");
    assert!(!bench.worker.executor.drop_expert(id));
}
