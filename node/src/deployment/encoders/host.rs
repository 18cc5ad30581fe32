//! Runs jobs on this node: loads an encoder on its first use, and frees it when it is idle, removed or in the way.
//!
//! Invariant: an encoder's [`Loan`] covers its weights and the working memory of its jobs, from before they are
//! allocated until after they are freed.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use coel_api::service::encoders::ModelKind;
use coel_base::system::run_blocking;
use coel_gossip::Incoming;
use coel_os::process::trim_heap;
use coel_os::sync::lock;
use coel_placement::encoders::memory::{Accounts, set_aside};
use coel_placement::encoders::pace::Lane;
use coel_placement::size::Size;
use coel_store::{BlobId, ModelId};
use tokio::time::timeout;
use tracing::info;

use super::Encoders;
use super::job::{Fault, Job, Registered, Weights};
use super::lanes::Work;
use super::wire::{Call, reply_frame};
use crate::deployment::hosting::loans::Loan;
use crate::mesh::advert::EncoderAdvert;
use crate::mesh::foreground::Need;
use crate::util::beat;
use crate::util::workers::spawn_for_clients;

/// The longest wait for memory. A KV pool shrinks only after the requests that could outgrow it have ended.
const FREEING_MAX: Duration = Duration::from_secs(600);
/// How often a job starts before it gives up on a node whose chat models keep taking their memory back.
const STARTS_MAX: usize = 4;
/// Enough to decode a JPEG file of 16 megapixels.
const PHOTO_DECODE_BYTES: u64 = 128 << 20;

/// An encoder in memory. Each of its jobs holds a reference.
pub(super) struct Hosted {
    version: BlobId,
    used_at: Mutex<Instant>,
    weights: Weights,
    /// A tower's last job and its result, for a chat that moves to another entry node. It uses the idle working memory.
    last: Mutex<Option<(Arc<Job>, Vec<f32>)>>,
    /// Dropped last.
    pub loan: Loan,
}

/// The time since the encoder was last used, or zero while a job holds it.
fn idle_time(hosted: &Arc<Hosted>) -> Duration {
    if Arc::strong_count(hosted) > 1 { Duration::ZERO } else { lock(&hosted.used_at).elapsed() }
}

/// The most memory that stays set aside for an unloaded encoder, so that one huge input does not keep a KV pool small.
fn idle_aside_max(encoder: &Registered) -> u64 {
    if let Some(bytes) = encoder.expected_bytes() {
        return bytes;
    }
    let photo_bytes = encoder.memory_bytes(&Job::Load { decode_bytes: PHOTO_DECODE_BYTES }).unwrap_or(0);
    photo_bytes.saturating_add(photo_bytes / 4)
}

fn unavailable(why: impl ToString) -> Fault {
    Fault::Unavailable(why.to_string())
}

impl Encoders {
    /// Serves other nodes' calls until the swarm stops.
    pub async fn serve(self, mut incoming: Incoming) {
        while let Some((_, mut stream)) = incoming.next().await {
            let node = self.clone();
            spawn_for_clients(async move {
                while let Ok(Some(frame)) = stream.recv().await {
                    let Some(call) = run_blocking(move || Call::from_frame(frame)).await else { return };
                    let result = tokio::select! {
                        result = node.host(call) => result,
                        // The caller has closed the stream or sent another frame, which cancels the call.
                        _ = stream.recv() => return,
                    };
                    if stream.send(&reply_frame(result)).await.is_err() {
                        return;
                    }
                }
            });
        }
    }

    pub(super) async fn host(&self, call: Call) -> Result<Vec<f32>, Fault> {
        if *call.job == Job::Drain {
            let record = self.record(call.model);
            record.requests.until_current_end().await;
            return Ok(Vec::new());
        }
        if *call.job == Job::Unload {
            self.unload_here(call.model);
            return Ok(Vec::new());
        }
        let find = || Registered::find(&self.0.view.mesh(), call.model).ok().filter(|it| it.version == call.version);
        if find().is_none() {
            self.0.view.catch_up().await;
        }
        let mut accounts = self.0.loans.changes();
        for _ in 0..STARTS_MAX {
            let encoder = find().ok_or_else(|| unavailable("it does not know this version of the model"))?;
            // Start once the encoders fit in the unused memory, and start over if they stop fitting.
            let _ = accounts.wait_for(|it| it.held_bytes <= it.unused_bytes()).await;
            let recalled = async { accounts.wait_for(|it| it.held_bytes > it.unused_bytes()).await.is_ok() };
            tokio::select! {
                biased;
                true = recalled => {}
                result = self.compute(encoder, &call) => return result,
            }
        }
        Err(unavailable("a chat model is loading into the memory"))
    }

    pub(super) fn unload_here(&self, model: ModelId) {
        drop(self.record(model).change(|it| std::mem::take(&mut it.tokenizer)));
        self.0.hosted.send_modify(|all| drop(all.remove(&model)));
    }

    async fn compute(&self, encoder: Registered, call: &Call) -> Result<Vec<f32>, Fault> {
        let bytes = encoder.memory_bytes(&call.job)?;
        let metrics = &self.0.metrics;
        let hosted = self.acquire(encoder, bytes, call.displaces).await?;
        *lock(&hosted.used_at) = Instant::now();
        let (lane, counter, count) = match &*call.job {
            Job::Embed { lane, inputs } => (*lane, &metrics.embedding_inputs, inputs.len()),
            Job::Encode { .. } => (Lane::Image, &metrics.images_encoded, 1),
            Job::Load { .. } | Job::Unload | Job::Drain => return Ok(Vec::new()),
        };
        let job = call.job.clone();
        if let Some((_, rows)) = lock(&hosted.last).as_ref().filter(|(last, _)| *last == job) {
            return Ok(rows.clone());
        }
        let work: Work = Box::new(move |cpu, proceed| {
            *lock(&hosted.last) = None;
            let result = hosted.weights.compute(&job, cpu, proceed);
            *lock(&hosted.last) = match &result {
                Ok(rows) if lane == Lane::Image => Some((job, rows.clone())),
                _ => None,
            };
            *lock(&hosted.used_at) = Instant::now();
            result
        });
        let foreground = self.0.view.waiters().foreground(Need::Model(call.model));
        let floats = self.0.lanes.run(lane, call.job.cost(), foreground, work).await?;
        counter.inc_by(count as u64);
        Ok(floats)
    }

    /// The encoder, if it is loaded with a loan of at least `bytes`.
    fn loaded(&self, encoder: &Registered, bytes: u64) -> Option<Arc<Hosted>> {
        let hosted = self.0.hosted.borrow().get(&encoder.model).cloned();
        hosted.filter(|it| it.version == encoder.version && it.loan.bytes() >= bytes)
    }

    /// Returns the encoder with a loan of at least `bytes`, loading it if necessary.
    ///
    /// A load outlives a cancelled job. Otherwise a node would never join batches that are shorter than its download.
    async fn acquire(&self, encoder: Registered, bytes: u64, displaces: bool) -> Result<Arc<Hosted>, Fault> {
        if let Some(hosted) = self.loaded(&encoder, bytes) {
            return Ok(hosted);
        }
        let turn = self.record(encoder.model).loading.clone().lock_owned().await;
        let node = self.clone();
        if let Some(hosted) = self.loaded(&encoder, bytes) {
            return Ok(hosted);
        }
        let loading = tokio::spawn(async move {
            let _turn = turn;
            node.0.stopping.run_until_cancelled(node.load_here(encoder, bytes, displaces)).await
        });
        loading.await.ok().flatten().unwrap_or_else(|| Err(unavailable("its load was interrupted")))
    }

    /// Fails unless the encoder of `model` can get `needed_bytes`. Returns the memory that this leaves to the others.
    fn check_room(&self, model: ModelId, needed_bytes: u64, displaces: bool) -> Result<u64, Fault> {
        let accounts = self.0.loans.accounts();
        // A job that displaces may evict the other encoders, so their memory counts as room.
        let others_bytes = if displaces { 0 } else { accounts.held_bytes.saturating_sub(self.memory_bytes(model)) };
        let room_bytes = accounts.room(displaces).saturating_sub(others_bytes);
        let refusal = Fault::Memory { needed_bytes, room_bytes, unplanned_bytes: accounts.unplanned_bytes() };
        let left = room_bytes.checked_sub(needed_bytes).ok_or(refusal)?;
        // Subtract the tokenizers' memory, so that other encoders are evicted before the tokenizers exceed the budget.
        Ok(if displaces { left.saturating_sub(accounts.tokenizer_bytes) } else { left + others_bytes })
    }

    /// Loads the encoder with a loan of `bytes`, or raises its loan to that.
    async fn load_here(&self, encoder: Registered, bytes: u64, displaces: bool) -> Result<Arc<Hosted>, Fault> {
        let node = &self.0;
        let model = encoder.model;
        let version = encoder.version;
        let before = node.loans.accounts();
        if displaces && bytes.saturating_add(before.tokenizer_bytes) > before.room(true) {
            self.free_idle_tokenizers();
        }
        self.check_room(model, bytes, displaces)?;
        if self.loaded(&encoder, 0).is_none() {
            node.store.fetch(model, &encoder.entry).await.map_err(unavailable)?;
        }
        // Skip the queue behind an encoder that waits for a chat model's memory, if both fit.
        let accounts = node.loans.accounts();
        let skips_queue = !displaces
            && accounts.awaited_bytes > 0
            && accounts.held_bytes + accounts.awaited_bytes + bytes <= accounts.room(true);
        let _turn = if skips_queue { None } else { Some(node.borrowing.lock().await) };
        let left = self.check_room(model, bytes, displaces)?;
        // A tower gets a margin, so that each larger photo does not resize the KV pool again.
        let margin = if encoder.kind() == ModelKind::Vision { left.min(bytes / 4) } else { 0 };
        let peak = bytes + margin;
        let shrinks_kv = accounts.held_bytes + peak > accounts.room(false)
            && accounts.models.values().any(|it| it.grown > it.planned);
        self.record(model).change(|it| {
            if bytes > it.aside_bytes {
                it.aside_bytes = peak;
            }
            if shrinks_kv || it.displaced_at.is_some() {
                it.displaced_at = Some(Instant::now());
            }
        });
        self.evict_others(model, left);
        self.sweep();
        let present = self.loaded(&encoder, 0);
        let loan = node.loans.open();
        // An encoder that is already loaded grows its own loan, and the new one stays unused.
        let growing = present.as_ref().map_or(&loan, |it| &it.loan);
        if timeout(FREEING_MAX, growing.grow(bytes)).await != Ok(true) {
            // If the encoder cannot fit even by displacing, report the lack of memory instead.
            self.check_room(model, bytes, true)?;
            return Err(unavailable("its chat models have not freed the memory"));
        }
        if let Some(hosted) = present {
            return Ok(hosted);
        }
        let tensors = node.store.tensors(model, &encoder.entry).await.map_err(unavailable)?;
        let label = encoder.label();
        let weights = run_blocking(move || encoder.load(&tensors)).await.map_err(unavailable)?;
        let hosted =
            Arc::new(Hosted { version, used_at: Mutex::new(Instant::now()), weights, last: Mutex::default(), loan });
        node.hosted.send_modify(|all| drop(all.insert(model, hosted.clone())));
        self.record(model).change(|it| it.counts.loads_total += 1);
        self.sweep();
        info!(size = %Size(bytes), "loaded {label}");
        Ok(hosted)
    }

    /// Frees encoders other than that of `model`, the idlest first, until they hold at most `bytes_max`.
    fn evict_others(&self, model: ModelId, bytes_max: u64) {
        self.0.hosted.send_modify(|all| {
            let others = all.iter().filter(|(id, _)| **id != model);
            let mut idlest_last: Vec<_> = others.map(|(id, it)| (idle_time(it), *id, it.loan.bytes())).collect();
            idlest_last.sort_unstable();
            let mut held_bytes: u64 = idlest_last.iter().map(|(_, _, bytes)| bytes).sum();
            for (_, id, bytes) in idlest_last.into_iter().rev() {
                if held_bytes <= bytes_max {
                    break;
                }
                all.remove(&id);
                held_bytes -= bytes;
            }
        });
    }

    /// Calls [`Self::sweep`] whenever its inputs change, until the node stops.
    pub async fn follow(self) {
        let node = &self.0;
        let mut held = 0;
        let mut log = node.view.watch_mesh();
        let mut accounts = node.loans.changes();
        let mut hosted = node.hosted.subscribe();
        loop {
            self.sweep();
            let Accounts { held_bytes, tokenizer_bytes, .. } = node.loans.accounts();
            let has_displaced = lock(&node.records).values().any(|it| it.change(|it| it.displaced_at.is_some()));
            let held_before = held;
            held = held_bytes + tokenizer_bytes;
            if held < held_before {
                run_blocking(trim_heap).await;
            }
            tokio::select! {
                Ok(()) = log.changed() => {}
                _ = accounts.changed() => {}
                _ = hosted.changed() => {}
                () = beat::sleep(Accounts::IDLE_MIN), if held > 0 || has_displaced => {}
            }
        }
    }

    /// Frees the encoders that should go, advertises the rest, and sets memory aside for those that may be loaded.
    fn sweep(&self) {
        let node = &self.0;
        let state = self.0.view.mesh();
        let accounts = self.0.loans.accounts();
        let known = state.encoders().filter_map(|(id, _)| Some((id, Registered::find(&state, id).ok()?)));
        let known: BTreeMap<_, _> = known.collect();
        let allowance = *node.view.offer().allowance().borrow();
        let used_bytes =
            accounts.budget_bytes - accounts.unused_bytes() + accounts.held_bytes + accounts.tokenizer_bytes;
        let is_pressed = allowance.critical || allowance.memory_bytes.is_some_and(|allowed| allowed < used_bytes);
        let is_orphan = |id| !state.is_embedder(id) && state.resident(id).is_none();
        let idle_max = |id| accounts.idle_max(!state.is_embedder(id), is_orphan(id), is_pressed);
        let stays = |id: &ModelId, hosted: &Arc<Hosted>| {
            known.get(id).is_some_and(|it| it.version == hosted.version)
                && idle_time(hosted) < idle_max(*id)
                && accounts.held_bytes <= accounts.unused_bytes()
        };
        node.hosted.send_if_modified(|all| {
            let freed = all.extract_if(.., |id, hosted| !stays(id, hosted)).count();
            freed > 0
        });

        let needs = known.values().filter_map(|it| Some((it.model, it.expected_bytes()?)));
        let expected_aside = set_aside(accounts.budget_bytes, needs.collect());
        let mut aside_bytes = 0u64;
        lock(&node.records).retain(|id, _| known.contains_key(id));
        for (&id, encoder) in &known {
            let record = self.record(id);
            let is_loading = record.loading.try_lock().is_err();
            let is_loaded = self.memory_bytes(id) > 0;
            let recorded_aside = record.change(|it| {
                if !is_loading && !is_loaded {
                    let expired = it.displaced_at.take_if(|at| at.elapsed() >= Accounts::IDLE_MAX);
                    it.aside_bytes = if expired.is_some() || is_orphan(id) {
                        0
                    } else {
                        it.aside_bytes.min(idle_aside_max(encoder))
                    };
                }
                it.free_tokenizer(idle_max(id));
                it.aside_bytes
            });
            let expected = expected_aside.get(&id).copied().unwrap_or(0);
            aside_bytes = aside_bytes.saturating_add(recorded_aside.max(expected));
            let advert =
                EncoderAdvert { threads: node.lanes.compute_threads(), is_loaded, aside_bytes: recorded_aside };
            node.view.offer().for_model(id).set_encoder(advert);
        }
        self.evict_excess_tokenizers();
        node.loans.change(|accounts| accounts.aside_bytes = aside_bytes);
    }
}
