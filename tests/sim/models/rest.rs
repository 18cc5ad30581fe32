//! The final checks of a history: the mesh finishes its work, serves every model that it can, and stops changing.
//!
//! One random event with a known outcome is then injected and checked.

use std::collections::BTreeMap;
use std::time::Duration;

use coel_store::{Command, ModelId, Outcome, Precision, Split, Update, Wish};
use rand::RngExt;
use rand::seq::IndexedRandom;

use super::catalog::{self, MODELS, name};
use super::checks::machine_of;
use super::{Driver, Run};
use crate::node::PROPOSE_DEADLINE;

/// The time in which an undisturbed mesh must finish its work, in seconds.
pub const REST_S: u64 = 180;
/// A mesh is quiet once neither the log nor an engine has changed for this many seconds. Every grace period is shorter.
const QUIET_S: u64 = 35;

impl Run {
    /// The running members.
    pub fn members(&self) -> Vec<Driver> {
        let state = self.scene.truth().latest.clone();
        let running = state.members.values().filter_map(|member| self.driver(machine_of(member)));
        running.filter(|driver| state.members.contains_key(&driver.log.node_id())).collect()
    }

    pub fn any_member(&mut self) -> Result<Driver, String> {
        self.members().choose(&mut self.world.rng).cloned().ok_or_else(|| "no member runs".into())
    }

    /// Whether some layout of these nodes serves the model. The estimate is independent of the planners, and therefore
    /// conservative.
    pub fn can_serve(&self, id: ModelId, nodes: &[Driver]) -> bool {
        self.fits_memory(id, nodes) || self.can_serve_from_disks(id, nodes) || self.can_serve_after_downloads(id, nodes)
    }

    /// Whether these nodes have the model's weights and clearly enough memory. A node without ample disk space only
    /// supplies weights.
    fn fits_memory(&self, id: ModelId, nodes: &[Driver]) -> bool {
        let (truth, sizes) = (self.scene.truth(), &catalog::facts(id).sizes);
        let machines = || nodes.iter().map(|node| &truth.machines[node.machine()]);
        let (fixed, experts) = (sizes.fixed_bytes(4096, Precision::Q4), sizes.experts_bytes(Precision::Q4));
        let spare = 2 * sizes.largest_expert_bytes(Precision::Exact);
        let hosts = || machines().filter(|it| it.disk.capacity_bytes.is_none());
        let beside = |bytes: u64| hosts().map(|it| it.budget.saturating_sub(bytes + spare)).sum::<u64>();
        let fits = match truth.latest.settings.split {
            Split::Experts => beside(fixed) > experts,
            _ => {
                hosts().any(|it| it.budget > fixed + experts + spare) || beside((fixed + experts) / 4) > fixed + experts
            }
        };
        fits && catalog::parts(id).all(|part| machines().any(|it| it.disk.kept(id, part).is_some()))
    }

    /// Waits up to `seconds` for `missing` to return `None`. Otherwise fails with its message, followed by `when`.
    pub async fn within(
        &mut self,
        seconds: u64,
        when: &str,
        missing: impl Fn(&Self) -> Option<String>,
    ) -> Result<(), String> {
        for _ in 0..2 * seconds {
            self.sleep(500).await?;
            if missing(self).is_none() {
                return Ok(());
            }
        }
        missing(self).map_or(Ok(()), |what| Err(format!("{what} {when}")))
    }

    pub async fn serves(&mut self, node: &Driver, model: ModelId, seconds: u64, when: &str) -> Result<(), String> {
        node.request(model, Duration::from_millis(200), None);
        self.within(seconds, when, |run| run.scene.truth().unserved()).await
    }

    pub async fn becomes_quiet(&mut self, for_s: u64) -> Result<(), String> {
        let (mut last, mut quiet_s) = (None, 0);
        for _ in 0..2 * REST_S {
            self.sleep(1000).await?;
            let truth = self.scene.truth();
            let now = Some((truth.latest.applied.index, truth.changes));
            quiet_s = if std::mem::replace(&mut last, now) == now { quiet_s + 1 } else { 0 };
            if quiet_s == for_s {
                return Ok(());
            }
        }
        Err("the mesh keeps changing".into())
    }

    /// `None` once all members run, see each other and have applied the same entries.
    pub fn disagreement(&self) -> Option<String> {
        let (members, latest) = (self.members(), self.scene.truth().latest.clone());
        let is_done = |it: &Driver| {
            it.whole().applied == latest.applied && !it.node.departs() && it.members().up().len() == members.len()
        };
        let is_formed = members.len() == latest.members.len() && members.iter().all(is_done);
        (!is_formed).then(|| "the members do not agree".into())
    }

    pub async fn rest(&mut self) -> Result<(), String> {
        self.note("rest");
        self.world.heal();
        self.scene.truth().is_cloud_up = true;
        (0..self.world.hosts.len()).for_each(|machine| self.press(machine, 100));
        self.within(REST_S, "at rest", |run| {
            let unfinished = run.scene.truth().unfinished();
            unfinished.or_else(|| run.disagreement())
        })
        .await?;
        // Once nothing is pinned, concurrent requests for all models must all be served.
        let (first, mut models) = (self.any_member()?, self.models.clone());
        first.operate(
            first
                .whole()
                .models
                .iter()
                .filter(|(_, it)| it.pinned)
                .map(|(&model, _)| Update::Pin { model, pinned: false })
                .collect(),
        );
        models.retain(|id| first.whole().models.contains_key(id) && self.can_serve(*id, &self.members()));
        for &model in &models {
            self.any_member()?.request(model, Duration::from_secs(1), None);
        }
        self.within(REST_S, "at rest", |run| run.scene.truth().unserved()).await?;
        // Destroy joiners that were never admitted. `coel join` exits once a kick has revoked its invite, but a
        // simulated joiner would retry forever.
        for machine in self.world.running() {
            if self.driver(machine).is_none() {
                self.world.destroy(machine);
            }
        }
        self.becomes_quiet(QUIET_S).await?;
        self.check_explained()?;
        let Some(&model) = models.iter().find(|id| first.with(**id, |it| it.is_ready)) else { return Ok(()) };
        match self.world.rng.random_range(0..6) {
            0 => self.undo_commands(model).await,
            1 => self.switch_off(model).await,
            2 => self.press_spare_copy(model).await,
            3 => self.join_slowly(model).await,
            4 => self.unload_and_load(&first, model).await,
            _ => self.lose_the_importer(model).await,
        }
    }

    /// Checks that each node of a quiet mesh serves each loaded model or reports why it cannot.
    fn check_explained(&self) -> Result<(), String> {
        for node in self.members() {
            let mut loaded = node.whole().residency().into_keys();
            if let Some(id) = loaded.find(|id| !node.with(*id, |it| it.is_ready) && node.obstacle(*id).is_none()) {
                return Err(format!(
                    "{} does not serve on machine {}, and no reason is shown",
                    name(id),
                    node.machine()
                ));
            }
        }
        Ok(())
    }

    /// Checks that an unloaded model still reports its full-budget context length, and that a request reloads it.
    async fn unload_and_load(&mut self, node: &Driver, model: ModelId) -> Result<(), String> {
        let context = node.with(model, |it| {
            let engine = it.engine.as_ref().filter(|engine| it.is_whole() && engine.trunk == Precision::Exact)?;
            it.offering.as_ref()?.share.is_none().then_some(engine.kv_tokens)
        });
        node.operate(vec![Update::Wish { model, wish: Wish::Unload }]);
        self.within(30, "at rest", |_| node.with(model, |it| it.admission.hosted()).map(|_| "an unload hangs".into()))
            .await?;
        if context.is_some() && context > node.expected_context(model) {
            return Err(format!("a context of {context:?} becomes {:?} when unloaded", node.expected_context(model)));
        }
        self.serves(node, model, REST_S, "after an unload").await
    }

    /// The client-visible state of each model: the nodes that serve it, and its precisions.
    fn behaviour(&self) -> impl PartialEq + use<> {
        let members = self.members();
        MODELS.map(|id| {
            let engines = Vec::from_iter(members.iter().filter_map(|node| node.with(id, |it| it.engine.clone())));
            let mut experts = Vec::from_iter(engines.iter().flat_map(|engine| engine.held.clone()));
            experts.sort();
            (Vec::from_iter(members.iter().map(|node| node.with(id, |it| it.is_ready))), BTreeMap::from_iter(experts))
        })
    }

    async fn undo_commands(&mut self, model: ModelId) -> Result<(), String> {
        if self.models.len() > 1 {
            // Wait for the shares to adapt to the last requests, which takes a minute and would look like an effect of
            // the commands.
            self.becomes_quiet(65).await?;
        }
        let (before, node) = (self.behaviour(), self.any_member()?);
        let default = node.whole().default.expect("there is a model");
        let pins = [true, false].map(|pinned| Update::Pin { model, pinned });
        let aliases = [Some(model), None].map(|model| Update::Alias { name: "alias".into(), model });
        self.note("commands that cancel out");
        node.operate([pins, aliases, [model, default].map(Update::SetDefault)].concat());
        self.sleep(5000).await?;
        self.scene.truth().count("commands undone");
        if self.behaviour() == before {
            Ok(())
        } else {
            Err("commands that cancel out have changed what is served".into())
        }
    }

    /// Checks that the model is still served after a node shuts down or dies, and stays off.
    async fn switch_off(&mut self, model: ModelId) -> Result<(), String> {
        let (mut others, going) = (self.members(), self.members().pop().expect("there are members"));
        others.pop();
        if others.is_empty() || !self.can_serve(model, &others) {
            return Ok(());
        }
        let loaded = going.whole().residency();
        let has_all = |node: &Driver| loaded.keys().all(|id| node.with(*id, |it| it.inventory.0));
        let lost = going.log.node_id();
        // With several models, a request may also wait for another model's memory.
        let is_bounded = self.models.len() == 1 && !others.iter().all(has_all);
        // The leader may be the only voter, so it has to hand over.
        if is_bounded && going.members().leader != Some(lost) && self.world.rng.random_bool(0.5) {
            self.world.kill(going.machine());
        } else {
            self.shut_down(going.machine()).await;
        }
        if is_bounded {
            return self.serves_without(lost, &others, model).await;
        }
        self.sleep(1500).await?;
        if others.iter().all(has_all) {
            self.scene.truth().count("clean stops");
            return self.serves(&others[0], model, 15, "after a clean shutdown").await;
        }
        self.serves(&others[0], model, REST_S, "while a machine is off").await
    }

    /// Checks that a node drops its copy of a model under memory pressure, if another node has a complete copy.
    async fn press_spare_copy(&mut self, model: ModelId) -> Result<(), String> {
        let (mut copies, experts) = (self.members(), catalog::facts(model).manifest.experts.len());
        copies
            .retain(|node| node.with(model, |it| it.is_whole() && it.engine.iter().all(|it| it.held.len() == experts)));
        let [node, _, ..] = &copies[..] else { return Ok(()) };
        self.scene.truth().count("spare copies pressed");
        self.press(node.machine(), 0);
        let kept =
            |_: &Self| node.with(model, |it| it.is_whole()).then(|| format!("a spare copy of {} stays", name(model)));
        self.within(30, "under pressure", kept).await?;
        self.serves(node, model, REST_S, "under pressure").await
    }

    /// Checks that a joiner whose downloads take hours serves requests through its peers.
    async fn join_slowly(&mut self, model: ModelId) -> Result<(), String> {
        // A joiner may change the shares of loaded models, and a model that moves is paused until its download
        // finishes.
        let latest = self.scene.truth().latest.clone();
        let may_move = latest.residency().len() > 1;
        if !may_move {
            self.scene.truth().download_time = Duration::from_secs(600);
        }
        let (via, budget) = (self.any_member()?.machine(), self.any_budget());
        let machine = self.join(via, budget).await.ok_or("no invite was issued")?;
        self.within(30, "at rest", |run| run.driver(machine).is_none().then(|| "nobody can join".into())).await?;
        self.scene.truth().count(if may_move { "late joiners" } else { "slow joiners" });
        self.sleep(10_000).await?;
        self.serves(
            &self.driver(machine).expect("it has joined"),
            model,
            if may_move { REST_S } else { 10 },
            "on a joiner",
        )
        .await
    }

    /// Checks that the model is still served after the only node with the exact weights is kicked, and the others
    /// restart with enough memory for exact weights.
    pub async fn lose_the_importer(&mut self, model: ModelId) -> Result<(), String> {
        let (importers, others): (Vec<_>, Vec<_>) =
            self.members().into_iter().partition(|it| it.with(model, |it| it.inventory.0));
        let ([importer], [first, ..]) = (&importers[..], &others[..]) else { return Ok(()) };
        self.note(format!("machine {} is kicked", importer.machine()));
        self.scene.truth().machines[importer.machine()].is_lost = true;
        let kicked = first.log.propose(Command::Kick { node: importer.log.node_id() }, PROPOSE_DEADLINE).await;
        if !matches!(kicked, Ok(Outcome::Done | Outcome::Epoch(_))) {
            return Ok(());
        }
        self.sleep(5000).await?;
        for machine in others.iter().map(Driver::machine) {
            self.shut_down(machine).await;
            self.set_budget(machine, 4000 << 20);
            self.world.start(machine);
        }
        self.sleep(3000).await?;
        let node = self.any_member()?;
        if self.can_serve(model, &self.members()) {
            self.serves(&node, model, REST_S, "without its importer").await
        } else {
            Ok(())
        }
    }

    /// The log and every engine, for the trace of a failed history.
    pub fn describe(&self) -> String {
        let (latest, mut lines) = (self.scene.truth().latest.clone(), vec![self.world.describe()]);
        for &id in latest.models.keys() {
            let (state, deployment) = (&latest, latest.deployment(id));
            let stages = Vec::from_iter(deployment.stages.iter().map(|(slot, it)| (slot.node.0, &it.layers, it.trunk)));
            let placed = state.placement_of(id).map(|it| (it.missing().len(), &it.trunk_ready));
            let (resident, pending) = (state.resident(id), deployment.pending.as_ref().map(|it| &it.fetched));
            lines.push(format!(
                "{}: {resident:?}, stages {stages:?}, pending {pending:?}, missing and trunks {placed:?}",
                name(id)
            ));
            for node in self.members() {
                let disk = node.disk(|disk| disk.describe(id));
                let disk =
                    format!("{disk}, space {:?}, {:?}", node.with(id, |it| it.disk.space_bytes), node.obstacle(id));
                lines.push(node.with(id, |it| {
                    let offer = it.offering.as_ref().map(|it| (it.memory_bytes >> 20, it.trunk));
                    let engine =
                        it.engine.as_ref().map(|it| (&it.role, it.trunk, it.is_serving, it.held.len(), it.paged.len()));
                    format!(
                        "  machine {}: {disk}, offer {offer:?}, engine {engine:?}, {:?} {:?}",
                        node.machine(),
                        it.problem,
                        it.shortage
                    )
                }));
            }
        }
        lines.join("\n")
    }
}
