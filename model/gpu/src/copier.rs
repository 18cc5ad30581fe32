//! Copies weights to and from the device on a background thread.
//!
//! The thread runs its jobs in order. A job keeps its slots allocated, and follows a fence for the launches that used
//! them before. After any failure, copies go through the [`Queue`] instead, and failed uploads are repeated there. The
//! caller bounds the bytes in flight, and decides which weights move.
//!
//! An upload only starts its copies. The thread waits for them once the caller asks about one, so all uploads up to
//! then share one wait.

use std::{
    collections::{HashMap, VecDeque},
    panic::{AssertUnwindSafe, catch_unwind},
    sync::{
        Arc, Weak,
        atomic::{AtomicBool, Ordering},
        mpsc::{Receiver, Sender, TryRecvError, channel},
    },
    thread,
};

use coel_kernels::{
    fault::DeviceFault,
    streaming::{Destination, PendingWeight},
};
use coel_weights::slices::Weight;
use cubecl::{Runtime, client::ComputeClient, server::Handle};

pub(crate) use self::link::{Api, Target};
use self::{
    link::{CopyFailed, Feeders, Link},
    staging::Staging,
};
use crate::{
    arena::{Arena, SlabRange, word_count},
    matrix::{GpuMatrix, Id, Store},
    planted::Kind,
    queue::{Fence, Queue},
};

mod link;
mod staging;

type Job = Box<dyn FnOnce(&mut Transfers) -> Result<(), CopyFailed> + Send>;
/// Finds the device address of a buffer.
type Locate<R> = fn(&ComputeClient<R>, Handle) -> Option<Target>;

/// An upload whose end has not been observed.
struct Upload {
    id: Id,
    to: Destination,
    weight: Weight,
    places: Vec<Weak<SlabRange>>,
    /// Disconnects without a message if the upload has failed.
    done: Receiver<()>,
}

impl Upload {
    /// Whether its matrix has been dropped, so that only the copy thread still holds its part of the staging area.
    fn blocks_staging(&self) -> bool {
        self.to == Destination::Staging && self.places.iter().any(|place| place.strong_count() <= 1)
    }
}

/// An upload whose copies the device may still be running.
struct Started {
    places: Vec<Arc<SlabRange>>,
    targets: Vec<Target>,
    finished: Sender<()>,
}

/// The state of the copy thread.
struct Transfers {
    link: Link,
    feeders: Feeders,
    started: Vec<Started>,
}

impl Transfers {
    /// Waits for the started uploads, and reports them.
    fn finish(&mut self) -> Result<(), CopyFailed> {
        self.link.finish_writes()?;
        for Started { places, targets, finished } in self.started.drain(..) {
            // Once an upload is reported, dropping its matrix must free the slots at once.
            drop((places, targets));
            _ = finished.send(());
        }
        Ok(())
    }
}

pub(crate) struct Copier<R: Runtime> {
    api: Api,
    locate: Locate<R>,
    jobs: Option<Sender<Job>>,
    is_stopped: Arc<AtomicBool>,
    /// The start of each slab that has been copied to or from.
    targets: HashMap<usize, Target>,
    /// The queue's launch count at the latest fence for all launches.
    fenced: Option<u64>,
    staging: Staging,
    /// The compute threads that the current wave was given.
    wave_threads: usize,
    uploads: VecDeque<Upload>,
    /// Whether an upload has been sent since the thread was last told to finish them.
    has_open_uploads: bool,
}

/// The copy thread. It ends at the first failure, which fails all later jobs too.
fn run(link: Link, jobs: &Receiver<Job>, is_stopped: &AtomicBool) {
    let mut transfers = Transfers { link, feeders: Feeders::default(), started: Vec::new() };
    let worked = catch_unwind(AssertUnwindSafe(|| {
        transfers.link.bind()?;
        jobs.iter().try_for_each(|job| job(&mut transfers))
    }));
    if matches!(worked, Ok(Ok(()))) {
        if transfers.finish().is_ok() {
            transfers.link.close();
        }
    } else {
        is_stopped.store(true, Ordering::Relaxed);
        // No copy may arrive after its slot has been reused.
        _ = transfers.finish();
        tracing::warn!("a background copy on the GPU failed; using blocking copies instead");
    }
}

/// Passes the index and the bytes of each part of `weight` to `write`, until that fails.
fn for_each_part(
    weight: &Weight,
    bytes_max: usize,
    places: &[Arc<SlabRange>],
    mut write: impl FnMut(usize, &[&[u8]]) -> Result<(), CopyFailed>,
) -> Result<(), CopyFailed> {
    let mut places = places.iter().enumerate();
    let mut put = |pieces: &[&[u8]]| {
        let (index, place) = places.next()?;
        write(index, pieces).ok()?;
        Some(place.clone())
    };
    GpuMatrix::in_store(&mut Store { bytes_max, put: &mut put }, weight).map(drop).ok_or(CopyFailed)
}

/// Uploads `weight` into `places` through the queue instead of the copy thread.
fn upload_through<R: Runtime>(queue: &Queue<R>, arena: &Arena, weight: &Weight, places: &[Arc<SlabRange>]) {
    let written = for_each_part(weight, arena.allocation_bytes_max(), places, |index, pieces| {
        arena.fill(queue, &places[index], pieces);
        Ok(())
    });
    written.expect("every part has a slot");
}

impl<R: Runtime> Copier<R> {
    pub(crate) fn new(api: Api, locate: Locate<R>) -> Self {
        Self {
            api,
            locate,
            jobs: None,
            is_stopped: Arc::default(),
            targets: HashMap::new(),
            fenced: None,
            staging: Staging::default(),
            wave_threads: 1,
            uploads: VecDeque::new(),
            has_open_uploads: false,
        }
    }

    pub(crate) fn is_wgpu(&self) -> bool {
        matches!(self.api, Api::Wgpu(_))
    }

    /// Makes later copies go through the queue. Returns `false` if the copier was already stopped.
    pub(crate) fn stop(&self) -> bool {
        !self.is_stopped.swap(true, Ordering::Relaxed)
    }

    /// Grows the staging area to `bytes`, and begins a wave in it. Returns whether it has that size.
    pub(crate) fn reserve_staging(&mut self, queue: &Queue<R>, arena: &mut Arena, bytes: u64, threads: usize) -> bool {
        self.wave_threads = threads;
        // The previous wave is reported on its own, so that its launches do not wait for this one.
        self.close_uploads();
        if let Some(last) = self.uploads.iter().rposition(Upload::blocks_staging) {
            self.settle(queue, arena, last + 1);
        }
        if !self.staging.holds(bytes) {
            self.targets.clear();
            return self.staging.resize(queue, arena, bytes);
        }
        let is_running = self.start();
        if let Some(fence) = self.staging.begin_wave(|| is_running.then(|| queue.fence())) {
            self.send_fence(fence);
        }
        true
    }

    /// Starts an upload, unless there is no free slot.
    pub(crate) fn upload(
        &mut self,
        queue: &Queue<R>,
        arena: &mut Arena,
        weight: &Weight,
        to: Destination,
    ) -> Option<GpuMatrix> {
        self.settle_ended(queue, arena);
        let is_staged = to == Destination::Staging;
        let bytes_max = arena.allocation_bytes_max();
        let mut put = |pieces: &[&[u8]]| {
            let words = word_count(pieces);
            if is_staged { self.staging.take(words) } else { arena.try_place(queue, words) }
        };
        let Some(matrix) = GpuMatrix::in_store(&mut Store { bytes_max, put: &mut put }, weight) else {
            // Open uploads may hold the slots of matrices that have been dropped.
            self.close_uploads();
            return None;
        };
        let places: Vec<_> = matrix.parts.iter().map(|part| part.place.clone()).collect();
        let Some(targets) = self.targets(queue, arena, &matrix) else {
            upload_through(queue, arena, weight, &places);
            return Some(matrix);
        };
        if !is_staged {
            self.follow_launches(queue);
        }
        let (finished, done) = channel();
        let slots = places.iter().map(Arc::downgrade).collect();
        self.uploads.push_back(Upload { id: matrix.id, to, weight: weight.clone(), places: slots, done });
        let weight = weight.clone();
        let planted_fault = queue.site.upload_fault();
        let threads = self.wave_threads;
        self.has_open_uploads = true;
        self.send(Box::new(move |Transfers { link, feeders, started }| {
            // Nothing waits for a swap, so it leaves the other cores to decode.
            let mut feeders = is_staged.then_some(feeders.within(threads));
            for_each_part(&weight, bytes_max, &places, |index, pieces| match planted_fault {
                None => link.write(&targets[index], pieces, feeders.as_deref_mut()),
                Some(Kind::Wrong) => {
                    link.write(&targets[index], &[&vec![0; 4 * word_count(pieces) as usize][..]], None)
                }
                Some(_) => Err(CopyFailed),
            })?;
            started.push(Started { places, targets, finished });
            Ok(())
        }));
        Some(matrix)
    }

    pub(crate) fn is_uploaded(&mut self, queue: &Queue<R>, arena: &Arena, id: Id) -> bool {
        self.close_uploads();
        self.settle_ended(queue, arena);
        self.uploads.iter().all(|upload| upload.id != id)
    }

    /// Waits for the uploads into the staging area. The device keeps computing meanwhile.
    pub(crate) fn finish_staged(&mut self, queue: &Queue<R>, arena: &Arena) {
        if let Some(last) = self.uploads.iter().rposition(|upload| upload.to == Destination::Staging) {
            self.settle(queue, arena, last + 1);
        }
    }

    /// Waits for the upload of one matrix.
    pub(crate) fn finish(&mut self, queue: &Queue<R>, arena: &Arena, id: Id) {
        if let Some(index) = self.uploads.iter().position(|upload| upload.id == id) {
            self.settle(queue, arena, index + 1);
        }
    }

    /// Starts a download. If it fails, polling raises [`DeviceFault::Failed`].
    pub(crate) fn download(&mut self, queue: &Queue<R>, arena: &Arena, matrix: &GpuMatrix) -> PendingWeight {
        self.finish(queue, arena, matrix.id);
        let Some(targets) = self.targets(queue, arena, matrix) else {
            let mut weight = Some(matrix.weight(queue, arena));
            return Box::new(move || weight.take());
        };
        let words: Vec<_> = matrix.parts.iter().map(|part| arena.words(&part.place)).collect();
        let sizes: Vec<usize> = words.iter().map(|words| 4 * words.len()).collect();
        // wgpu has a single queue, and only its reads notice a dropped submission.
        let wgpu_read = self.is_wgpu().then(|| queue.start_read(&words));
        self.follow_launches(queue);
        let matrix = matrix.share();
        let (finished, done) = channel();
        self.send(Box::new(move |transfers| {
            let parts: Vec<Vec<u8>> = match &mut transfers.link {
                Link::Cuda(ring) => {
                    let reads = targets.iter().zip(sizes).map(|(from, bytes)| ring.read(from.address, bytes));
                    reads.collect::<Result<_, _>>()?
                }
                Link::Wgpu(_) => {
                    let finish_read = wgpu_read.ok_or(CopyFailed)?;
                    finish_read().iter().map(|words| bytemuck::cast_slice(&words[..]).to_vec()).collect()
                }
            };
            let weight = matrix.rebuild(&parts);
            drop(matrix);
            _ = finished.send(weight);
            Ok(())
        }));
        Box::new(move || match done.try_recv() {
            Ok(weight) => Some(weight),
            Err(TryRecvError::Empty) => None,
            Err(TryRecvError::Disconnected) => DeviceFault::Failed("a weight could not be downloaded".into()).raise(),
        })
    }

    /// Starts the thread if necessary. Returns whether it takes jobs.
    fn start(&mut self) -> bool {
        if self.jobs.is_none() && !self.is_stopped.load(Ordering::Relaxed) {
            let (sender, jobs) = channel();
            let is_stopped = self.is_stopped.clone();
            let spawn =
                |link| thread::Builder::new().name("coel-upload".into()).spawn(move || run(link, &jobs, &is_stopped));
            if matches!(Link::open(&self.api).map(spawn), Ok(Ok(_))) {
                self.jobs = Some(sender);
            } else {
                self.stop();
                tracing::warn!("the GPU cannot copy in the background; using blocking copies instead");
            }
        }
        !self.is_stopped.load(Ordering::Relaxed)
    }

    /// A job that cannot be sent is dropped, which its owner sees as a failure.
    fn send(&self, job: Job) {
        if let Some(jobs) = &self.jobs {
            _ = jobs.send(job);
        }
    }

    /// Tells the thread to finish and report the uploads so far.
    fn close_uploads(&mut self) {
        if std::mem::take(&mut self.has_open_uploads) {
            self.send(Box::new(Transfers::finish));
        }
    }

    fn send_fence(&self, fence: Fence) {
        self.send(Box::new(move |_| fence().then_some(()).ok_or(CopyFailed)));
    }

    /// Orders later jobs after all launches and uploads so far.
    fn follow_launches(&mut self, queue: &Queue<R>) {
        let launches = Some(queue.counts().launches + queue.counts().uploads);
        if self.fenced != launches {
            self.send_fence(queue.fence());
            self.fenced = launches;
        }
    }

    /// The address of each part of `matrix`, or `None` if it must be copied through the queue.
    fn targets(&mut self, queue: &Queue<R>, arena: &Arena, matrix: &GpuMatrix) -> Option<Vec<Target>> {
        if !self.start() {
            return None;
        }
        let mut targets = Vec::new();
        for part in &matrix.parts {
            let mut target = self.slab_target(queue, arena, part.place.slab())?;
            target.address += 4 * u64::from(part.place.at());
            targets.push(target);
        }
        Some(targets)
    }

    fn slab_target(&mut self, queue: &Queue<R>, arena: &Arena, slab: usize) -> Option<Target> {
        if let Some(known) = self.targets.get(&slab) {
            return Some(known.clone());
        }
        // Queued work may still use the slab's memory for a dropped buffer.
        self.send_fence(queue.fence());
        let target = (self.locate)(queue.client(), arena.slab(slab).0.clone())?;
        self.targets.insert(slab, target.clone());
        Some(target)
    }

    /// [`Self::settle`] without waiting for any upload.
    fn settle_ended(&mut self, queue: &Queue<R>, arena: &Arena) {
        self.settle(queue, arena, 0);
    }

    /// Forgets the uploads that have ended, after waiting for the first `awaited`, and repeats those that failed.
    fn settle(&mut self, queue: &Queue<R>, arena: &Arena, mut awaited: usize) {
        if awaited > 0 {
            self.close_uploads();
        }
        while let Some(upload) = self.uploads.front() {
            let outcome =
                if awaited > 0 { upload.done.recv().map_err(TryRecvError::from) } else { upload.done.try_recv() };
            match outcome {
                Ok(()) => {}
                Err(TryRecvError::Empty) => return,
                Err(TryRecvError::Disconnected) => {
                    self.stop();
                    // If the slots are gone, the matrix was dropped and needs no second upload.
                    let live_places: Option<Vec<_>> = upload.places.iter().map(Weak::upgrade).collect();
                    if let Some(places) = live_places {
                        upload_through(queue, arena, &upload.weight, &places);
                    }
                }
            }
            self.uploads.pop_front();
            awaited = awaited.saturating_sub(1);
        }
    }
}
