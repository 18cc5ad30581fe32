//! Runs one stage of a training run: a worker on a thread of its own, at low priority.

use std::convert::Infallible;
use std::ops::Range;
use std::sync::atomic::Ordering;
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

use coel_autodiff::{Device, Part, Source, lent_bytes};
use coel_base::metrics::Metrics;
use coel_base::system::run_blocking;
use coel_model::serve::device_name::Device as EngineDevice;
use coel_model::system::guest::{Foreground, give_way};
use coel_os::process::trim_heap;
use coel_placement::size::Size;
use coel_store::{Blobs, Pinned};
use coel_train::{MESSAGE_BYTES_MAX, Request, Stage, StageError, Worker};
use tokio::sync::oneshot;
use tokio::time::sleep;
use tracing::info;

use super::admission::{Grant, MemoryBounds};
use super::gate::Gate;
use super::link::Link;
use super::weights::{self, StoredPart};
use super::wire::{self, Capacity, Fault, HELLO_BYTES_MAX, Hello, Job, Open, Packet, Ready};
use super::{ModelTraining, Training};
use crate::catalog::registry::ModelMeta;
use crate::deployment::hosting::LoadProgress;
use crate::deployment::hosting::on_disk::DiskProgress;
use crate::util::training::{Counted, TrainingShare};

const SERVING_POLL: Duration = Duration::from_millis(20);

/// An encoded request and its reply channel.
type Call = (Vec<u8>, oneshot::Sender<Result<Vec<u8>, StageError>>);

/// A result that the worker's thread has yet to deliver.
type Pending<T> = oneshot::Receiver<Result<T, StageError>>;

/// The resources that a stage holds. The stage's thread drops the lease after the worker, so the next run cannot begin
/// while the worker's memory is still in use.
struct Lease {
    _weights: Pinned,
    counted: Counted,
    gate: Arc<Gate>,
    layers: usize,
    metrics: Arc<Metrics>,
}

impl Lease {
    /// Adds the lease to the metrics if `sign` is 1, and removes it if `sign` is -1.
    fn report(&self, sign: i64) {
        self.metrics.training.layers.inc_by(sign * self.layers as i64);
        self.metrics.training.memory_bytes.inc_by(sign * self.counted.share.host_bytes as i64);
    }
}

impl Drop for Lease {
    fn drop(&mut self) {
        trim_heap();
        self.report(-1);
    }
}

struct CloseOnDrop(Arc<Gate>);

impl Drop for CloseOnDrop {
    fn drop(&mut self) {
        self.0.close();
    }
}

/// Runs `work`, and meanwhile sends heartbeats with the download progress to the other side of `link`.
pub(super) async fn with_progress<T>(
    link: &mut Link,
    progress: &DiskProgress,
    work: impl Future<Output = Result<T, Fault>>,
) -> Result<T, Fault> {
    let done = &progress.done;
    let total = &progress.total;
    link.during(work, || Packet::Progress { done: done.load(Ordering::Relaxed), total: total.load(Ordering::Relaxed) })
        .await
}

impl Training {
    /// Serves one stream of the node named `client`.
    pub(super) async fn host(&self, link: &mut Link, client: &str) -> Result<(), Fault> {
        match wire::decode(&link.recv_message(HELLO_BYTES_MAX).await?)? {
            Hello::Probe(job) => link.send_message(wire::encode(&self.of(job.model)?.probe(&job).await?)).await,
            Hello::Open(open) => self.of(open.job.model)?.run_stage(link, open, client).await,
        }
    }
}

impl ModelTraining<'_> {
    pub(super) async fn probe(&self, job: &Job) -> Result<Capacity, Fault> {
        self.check_allowed()?;
        self.all.runs.check_idle(job.run)?;
        self.check_disk()?;
        let meta = self.meta()?;
        self.capacity(&meta, job).await
    }

    fn check_allowed(&self) -> Result<(), Fault> {
        match self.all.memory_bytes {
            Some(0) => Err(Fault::Failed("it refuses training (--train-memory 0)".into())),
            _ => Ok(()),
        }
    }

    /// Fails if the weights that the node must serve no longer fit its disk quota. Training can cause that by pinning
    /// blobs, so it has to give way.
    fn check_disk(&self) -> Result<(), Fault> {
        let LoadProgress { bytes_assigned, bytes_held, problem } = self.node.loaded.progress();
        let is_full = || self.node.blobs.usage().room_bytes().is_some_and(|room| bytes_held + room < bytes_assigned);
        if problem.is_some() && is_full() {
            Err(Fault::Lost("it needs all of its --disk for the weights that it serves".into()))
        } else {
            Ok(())
        }
    }

    async fn run_stage(&self, link: &mut Link, open: Open, client: &str) -> Result<(), Fault> {
        self.check_allowed()?;
        let meta = self.meta()?;
        let layers = usize::from(open.layers.start)..usize::from(open.layers.end);
        let unhashed_by_layer = self.parts_by_layer(&meta, &open.job)?;
        let unhashed: Vec<_> = unhashed_by_layer.get(layers.clone()).unwrap_or_default().iter().flatten().collect();
        // List the parts again, from the metadata that has their hashes.
        let meta = self.with_hashes(link, &unhashed).await?;
        let all_layers = self.parts_by_layer(&meta, &open.job)?;
        let own_layers = all_layers.get(layers.clone()).filter(|own| !own.is_empty());
        let own_layers = own_layers.ok_or_else(|| Fault::invalid("the model has no such layers"))?;
        let gate = CloseOnDrop(self.all.runs.admit(open.job.run, open.stages_here, client)?);

        let per_layer = own_layers.iter().map(|parts| parts.iter().map(StoredPart::of).collect());
        let stored: Vec<Vec<StoredPart>> = per_layer.collect::<Result<_, _>>()?;
        let largest_layer_bytes =
            stored.iter().map(|parts| parts.iter().map(StoredPart::bytes).sum()).max().unwrap_or(0);
        // The grant covers the weights of one layer at a time. The rest is for the worker.
        let layer_bytes = lent_bytes(meta.sizes.spec(), largest_layer_bytes);
        let (device, grant) = self.grant(&open, &layers).await;
        let Some(worker_bytes) = grant.bytes.checked_sub(layer_bytes).filter(|bytes| *bytes > 0) else {
            return Err(Fault::Failed(format!("the weights of one layer take {}, and {grant}", Size(layer_bytes))));
        };

        let parts = own_layers.iter().flatten().collect::<Vec<_>>();
        let progress = DiskProgress::default();
        let fetch = async { Ok(self.node.keep_on_disk(&meta, &parts, &progress).await?) };
        let pinned = with_progress(link, &progress, fetch).await?;

        let is_gpu = matches!(device, Device::Cuda(_));
        let share = TrainingShare {
            host_bytes: grant.bytes,
            gpu_bytes: if is_gpu { grant.bytes } else { 0 },
            ..TrainingShare::default()
        };
        let evicted = share.evicted.clone();
        let metrics = self.node.metrics.clone();
        let source = layer_source(
            self.node.blobs.clone(),
            layers.start,
            stored,
            gate.0.clone(),
            self.foreground(),
            metrics.clone(),
            self.all.threads,
        );
        let counted = self.all.load.count(share);
        let lease = Lease { _weights: pinned, counted, gate: gate.0.clone(), layers: layers.len(), metrics };
        lease.report(1);
        let (calls, started) = self.spawn(meta.clone(), layers.clone(), source, device, worker_bytes, lease)?;
        let description = format!(
            "{}, {}, up to {}",
            if is_gpu { "CUDA" } else { "CPU" },
            weights::precisions(&meta, &parts),
            Size(grant.bytes)
        );
        info!(client, ?layers, description, "training began");
        let request_bytes_max =
            usize::try_from(worker_bytes).map_or(MESSAGE_BYTES_MAX, |bytes| bytes.min(MESSAGE_BYTES_MAX));
        let serve = async {
            link.during(outcome(started), || Packet::Alive).await?;
            link.send_message(wire::encode(&Ready { description, limit: grant.to_string() })).await?;
            loop {
                let request = link.recv_message(request_bytes_max).await?;
                let (reply_sender, replied) = oneshot::channel();
                // If the thread has ended, `reply_sender` is dropped, which reports the failure.
                let _ = calls.send((request, reply_sender));
                let reply = link.during(outcome(replied), || Packet::Alive).await?;
                link.send_message(reply).await?;
            }
        };
        let ended: Result<Infallible, Fault> = tokio::select! {
            ended = serve => ended,
            () = evicted.cancelled() => Err(Fault::Lost("the machine ran out of memory, and serving has priority".into())),
            ended = self.follow_serving(&gate.0) => ended,
        };
        let Err(fault) = ended;
        info!(client, cause = %fault, "training ended");
        Err(match fault {
            Fault::Failed(why) => Fault::Failed(format!("{why} ({grant})")),
            fault => fault,
        })
    }

    /// The stage's device and memory.
    async fn grant(&self, open: &Open, layers: &Range<usize>) -> (Device, Grant) {
        let mut stages = self.node.loaded.stages();
        // Prefer the GPU of the stage that serves the first of these layers.
        stages.sort_by_key(|(_, stage)| !stage.engine.layers().contains(&layers.start));
        let cuda = stages.iter().find_map(|(_, stage)| match stage.engine.device() {
            EngineDevice::Cuda(index) if open.job.cuda => Some(index),
            _ => None,
        });
        let gpu = run_blocking(move || coel_model::serve::drivers::memory(EngineDevice::Cuda(cuda?))).await;
        let unmeasured = || coel_model::system::memory_bytes().saturating_sub(self.all.deployments.ledger_bytes());
        let bounds = MemoryBounds {
            command: open.job.memory_bytes,
            setting: self.all.memory_bytes,
            spare: self.all.load.spare_bytes().unwrap_or_else(unmeasured),
            // Leave a twentieth of the GPU free, at most 1 GiB, so that training does not cause memory pressure.
            gpu: gpu.map(|memory| memory.free.saturating_sub((memory.total / 20).min(1 << 30))),
        };
        (cuda.map_or(Device::Cpu { threads: self.all.threads }, Device::Cuda), bounds.grant(open.stages_here))
    }

    /// Starts the worker's thread, which ends when the returned sender is dropped. The receiver gets the result of
    /// creating the worker.
    fn spawn(
        &self,
        meta: Arc<ModelMeta>,
        layers: Range<usize>,
        source: Source,
        device: Device,
        memory_bytes: u64,
        lease: Lease,
    ) -> Result<(mpsc::Sender<Call>, Pending<()>), Fault> {
        let (calls, queued) = mpsc::channel::<Call>();
        let (start, started) = oneshot::channel();
        let nice = self.nice();
        let run = move || {
            // Declared before the worker, so that it is dropped after it.
            let lease = lease;
            coel_os::priority::lower_to(nice);
            let mut worker = match Worker::new(meta.sizes.spec(), layers, source, device, memory_bytes) {
                Ok(worker) => worker,
                Err(error) => return drop(start.send(Err(error))),
            };
            let _ = start.send(Ok(()));
            for (bytes, reply) in queued.iter().take_while(|_| !lease.gate.is_closed()) {
                let request = Request::from_bytes(&bytes);
                drop(bytes);
                lease.gate.begin_work(Instant::now());
                let _ = reply.send(request.and_then(|request| worker.call(request)).map(|reply| reply.to_bytes()));
                lease.gate.end_work(Instant::now());
            }
        };
        let spawned = std::thread::Builder::new().name("coel-train".into()).spawn(run);
        spawned.map_err(|error| Fault::Failed(format!("it cannot start a thread: {error}")))?;
        Ok((calls, started))
    }

    /// Polls whether the node is serving, and updates `gate`. Fails once serving needs the disk space that
    /// training uses. The training thread must not poll the engines itself: at its low priority it could be preempted
    /// while holding an engine's lock.
    async fn follow_serving(&self, gate: &Gate) -> Result<Infallible, Fault> {
        let _training = self.node.view.serving_signal().begin_training();
        loop {
            self.check_disk()?;
            gate.set_serving(self.node.view.serving_signal().is_serving());
            sleep(SERVING_POLL).await;
        }
    }
}

async fn outcome<T>(result: Pending<T>) -> Result<T, Fault> {
    match result.await {
        Ok(result) => result.map_err(|error| Fault::Failed(error.to_string())),
        Err(_) => Err(Fault::Failed("its training thread panicked; see its log".into())),
    }
}

/// The worker's source of weights. It waits at the gate, and then memory-maps one layer at a time.
fn layer_source(
    blobs: Arc<Blobs>,
    first_layer: usize,
    layers: Vec<Vec<StoredPart>>,
    gate: Arc<Gate>,
    foreground: Foreground,
    metrics: Arc<Metrics>,
    threads: usize,
) -> Source {
    Box::new(move |part| {
        // A layer before the first wraps around to an index that is out of range.
        let parts = if let Part::Layer(layer) = part { layers.get(layer.wrapping_sub(first_layer)) } else { None };
        let parts = parts.ok_or_else(|| format!("this stage does not have {part:?}"))?;
        // The waits below do not count as work.
        gate.end_work(Instant::now());
        give_way(threads, || !gate.is_closed() && !foreground.is_active());
        let start = Instant::now();
        if !gate.pass() {
            return Err("the stage has ended".into());
        }
        metrics.training.paused_seconds.inc_by(start.elapsed().as_millis() as f64 / 1e3);
        metrics.training.layer_passes.inc();
        gate.begin_work(Instant::now());
        weights::map(&blobs, parts).map_err(|error| error.to_string())
    })
}
