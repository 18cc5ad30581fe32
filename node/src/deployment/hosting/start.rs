//! Starts one engine for each device in its [role](super::roles), and replaces them all when a role changes.
//!
//! The old engines have freed their memory before new ones start, so the budgets hold throughout. A GPU that runs out of memory is
//! tried again with less, so the attempts end. One that cannot run the model is replaced by the CPU if the user left the choice to
//! the node, and ends the node otherwise. In a mesh of several models the node goes on, and offers this one no memory.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use coel_model::kernels::fault::DeviceFault;
use coel_model::serve::device::{Device, DeviceError};
use coel_model::serve::engine::{Engine, EngineError, EngineOptions};
use coel_model::serve::setup::EngineSetup;
use coel_store::{Command, Precision, Stage, State};
use futures::future::join_all;
use tokio::time::{sleep, timeout};
use tracing::{info, warn};

use super::allotment::Allotment;
use super::loaded::Hosted;
use super::roles::{Role, Situation};
use super::survey::Survey;
use super::{Hosting, HostingError, RECHECK, RETRY, is_gpu};
use crate::base::system::{run_blocking, trim_heap};
use crate::budget::{DeviceOffer, ModelSizes};
use crate::catalog::registry::ModelMeta;
use crate::config::Size;
use crate::placement::model_to_serve;

/// How often a node that waits for its role checks whether it has waited long enough.
const ROLE_PERIOD: Duration = Duration::from_millis(250);
/// Batches after which an engine that started with a remembered speed measures its own.
const BATCHES_UNMEASURED_MAX: u64 = 4096;

/// How far the start has come, and what earlier attempts have shown.
#[derive(Default)]
pub(super) struct Start {
    /// The engines that run and are not in [`Loaded`](super::Loaded) yet, because they wait for their trunks.
    waiting: Vec<Hosted>,
    /// The GPUs that ran out of memory, and the most that each is taken to have.
    pub gpu_bytes_max: BTreeMap<u8, u64>,
    /// The GPU was given up for the CPU.
    pub on_cpu: bool,
    /// Why the model cannot run here, within which allotment, and since when.
    failed: Option<(String, Allotment, Instant)>,
}

/// Why a pass has to begin anew, or cannot go on.
pub(super) enum Setback {
    /// The engines run other layers than the log asks for.
    RolesChanged,
    /// The node cannot serve the model.
    Fatal(String),
    /// The device cannot be used, or does not hold the model.
    Unusable(DeviceError),
    /// The engine failed on this device, where it would have taken so many bytes.
    Engine {
        index: u8,
        device: Device,
        bytes: u64,
        error: EngineError,
    },
    Hosting(HostingError),
}

impl From<HostingError> for Setback {
    fn from(error: HostingError) -> Self {
        Self::Hosting(error)
    }
}

impl Hosting {
    /// The roles that the log asks for now, or why the node has to end.
    fn wanted_roles(&self, meta: &ModelMeta, survey: &Survey) -> Result<Vec<Role>, String> {
        let (view, spec) = (&self.node.view, meta.sizes.spec());
        let (state, extensions) = (view.state(), view.extensions());
        let situation = Situation {
            node: view.node(),
            model: meta.id,
            spec,
            state: &state,
            deployment: extensions.deployment(meta.id),
            split: self.split(),
            devices: survey.devices.len(),
            fits_whole: survey.whole.is_ok(),
            fits_a_layer: survey.whole.is_ok() || meta.sizes.fits_a_layer(&self.budget(0).net()),
            is_whole: self.roles.borrow().first() == Some(&Role::Whole),
            is_only_host: survey.allotment.is_all_on(view.node()),
            has_kept_trunk: survey.has_trunk,
            offered_for: survey.offered.as_ref().map(|(_, at)| at.elapsed()),
        };
        let fits = |device, stage: &Stage| {
            let role = Role::of(stage, spec);
            self.roles.borrow().get(usize::from(device)) == Some(&role)
                || self.fits(device, &meta.sizes.of_range(role.layers(spec)), stage.trunk)
        };
        match &survey.whole {
            Err(why) if situation.is_hopeless() => Err(why.clone()),
            _ => Ok(situation.roles(fits)),
        }
    }

    /// Whether the device holds the trunk, the KV cache and the buffers of `sizes`.
    fn fits(&self, device: u8, sizes: &ModelSizes, trunk: Precision) -> bool {
        let limits = self.budget(device).net();
        sizes.fixed_bytes_with(limits.kv_tokens, limits.kv, trunk) <= limits.fixed_budget().1
    }

    /// Whether a compute thread has ended by a fault, and the node goes on for its other models.
    fn has_lost_engine(&self) -> bool {
        let Some(engine) = self.node.loaded.stopped().filter(|_| !self.is_sole_model()) else {
            return false;
        };
        warn!(fault = engine.fault(), "a compute thread has stopped; restarting the model's engines");
        true
    }

    /// Waits until the engines that were started run other layers than the log asks for, or one of them is lost.
    pub(super) async fn roles_changed(&self) {
        let mut extensions = self.node.view.log().extensions();
        loop {
            extensions.mark_unchanged();
            let meta = model_to_serve(&self.node.view.state()).and_then(|(id, _)| self.node.registry.get(id));
            let survey = self.surveyed.borrow().clone().filter(|_| !self.roles.borrow().is_empty());
            let wanted = meta.zip(survey).map(|(meta, survey)| self.wanted_roles(&meta, &survey));
            if wanted.is_some_and(|wanted| wanted.as_ref() != Ok(&*self.roles.borrow())) || self.has_lost_engine() {
                return;
            }
            if let Ok(Err(_closed)) = timeout(ROLE_PERIOD, extensions.changed()).await {
                return std::future::pending().await;
            }
        }
    }

    /// Makes sure that each device has an engine in its role, and that the mesh has this node's offer. Loads no weights.
    pub(super) async fn start_engines(&self, state: &State, meta: &Arc<ModelMeta>, name: &str) -> Result<(), Setback> {
        let mut start = self.start.lock().await;
        if let Some((why, allotment, at)) = &start.failed {
            if *allotment == self.allotment && at.elapsed() < RECHECK {
                return Err(HostingError::load("the model", why).into());
            }
            *start = Start::default();
        }
        let known = self.surveyed.borrow().clone();
        let mut survey = match known {
            Some(survey) => survey,
            None => {
                // Offered together with the trunk: a node that has everything needs no room to receive it.
                self.take_inventory(meta).await;
                if let Err(unmet) = meta.sizes.check_precisions(&self.node.limits) {
                    warn!("ignoring {unmet}");
                }
                // The kept placement was planned beside that trunk, and it is on the disk.
                let last = self.node.loaded.remembered().trunk.filter(|(shares, _)| *shares == self.allotment.shares);
                let decided = self.node.offer.trunk().or(last.map(|(_, trunk)| trunk));
                let (survey, budgets) = self.survey(&start, state, meta, name, decided).await?;
                self.node.loaded.set_budgets(budgets);
                survey
            }
        };
        let roles = self.wanted_roles(meta, &survey).map_err(Setback::Fatal)?;
        if roles == *self.roles.borrow() && !start.waiting.iter().any(|model| model.engine.is_stopped()) {
            return Ok(());
        }
        self.stop_engines(&mut start).await;
        // Before anything is planned with this node: a device that does not start gets no work, and a plan knows how fast it is.
        let mut speeds = Vec::new();
        for ((index, &device), role) in (0..).zip(&survey.devices).zip(&roles) {
            let bytes = self.budget(index).granted.fixed_budget().1;
            let failed = |error| Setback::Engine { index, device, bytes, error };
            let Some(model) = self.start_engine(meta, &survey, index, role).await.map_err(failed)? else {
                speeds.push(DeviceOffer::default());
                continue;
            };
            start.waiting.push(model.clone());
            self.begin_kv_pool(&model).await.map_err(failed)?;
            speeds.push(self.speed_of(&model).await.map_err(failed)?);
        }
        if survey.offered.is_none() {
            self.offer(meta, &mut survey, speeds).await;
        }
        log(&survey.devices, &roles);
        self.surveyed.send_replace(Some(survey));
        self.roles.send_replace(roles);
        self.count(meta);
        Ok(())
    }

    /// The speed of the engine's device. Measuring it takes longer than loading a small model, so a model that comes and goes
    /// does that once.
    async fn speed_of(&self, model: &Hosted) -> Result<DeviceOffer, EngineError> {
        let known = self.node.loaded.remembered().speeds.remove(&model.device);
        match known.filter(|(device, _)| *device == model.engine.device() && !self.is_sole_model()) {
            Some((_, speed)) => Ok(speed),
            None => self.measure(model).await,
        }
    }

    async fn measure(&self, Hosted { device, engine, .. }: &Hosted) -> Result<DeviceOffer, EngineError> {
        let mut measured = DeviceOffer::default();
        measured.speed = Some(engine.measure_speed().await?.into());
        measured.set_prefill_speedup(engine.prefill_speedup());
        self.node.loaded.remember(|known| _ = known.speeds.insert(*device, (engine.device(), measured.clone())));
        Ok(measured)
    }

    /// An engine tracks its speed at work only once it has measured it. One that is much used catches up on that while it is idle.
    pub(super) async fn measure_when_idle(&self) {
        for model in self.node.loaded.hosted() {
            let (engine, activity) = (&model.engine, model.engine.activity());
            let is_idle = activity.pages_used == 0 && !engine.is_busy();
            if engine.speed().is_none() && activity.batches > BATCHES_UNMEASURED_MAX && is_idle {
                // A stopped engine is noticed elsewhere.
                let _ = self.measure(&model).await;
            }
        }
    }

    /// An engine without weights. `None` if the budget does not even hold its buffers; the node can still take requests.
    async fn start_engine(
        &self,
        meta: &Arc<ModelMeta>,
        survey: &Survey,
        index: u8,
        role: &Role,
    ) -> Result<Option<Hosted>, EngineError> {
        let (node, spec, limits) = (&self.node, meta.sizes.spec().clone(), self.budget(index).net());
        let (layers, setup) =
            (role.layers(&spec), EngineSetup::default().with_executor(self.settings.request.executor));
        let setup = match role {
            Role::Whole => setup,
            Role::Stage(layers) => setup.with_layers(layers.clone()),
            Role::NoLayers => setup.without_layers(),
        };
        // The first device also holds the node's experts of other layers.
        let sizes =
            Arc::new(if index == 0 { meta.sizes.of_host(layers.clone()) } else { meta.sizes.of_range(layers.clone()) });
        let planned = match role {
            Role::Whole if survey.offered.is_none() => survey.whole.clone().ok(),
            _ => self.planned_trunk(meta, index, role),
        };
        let trunk = planned.unwrap_or(Precision::Exact);
        if *role == Role::NoLayers && !self.fits(index, &sizes, trunk) {
            return Ok(None);
        }
        let fixed_bytes = sizes.fixed_bytes_with(limits.kv_tokens, limits.kv, trunk);
        // This is allocated at once. With the unused ends of slabs, experts take less than twice their size.
        let expert_bytes =
            limits.fixed_budget().1.saturating_sub(fixed_bytes).min(2 * sizes.experts_bytes(Precision::Exact));
        let options = EngineOptions {
            kv_tokens: sizes.kv_tokens(limits.kv_tokens),
            kv: limits.kv,
            rows_max: (node.rows_max)(meta.config.hidden_size, meta.config.num_experts_per_tok),
            low_priority: node.low_priority,
            device_expert_bytes: limits.offload_bytes.filter(|_| !sizes.experts().is_empty()).map(|_| expert_bytes),
            ..EngineOptions::default()
        };
        let device = survey.devices[usize::from(index)];
        let mut started = self.started.clone().lock_owned().await;
        let start = move || Engine::start_with(device, spec, options, setup).inspect(|it| started.push(it.clone()));
        let engine = run_blocking(start).await?;
        engine.set_source((self.settings.source_for)(layers));
        Ok(Some(Hosted { device: index, role: role.clone(), meta: meta.clone(), sizes, engine, trunk }))
    }

    /// Loads the trunk of each engine that waits for it, and puts the engine to work.
    pub(super) async fn load_trunks(&self, state: &State) -> Result<(), Setback> {
        let mut start = self.start.lock().await;
        while let Some(model) = start.waiting.first().cloned() {
            // The leader lowers a precision that cannot be fetched.
            let model = Hosted { trunk: self.wanted_trunk(&model).min(model.trunk), ..model };
            if model.role != Role::NoLayers {
                self.try_load_trunk(state, &model).await?.map_err(|error| {
                    let (budget, engine) = (self.budget(model.device), &model.engine);
                    let fixed = model.sizes.fixed_bytes_with(engine.kv_tokens(), budget.granted.kv, model.trunk);
                    let bytes = fixed + engine.offload_stats().device.budget_bytes + budget.scratch_bytes;
                    Setback::Engine { index: model.device, device: engine.device(), bytes, error }
                })?;
            }
            start.waiting.remove(0);
            self.node.loaded.set_model(model);
        }
        Ok(())
    }

    /// Shuts every engine down, and waits until their memory is free. Their requests continue on the next engines.
    pub(super) async fn stop_engines(&self, start: &mut Start) {
        self.roles.send_replace(Vec::new());
        self.node.loaded.clear();
        start.waiting.clear();
        let mut started = self.started.lock().await;
        if !started.is_empty() {
            join_all(started.iter().map(Engine::shut_down)).await;
            started.clear();
            run_blocking(trim_heap).await;
        }
    }

    /// Frees all of the model's memory and withdraws its offer. It may be hosted again afterwards.
    pub(super) async fn stop(&self) {
        let (loaded, offer) = (&self.node.loaded, &self.node.offer);
        let shares = self.surveyed.send_replace(None).map(|survey| survey.allotment.shares);
        if let Some(last) = shares.zip(offer.trunk()) {
            loaded.remember(|known| known.trunk = Some(last));
        }
        offer.withdraw();
        self.stop_engines(&mut *self.start.lock().await).await;
        loaded.adapters().evict_unused(0);
        loaded.set_budgets(Vec::new());
        loaded.set_share_bytes(0);
        loaded.set_bytes(0, 0);
        loaded.set_problem(None);
    }

    /// Prepares another attempt after a setback. Returns `false` if the node ends instead.
    pub(super) async fn recover(&self, setback: Setback) -> Result<bool, HostingError> {
        let mut start = self.start.lock().await;
        let why = match setback {
            Setback::Hosting(error) => return Err(error),
            Setback::Fatal(why) => return self.give_up(&mut start, why).await,
            Setback::RolesChanged => {
                self.stop_engines(&mut start).await;
                return Ok(true);
            }
            Setback::Unusable(error) => error.to_string(),
            Setback::Engine { index, device, bytes, error: error @ EngineError::Fault(DeviceFault::Full { .. }) } => {
                warn!(%error, "{device} ran out of memory while loading {}; trying again with less", Size(bytes));
                let most = start.gpu_bytes_max.entry(index).or_insert(bytes);
                *most = bytes.min(*most) / 4 * 3;
                self.stop_engines(&mut start).await;
                self.surveyed.send_replace(None);
                // The thread of an engine that did not start frees its memory when it ends.
                sleep(RETRY).await;
                return Ok(true);
            }
            Setback::Engine { device, error, .. } if is_gpu_fault(device, &error) => match error {
                EngineError::Device(error) => error.to_string(),
                error => format!("{device} cannot be used: {error}"),
            },
            Setback::Engine { error, .. } => return Err(HostingError::load("the trunk", error)),
        };
        if start.on_cpu || !self.settings.request.may_use_cpu() {
            return self.give_up(&mut start, why).await;
        }
        warn!(reason = why, "computing on the CPU instead of the GPU");
        self.stop_engines(&mut start).await;
        self.surveyed.send_replace(None);
        *start = Start { on_cpu: true, ..Start::default() };
        Ok(true)
    }

    /// Ends a node that cannot run the mesh's only model. Any other model is left to the peers, and tried again later.
    async fn give_up(&self, start: &mut Start, why: String) -> Result<bool, HostingError> {
        let (node, own) = (&self.node, self.node.view.node());
        if !self.is_sole_model() {
            self.stop_engines(start).await;
            self.surveyed.send_replace(None);
            node.offer.withdraw();
            if let Some(meta) = model_to_serve(&node.view.state()).and_then(|(id, _)| node.registry.get(id)) {
                self.offer_nothing(&meta);
            }
            start.failed = Some((why.clone(), self.allotment.clone(), Instant::now()));
            return Err(HostingError::load("the model", why));
        }
        if node.newcomer && !node.view.log().voters().borrow().contains(&own) {
            // This node cannot be of any use, so it does not stay on as a member that never becomes ready. Once it votes it must not
            // leave like this: its vote could be the quorum's.
            node.lifecycle.set_leaving(true);
            node.view.propose(Command::Leave { node: own }).await?;
            node.lifecycle.set_left();
        }
        node.lifecycle.fail(why);
        Ok(false)
    }
}

/// Whether `error` is a GPU's own, which another try would meet again.
fn is_gpu_fault(device: Device, error: &EngineError) -> bool {
    use EngineError::{Failed, Fault, Panicked, Start, Stopped};
    is_gpu(device) && matches!(error, EngineError::Device(_) | Fault(_) | Start(_) | Panicked(_) | Failed(_) | Stopped)
}

fn log(devices: &[Device], roles: &[Role]) {
    match roles {
        [Role::Whole] => {}
        [Role::Whole, ..] => info!("the model is not split by layers, so only {} is used", devices[0]),
        _ => devices.iter().zip(roles).for_each(|(device, layers)| info!(%device, %layers, "role")),
    }
}
