//! Drives the real hosting state machine with a mock engine that only tracks memory. Downloads take time, and need a
//! live source.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use coel_common::ledger::Ledger;
use coel_model::serve::device_name::Device;
use coel_node::deployment::hosting::broker::Lease;
use coel_node::deployment::hosting::budget::Request;
use coel_node::deployment::hosting::machine::{
    Action, EngineStart, EngineState, Event, ExpertBudget, ExpertLoad, Fault, Machine, Mtp, Role, Setup, Surroundings,
};
use coel_placement::budget::DeviceOffer;
use coel_placement::{Duty, Sources};
use coel_store::{Layout, ModelId, Precision, RunningStage, Slices, Stage, Update};

use super::Bug;
use super::catalog::{self, name};
use super::drivers::{Driver, TICK};
use super::weights::DISK_FULL;
use crate::checker::trace;
use crate::node::PROPOSE_DEADLINE;

/// Every model has an MTP layer of this size.
const MTP_BYTES: u64 = 8 << 20;

fn unload_mtp(engine: &mut EngineState) {
    if engine.mtp == Mtp::Loaded {
        engine.mtp = Mtp::Needs(MTP_BYTES);
    }
}

fn trunk_parts(id: ModelId, role: &Role) -> Vec<&'static Slices> {
    let facts = catalog::facts(id);
    facts
        .manifest
        .trunk
        .iter()
        .filter(|part| role.needs(facts.sizes.spec(), &part.name))
        .map(|part| &part.slices)
        .collect()
}

/// The parts in an engine's memory.
pub fn loaded_parts(id: ModelId, engine: &EngineState) -> Vec<(&'static Slices, Precision)> {
    let trunk = trunk_parts(id, &engine.role).into_iter().filter(|_| engine.is_serving).map(|it| (it, engine.trunk));
    trunk.chain(engine.held.iter().map(|(expert, at)| (&catalog::facts(id).manifest.experts[expert], *at))).collect()
}

/// One load of one model on one node.
struct Hosting {
    driver: Driver,
    id: ModelId,
    lease: Lease,
    machine: Machine,
    /// When the state machine next polls its surroundings during a download.
    next_look: Instant,
}

impl Driver {
    /// Hosts a model until its admission says to stop.
    pub async fn host(self, id: ModelId) {
        let (limits, device, executor) = (self.broker.limits(), Device::Cpu, Default::default());
        let request =
            Request { limits, device, executor, memory_is_default: false, kv_tokens_is_default: true, devices: 1 };
        let setup = Setup { request, devices: vec![(device, limits)], split: None, is_store_only: false };
        let (lease, last) = (self.broker.lease(), self.with(id, |it| it.last_trunk.clone()));
        let machine = Machine::new(setup, last, self.surroundings(id, &lease), self.now());
        let (mut hosting, mut event) =
            (Hosting { driver: self.clone(), id, lease, machine, next_look: self.now() }, Event::Done);
        let mut streak = (self.now(), 0);
        while !self.is_to_stop(id) {
            let engine = self.with(id, |it| it.engine.clone());
            let action =
                hosting.machine.next(event, self.surroundings(id, &hosting.lease), engine.as_slice(), self.now());
            event = hosting.carry_out(action).await.unwrap_or_else(|event| event);
            streak = (self.now(), if streak.0 == self.now() { streak.1 + 1 } else { 0 });
            if streak.1 > 500 {
                return self.check(Err(format!("the hosting of {} is in a busy loop", name(id))));
            }
        }
        self.with(id, |it| {
            (it.engine, it.running, it.offering, it.problem) = Default::default();
            it.last_trunk = hosting.machine.last_trunk();
            it.admission.hosting_stopped();
        });
    }

    fn is_to_stop(&self, id: ModelId) -> bool {
        self.with(id, |it| it.admission.duty() == Some(Duty::Stop))
    }

    fn surroundings(&self, id: ModelId, lease: &Lease) -> Surroundings {
        let mut facts = self.inputs(id, false);
        if self.scene.has(Bug::AssumesAnyTrunk) {
            facts.members.values_mut().flat_map(|it| &mut it.offer).for_each(|offer| Arc::make_mut(offer).holds = None);
        }
        if self.scene.has(Bug::OverratesOtherDisks) {
            facts.stage_offers.values_mut().for_each(|offer| Arc::make_mut(offer).space_bytes = None);
        }
        let (leased_bytes, unleased_bytes) = (lease.bytes(), lease.unleased_bytes());
        let (disk_changes, space_bytes) = self.with(id, |it| (it.disk_changes, it.disk.space_bytes));
        Surroundings {
            log_changes: facts.state.applied.index,
            disk_changes,
            space_bytes,
            needed_kv_tokens: 0,
            facts,
            leased_bytes,
            unleased_bytes,
            adapter_bytes: 0,
            adapter_bytes_loaded: 0,
            encoders: Default::default(),
            has_unreadable_trunk: false,
            failed_reads: 0,
            lost_engine: None,
        }
    }

    /// Fetches a part to this disk. A removed model's blobs are unobtainable.
    pub async fn fetch(&self, id: ModelId, part: &Slices, precision: Precision) -> Result<(), String> {
        if self.has_disks {
            return self.hold(id, part, precision).await;
        }
        let no_source = || format!("no source has a part at {precision}");
        let rungs = catalog::facts(id).sizes.rungs();
        let nesting = rungs.nesting();
        let has = |machine: usize| self.scene.truth().machines[machine].disk.provides(nesting, part, precision);
        if !has(self.machine()) {
            self.transfer().await;
            if !self.reachable().into_iter().any(has) {
                let mut truth = self.scene.truth();
                if !truth.is_cloud_up || !rungs.get(precision).is_some_and(|rung| rung.is_in_cloud) {
                    return Err(no_source());
                }
                truth.cloud_bytes += nesting.bytes(part, precision).unwrap();
            }
        }
        self.scene.truth().latest.registration(id).ok_or_else(no_source)?;
        for (_, blob) in nesting.blobs(part, precision).unwrap() {
            self.disk(|disk| disk.write(blob, true));
        }
        Ok(())
    }

    /// Downloads this node's part of a pending layout, and reports that.
    pub async fn prefetch(&self, model: ModelId, revision: u64, Layout { stages, replicas, .. }: Layout) {
        let (node, facts) = (self.log.node_id(), catalog::facts(model));
        let Some(offering) = self.with(model, |it| it.offering.clone()) else { return };
        let trunk = Role::assigned(&stages, node, offering.trunk, facts.sizes.spec()).pop();
        let inputs = self.inputs(model, false);
        let sources = Sources::of(&inputs);
        let trunk = trunk.map(|(role, at)| (role.clone(), sources.first_trunk(&role.layers(facts.sizes.spec()), at)));
        let mut parts = Vec::from_iter(
            trunk.iter().flat_map(|(role, at)| trunk_parts(model, role).into_iter().map(|it| (it, *at))),
        );
        let trunk_count = parts.len();
        parts.extend(replicas.iter().filter_map(|(expert, hosts)| {
            Some((&facts.manifest.experts[expert], sources.first_expert(*expert, *hosts.get(&node)?)))
        }));
        if self.with(model, |it| it.disk.space_bytes.is_some()) {
            // With limited disk space, fetch only what fits beside the current layout. The rest follows after the
            // switch.
            let cost = |&(part, at): &(&Slices, Precision)| -> u64 {
                let blobs = catalog::nesting(model).blobs(part, at).unwrap();
                self.disk(|disk| blobs.iter().filter(|it| !disk.has(&it.1.id)).map(|it| it.1.bytes).sum())
            };
            let (costs, reserved) =
                (Vec::from_iter(parts.iter().map(cost)), facts.sizes.largest_expert_bytes(Precision::Exact));
            self.evict(Some(model), None, costs.iter().sum::<u64>() + reserved).await;
            let room = self.disk(|disk| disk.free_bytes()).saturating_sub(reserved);
            let fitting = (1..=parts.len()).take_while(|count| costs[..*count].iter().sum::<u64>() <= room).count();
            let is_complete = |held: &BTreeSet<_>| held.len() == facts.manifest.blobs().count();
            if fitting < trunk_count && !self.claims(&[model]).values().any(is_complete) {
                return;
            }
            parts.truncate(fitting);
        }
        for (part, precision) in parts {
            if self.fetch(model, part, precision).await.is_err() {
                return;
            }
        }
        let _ = self.log.update(Update::Fetched { model, node, revision }, PROPOSE_DEADLINE).await;
    }
}

#[allow(clippy::result_large_err, reason = "there is one event per action")]
impl Hosting {
    fn go_on(&mut self) -> Result<(), Event> {
        self.next_look = self.driver.now() + TICK;
        let is_outdated = self.machine.observe(self.driver.surroundings(self.id, &self.lease), self.driver.now());
        if is_outdated || self.driver.is_to_stop(self.id) { Err(Event::Interrupted) } else { Ok(()) }
    }

    async fn wait(&mut self, is_over: impl Fn(&Driver) -> bool) -> Result<(), Event> {
        while !is_over(&self.driver) {
            self.driver.sleep(TICK).await;
            self.go_on()?;
        }
        Ok(())
    }

    fn engine(&self) -> EngineState {
        self.driver.with(self.id, |it| it.engine.clone()).expect("actions refer only to started engines")
    }

    /// Changes the engine, and checks the node's budget.
    fn change(&self, change: impl FnOnce(&mut EngineState)) {
        self.driver.with(self.id, |it| {
            let engine = it.engine.as_mut().expect("actions refer only to started engines");
            change(engine);
            let (sizes, resident) =
                (&engine.sizes, engine.held.iter().filter(|(expert, _)| !engine.paged.contains(expert)));
            let mtp_bytes = if engine.mtp == Mtp::Loaded { MTP_BYTES } else { 0 };
            engine.ledger = Ledger {
                trunk_bytes: if engine.is_serving { sizes.trunk_bytes(engine.trunk) + mtp_bytes } else { 0 },
                expert_bytes: resident.map(|(expert, at)| sizes.expert_bytes(*expert, *at)).sum(),
                disk_cache_bytes_reserved: engine.cache_bytes,
                kv_bytes_reserved: sizes.fixed_bytes(engine.kv_tokens, engine.trunk) - sizes.trunk_bytes(engine.trunk),
                ..Ledger::default()
            };
        });
        let (used, mut truth) = (self.driver.ledger_bytes(), self.driver.scene.truth());
        let (machine, budget) = (self.driver.machine(), truth.machines[self.driver.machine()].budget);
        truth.changes += 1;
        if used > budget {
            let Ledger { trunk_bytes, expert_bytes, disk_cache_bytes_reserved: cache, .. } = self.engine().ledger;
            let part = format!("{}: trunk {trunk_bytes}, experts {expert_bytes}, cache {cache}", name(self.id));
            self.driver.check(Err(format!(
                "ledgers of {used} bytes exceed the budget of machine {machine}, {budget} ({part})"
            )));
        }
    }

    async fn fetch(&mut self, part: &Slices, precision: Precision) -> Result<(), Event> {
        let driver = self.driver.clone();
        let mut download = std::pin::pin!(driver.fetch(self.id, part, precision));
        let fetched = loop {
            tokio::select! {
                biased;
                fetched = &mut download => break fetched,
                () = driver.sleep(self.next_look.saturating_duration_since(driver.now())) => self.go_on()?,
            }
        };
        fetched.map_err(|why| Event::Failed(if why == DISK_FULL { Fault::Lasting } else { Fault::Passing }, why))
    }

    /// Fetches again the loaded weights whose checkpoint has changed.
    async fn restore_files(&mut self) -> Result<(), Event> {
        self.driver.take_inventory(self.id);
        let mut gone = loaded_parts(self.id, &self.engine());
        gone.retain(|(part, at)| {
            let blobs = catalog::nesting(self.id).blobs(part, *at).unwrap();
            self.driver.disk(|disk| blobs.iter().any(|(_, blob)| disk.lists(&blob.id) && !disk.has(&blob.id)))
        });
        let mut result = Ok(());
        for (part, precision) in gone {
            match self.fetch(part, precision).await {
                Err(Event::Failed(_, why)) => result = Err(Event::Failed(Fault::FilesGone, why)),
                fetched => fetched?,
            }
        }
        result
    }

    async fn fetch_trunk(&mut self, precision: Precision) -> Result<(), Event> {
        for part in trunk_parts(self.id, &self.engine().role) {
            self.fetch(part, precision).await?;
        }
        Ok(())
    }

    async fn load(
        &mut self,
        ExpertLoad { expert, precision, is_paged }: ExpertLoad,
        budget: &ExpertBudget,
    ) -> Result<(), Event> {
        self.fetch(&catalog::facts(self.id).manifest.experts[&expert], precision).await?;
        let EngineState { sizes, ledger, held, paged, cache_bytes, .. } = self.engine();
        let bytes = sizes.expert_bytes(expert, precision);
        let resident = held.get(&expert).filter(|_| !paged.contains(&expert));
        if !is_paged && !budget.admits(&ledger, bytes, resident.map_or(0, |at| sizes.expert_bytes(expert, *at))) {
            return Err(Event::Failed(Fault::Passing, format!("{expert} is waiting for free memory")));
        }
        if !is_paged && cache_bytes > 0 {
            self.change(|it| it.cache_bytes = budget.cache_bytes(&ledger, bytes));
        }
        self.change(|it| {
            it.held.insert(expert, precision);
            _ = if is_paged { it.paged.insert(expert) } else { it.paged.remove(&expert) };
        });
        if is_paged {
            self.change(|it| it.cache_bytes = budget.cache_bytes(&it.ledger, 0));
        }
        self.driver.scene.truth().loaded.insert((self.driver.log.node_id(), self.id, expert, precision));
        Ok(())
    }

    async fn carry_out(&mut self, action: Action) -> Result<Event, Event> {
        let (driver, id) = (self.driver.clone(), self.id);
        let note = |what: String| {
            trace(&format!("{:?} {} on {}: {what}", driver.setup.simulation.elapsed(), name(id), driver.machine()))
        };
        match action {
            Action::Wait(time) | Action::Pause(time) => {
                let until = driver.now() + time;
                self.wait(|driver| driver.now() >= until).await?;
            }
            Action::TakeInventory | Action::Recheck => driver.take_inventory(id),
            Action::Probe(devices) => return Ok(Event::Probed(devices.into_iter().map(|it| (it, None)).collect())),
            Action::GrowLease(bytes) => _ = self.lease.grow(bytes),
            Action::SettleLease(bytes) => self.lease.shrink(bytes),
            Action::Offer(offering) => {
                note(format!("offers {} MiB, trunk {:?}", offering.memory_bytes >> 20, offering.trunk));
                driver.with(id, |it| it.offering = Some(Arc::from(offering)));
            }
            Action::Withdraw => driver.with(id, |it| it.offering = None),
            Action::Start(start) => {
                let EngineStart { index, role, sizes, trunk, kv_tokens, .. } = *start;
                note(format!("starts layers {role}"));
                driver.scene.truth().count(if matches!(role, Role::Stage(_)) {
                    "stages started"
                } else {
                    "other engines started"
                });
                let (is_serving, ledger, peak_bytes, pool, cache_bytes, gpu_expert_bytes, held, paged) =
                    Default::default();
                let has_head = role.layers(sizes.spec()).end == sizes.spec().layers().len();
                let mtp = if has_head { Mtp::Needs(MTP_BYTES) } else { Mtp::Absent };
                let engine = EngineState {
                    index,
                    role,
                    sizes,
                    trunk,
                    is_serving,
                    ledger,
                    peak_bytes,
                    kv_tokens,
                    pool,
                    cache_bytes,
                    gpu_expert_bytes,
                    held,
                    paged,
                    mtp,
                };
                driver.with(id, |it| it.engine = Some(engine));
                self.change(|_| ());
                driver.sleep(Duration::from_millis(50)).await;
                return Ok(Event::Started(DeviceOffer::default()));
            }
            Action::StopEngines => driver.with(id, |it| (it.engine, it.running) = (None, None)),
            Action::CarryOver => {
                if driver.with(id, |it| it.running.is_some()) {
                    driver.scene.truth().count("stages carried over");
                }
                driver.with(id, |it| (it.engine, it.running) = (None, None));
            }
            Action::AwaitRequests { .. } | Action::AwaitLongRequests(..) => {
                let until = driver.with(id, |it| it.busy_until);
                self.wait(|driver| Some(driver.now()) >= until).await?;
            }
            Action::SetKvPool(_, Some(tokens)) => self.change(|it| {
                unload_mtp(it);
                it.kv_tokens = tokens;
            }),
            Action::LoadMtp { .. } => {
                driver.scene.truth().count("MTP layers loaded");
                self.change(|it| it.mtp = Mtp::Loaded);
            }
            Action::UnloadMtp(_) => self.change(unload_mtp),
            Action::FetchTrunk(_, trunk) => self.fetch_trunk(trunk).await?,
            Action::LoadTrunk(_, trunk) => {
                self.fetch_trunk(trunk).await?;
                note(format!("loads the trunk at {trunk}"));
                if self.engine().is_serving {
                    driver.scene.truth().count("trunks swapped");
                }
                self.change(|it| {
                    unload_mtp(it);
                    (it.trunk, it.is_serving) = (trunk, true);
                });
            }
            Action::Drop(_, experts) => self.change(|it| {
                it.held.retain(|expert, _| !experts.contains(expert));
                it.paged.retain(|expert| !experts.contains(expert));
            }),
            Action::PageOut(_, experts) => {
                note(format!("pages {} experts", experts.len()));
                driver.scene.truth().count("batches paged");
                self.change(|it| it.paged.extend(experts.iter().map(|(expert, _)| expert)));
            }
            Action::BeginPaging(_, experts, budget)
                if !experts.is_empty() || budget.cache_bytes(&self.engine().ledger, 0) != self.engine().cache_bytes =>
            {
                self.change(|it| it.paged.extend(experts.iter().map(|(expert, _)| expert)));
                self.change(|it| it.cache_bytes = budget.cache_bytes(&it.ledger, 0));
            }
            Action::SetCache(_, bytes) if bytes != self.engine().cache_bytes => {
                self.change(|it| it.cache_bytes = bytes)
            }
            Action::Load(_, loads, budget) => {
                note(format!("loads {} experts", loads.len()));
                let mut result = Ok(());
                for load in loads {
                    match self.load(load, &budget).await {
                        Err(Event::Interrupted) => return Err(Event::Interrupted),
                        loaded => result = result.and(loaded),
                    }
                }
                result?;
            }
            Action::Announce(_) => {
                if let EngineState { role: Role::Stage(layers), trunk, kv_tokens, .. } = self.engine() {
                    let stage = Stage::new(layers.start as u16..layers.end as u16, trunk);
                    driver.with(id, |it| it.running = Some(RunningStage::new(stage, kv_tokens as u64)));
                }
            }
            Action::RestoreFiles(_) if driver.has_disks => self.restore_files().await?,
            Action::SetProblem(problem) => {
                problem.iter().for_each(|why| note(format!("problem: {why}")));
                driver.with(id, |it| it.problem = problem);
            }
            // These nodes have no adapters, prefix caches or disk quotas, and do not exit.
            _ => {}
        }
        Ok(Event::Done)
    }
}

#[test]
fn idle_node_reconciles_again_only_after_a_change_or_a_failure() {
    let (id, limits, device) = (catalog::MODELS[0], catalog::limits(0), Device::Cpu);
    let executor = Default::default();
    let request =
        Request { limits, device, executor, memory_is_default: false, kv_tokens_is_default: true, devices: 1 };
    let setup = Setup { request, devices: vec![(device, limits)], split: None, is_store_only: true };
    let around = |disk_changes| Surroundings {
        facts: coel_placement::PlanFacts { model: Some(catalog::facts(id).clone()), ..Default::default() },
        log_changes: 0,
        disk_changes,
        space_bytes: None,
        needed_kv_tokens: 0,
        leased_bytes: 0,
        unleased_bytes: 0,
        adapter_bytes: 0,
        adapter_bytes_loaded: 0,
        encoders: Default::default(),
        has_unreadable_trunk: false,
        failed_reads: 0,
        lost_engine: None,
    };
    let mut now = Instant::now();
    let mut machine = Machine::new(setup, None, around(0), now);
    for (disk_changes, failures, expected) in [(0, 0, 1), (0, 0, 0), (1, 0, 1), (2, 3, 4), (2, 0, 0)] {
        let (end, mut passes, mut event) = (now + Duration::from_secs(3600), 0, Event::Done);
        while now < end {
            match machine.next(std::mem::replace(&mut event, Event::Done), around(disk_changes), &[], now) {
                Action::Wait(time) => now += time,
                Action::Store if passes < failures => {
                    (passes, event) = (passes + 1, Event::Failed(Fault::Passing, "no source".into()))
                }
                Action::Store => passes += 1,
                _ => {}
            }
        }
        assert_eq!(passes, expected);
    }
}
