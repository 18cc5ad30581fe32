//! Executes the actions of the hosting [`Machine`], and reports their outcomes to it. It makes no decisions.

mod engines;
mod experts;
mod faults;
mod mtp;
mod progress;
mod rungs;
mod speed;

use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::{Duration, Instant};

use coel_model::serve::engine::Engine;
use coel_placement::Allowance;
use coel_placement::budget::LOADS_MAX;
use coel_store::{BlobId, Command, Precision, Preload};
use tokio::sync::{Mutex, Semaphore, watch};
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;
use tracing::{Instrument, info_span};

use self::faults::Reload;
use super::broker::{Devices, Lease};
use super::carryover::Carryover;
use super::loaded::Remembered;
use super::machine::{Action, Event, Fault, Machine, Offering, Setup, Surroundings};
use super::{Hosted, HostingError, ModelHosting, Settings};
use crate::catalog::registry::ModelMeta;
use crate::mesh::view::polling::Pace;
use crate::util::{beat, scale};

/// The polling interval for inputs that change without a notification: time, liveness, adverts and stopped compute
/// threads.
const OBSERVE_PERIOD: Duration = Duration::from_millis(250);

/// The resources of one model's hosting.
struct Driver {
    node: ModelHosting,
    settings: Settings,
    lease: Lease,
    carryover: Carryover,
    /// Whether the machine wants the running action abandoned.
    interrupt: watch::Sender<bool>,
    /// The engines that are not in [`Loaded`](super::Loaded) yet, because they wait for their trunks.
    waiting: watch::Sender<Vec<Hosted>>,
    /// Every engine that holds memory. The lock is held while one starts, so a stop that interrupts the start still
    /// finds it.
    started: Arc<Mutex<Vec<Engine>>>,
    /// Slots for experts that are being loaded.
    loads: Semaphore,
    /// Held while an expert is in memory at both its old and new precision, and while the cache of paged experts is
    /// resized.
    exchange: Mutex<()>,
    /// Held while an expert is fetched to a nearly full disk, so that the blobs it replaces can be discarded before the
    /// next download.
    disk: Mutex<()>,
    /// The bytes read so far of the trunk that is being loaded.
    trunk_bytes_read: AtomicU64,
    /// An MTP layer that an engine could not load, and that is not retried.
    refused_mtp: watch::Sender<Option<BlobId>>,
    /// Cancelled when hosting ends, for the tasks that outlast an action.
    ended: CancellationToken,
}

/// Why an action did not complete.
enum Stop {
    Interrupted,
    Failed(HostingError),
    Device(Fault, String),
}

impl From<HostingError> for Stop {
    fn from(error: HostingError) -> Self {
        Self::Failed(error)
    }
}

/// Hosts the view's model within its share of the node. Once `stop` is cancelled, it frees all of the model's memory
/// and returns. It may then be called again.
pub(crate) async fn run_until(node: ModelHosting, settings: Settings, stop: CancellationToken) {
    let mut next = Some(settings);
    let mut reload = Reload::default();
    while let Some(settings) = next {
        next = run_with_rungs(node.clone(), settings, &mut reload, &stop).await;
    }
    node.offer.set_changing_device(false);
}

/// Hosts the model with its current rungs. Returns the settings if hosting has to restart, because the model's
/// precisions now map to other files, or because it has to change its device.
async fn run_with_rungs(
    node: ModelHosting,
    settings: Settings,
    reload: &mut Reload,
    stop: &CancellationToken,
) -> Option<Settings> {
    let state = node.view.snapshot();
    let model = state.registered_id();
    let details = state.record().details.clone();
    drop(state);
    if details.ladder.is_some()
        && let Some(model) = model
    {
        stop.run_until_cancelled(node.registry.refresh(model)).await?;
    }
    if node.loaded.remembered().rungs != details.rungs() {
        node.loaded.remember(|known| *known = Remembered { rungs: details.rungs(), ..Remembered::default() });
    }
    let Devices { limits, faults, returned_bytes, .. } = settings.broker.devices();
    let devices = settings.devices.iter().copied().zip(limits).collect();
    let is_store_only = node.offer.get().store_only;
    let request = settings.request.with_returned(returned_bytes);
    let setup = Setup { request, devices, split: settings.split, is_store_only };
    let lease = settings.broker.lease();
    let carryover =
        Carryover::new(Preload::of(&node.blobs).clone(), settings.broker.loans().clone(), node.offer.allowance());
    let driver = Driver {
        node,
        settings,
        lease,
        carryover,
        interrupt: watch::Sender::default(),
        waiting: watch::Sender::default(),
        started: Arc::default(),
        loads: Semaphore::new(LOADS_MAX),
        exchange: Mutex::default(),
        disk: Mutex::default(),
        trunk_bytes_read: AtomicU64::new(0),
        refused_mtp: watch::Sender::default(),
        ended: CancellationToken::new(),
    };
    let _ends = driver.ended.clone().drop_guard();
    let ModelHosting { loaded, offer, .. } = &driver.node;
    let machine = Machine::new(setup, loaded.remembered().trunk, driver.surroundings(0), Instant::now());
    let machine = Arc::new(Mutex::new(machine));
    let starts_over = tokio::select! {
        biased;
        () = stop.cancelled() => false,
        true = driver.until_other_rungs(details.ladder.as_deref()) => true,
        () = driver.settings.broker.until_other_gpus(model, &faults, returned_bytes) => {
            *reload = Reload::begin();
            offer.set_changing_device(true);
            true
        }
        () = driver.drive(&machine, reload) => false,
        never = driver.node.prefetch(&driver.carryover), if !is_store_only => match never {},
    };
    let last_trunk = machine.lock().await.last_trunk();
    loaded.remember(|known| known.trunk = last_trunk);
    offer.withdraw();
    offer.set_stall(None);
    driver.stop_engines().await;
    driver.carryover.end().await;
    Preload::of(&driver.node.blobs).forget_unused();
    loaded.adapters().evict_unused(0);
    loaded.set_budgets(Vec::new());
    loaded.set_share_bytes(0);
    loaded.set_bytes(0, 0);
    loaded.set_problem(None);
    (starts_over && !stop.is_cancelled()).then_some(driver.settings)
}

impl Driver {
    fn surroundings(&self, log_changes: u64) -> Surroundings {
        let view = &self.node.view;
        let adapters = self.node.loaded.adapters();
        let stopped = self.engines().into_iter().find(|model| model.engine.is_stopped());
        Surroundings {
            facts: view.localized(view.plan_facts()),
            log_changes,
            failed_reads: self.node.loaded.failed_reads(),
            disk_changes: self.node.loaded.inventory().changes(),
            space_bytes: self.node.offer.space_bytes(),
            needed_kv_tokens: self.node.loaded.kv_growth().needed_tokens(),
            leased_bytes: self.lease.bytes(),
            unleased_bytes: self.lease.unleased_bytes(),
            adapter_bytes: *adapters.reserved().borrow(),
            adapter_bytes_loaded: adapters.loaded_bytes(),
            encoders: self.settings.broker.loans().accounts().reserve(self.lease.id),
            has_unreadable_trunk: self.node.loaded.has_unreadable_trunk(),
            lost_engine: stopped.map(|model| faults::cause_of_stop(&model.engine)),
        }
    }

    /// Runs until the log stops.
    async fn drive(&self, machine: &Arc<Mutex<Machine>>, reload: &mut Reload) {
        let ModelHosting { view, offer, loaded, .. } = &self.node;
        let mut log = view.watch_model();
        let mut allowance = offer.allowance();
        let mut adapters = loaded.adapters().reserved();
        let mut leases = self.lease.changes();
        let mut long_requests = loaded.kv_growth().changes();
        let mut event = Event::Done;
        let mut log_changes = 0;
        let mut machine = machine.clone().lock_owned().await;
        // The engine states of the previous decision. Their expert lists are reused until the held experts change.
        let mut known_states = Vec::new();
        let mut batches = loaded.batches();
        let mut pace = Pace::for_model(view);
        let loans = self.settings.broker.loans();
        let mut accounts = loans.changes();
        loop {
            if batches.borrow_and_update().has_changed() {
                known_states.clear();
            }
            let around = self.surroundings(log_changes);
            let states = self.engine_states(known_states);
            let mut seen_reserve = around.encoders;
            let was_layout_pending = around.facts.state.record().deployment.pending.is_some();
            let seen_failed_reads = around.failed_reads;
            let experts_to_visit = if machine.is_settled() { 0 } else { view.expert_count() };
            let decide = move || {
                let action = machine.next(event, around, &states, Instant::now());
                // This visits every expert, so skip it while nothing changes.
                let occupancy = (!machine.is_settled()).then(|| machine.occupancy(&states));
                (action, occupancy, machine, states)
            };
            // The decision may run on another thread, so it takes the machine and the engine states and returns them.
            let (action, occupancy): (Action, _);
            (action, occupancy, machine, known_states) = scale::run(experts_to_visit, decide).await;
            let _claim = self.node.claim_preloaded(&action, |index| self.engine(index)).await;
            if let Some(occupancy) = occupancy {
                loans.occupy(self.lease.id, occupancy).await;
                self.carryover.settle().await;
            }
            loaded.set_moving(action.experts());
            self.advertise_reload(reload, &action);
            // If the previous pass reported a stalled upgrade, keep showing its reason until this pass ends or
            // downloads something.
            if machine.stall().is_some() || matches!(action, Action::SetProblem(_)) {
                offer.set_stall(machine.stall());
            }
            self.interrupt.send_replace(false);
            let is_resting = matches!(action, Action::Wait(time) if time > super::RETRY);
            // A layout may have been deployed or become pending since the decision.
            if is_resting && !was_layout_pending && view.snapshot().record().deployment.pending.is_none() {
                self.carryover.end().await;
            }
            let is_under_pressure = || *offer.allowance().borrow() != Allowance::default();
            let has_fault = || {
                loaded.stopped().is_some()
                    || loaded.has_unreadable_trunk()
                    || loaded.failed_reads() != seen_failed_reads
            };
            let has_work = || !is_resting || is_under_pressure() || has_fault();
            let mut running =
                Box::pin(self.carry_out(action).instrument(info_span!("epoch", epoch = %view.snapshot().epoch())));
            // While the action runs, show the machine every change, so that it can ask for an interruption.
            let ended = loop {
                let reserve_changed =
                    async { accounts.wait_for(|it| it.reserve(self.lease.id) != seen_reserve).await.is_ok() };
                tokio::select! {
                    biased;
                    ended = &mut running => break ended,
                    changed = log.changed() => if changed.is_ok() { log_changes += 1 } else { return },
                    Ok(()) = allowance.changed() => {}
                    Ok(()) = adapters.changed() => {}
                    Ok(()) = leases.changed() => {}
                    Ok(()) = long_requests.changed() => {}
                    true = reserve_changed => {}
                    () = pace.sleep(OBSERVE_PERIOD, has_work) => {}
                }
                let around = self.surroundings(log_changes);
                seen_reserve = around.encoders;
                if machine.observe(around, Instant::now()) {
                    self.interrupt.send_replace(true);
                }
            };
            loaded.set_moving(0);
            loaded.adapters().note_hosting_step();
            event = ended.unwrap_or_else(|stop| match stop {
                Stop::Interrupted => Event::Interrupted,
                Stop::Device(fault, why) => Event::Failed(fault, why),
                Stop::Failed(error) => Event::Failed(error.fault(), error.to_string()),
            });
            tokio::task::yield_now().await;
        }
    }

    /// Runs `work` unless the machine abandons the action first. A partial download stays on disk.
    async fn interruptible<T>(&self, work: impl Future<Output = T>) -> Result<T, Stop> {
        let mut interrupt = self.interrupt.subscribe();
        tokio::select! {
            biased;
            _ = async { interrupt.wait_for(|is_set| *is_set).await.map(drop) } => Err(Stop::Interrupted),
            done = work => Ok(done),
        }
    }

    fn meta(&self) -> Result<Arc<ModelMeta>, HostingError> {
        self.node.meta()
    }

    /// Waits for the model's slices if the action reads any.
    async fn await_slices(&self, action: &Action) -> Result<(), Stop> {
        let reads_slices = match action {
            Action::FetchTrunk(index, trunk) | Action::LoadTrunk(index, trunk) => {
                *trunk != Precision::Exact && self.engine(*index).role != super::roles::Role::NoLayers
            }
            Action::Load(_, loads, _) => loads.iter().any(|load| load.precision != Precision::Exact),
            _ => false,
        };
        if reads_slices {
            let sliced = self.interruptible(self.node.view.until_sliced(self.meta()?.id)).await?;
            sliced.map_err(|why| HostingError::load("the model", why))?;
        }
        Ok(())
    }

    async fn carry_out(&self, action: Action) -> Result<Event, Stop> {
        self.await_slices(&action).await?;
        let node = &self.node;
        let loaded = &self.node.loaded;
        let holds = self.node.loaded.kv_holds();
        match action {
            Action::Wait(time) => {
                let waited = async {
                    if time < super::RETRY { sleep(time).await } else { beat::sleep(time + beat::PERIOD).await }
                };
                // A benchmark that becomes due ends the wait early.
                let model_to_measure = async {
                    tokio::select! { () = waited => None, Some(model) = self.until_benchmark() => Some(model) }
                };
                if let Some(model) = self.interruptible(model_to_measure).await? {
                    self.measure_again(&model).await;
                }
            }
            Action::Pause(time) => sleep(time).await,
            Action::Obtain => {
                let obtained = self.interruptible(node.obtain()).await?;
                obtained.inspect_err(|why| node.report_full(why))?;
            }
            Action::Store => node.store().await?,
            Action::TakeInventory => {
                node.take_inventory(&self.meta()?).await;
                self.count();
            }
            Action::Recheck => _ = node.take_inventory(&self.meta()?).await,
            Action::TrimDisk => node.make_disk_room(&*self.meta()?, 0).await,
            Action::Probe(devices) => return self.probe(devices).await,
            Action::GrowLease(bytes) => _ = self.lease.grow(bytes),
            Action::SettleLease(bytes) => {
                self.lease.shrink(bytes);
                loaded.set_share_bytes(bytes);
            }
            Action::SetBudgets(budgets) if loaded.model().is_some() => loaded.change_budgets(budgets),
            Action::SetBudgets(budgets) => loaded.set_budgets(budgets),
            Action::Offer(offering) => self.offer(*offering),
            Action::Withdraw => node.offer.withdraw(),
            Action::Start(start) => return self.start_engine(*start).await,
            Action::StopEngines => self.stop_engines().await,
            Action::CarryOver => self.carry_over().await,
            Action::AwaitRequests { ceiling_tokens, resumable_tokens } => {
                self.await_requests(0, ceiling_tokens, holds.until_ended_or_resumable(resumable_tokens)).await?
            }
            Action::AwaitLongRequests(index, tokens) => {
                self.await_requests(index, tokens, holds.until_within(tokens)).await?
            }
            Action::SetKvPool(index, tokens) => self.set_kv_pool(index, tokens).await?,
            Action::LendContext(index, context) => self.lend_context(index, context),
            Action::FlushPrefixCache(index) => self.flush_prefix_cache(index).await,
            Action::FetchTrunk(index, trunk) => self.fetch_trunk(&self.with_trunk(index, trunk).await?).await?,
            Action::LoadTrunk(index, trunk) => self.load_trunk(index, trunk).await?,
            Action::LoadMtp { index, bytes, downloads } => self.load_mtp(index, bytes, downloads).await?,
            Action::UnloadMtp(index) => self.unload_mtp(index).await?,
            Action::Drop(index, experts) => self.drop_experts(&self.engine(index), &experts).await?,
            Action::DropMissing(index) => self.drop_missing(&self.engine(index)).await?,
            Action::PageOut(index, experts) => self.page_out(&self.engine(index), &experts).await?,
            Action::CountReleased(mut experts) => {
                let meta = self.meta()?;
                let paged = loaded.paged();
                experts.retain(|(expert, _)| paged.contains(expert));
                let bytes = experts.iter().map(|(expert, at)| meta.sizes.expert_bytes(*expert, *at)).sum();
                loaded.note_paged_out(experts.len() as u64, bytes);
            }
            Action::BeginPaging(index, experts, budget) => {
                self.begin_paging(&self.engine(index), &experts, &budget).await?
            }
            Action::SetCache(index, bytes) => experts::set_cache(&self.engine(index), bytes).await?,
            Action::Load(index, loads, budget) => self.counting(self.load_experts(index, loads, &budget)).await?,
            Action::RestoreFiles(index) => {
                let is_intact = node.take_inventory(&self.meta()?).await.is_intact();
                if !is_intact {
                    self.interruptible(node.restore_files(&self.engine(index))).await??;
                }
            }
            Action::Announce(index) => self.announce(index),
            Action::EvictAdapters(bytes) => loaded.adapters().evict_unused(bytes),
            Action::SetProblem(problem) => loaded.set_problem(problem),
            Action::ClearPromptCaches => self.clear_prompt_caches().await,
            Action::Reject(rejection) => self.reject(rejection).await,
            Action::GiveUp { why, is_device_fault } => self.give_up(why, is_device_fault).await?,
        }
        Ok(Event::Done)
    }

    fn offer(&self, Offering { load, share, granted, memory_bytes, trunk, is_trunk_fixed, mut stages }: Offering) {
        let offer = &self.node.offer;
        offer.set_limits(&granted, memory_bytes);
        self.offer_speeds(&mut stages);
        match trunk {
            Some(trunk) if is_trunk_fixed => offer.fix_trunk(trunk),
            Some(trunk) => offer.set_trunk(trunk),
            None => offer.clear_trunk(),
        }
        offer.set_stage_offer(stages);
        offer.set_basis(load, share);
        if let Ok(meta) = self.meta() {
            self.settings.broker.note_offer(meta.id, memory_bytes);
        }
    }

    /// Shuts the node down if it can run none of the models.
    async fn give_up(&self, why: String, is_device_fault: bool) -> Result<(), HostingError> {
        let ModelHosting { view, lifecycle, newcomer, .. } = &self.node;
        let registered = view.mesh().chat_models().collect();
        let should_exit = self.settings.broker.note_failure(self.meta()?.id, is_device_fault, &registered);
        if !should_exit {
            return Ok(());
        }
        // A new member that can never become ready leaves the mesh, unless the quorum may need its vote.
        if *newcomer && !view.log().voters().borrow().contains(&view.node()) {
            lifecycle.set_leaving(true);
            while let Err(error) = view.propose(Command::Leave { node: view.node() }).await {
                self.node.loaded.set_problem(Some(HostingError::Leave(error).to_string()));
                sleep(super::RETRY).await;
                if !view.is_member(&view.mesh()) {
                    break;
                }
            }
            lifecycle.set_left();
        }
        lifecycle.fail(why);
        std::future::pending().await
    }
}
