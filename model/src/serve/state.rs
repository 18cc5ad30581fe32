//! State shared between an engine's handles and its compute thread.
//!
//! [`EngineState`] records held experts, closed sessions, counters and faults. It owns no tensors or pages, and no lock
//! is held across a tensor allocation or a wait.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    ops::Range,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, AtomicUsize, Ordering},
    },
};

use coel_common::{CHUNK_ROWS, WHOLE_ROWS_MAX, routed::RoutedRows, router::GateBias, times::EngineTimes};
use coel_kernels::routing::QueueCounts;
use coel_os::sync::lock;
use coel_weights::{config::ModelSpec, layout::ExpertId, mtp::MtpSpec, slices::Precision, tensors::Tensors};
use tokio::sync::watch;

use self::{health::Health, trunk_class::TrunkClass};
use super::{
    busy::Busy,
    device_name::Device,
    error::EngineError,
    expert_source::{Arrangement, ExpertSource},
    ids::SessionId,
    lineage::{Keys, Lineage, Plan, Sources, TrunkIdentity},
    options::EngineSettings,
    pace::Pace,
    pages::pages_for,
    setup::ExecutorKind,
    tasks::ComputeTasks,
    unreadable::UnreadableExperts,
    watchdog::Watchdog,
};
use crate::{
    budget::slots::state_slots,
    lossy::{Reduction, WINDOW_TOKENS},
    nn::{kv_cache::CachePlan, mtp::Pool},
    offload::{meter::Meter, trained::PredictorHandle},
    system::guest::Foreground,
};

pub(super) mod health;
mod trunk_class;

/// An engine's cumulative counters and KV pool occupancy.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Activity {
    /// Batches started.
    pub batches: u64,
    /// Chunks in those batches, one per session and batch.
    pub chunks: u64,
    /// Rows in those batches.
    pub rows: u64,
    /// Requests that are in no batch.
    pub waiting: usize,
    /// The part of `waiting` that waits for KV pages.
    pub waiting_for_pages: usize,
    /// Pages held by sessions.
    pub pages_used: usize,
    /// Pages held only by the prefix cache.
    pub pages_cached: usize,
    pub pages: usize,
    /// Tokens that were found in the prefix cache.
    pub cached_tokens: u64,
    /// The number of preemptions.
    pub preempted: u64,
    /// GPU queue counters, as of the end of the latest batch.
    pub device: QueueCounts,
}

/// The precision and byte size of a held expert.
pub(crate) type HeldExpert = (Precision, u64);

/// Memory accounting for loaded weights and the disk cache.
#[derive(Clone, Debug)]
pub(crate) struct Accounts {
    /// Set once the trunk is loaded.
    pub(crate) trunk_bytes: Option<u64>,
    /// The weights and the cache of the MTP layer.
    pub(crate) mtp_bytes: u64,
    /// Resident experts.
    pub(crate) in_memory: BTreeMap<ExpertId, HeldExpert>,
    /// The total size of the resident experts.
    pub(crate) in_memory_bytes: u64,
    /// Experts on disk, loaded on demand.
    pub(crate) on_disk: BTreeMap<ExpertId, HeldExpert>,
    pub(crate) unreadable: UnreadableExperts,
    /// Counts the times that `unreadable` has grown.
    pub(crate) failed_reads: u64,
    /// Budget of the memory cache for experts on disk.
    pub(crate) disk_cache_bytes: u64,
    /// The engine's layers. Experts of other layers are only served to peers, and do not affect this engine's sessions.
    layers: Range<usize>,
    /// The number of held experts in these layers.
    held_count: usize,
    /// The experts of these layers that were loaded or dropped since the arrangement was last read.
    changed: BTreeSet<ExpertId>,
    /// The experts that changed more than once in that time, with each precision that they had meanwhile.
    revisited: BTreeSet<(ExpertId, Precision)>,
    /// Counts the changes of the arrangement, including those that may have been reverted before it was read.
    changes: u64,
}

impl Accounts {
    fn new(layers: Range<usize>, disk_cache_bytes: u64) -> Self {
        Self {
            trunk_bytes: None,
            mtp_bytes: 0,
            in_memory: BTreeMap::new(),
            in_memory_bytes: 0,
            on_disk: BTreeMap::new(),
            unreadable: UnreadableExperts::default(),
            failed_reads: 0,
            disk_cache_bytes,
            layers,
            held_count: 0,
            changed: BTreeSet::new(),
            revisited: BTreeSet::new(),
            changes: 0,
        }
    }

    fn held(&self, id: ExpertId) -> Option<HeldExpert> {
        self.in_memory.get(&id).or(self.on_disk.get(&id)).copied()
    }

    /// Records that an expert's state changes to `held`, and removes its old entry. The caller inserts the new one.
    fn begin_change(&mut self, id: ExpertId, held: Option<HeldExpert>) {
        self.unreadable.forget(id);
        let before = self.held(id);
        if before != held && self.layers.contains(&id.layer.into()) {
            self.held_count = self.held_count + usize::from(held.is_some()) - usize::from(before.is_some());
            let is_first_change = self.changed.insert(id);
            if !is_first_change {
                // This change may revert the earlier one, which the arrangement's id would not show.
                self.revisited.extend(before.into_iter().chain(held).map(|(precision, _)| (id, precision)));
            }
        }
        self.in_memory_bytes -= self.in_memory.remove(&id).map_or(0, |(_, bytes)| bytes);
        self.on_disk.remove(&id);
    }
}

#[derive(Debug)]
struct Locked {
    accounts: Accounts,
    activity: Activity,
    trunk: Option<TrunkIdentity>,
    gate_bias: Option<Arc<GateBias>>,
    /// The id of the arrangement, as last read.
    arrangement: u64,
    /// The inputs of that id. `None` after a change of the trunk or the gate bias.
    sources: Option<Sources>,
    /// The expert source's change counter, as of the last time that the source was needed.
    source_changes: u64,
    /// Sessions dropped since the compute thread last asked, each with its number of verified rows. Those rows may
    /// enter the prefix cache.
    closed: Vec<(SessionId, usize)>,
    /// The message of the last panic that the compute thread survived.
    panicked: Option<String>,
    /// The fault that ended the compute thread.
    fault: Option<String>,
}

impl Locked {
    /// Counts a change if an expert that changed more than once since the last read may have given different results in
    /// between. A move between this engine and a host with identical results does not count. `sources` are the current
    /// ones.
    fn count_reverted_changes(&mut self, sources: &Sources) {
        let revisited = std::mem::take(&mut self.accounts.revisited);
        let has_only_moved = |&(id, precision): &(ExpertId, Precision)| {
            let (Some(trunk), Some(earlier)) = (&self.trunk, &self.sources) else { return false };
            earlier.equals_local(id, precision, trunk) && sources.equals_local(id, precision, trunk)
        };
        if !revisited.iter().all(has_only_moved) {
            self.accounts.changes += 1;
        }
    }
}

pub(crate) struct EngineState {
    pub(crate) spec: ModelSpec,
    pub(crate) settings: EngineSettings,
    pub(crate) device: Device,
    pub(crate) health: Health,
    /// The simpler kernels that the device uses, and why.
    pub(crate) simpler_kernels: Mutex<Option<String>>,
    pub(crate) trunk_class: TrunkClass,
    pub(crate) keys: Keys,
    pub(crate) meter: Meter,
    pub(crate) predictor: PredictorHandle,
    pub(crate) watchdog: Watchdog,
    pub(crate) busy: Busy,
    pub(crate) tasks: ComputeTasks,
    pub(crate) active_sessions: AtomicUsize,
    pub(crate) has_unreadable_trunk: AtomicBool,
    pipeline_depth: AtomicUsize,
    is_shut_down: AtomicBool,
    /// Whether the compute thread has ended and dropped all tensors.
    has_ended: watch::Sender<bool>,
    pace: Mutex<Pace>,
    routed: Mutex<RoutedRows>,
    locked: Mutex<Locked>,
    source: Mutex<Option<Arc<dyn ExpertSource>>>,
    foreground: Mutex<Foreground>,
}

impl EngineState {
    pub(crate) fn new(spec: impl Into<ModelSpec>, settings: EngineSettings) -> Self {
        let spec = spec.into();
        let count = spec.num_hidden_layers();
        let layers = settings.layers.clone().unwrap_or(0..count);
        let pipeline_depth = AtomicUsize::new(if layers.len() < count { 2 } else { 1 });
        let accounts = Accounts::new(layers.clone(), settings.disk_cache_bytes);
        let activity = Activity { pages: pages_for(settings.kv_tokens, settings.page_tokens), ..Activity::default() };
        let locked = Locked {
            accounts,
            activity,
            trunk: None,
            gate_bias: None,
            arrangement: 0,
            sources: None,
            source_changes: 0,
            closed: Vec::new(),
            panicked: None,
            fault: None,
        };
        Self {
            routed: Mutex::new(RoutedRows::zeroed(&spec)),
            spec,
            predictor: PredictorHandle::new(settings.predictor),
            settings,
            device: Device::Cpu,
            health: Health::default(),
            trunk_class: TrunkClass::default(),
            simpler_kernels: Mutex::default(),
            keys: Keys::new(layers),
            meter: Meter::default(),
            watchdog: Watchdog::default(),
            busy: Busy::default(),
            tasks: ComputeTasks::default(),
            active_sessions: AtomicUsize::new(0),
            has_unreadable_trunk: AtomicBool::new(false),
            pipeline_depth,
            is_shut_down: AtomicBool::new(false),
            has_ended: watch::Sender::new(false),
            pace: Mutex::default(),
            locked: Mutex::new(locked),
            source: Mutex::default(),
            foreground: Mutex::default(),
        }
    }

    pub(crate) fn on(self, device: Device) -> Self {
        Self { device, ..self }
    }

    pub(crate) fn set_foreground(&self, foreground: Foreground) {
        *lock(&self.foreground) = foreground;
    }

    /// Whether a local request or command is waiting for the engine.
    pub(crate) fn is_foreground(&self) -> bool {
        lock(&self.foreground).is_active()
    }

    /// The layers that the engine runs.
    pub(crate) fn layers(&self) -> Range<usize> {
        self.settings.layers.clone().unwrap_or(0..self.spec.num_hidden_layers())
    }

    /// Whether the engine runs the model's last layer, and so computes logits.
    pub(crate) fn has_head(&self) -> bool {
        self.layers().end == self.spec.num_hidden_layers()
    }

    pub(crate) fn runs_all_layers(&self) -> bool {
        self.layers().len() == self.spec.num_hidden_layers()
    }

    pub(crate) fn pipeline_depth(&self) -> usize {
        self.pipeline_depth.load(Ordering::Relaxed)
    }

    pub(crate) fn set_pipeline_depth(&self, stages: usize) {
        self.pipeline_depth.store(stages, Ordering::Relaxed);
    }

    /// The number of experts in the engine's layers.
    pub(crate) fn routed_experts(&self) -> usize {
        self.layers().filter(|layer| self.spec.is_sparse(*layer)).count() * self.spec.num_experts()
    }

    /// The caches of the engine's layers, at the current size of the pool.
    pub(crate) fn cache_plan(&self) -> CachePlan {
        let pages = self.activity().pages;
        let slots = state_slots(pages * self.settings.page_tokens, self.settings.state_sessions_max);
        CachePlan::new(&self.spec, self.layers(), pages, self.settings.page_tokens, self.settings.kv)
            .with_state_slots(slots)
    }

    /// The memory of the caches. An engine without the last layer also stores an output row for each token of the pool.
    pub(crate) fn kv_bytes(&self) -> u64 {
        let rows = if self.has_head() { 0 } else { self.activity().pages * self.settings.page_tokens };
        self.cache_plan().bytes() + (rows * self.spec.residual_width() * size_of::<f32>()) as u64
    }

    /// The lineage of output rows whose pages share the cache `key`. Rows without a key are uncacheable.
    pub(crate) fn lineage(&self, key: Option<u64>) -> Lineage {
        key.map_or(Lineage::UNCACHEABLE, Lineage)
    }

    /// `class` is that of the kernels after the trunk's self-check, and `first_class` the one that they started with.
    pub(crate) fn set_trunk_identity(&self, class: &str, first_class: &str, trunk: &Tensors) {
        self.trunk_class.set((class != first_class).then_some(class));
        let mut locked = lock(&self.locked);
        locked.trunk = Some(TrunkIdentity::new(class, first_class, trunk));
        locked.sources = None;
    }

    pub(crate) fn activity(&self) -> Activity {
        lock(&self.locked).activity
    }

    pub(crate) fn count(&self, count: impl FnOnce(&mut Activity)) {
        count(&mut lock(&self.locked).activity);
    }

    /// The routing counts since they were last taken.
    pub(crate) fn routed<T>(&self, with: impl FnOnce(&mut RoutedRows) -> T) -> T {
        with(&mut lock(&self.routed))
    }

    /// The current arrangement: the trunk, the gate bias, and the precision and kernels of each expert.
    pub(crate) fn arrangement(&self) -> Arrangement {
        let needed_source = self.needed_source();
        let source_arrangement = needed_source.as_ref().map(|source| source.arrangement());
        let remote = needed_source.and_then(|source| source.remote_experts());
        // A source that does not list its experts is identified by the id of its own arrangement.
        let opaque = if remote.is_none() { source_arrangement.map(|arrangement| arrangement.id) } else { None };
        let sources = Sources { tolerance: self.source().and_then(|source| source.tolerance()), remote, opaque };
        let mut guard = lock(&self.locked);
        let locked = &mut *guard;
        locked.count_reverted_changes(&sources);
        let is_stale = !locked.accounts.changed.is_empty() || locked.sources.as_ref() != Some(&sources);
        if is_stale && let Some(trunk) = &locked.trunk {
            let id = self.keys.adopt(&Plan {
                spec: &self.spec,
                settings: &self.settings,
                trunk,
                held: &|id| locked.accounts.held(id),
                bias: locked.gate_bias.as_deref(),
                sources: &sources,
            });
            if locked.arrangement != id {
                locked.arrangement = id;
                locked.accounts.changes += 1;
            }
            locked.accounts.changed.clear();
        }
        locked.sources = Some(sources);
        if let Some(arrangement) = source_arrangement {
            locked.source_changes = arrangement.changes;
        }
        Arrangement { id: locked.arrangement, changes: locked.accounts.changes + locked.source_changes }
    }

    /// The id of the arrangement of a batch that ends now. `None` if its rows cannot be cached.
    pub(crate) fn arrangement_since(&self, began: Arrangement) -> Option<u64> {
        let now = self.arrangement();
        if now.id != began.id {
            return self.keys.between(began.id, now.id);
        }
        // With equal ids, the change counters still differ if a change was reverted during the batch.
        (now == began).then_some(now.id)
    }

    /// The token fusion and pruning settings for a new prompt. They apply only to remote expert calls, so they are off
    /// if all experts are local.
    pub(crate) fn reduction(&self) -> Reduction {
        let EngineSettings { page_tokens, rows_max, .. } = self.settings;
        let fits_whole_windows = page_tokens.is_multiple_of(WINDOW_TOKENS) && rows_max >= WINDOW_TOKENS;
        match self.needed_source() {
            Some(source) if fits_whole_windows => source.reduction(),
            _ => Reduction::OFF,
        }
    }

    pub(crate) fn is_batch_invariant(&self) -> bool {
        self.settings.executor == ExecutorKind::Tuned
            && self.needed_source().is_none_or(|source| source.is_batch_invariant())
    }

    /// The source, unless the engine has all experts of its layers.
    pub(crate) fn needed_source(&self) -> Option<Arc<dyn ExpertSource>> {
        let source = self.source()?;
        let held = self.accounts(|accounts| accounts.held_count);
        (held < self.routed_experts()).then_some(source)
    }

    /// Whether all experts of the engine's layers are in memory, and it pages no others.
    pub(crate) fn has_resident_experts(&self) -> bool {
        self.accounts(|accounts| accounts.on_disk.is_empty() && accounts.held_count == self.routed_experts())
    }

    /// The most rows of a chunk that cannot be split, and so of an expert call. Rows that attend in both directions
    /// form such a chunk, and only window layers attend that way.
    pub(crate) fn whole_rows_max(&self) -> usize {
        let has_windows = || self.spec.layers().iter().any(|layer| layer.cache.window().is_some());
        let rows = self.settings.rows_max;
        if rows >= CHUNK_ROWS && has_windows() { rows.max(WHOLE_ROWS_MAX) } else { rows }
    }

    /// See [`Engine::take_times`](super::engine::Engine::take_times).
    pub(crate) fn take_times(&self) -> Option<EngineTimes> {
        let phases = self.pace(|pace| std::mem::take(&mut pace.times));
        let mut times = EngineTimes { layers: self.layers(), phases, ..EngineTimes::default() };
        self.accounts(|accounts| {
            let held = accounts.in_memory.iter().chain(&accounts.on_disk);
            for (_, &(precision, bytes)) in held.filter(|(id, _)| times.layers.contains(&id.layer.into())) {
                let (count, total) = &mut times.experts[precision as usize];
                *count += 1;
                *total += bytes;
            }
            (accounts.held_count == self.routed_experts()).then_some(times)
        })
    }

    /// See [`UnreadableExperts::note`].
    pub(crate) fn note_failed_read(&self, failed: ExpertId, in_same_file: Vec<ExpertId>) {
        let accounts = &mut lock(&self.locked).accounts;
        let is_news = accounts.unreadable.note(failed, in_same_file);
        accounts.failed_reads += u64::from(is_news);
    }

    /// Reads the accounts under the lock.
    pub(crate) fn accounts<T>(&self, read: impl FnOnce(&Accounts) -> T) -> T {
        read(&lock(&self.locked).accounts)
    }

    pub(crate) fn set_gate_bias(&self, bias: Option<GateBias>) {
        let mut locked = lock(&self.locked);
        locked.gate_bias = bias.map(Arc::new);
        locked.sources = None;
    }

    pub(crate) fn gate_bias(&self) -> Option<Arc<GateBias>> {
        lock(&self.locked).gate_bias.clone()
    }

    /// Accesses the throughput estimate under its lock.
    pub(crate) fn pace<T>(&self, with: impl FnOnce(&mut Pace) -> T) -> T {
        with(&mut lock(&self.pace))
    }

    pub(crate) fn trunk_loaded(&self, bytes: u64) {
        lock(&self.locked).accounts.trunk_bytes = Some(bytes);
    }

    pub(crate) fn mtp_loaded(&self, bytes: u64) {
        lock(&self.locked).accounts.mtp_bytes = bytes;
    }

    pub(crate) fn has_mtp(&self) -> bool {
        self.accounts(|accounts| accounts.mtp_bytes > 0)
    }

    /// The MTP layer that the engine could load, and the KV pool whose pages it would share.
    pub(crate) fn mtp_plan(&self) -> Option<(MtpSpec, Pool)> {
        let can_draft = self.has_head() && !self.layers().is_empty() && self.settings.executor == ExecutorKind::Tuned;
        let pool =
            Pool { pages: self.activity().pages, page_tokens: self.settings.page_tokens, precision: self.settings.kv };
        if !can_draft {
            return None;
        }
        Some((MtpSpec::of(&self.spec)?, pool))
    }

    pub(crate) fn expert_loaded(&self, id: ExpertId, precision: Precision, bytes: u64) {
        let accounts = &mut lock(&self.locked).accounts;
        accounts.begin_change(id, Some((precision, bytes)));
        accounts.in_memory.insert(id, (precision, bytes));
        accounts.in_memory_bytes += bytes;
    }

    pub(crate) fn expert_on_disk(&self, id: ExpertId, precision: Precision, bytes: u64) {
        let accounts = &mut lock(&self.locked).accounts;
        accounts.begin_change(id, Some((precision, bytes)));
        accounts.on_disk.insert(id, (precision, bytes));
    }

    pub(crate) fn expert_dropped(&self, id: ExpertId) {
        lock(&self.locked).accounts.begin_change(id, None);
    }

    pub(crate) fn set_disk_cache_bytes(&self, bytes: u64) {
        lock(&self.locked).accounts.disk_cache_bytes = bytes;
    }

    /// Checks that a session of `wanted` tokens can be opened.
    pub(crate) fn check_capacity(&self, wanted: usize) -> Result<(), EngineError> {
        if self.is_shut_down() {
            return Err(self.stopped());
        }
        let locked = lock(&self.locked);
        if locked.accounts.trunk_bytes.is_none() {
            return Err(EngineError::NoTrunk);
        }
        let limit = (locked.activity.pages * self.settings.page_tokens).min(self.spec.max_position_embeddings());
        if wanted > limit { Err(EngineError::TooLong { wanted, limit }) } else { Ok(()) }
    }

    pub(crate) fn session_closed(&self, session: SessionId, verified: usize) {
        lock(&self.locked).closed.push((session, verified));
    }

    pub(crate) fn take_closed(&self) -> Vec<(SessionId, usize)> {
        std::mem::take(&mut lock(&self.locked).closed)
    }

    pub(crate) fn set_source(&self, source: Arc<dyn ExpertSource>) {
        *lock(&self.source) = Some(source);
    }

    pub(crate) fn source(&self) -> Option<Arc<dyn ExpertSource>> {
        lock(&self.source).clone()
    }

    /// Records a panic that the compute thread may survive.
    pub(crate) fn set_panicked(&self, why: &str) {
        lock(&self.locked).panicked = Some(why.to_owned());
    }

    /// Records the fault that ends the compute thread. Later faults follow from the first, and are dropped.
    pub(crate) fn set_fault(&self, why: String) {
        lock(&self.locked).fault.get_or_insert(why);
    }

    pub(crate) fn fault(&self) -> Option<String> {
        lock(&self.locked).fault.clone()
    }

    /// Tells the compute thread to end at its next round.
    pub(crate) fn shut_down(&self) {
        self.is_shut_down.store(true, Ordering::SeqCst);
    }

    pub(crate) fn is_shut_down(&self) -> bool {
        self.is_shut_down.load(Ordering::SeqCst)
    }

    /// Signals that the compute thread has dropped all tensors.
    pub(crate) fn set_ended(&self) {
        self.has_ended.send_replace(true);
    }

    /// Waits for the compute thread to end, and then empties the accounts.
    pub(crate) async fn ended(&self) {
        // The sender is a field of `self`, so the wait cannot fail.
        let _ = self.has_ended.subscribe().wait_for(|has_ended| *has_ended).await;
        // The source may hold a handle on this engine, and is dropped outside the lock.
        let _source = lock(&self.source).take();
        let mut locked = lock(&self.locked);
        locked.accounts = Accounts::new(self.layers(), 0);
        let activity = &mut locked.activity;
        activity.waiting = 0;
        activity.waiting_for_pages = 0;
        activity.pages = 0;
        activity.pages_used = 0;
        activity.pages_cached = 0;
    }

    pub(crate) fn has_ended(&self) -> bool {
        *self.has_ended.borrow()
    }

    /// The error for a job that could not be queued.
    pub(crate) fn stopped(&self) -> EngineError {
        self.fault().map_or(EngineError::Stopped, EngineError::Failed)
    }

    /// The error for a queued job whose reply channel was dropped, which happens only on shutdown or panic. The caller
    /// may get here before the thread has recorded the panic.
    pub(crate) fn unanswered(&self) -> EngineError {
        let locked = lock(&self.locked);
        match (&locked.fault, &locked.panicked) {
            (Some(why), _) => EngineError::Failed(why.clone()),
            (None, _) if self.is_shut_down() => EngineError::Stopped,
            (None, Some(why)) => EngineError::Panicked(why.clone()),
            (None, None) => EngineError::Panicked("see the log".to_owned()),
        }
    }
}

impl fmt::Debug for EngineState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("EngineState").field("settings", &self.settings).finish_non_exhaustive()
    }
}
