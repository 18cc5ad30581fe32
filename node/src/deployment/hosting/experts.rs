//! Experts in and out of memory, within the budget.

use coel_model::kernels::fault::DeviceFault;
use coel_model::serve::engine::EngineError;
use coel_store::{ExpertId, NodeId, Precision, Replica, State};
use futures::future::join_all;
use tracing::{debug, warn};

use super::blobs::WantedPart;
use super::roles::Role;
use super::{ENGINE_JOBS, Hosted, Hosting, HostingError};
use crate::base::ids;
use crate::config::Size;

impl Hosting {
    /// Loads one expert at `precision`, or holds it on disk if `paging`. Does nothing where a newer placement or limit has come, which
    /// may want something else: what is under way is finished, and the rest is left to the next pass.
    pub(super) async fn get_expert(
        &self,
        state: &State,
        model: &Hosted,
        expert: ExpertId,
        precision: Precision,
        paging: bool,
    ) -> Result<(), HostingError> {
        if self.is_outdated(state) {
            return Ok(());
        }
        let (meta, loaded) = (&model.meta, &self.node.loaded);
        let wanted = WantedPart::expert(meta, expert, precision)?;
        let size = |precision| meta.sizes.expert_bytes(expert, precision);
        let largest = Precision::ALL.into_iter().map(size).max().unwrap_or(0);
        let _tight = if self.node.disk_is_tight(largest) { Some(self.disk.lock().await) } else { None };
        // That takes long, and no memory: others may go on meanwhile. What has arrived stays for the next pass.
        tokio::select! {
            held = self.node.hold(&wanted, state, meta) => held?,
            () = self.outdated(state) => return Ok(()),
        }
        let _place = self.loads.acquire().await;
        if self.is_limit_outdated() {
            return Ok(());
        }
        if paging {
            return self.page(state, model, &wanted).await;
        }
        let now = loaded.held().get(&expert).copied();
        let bytes = size(precision);
        let pages = model.engine.offload_stats().budget_bytes > 0;
        let exchanging = if now.is_some() || pages { Some(self.exchange.lock().await) } else { None };
        if pages {
            self.take_from_paging(model, bytes).await?;
        } else if now.is_some() {
            self.make_room(model, expert, bytes).await?;
        }
        let budget = model.sizes.memory_bytes(&self.net_limits(model), model.trunk);
        let total = || model.engine.memory().total() + bytes;
        let mut reserved = match loaded.reservations().take(bytes, |others| total() + others <= budget).await {
            Some(reserved) => reserved,
            None if exchanging.is_some() => loaded.reservations().take_anyway(bytes),
            // The placement may be of a larger budget than this process was given.
            None => return Err(HostingError::Room { what: wanted.what.clone(), total: total(), budget }),
        };
        let blobs = self.get(&wanted, state, meta).await?;
        reserved.hand_over();
        let done = model.engine.load_expert(ids::to_model(expert), blobs).await;
        if matches!(done, Err(EngineError::Fault(DeviceFault::Full { .. }))) {
            self.lower_budget(model);
        }
        done.map_err(|error| HostingError::load(&wanted.what, error))?;
        drop(reserved);
        loaded.add(expert, precision);
        drop(exchanging);
        if let Some(now) = now {
            debug!(%expert, from = %now, to = %precision, "exchanged");
        }
        Ok(())
    }

    /// The GPU is full before its budget is. Lowers the budget to what it holds, less one expert, so that the leader plans anew.
    fn lower_budget(&self, model: &Hosted) {
        let (before, sizes, ledger) = (self.budget(model.device), &model.sizes, model.engine.memory());
        let spare = sizes.largest_expert_bytes(Precision::Exact).min(ledger.expert_bytes);
        // Only the whole role keeps a pool that has grown.
        let kv_tokens = if model.role == Role::Whole { model.engine.kv_tokens() } else { before.granted.kv_tokens };
        let budget = before.lowered_to(ledger.total() - spare, kv_tokens);
        if before.granted.offload_bytes.is_none() && budget != before {
            warn!(vram = %Size(budget.granted.memory_bytes), "the GPU ran out of memory; lowering its budget");
            self.node.loaded.set_budget(model.device, budget);
            if model.device == 0 {
                self.node.offer.set_limits(&budget.granted, budget.net().memory_bytes);
            }
            if let Some(survey) = &*self.surveyed.borrow() {
                self.offer_stages(&model.meta, survey);
            }
        }
    }

    /// Whether the placement of `state`, or the limit or the allotment of this pass, has been replaced.
    pub(super) fn is_outdated(&self, state: &State) -> bool {
        self.node.view.state().epoch() != state.epoch() || self.is_limit_outdated()
    }

    fn is_limit_outdated(&self) -> bool {
        *self.limits.borrow() != self.limit || self.allotments.borrow().as_ref() != Some(&self.allotment)
    }

    /// Waits until [`Self::is_outdated`].
    pub(super) async fn outdated(&self, state: &State) {
        let (mut states, mut limits) = (self.node.view.log().state(), self.limits.clone());
        let is_closed = tokio::select! {
            changed = states.wait_for(|now| now.epoch() != state.epoch()) => changed.is_err(),
            changed = limits.wait_for(|now| *now != self.limit) => changed.is_err(),
            () = self.allotment_changed() => false,
        };
        if is_closed {
            // The node is ending.
            std::future::pending().await
        }
    }

    /// Drops the old form of a replica where both forms do not fit side by side and another live node serves the expert too. An only
    /// copy stays: then the budget is exceeded by one expert for as long as the exchange takes.
    async fn make_room(&self, model: &Hosted, expert: ExpertId, bytes: u64) -> Result<(), HostingError> {
        let budget = model.sizes.memory_bytes(&self.net_limits(model), model.trunk);
        if model.engine.memory().total() + bytes > budget && self.another_stays(expert) {
            self.drop_expert(model, expert).await?;
        }
        Ok(())
    }

    /// Whether another live node serves the expert and keeps it: two nodes that exchange the same expert must not both drop it.
    fn another_stays(&self, expert: ExpertId) -> bool {
        let view = &self.node.view;
        let (state, down, node) = (view.state(), view.down(), view.node());
        let Some(replicas) = state.placement.as_ref().and_then(|placement| placement.replicas.get(&expert)) else {
            return false;
        };
        let stays = |host: NodeId, replica: &Replica| {
            replica.ready.is_some() && (host < node || replica.ready == Some(replica.precision))
        };
        replicas.iter().any(|(&host, replica)| host != node && !down.contains(&host) && stays(host, replica))
    }

    pub(super) async fn drop_experts(&self, model: &Hosted, experts: &[ExpertId]) -> Result<(), HostingError> {
        for batch in experts.chunks(ENGINE_JOBS) {
            let dropped = join_all(batch.iter().map(|&expert| self.drop_expert(model, expert))).await;
            dropped.into_iter().collect::<Result<(), _>>()?;
        }
        Ok(())
    }

    /// Drops one expert: nobody is told that it is here before the engine forgets it.
    pub(super) async fn drop_expert(&self, model: &Hosted, expert: ExpertId) -> Result<(), HostingError> {
        self.node.loaded.remove(expert);
        let dropped = model.engine.drop_expert(ids::to_model(expert)).await;
        dropped.map(drop).map_err(|error| HostingError::load(format!("expert {expert}"), error))
    }
}
